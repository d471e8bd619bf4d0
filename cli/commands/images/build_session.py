"""Provides the secrets of `--secret` and the SSH agents of `--ssh` to a running build.

This command opens a connection (`POST /session`). On this connection, the daemon asks for secrets
and agents with BuildKit's gRPC calls.
"""

import asyncio
import contextlib
import os
import stat
import threading
import uuid
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

from cli.client.client import TIMEOUT_S, Client
from cli.client.errors import CliError
from cli.flags import bounded_read
from common.wire.build_session import (
    AGENT,
    AGENT_ID,
    CHECK_AGENT,
    ID_HEADER,
    MESSAGE_MAX,
    METHOD_HEADER,
    SECRET,
)
from common.wire.protobuf import Codec

if TYPE_CHECKING:
    from grpclib.const import Handler
    from grpclib.server import Stream

SECRET_MAX = 500 * 1024  # maximum size of a secret in bytes, as in Docker
_PIECE = 32 * 1024  # maximum number of bytes to read at once


def read_secrets(given: tuple[str, ...]) -> dict[str, bytes]:
    """Return the secrets in the values of --secret, by id. Raises CliError."""
    found = {}
    for text in given:
        options = dict(part.partition("=")[::2] for part in text.split(","))
        id = options.pop("id", "")
        kind, name = options.pop("type", ""), options.pop("env", "")
        source = options.pop("src", "") or options.pop("source", "")
        if not id or options or kind not in ("", "file", "env"):
            raise CliError(f"--secret {text}: write id=NAME,src=FILE or id=NAME,env=VARIABLE")
        if not source and not name:
            name, source = (id, "") if kind == "env" or id in os.environ else ("", id)
        if kind == "env" and source:
            name, source = source, ""
        found[id] = os.environ.get(name, "").encode() if name else _read(source, text)
        if len(found[id]) > SECRET_MAX:
            raise CliError(f"--secret {text}: a secret can have at most {SECRET_MAX} bytes")
    return found


def _read(path: str, option: str) -> bytes:
    try:
        return bounded_read.read_bytes(path)
    except OSError as error:
        raise CliError(f"--secret {option}: cannot read {path}: {error.strerror}") from error


def parse_ssh_agents(given: tuple[str, ...]) -> dict[str, str]:
    """Return the socket paths of the SSH agents in the values of --ssh, by id. Raises CliError."""
    found = {}
    for text in given:
        id, _, path = text.partition("=")
        path = path or os.environ.get("SSH_AUTH_SOCK", "")
        if not path:
            raise CliError(
                f"--ssh {text}: no SSH agent runs (SSH_AUTH_SOCK is not set); start one with: "
                "eval $(ssh-agent) && ssh-add"
            )
        try:
            is_socket = stat.S_ISSOCK(os.stat(path).st_mode)
        except OSError as error:
            raise CliError(
                f"--ssh {text}: cannot use {path}: {error.strerror}; name an SSH agent's socket"
            ) from error
        if not is_socket:
            raise CliError(
                f"--ssh {text}: {path} is not the socket of an SSH agent; for a key, run "
                f"ssh-add {path} and give --ssh {id}"
            )
        found[id] = path
    return found


@contextlib.contextmanager
def open_session(
    client: Client, secrets: Mapping[str, bytes], agents: Mapping[str, str]
) -> Iterator[str]:
    """Offer `secrets` and `agents` to the daemon, and yield the session's id. Raises CliError."""
    id = uuid.uuid4().hex
    paths = ", ".join(method.path for method in (SECRET, CHECK_AGENT, AGENT))
    answer = client.open(
        "POST",
        "/session",
        headers={"Connection": "Upgrade", "Upgrade": "h2c", ID_HEADER: id, METHOD_HEADER: paths},
    )
    raw = answer.sock
    raw.settimeout(TIMEOUT_S)
    begun = answer.read1(_PIECE)
    loop = asyncio.new_event_loop()
    serving = threading.Thread(
        target=_serve, args=(loop, raw, begun, _Calls(secrets, agents)), daemon=True
    )
    serving.start()
    try:
        yield id
    finally:
        loop.call_soon_threadsafe(loop.stop)
        serving.join()
        answer.close()
        raw.close()


class _Calls:
    """Answers the daemon's calls, which request secrets and SSH agents."""

    def __init__(self, secrets: Mapping[str, bytes], agents: Mapping[str, str]) -> None:
        self._secrets = secrets
        self._agents = agents

    def handlers(self) -> "dict[str, Handler]":
        from grpclib.const import Cardinality, Handler

        return {
            method.path: Handler(serve, kind, method.request, method.answer)
            for method, serve, kind in (
                (SECRET, self._secret, Cardinality.UNARY_UNARY),
                (CHECK_AGENT, self._check_agent, Cardinality.UNARY_UNARY),
                (AGENT, self._talk, Cardinality.STREAM_STREAM),
            )
        }

    async def _secret(self, stream: "Stream[Any, Any]") -> None:
        request = await stream.recv_message() or {"id": ""}
        await stream.send_message({"data": _known(self._secrets, request["id"], "secret")})

    async def _check_agent(self, stream: "Stream[Any, Any]") -> None:
        request = await stream.recv_message() or {"id": ""}
        _known(self._agents, request["id"] or "default", "SSH agent")
        await stream.send_message({})

    async def _talk(self, stream: "Stream[Any, Any]") -> None:
        id = str(dict(stream.metadata or ()).get(AGENT_ID) or "default")
        reader, writer = await asyncio.open_unix_connection(_known(self._agents, id, "SSH agent"))

        async def answer() -> None:
            while data := await reader.read(_PIECE):
                await stream.send_message({"data": data})

        answering = asyncio.get_running_loop().create_task(answer())
        try:
            while (message := await stream.recv_message()) is not None:
                writer.write(message["data"])
                await writer.drain()
            writer.write_eof()
            await answering
        finally:
            answering.cancel()
            writer.close()


def _known(given: Mapping[str, Any], id: str, what: str) -> Any:
    from grpclib.const import Status
    from grpclib.exceptions import GRPCError

    if id not in given:
        raise GRPCError(Status.NOT_FOUND, f"{what} {id} is not given")
    return given[id]


class _Connection(asyncio.Transport):
    """The connection to the daemon.

    `write` blocks until the data is sent, because this thread only serves this connection.
    """

    def __init__(self, raw: Any) -> None:
        super().__init__()
        self._raw = raw
        self._is_closing = False

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._raw.sendall(data)

    def close(self) -> None:
        self._is_closing = True

    def is_closing(self) -> bool:
        return self._is_closing


def _serve(loop: asyncio.AbstractEventLoop, raw: Any, begun: bytes, calls: _Calls) -> None:
    """Answer the daemon's calls on the connection `raw` until the loop is stopped."""
    asyncio.set_event_loop(loop)
    from grpclib.server import Server

    server = Server([], codec=Codec(MESSAGE_MAX))  # type: ignore[arg-type]
    server._mapping = calls.handlers()
    # grpclib has no public way to use an existing connection.
    http2 = server._protocol_factory()
    http2.connection_made(_Connection(raw))
    http2.data_received(begun)

    def receive() -> None:
        data = raw.recv(_PIECE)
        while data:
            http2.data_received(data)
            # The TLS object may hold more decrypted data than `recv` returned.
            data = raw.recv(_PIECE) if getattr(raw, "pending", int)() else None
        if data is not None:
            loop.remove_reader(raw)

    loop.add_reader(raw, receive)
    loop.run_forever()
    loop.remove_reader(raw)
    http2.connection_lost(None)
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
