"""Sends numbered lines with each log driver, while the daemon and the server come and go.

The server has a Unix socket, which passes data at once, so that virtual time can be used.
`make exact` tries many more seeds.
"""

import asyncio
import gzip
import json
import random
import socket
import tempfile
from collections.abc import Callable
from pathlib import Path

import msgpack
import msgspec
import pytest

from common.asyncio_tasks import cancel_and_wait
from common.clock import SystemClock
from common.model.container import REMOTE_LOG_DRIVERS
from tests.support.seeds import for_seeds
from tests.support.simulation.virtual_time import VirtualTimeLoop
from tests.unit.worker.logdrivers.sample_container import RECORD
from worker.engine.logs import forwarder
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.model.container import Container, ContainerState
from worker.logdrivers.driver import Endpoint, load
from worker.runtime import logfile

# Takes what a connection has brought, or a datagram. Returns the numbers, the rest, and an answer.
Decode = Callable[[bytes], tuple[list[int], bytes, bytes]]


def ended_by(end: bytes, text: Callable[[bytes], str | bytes]) -> Decode:
    def decode(data: bytes) -> tuple[list[int], bytes, bytes]:
        *whole, rest = data.split(end) if end else (data, b"")
        return [int(text(message)) for message in whole], rest, b""

    return decode


def forward_protocol(data: bytes) -> tuple[list[int], bytes, bytes]:
    unpacker, numbers, used, answer = msgpack.Unpacker(), [], 0, b""
    unpacker.feed(data)
    for _, _, record, *options in unpacker:
        numbers.append(int(record["log"]))
        used = unpacker.tell()
        answer += b"".join(msgpack.packb({"ack": option["chunk"]}) for option in options)
    return numbers, data[used:], answer


def gelf(data: bytes) -> str:
    return json.loads(data if data[:1] == b"{" else gzip.decompress(data))["short_message"]


DRIVERS: dict[str, tuple[dict[str, str], Decode]] = {
    "syslog": ({}, ended_by(b"", lambda data: data.split()[-1])),
    "syslog stream": ({"syslog-address": "unix:///a"}, ended_by(b"\n", lambda d: d.split()[-1])),
    "gelf": ({"gelf-address": "udp://127.0.0.1:1"}, ended_by(b"", gelf)),
    "gelf stream": ({"gelf-address": "tcp://127.0.0.1:1"}, ended_by(b"\0", gelf)),
    "fluentd": ({}, forward_protocol),
    "fluentd confirmed": ({"fluentd-request-ack": "true"}, forward_protocol),
    "journald": ({}, ended_by(b"", lambda data: data.rpartition(b"MESSAGE=")[2])),
}


class Server:
    def __init__(self, endpoint: Endpoint, decode: Decode) -> None:
        self.endpoint, self.decode = endpoint, decode
        self.numbers: list[int] = []
        self.sockets: dict[socket.socket, bytes] = {}  # with the beginning of a message

    def start(self) -> None:
        kind = socket.SOCK_DGRAM if self.endpoint.is_datagram else socket.SOCK_STREAM
        listener = socket.socket(socket.AF_UNIX, kind)
        listener.bind(self.endpoint.path)
        if not self.endpoint.is_datagram:
            listener.listen()
        self._watch(listener)

    def _watch(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        self.sockets[sock] = b""
        asyncio.get_running_loop().add_reader(sock, self.read)

    def read(self) -> None:
        """Read all that has arrived, from the oldest connection first."""
        while any(self._read(sock) for sock in list(self.sockets)):
            pass

    def _read(self, sock: socket.socket) -> bool:
        try:
            if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
                self._watch(sock.accept()[0])
            elif data := sock.recv(1 << 20):
                numbers, self.sockets[sock], answer = self.decode(self.sockets[sock] + data)
                self.numbers += numbers
                if answer:
                    sock.sendall(answer)
            else:
                self._close(sock)
        except BlockingIOError:
            return False
        except ConnectionError:
            self._close(sock)
        return True

    def _close(self, sock: socket.socket) -> None:
        asyncio.get_running_loop().remove_reader(sock)
        del self.sockets[sock]
        sock.close()

    def stop(self, *, orderly: bool = True) -> None:
        if orderly:
            self.read()
        for sock in list(self.sockets):
            self._close(sock)
        Path(self.endpoint.path).unlink()


async def play(seed: int, directory: Path, name: str) -> None:
    rng, (options, decode) = random.Random(seed), DRIVERS[name]
    troubles = rng.sample(("restart", "crash", "server"), rng.randint(1, 3))
    driver = load(name.split()[0], options)
    endpoint = Endpoint(
        "unixgram" if driver.endpoint.is_datagram else "unix", path=f"{directory}/s"
    )
    driver, server = msgspec.structs.replace(driver, endpoint=endpoint), Server(endpoint, decode)
    container, saved = (
        Container(RECORD, ContainerState(status="running")),
        directory / forwarder.NAME,
    )
    logs = ContainerLogs(
        directory=lambda _: directory, clock=SystemClock(), follow=lambda *_: asyncio.sleep(0)
    )
    writer = logfile.LogWriter(str(directory / logfile.NAME), rng.choice((0, 300)), 1000)
    loop, count, unwritten = asyncio.get_running_loop(), 0, b""

    def daemon() -> asyncio.Task[None]:
        return loop.create_task(
            forwarder.LogForwarder(
                container=container, directory=directory, logs=logs, driver=driver
            ).run()
        )

    server.start()
    running = daemon()
    for step in range(1, 40):
        act = rng.choice(("write", "write", rng.choice(troubles)))
        if act == "write":
            more = rng.choice((1, 1, 3, 3, 130))
            data = unwritten + b"".join(b"%d\n" % n for n in range(count, count + more))
            count, cut = count + more, len(data) - rng.choice((0, 0, 1))
            writer.write(1, data[:cut], step)
            unwritten = data[cut:]
            logs.on_new_output(container.id)
        elif act == "server":
            server.stop(orderly=not driver.answer) if server.sockets else server.start()
        else:
            before = saved.read_bytes() if saved.exists() else b""
            await cancel_and_wait(running)
            if act == "crash":
                saved.write_bytes(before)
            running = daemon()
        await asyncio.sleep(rng.choice((0, 0, 0.1, 0.1, 2)))
        for _ in range(rng.randrange(12)):
            await asyncio.sleep(0)
    writer.close()
    container.current.status = "exited"
    logs.on_new_output(container.id)
    if not server.sockets:
        server.start()
    await running
    server.stop()
    assert list(dict.fromkeys(server.numbers)) == list(range(count)), "missing, or out of order"
    if "crash" not in troubles and not driver.answer:  # see the table in docs/guides/logs.md
        assert len(server.numbers) == count, "lines were sent twice"


@pytest.mark.parametrize("name", DRIVERS)
def test_a_log_server_gets_each_line_once(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert {name.split()[0] for name in DRIVERS} == set(REMOTE_LOG_DRIVERS)

    def check(seed: int) -> None:
        monkeypatch.setattr(forwarder, "_BATCH", (1, 200, 1 << 16)[seed % 3])
        with (
            tempfile.TemporaryDirectory(dir="/dev/shm") as directory,
            asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
        ):
            runner.run(play(seed, Path(directory), name))

    check(21903224700929)  # two restarts in quick succession
    for_seeds(check, 3)
