"""Limits hold after the TLS handshake, for each certificate, and on the sockets of tasks."""

import asyncio
import contextlib
import datetime as dt
import hashlib
import socket
import ssl
from types import SimpleNamespace

import pytest
from aiohttp import web

from common.clock import SystemClock
from common.config import DaemonConfig
from common.model.access_control import ROOT_NAME, AccessRole, Caller
from node.host.daemon_limits import API_BODY_LIMIT, HEAD_LIMIT
from node.listeners import client_limits, tls_transport
from node.listeners.authenticated_connection import serve_authenticated
from node.listeners.http_connection import serve_http
from node.listeners.remote_access import RemoteAccessListener
from tests.support.certificates import Authority
from tests.support.finders import fuzz
from tests.unit.node.tls_settings import settings

pytestmark = pytest.mark.real_time

GET = b"GET /info HTTP/1.1\r\nHost: a\r\n"
FIELD = b"X: " + b"x" * 250_000 + b"\r\n"
CHUNKED = b"POST /info HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


def post(path, size):
    return f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {size}\r\n\r\n".encode()


class Port:
    def __init__(self, directory, stack):
        self.directory, self.stack = directory, stack
        self.authority, self.accesses = Authority(ROOT_NAME), {}

    async def start(self):
        async def info(request):
            return web.Response(text=str(len(await request.read())))

        async def build(request):
            return web.Response(text=str(sum([len(a) async for a in request.content.iter_any()])))

        app = web.Application(client_max_size=API_BODY_LIMIT)
        app.add_routes([web.route("*", "/info", info), web.post("/build", build)])
        self.runner = web.AppRunner(app, max_line_size=HEAD_LIMIT, max_field_size=HEAD_LIMIT)
        await self.runner.setup()
        self.stack.push_async_callback(self.runner.cleanup)
        access = RemoteAccessListener(DaemonConfig(), SystemClock(), None, None)
        view = SimpleNamespace(find=lambda _, fingerprint: self.accesses.get(fingerprint, ()))
        access._manager = SimpleNamespace(store=SimpleNamespace(view=lambda: view))
        own = settings(self.authority.issue(self.directory / "server", "daemon"))
        listening = socket.create_server(("127.0.0.1", 0))
        self.address = listening.getsockname()
        tls = tls_transport.server_ssl_context(own)
        self.stack.callback(
            (await serve_http(listening, tls, self.runner, access.identify_client)).close
        )

    def holder(self, name, role=AccessRole.DEPLOY):
        """Return a function that connects as a new holder. Without a role, it is revoked."""
        files = self.authority.issue(self.directory / name, name)
        tls = ssl.create_default_context(cafile=files / "ca.pem")
        tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        tls.load_cert_chain(files / "cert.pem", files / "key.pem")
        der = ssl.PEM_cert_to_DER_cert((files / "cert.pem").read_text())
        end = dt.datetime.max.replace(tzinfo=dt.UTC)
        found = SimpleNamespace(name=name, role=role, stacks=("*",), env_from=(), expires_at=end)
        self.accesses[hashlib.sha256(der).hexdigest()] = [found] if role else []
        return lambda: self._kept(asyncio.open_connection(*self.address, ssl=tls))

    async def task(self):
        caller = Caller(name="edge", via="service", role=AccessRole.DISCOVER, stacks=("shop",))
        ours, theirs = socket.socketpair()
        await serve_authenticated(
            theirs, self.runner.server, {}, client_limits.metered_task_client(caller)
        )
        return await self._kept(asyncio.open_unix_connection(sock=ours))

    async def _kept(self, opening):
        reader, writer = await opening
        self.stack.callback(lambda: writer.transport.abort())  # a lost writer would close it
        return reader, writer


@pytest.fixture
async def port(tmp_path):
    with fuzz.guarded():
        async with contextlib.AsyncExitStack() as stack:
            found = Port(tmp_path, stack)
            await found.start()
            yield found


@pytest.fixture(params=["certificate", "task"])
def connect(request, port):
    return port.task if request.param == "task" else port.holder("ci")


async def status(connection, *pieces):
    """Send `pieces`, and return the answer's status, or 0 if the connection was cut."""
    reader, writer = connection
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        for piece in pieces:
            if writer.is_closing():
                break
            writer.write(piece)
            await writer.drain()
        head = await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(int(head.split(b"Content-Length: ")[1].split()[0]))
        return int(head.split()[1])
    return 0


@pytest.mark.parametrize("start", [GET, CHUNKED + b"1\r\na\r\n0\r\n"], ids=["head", "trailers"])
async def test_endless_fields_end_the_connection(connect, start):
    assert await status(await connect(), start, *[FIELD] * 8, b"\r\n") in (0, 400)


async def test_large_requests_work_again_and_again(connect):
    connection = await connect()
    for _ in range(12):
        assert await status(connection, GET, FIELD, b"\r\n") == 200
        assert await status(connection, post("/info", 3 << 20), bytes(3 << 20)) == 200
    assert await status(connection, post("/build", 40 << 20), *[bytes(1 << 20)] * 40) == 200


@pytest.mark.parametrize("sent", [b"", GET, post("/info", 9) + b"a"], ids=["none", "head", "body"])
async def test_half_a_request_has_a_deadline(connect, sent, monkeypatch):
    monkeypatch.setattr(client_limits, "BODY_S" if sent.endswith(b"a") else "HEAD_S", 0.05)
    assert await status(await connect(), sent) == 408


async def test_unfinished_bodies_share_one_allowance(port, connect):
    connections = [await connect() for _ in range(12)]
    half = post("/info", API_BODY_LIMIT), bytes(API_BODY_LIMIT - 1)
    async with asyncio.TaskGroup() as group:
        answers = [group.create_task(status(one, *half)) for one in connections]
        while len(open_ones := [one for one in answers if not one.done()]) > 8:  # so many fit
            await asyncio.wait(open_ones, return_when=asyncio.FIRST_COMPLETED)
        assert {one.result() for one in answers if one.done()} <= {0, 503}
        other = await port.holder("ann")()
        assert await status(other, post("/info", 1 << 20), bytes(1 << 20)) == 200
        for answer in answers:
            answer.cancel()


@pytest.mark.long_matrix
@pytest.mark.parametrize(("role", "most"), [(None, 8), (AccessRole.VIEW, 128)])
async def test_a_certificate_has_only_so_many_connections(port, role, most):
    connect = port.holder("ci", role)
    connections = [await connect() for _ in range(most)]
    assert await status(connections[-1], GET, b"\r\n") == 200
    assert await status(await connect()) == (503 if role else 403)
    assert await status(await port.holder("ann")(), GET, b"\r\n") == 200
    assert await status(connections[0], GET, b"Connection: close\r\n\r\n") == 200
    await connections[0][0].read()
    assert await status(await connect(), GET, b"\r\n") == 200


async def test_a_revoked_certificate_gets_few_bytes_and_an_admin_all(port):
    request = post("/build", 1 << 20), bytes(1 << 20)
    assert await status(await port.holder("old", None)(), *request) in (0, 403)
    connect = port.holder("root", AccessRole.ADMIN)
    for _ in range(130):
        assert await status(await connect(), GET, b"\r\n") == 200
