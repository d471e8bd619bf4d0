"""Tests the API over TCP with client certificates, also if one direction ends before the other."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from click.testing import CliRunner

from cli import main as entry
from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.tls import client_context
from common.config import DaemonConfig, load_config
from common.crypto.tls import internet_client_context
from common.errors import Invalid
from node.api.server.hijack import attach_stream
from node.listeners import tls_transport
from node.listeners.http_connection import serve_http
from node.listeners.unauthenticated_limits import max_connections
from tests.support.certificates import Authority
from tests.unit.node.tls_settings import settings

pytestmark = pytest.mark.real_time

CAP = max_connections() // 8  # of one address


class Echo:
    """A process that returns its whole input after this has ended."""

    def __init__(self) -> None:
        self._text = b""
        self._ended = asyncio.Event()

    async def read(self) -> tuple[int, bytes] | None:
        await self._ended.wait()
        text, self._text = self._text, b""
        return (1, text) if text else None

    async def write(self, data: bytes) -> None:
        self._text += data

    async def close_stdin(self) -> None:
        self._ended.set()

    async def close(self) -> None: ...


@pytest.fixture
def authority() -> Authority:
    return Authority()


@pytest.fixture
async def port(authority: Authority, tmp_path: Path) -> AsyncIterator[int]:
    async def info(request: web.Request) -> web.Response:
        return web.json_response({"size": len(await request.read()), "text": "x" * 300_000})

    async def attach(request: web.Request) -> web.StreamResponse:
        return await attach_stream(request, Echo(), tty=True)

    app = web.Application(client_max_size=1 << 24)
    app.router.add_route("*", "/info", info)
    app.router.add_post("/attach", attach)
    runner = web.AppRunner(app)
    await runner.setup()
    context = tls_transport.server_ssl_context(
        settings(authority.issue(tmp_path / "server", "daemon"))
    )
    assert context is not None
    listening = socket.create_server(("127.0.0.1", 0))
    server = await serve_http(listening, context, runner)
    yield listening.getsockname()[1]
    server.close()
    await runner.cleanup()


def files(directory: Path) -> tuple[str, str, str]:
    return str(directory / "ca.pem"), str(directory / "cert.pem"), str(directory / "key.pem")


async def test_large_requests_and_half_closed_streams_work_over_tls(
    authority: Authority, tmp_path: Path, port: int
) -> None:
    context = client_context(*files(authority.issue(tmp_path / "me", "me")))
    client = Client(f"tcp://127.0.0.1:{port}", tls=context)
    found = await asyncio.to_thread(client.post, "/info", "y" * 3_000_000)  # noqa: TID251
    assert (found["size"], len(found["text"])) == (3_000_002, 300_000)

    def attach() -> bytes:
        raw, data = client.hijack("/attach", None)
        with raw:
            raw.sendall(b"z" * 1_000_000)
            raw.shutdown(socket.SHUT_WR)
            while piece := raw.recv(65536):
                data += piece
        return data

    assert await asyncio.to_thread(attach) == b"z" * 1_000_000  # noqa: TID251


async def test_silent_strangers_are_capped_and_leave_room_for_clients(
    authority: Authority, tmp_path: Path, port: int, monkeypatch
) -> None:
    monkeypatch.setattr(tls_transport, "HANDSHAKE_S", 1000)
    context = client_context(*files(authority.issue(tmp_path / "me", "me")))
    client = Client(f"tcp://127.0.0.1:{port}", tls=context)
    raw, _ = await asyncio.to_thread(client.hijack, "/attach", None)  # noqa: TID251
    with raw:
        flood = [await asyncio.open_connection("127.0.0.1", port) for _ in range(CAP + 1)]
        assert await flood[0][0].read() == b""
        assert (await asyncio.to_thread(client.post, "/info", ""))["size"] == 2  # noqa: TID251
        raw.sendall(b"still open")
        raw.shutdown(socket.SHUT_WR)
        assert await asyncio.to_thread(raw.recv, 100) == b"still open"  # noqa: TID251
    for _, writer in flood:
        writer.close()
        await writer.wait_closed()


async def test_clients_without_a_trusted_certificate_are_refused(
    authority: Authority, tmp_path: Path, port: int
) -> None:
    """This includes clients of another CA, without TLS, and without any certificate."""
    own = authority.issue(tmp_path / "own", "me")
    theirs = Authority("others").issue(tmp_path / "theirs", "me")
    address = f"tcp://127.0.0.1:{port}"
    foreign = client_context(files(own)[0], *files(theirs)[1:])
    with pytest.raises(CliError, match="refused this client's certificate"):
        await asyncio.to_thread(Client(address, tls=foreign).get, "/info")  # noqa: TID251
    wrong = client_context(*files(theirs))
    with pytest.raises(CliError, match=r"cannot talk to .* not trusted: self-signed"):
        await asyncio.to_thread(Client(address, tls=wrong).get, "/info")  # noqa: TID251
    with pytest.raises(CliError, match="use --tlsverify"):
        await asyncio.to_thread(Client(address).get, "/info")  # noqa: TID251
    nobody = internet_client_context(files(own)[0])
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=nobody)
    writer.write(b"GET /info HTTP/1.0\r\n\r\n")
    with pytest.raises(ssl.SSLError):
        await reader.read()
    writer.close()
    good = client_context(*files(own))
    assert (await asyncio.to_thread(Client(address, tls=good).get, "/info"))["size"] == 0  # noqa: TID251


async def test_a_client_without_a_tls_handshake_is_disconnected(
    port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tls_transport, "HANDSHAKE_S", 0.05)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    assert await reader.read() == b""
    writer.close()


def test_incomplete_or_invalid_tls_settings_are_refused(
    authority: Authority, tmp_path: Path
) -> None:
    directory = authority.issue(tmp_path, "daemon")
    assert tls_transport.server_ssl_context(DaemonConfig()) is None
    with pytest.raises(
        Invalid, match="set all of tlsverify, tlscacert, tlscert and tlskey, or none"
    ):
        load_config(None, {"tlsverify": True, "tlscert": "x"})
    with pytest.raises(Invalid, match="or none"):
        load_config(None, {"tlscert": "x"})
    good = settings(directory)
    (directory / "cert.pem").write_text("nonsense")
    with pytest.raises(Invalid, match=r"tlscert = .*/cert.pem and tlskey = .*: not valid PEM"):
        tls_transport.server_ssl_context(good)
    (directory / "ca.pem").unlink()
    with pytest.raises(Invalid, match=r"tlscacert = .*/ca.pem: No such file"):
        tls_transport.server_ssl_context(good)


def test_the_command_line_reads_dockers_tls_variables(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tmp_path))
    done = CliRunner().invoke(entry.shoal, ["-H", "tcp://127.0.0.1:1", "info"])
    assert f"cannot read {tmp_path}/ca.pem" in str(done.exception)
