"""Sends logs to log servers, which are small servers of the test on loopback."""

import asyncio
import contextlib
import json
import re
import socket
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec
import pytest

from common.errors import NotSupported
from common.model.container import ContainerCreate, HostConfig, LogConfig
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.formation import until
from worker.engine.engine import Engine
from worker.engine.logs import forwarder
from worker.logdrivers import journald

pytestmark = pytest.mark.root


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


async def run(engine: Engine, driver: str, script: str, **options: str) -> str:
    given = {name.replace("_", "-"): value for name, value in options.items()}
    host = HostConfig(log_config=LogConfig(type=driver, config=given))
    command = ("sh", "-c", script)
    body = ContainerCreate(image="busybox", cmd=command, host_config=host, labels={"tier": "a"})
    ref = await engine.create(body, driver)
    await engine.start(ref)
    return ref


class Server:
    """A log server for TCP, which stores the received bytes.

    It can be stopped and started again.
    """

    def __init__(self, answer: Callable[[bytes], bytes] = lambda _: b"") -> None:
        self.heard = b""
        self.port = 0
        self._answer = answer
        self._server: asyncio.Server | None = None
        self._writers: list[asyncio.StreamWriter] = []

    async def open(self) -> None:
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", self.port)
        self.port = self._server.sockets[0].getsockname()[1]

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                self.heard += data
                writer.write(self._answer(data))

    async def close(self) -> None:
        assert self._server is not None
        self._server.close()
        for writer in self._writers:
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()
        self._writers = []


@contextlib.asynccontextmanager
async def datagrams(
    family: int, address: object
) -> AsyncIterator[tuple[socket.socket, list[bytes]]]:
    """Open a datagram socket, and collect the messages that it receives."""
    heard: list[bytes] = []
    with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.bind(address)  # type: ignore[arg-type]
        loop = asyncio.get_running_loop()
        loop.add_reader(sock, lambda: heard.append(sock.recv(1 << 16)))
        try:
            yield sock, heard
        finally:
            loop.remove_reader(sock)


async def test_restarts_lose_or_repeat_no_forwarded_log_lines(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The daemon and the log server restart, and `logs` still works."""
    monkeypatch.setattr(forwarder, "_SAVE_S", 0.05)
    server = Server()
    await server.open()
    script = """n=0
        for part in 1 2 3; do
            for i in $(seq 100); do echo line-$n; n=$((n+1)); done
            until [ -e /go$part ]; do sleep 0.01; done
        done
        printf end"""
    address = f"tcp://127.0.0.1:{server.port}"
    ref = await run(node.engine, "syslog", script, syslog_address=address, tag="{{.Name}}")
    root = Path(f"/proc/{node.engine.find(ref).pid}/root")

    def heard() -> list[int]:
        return [int(n) for n in re.findall(rb"syslog\[\d+\]: line-(\d+)\n", server.heard)]

    await until("the first part came", lambda: len(heard()) == 100)
    written = node.config.state_dir / "containers" / ref / forwarder.NAME
    await until("the place is kept, also for a crash", written.exists)
    (root / "go1").touch()
    await node.restart()  # the daemon restarts while the container writes
    await until("the second part came", lambda: len(heard()) >= 200)
    await server.close()
    (root / "go2").touch()
    (root / "go3").touch()
    await node.engine.wait(ref)
    await node.restart()
    assert heard() == list(range(200))
    await server.open()
    await until("all came", lambda: b": end" in server.heard)
    await node.restart()
    lines = [line.data async for line in node.engine.streams.logs(ref)]
    assert (len(lines), lines[-1]) == (301, b"end")
    await node.engine.remove(ref)
    assert heard() == list(range(300))
    assert server.heard.count(b": end") == 1
    await server.close()


async def test_fluentd_receives_log_lines_and_acknowledges_them(node: EngineNode) -> None:
    def answer(data: bytes) -> bytes:
        ids = re.findall(rb"chunk\xac(.{12})", data)
        return b"".join(msgspec.msgpack.encode({"ack": each.decode()}) for each in ids)

    server = Server(answer)
    await server.open()
    options = {"fluentd_address": f"127.0.0.1:{server.port}", "fluentd_request_ack": "true"}
    ref = await run(node.engine, "fluentd", "echo one", labels="tier", **options)
    await node.engine.wait(ref)
    await node.engine.remove(ref)  # `remove` waits until the last line is sent
    tag, _, record, _ = msgspec.msgpack.decode(server.heard)
    assert tag == ref[:12]
    assert (record["container_name"], record["log"], record["tier"]) == ("/fluentd", "one", "a")
    await server.close()


async def test_gelf_messages_are_sent_by_udp(node: EngineNode) -> None:
    async with datagrams(socket.AF_INET, ("127.0.0.1", 0)) as (sock, heard):
        address = f"udp://127.0.0.1:{sock.getsockname()[1]}"
        options = {"gelf_address": address, "gelf_compression_type": "none"}
        ref = await run(
            node.engine, "gelf", "echo one; echo two >&2", cache_disabled="true", **options
        )
        await until("both came", lambda: len(heard) == 2)
    found = {json.loads(event)["short_message"]: json.loads(event)["level"] for event in heard}
    assert found == {"one": 6, "two": 3}
    with pytest.raises(NotSupported, match="does not support reading"):
        node.engine.streams.logs(ref)


async def test_log_lines_wait_until_the_journal_is_there(
    node: EngineNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = str(tmp_path / "journal")
    monkeypatch.setattr(journald, "_SOCKET", path)
    ref = await run(node.engine, "journald", "echo one")
    await node.engine.wait(ref)
    async with datagrams(socket.AF_UNIX, path) as (_, heard):
        await until("it came", lambda: len(heard) == 1)
    assert b"CONTAINER_NAME=journald\n" in heard[0]
    assert b"MESSAGE=one\n" in heard[0]
