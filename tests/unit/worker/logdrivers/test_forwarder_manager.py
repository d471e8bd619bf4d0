"""Tests how a log is read and sent on, and the connection to a log server with TLS."""

import asyncio
import contextlib
import errno
import json
import os
import ssl
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.clock import SystemClock
from common.model.base import ZERO_TIME
from common.model.container import HostConfig, LogConfig
from tests.support.certificates import Authority
from tests.unit.worker.logdrivers.sample_container import RECORD
from worker.background_tasks import BackgroundTasks
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.logs.file_reader import LogReader
from worker.engine.logs.forwarder import LogForwarder
from worker.engine.logs.forwarder_manager import LogForwarders
from worker.engine.model.container import Container, ContainerState
from worker.logdrivers.connection import LogServerConnection
from worker.logdrivers.driver import load
from worker.runtime import logfile


class LogServer:
    """A log server that stores the numbers in the lines that it receives.

    The client that sends the number `cancel_at` is cancelled, and this number is not stored.
    """

    def __init__(self) -> None:
        self.received: list[int] = []
        self.cancel_at = -1

    async def deliver(self, packets: list[bytes]) -> None:
        for packet in packets:
            number = int(packet.split()[-1])
            if number == self.cancel_at:
                raise asyncio.CancelledError
            self.received.append(number)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> LogServer:
    server = LogServer()
    monkeypatch.setattr(LogServerConnection, "deliver", lambda _, packets: server.deliver(packets))
    return server


async def forward(directory: Path) -> None:
    """Send the log of a container that has ended, like a new daemon."""

    async def follow(_: Container, on: bool) -> None:
        """Do nothing, because no more lines are written."""

    container = Container(RECORD, ContainerState(status="exited"))
    logs = ContainerLogs(directory=lambda _: directory, clock=SystemClock(), follow=follow)
    await LogForwarder(
        container=container, directory=directory, logs=logs, driver=load("syslog", {})
    ).run()


def write(directory: Path, numbers: range) -> None:
    """Write a log with four files, four records in each file, and two lines in each record."""
    writer = logfile.LogWriter(str(directory / logfile.NAME), 100, 4)
    for number in numbers[::2]:
        writer.write(1, b"%4d\n%4d\n" % (number, number + 1), number + 1)
    writer.close()


async def test_forwarding_continues_in_the_middle_of_a_log_record(
    tmp_path: Path, server: LogServer
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    assert server.received == [0, 1, 2, 3]
    write(tmp_path, range(4, 16))
    server.cancel_at = 13
    with pytest.raises(asyncio.CancelledError):
        await forward(tmp_path)
    assert server.received == list(range(13))
    server.cancel_at = -1
    await forward(tmp_path)
    await forward(tmp_path)
    assert server.received == list(range(16))


async def test_lines_lost_by_log_rotation_are_reported_once(
    tmp_path: Path, server: LogServer, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    write(tmp_path, range(100, 200))
    await forward(tmp_path)
    await forward(tmp_path)
    first = server.received[4]
    assert first > 100
    assert server.received == [0, 1, 2, 3, *range(first, 200)]
    assert caplog.text.count("may be missing") == 1


@pytest.mark.parametrize("how", ["cut", "changed", "empty", "missing"])
async def test_all_lines_are_sent_again_if_the_saved_position_is_damaged(
    tmp_path: Path, server: LogServer, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    path = tmp_path / "forwarded.json"
    data = path.read_bytes()
    changed = data.replace(b'"time_ns":', b'"time_ns":1')
    path.write_bytes({"cut": data[:40], "changed": changed}.get(how, b""))
    if how == "missing":
        path.unlink()
    write(tmp_path, range(4, 8))
    await forward(tmp_path)
    assert server.received == [*range(4), *range(8)]
    assert ("All lines of container web are sent again" in caplog.text) == (how != "missing")
    aside = tmp_path / "forwarded.json.damaged"
    assert aside.exists() == (how in ("cut", "changed"))
    await forward(tmp_path)
    assert len(server.received) == 12


async def test_a_saved_position_without_a_checksum_is_read(
    tmp_path: Path, server: LogServer
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    path = tmp_path / "forwarded.json"
    text = json.loads(path.read_bytes())
    assert text.pop("crc32")
    path.write_text(json.dumps(text))
    write(tmp_path, range(4, 8))
    await forward(tmp_path)
    assert server.received == list(range(8))


async def test_forwarding_waits_until_the_saved_position_can_be_read(
    tmp_path: Path,
    server: LogServer,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    write(tmp_path, range(4, 8))
    read, fails = Path.read_bytes, iter([True, True])

    def sometimes(path: Path) -> bytes:
        if next(fails, False):
            raise OSError(errno.EIO, "the disk fails")
        return read(path)

    monkeypatch.setattr(Path, "read_bytes", sometimes)
    await forward(tmp_path)
    assert server.received == list(range(8))
    assert caplog.text.count("the disk fails") == 2


@pytest.mark.parametrize(
    ("later", "cancel_at"),
    [
        (range(0), -1),
        (range(10_000, 10_002), -1),
        (range(0), 3),
        (range(100, 102), 3),  # the new lines are exactly as long as the lost ones
        (range(100, 108), 3),
    ],
)
async def test_a_power_failure_that_cuts_the_log_loses_no_later_line(
    tmp_path: Path, server: LogServer, later: range, cancel_at: int
) -> None:
    """The stored position often survives, and then points behind the end of the log."""
    write(tmp_path, range(4))
    server.cancel_at = cancel_at
    with contextlib.suppress(asyncio.CancelledError):
        await forward(tmp_path)
    log = tmp_path / logfile.NAME
    os.truncate(log, log.stat().st_size // 2)
    write(tmp_path, later)
    server.received.clear()
    server.cancel_at = -1
    await forward(tmp_path)
    assert server.received == [0, 1, *later]


async def test_a_line_whose_end_was_rotated_away_is_sent_without_the_end(
    tmp_path: Path, server: LogServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A restart after this line loses nothing."""
    writer = logfile.LogWriter(str(tmp_path / logfile.NAME), 100, 4)
    writer.write(1, b"1\n" + b" " * 100 + b"2", 1)
    writer.close()
    deliver = server.deliver

    async def busy(packets: list[bytes]) -> None:
        await deliver(packets)
        if server.received == [1]:
            write(tmp_path, range(100, 200))

    monkeypatch.setattr(server, "deliver", busy)
    server.cancel_at = 197
    with pytest.raises(asyncio.CancelledError):
        await forward(tmp_path)
    server.cancel_at = -1
    await forward(tmp_path)
    first = server.received[2]
    assert first > 100
    assert server.received == [1, 2, *range(first, 200)]


@pytest.mark.real_time
async def test_the_connection_is_closed_if_the_daemon_stops_at_the_log_end(
    tmp_path: Path, server: LogServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, range(4))
    loop, cancelled = asyncio.get_running_loop(), threading.Event()
    closed: list[LogServerConnection] = []

    async def close(connection: LogServerConnection) -> None:
        closed.append(connection)

    def cancel() -> None:
        task.cancel()
        cancelled.set()

    def save(_: LogForwarder) -> None:
        if not cancelled.is_set():
            loop.call_soon_threadsafe(cancel)
            cancelled.wait(20)

    async def later(_: LogForwarder) -> None:
        """Ignore all saved positions except the last."""

    monkeypatch.setattr(LogServerConnection, "close", close)
    monkeypatch.setattr(LogForwarder, "_save", save)
    monkeypatch.setattr(LogForwarder, "_save_now_and_then", later)
    task = loop.create_task(forward(tmp_path))
    await asyncio.wait([task])
    assert task.cancelled()
    assert len(closed) == 1


@pytest.mark.real_time
@pytest.mark.parametrize("step", ["seek", "read_batch"])
async def test_a_stopping_daemon_closes_the_log_only_after_it_has_read_it(
    tmp_path: Path, server: LogServer, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    write(tmp_path, range(4))
    if step == "seek":
        await forward(tmp_path)
    loop, steps = asyncio.get_running_loop(), []
    read, close, closed = getattr(LogReader, step), LogReader.close, threading.Event()

    def slow_read(*arguments: object) -> object:
        loop.call_soon_threadsafe(task.cancel)
        closed.wait(0.3)
        steps.append("read")
        return read(*arguments)

    def noted_close(reader: LogReader) -> None:
        steps.append("close")
        closed.set()
        close(reader)

    monkeypatch.setattr(LogReader, step, slow_read)
    monkeypatch.setattr(LogReader, "close", noted_close)
    task = loop.create_task(forward(tmp_path))
    with pytest.raises(asyncio.CancelledError):
        await task
    assert (steps[0], steps[-1]) == ("read", "close")


async def test_the_daemon_stops_although_the_log_cannot_be_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def close(_: LogReader) -> None:
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(LogReader, "close", close)
    following = asyncio.Event()

    async def follow(_: Container, on: bool) -> None:
        following.set()

    host = HostConfig(log_config=LogConfig(type="syslog"))
    container = Container(replace(RECORD, host_config=host), ContainerState(status="running"))
    background = BackgroundTasks()
    logs = ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=follow)
    LogForwarders(
        directory=lambda _: tmp_path, logs=logs, background=background, hostname="a"
    ).start(container)
    await following.wait()
    async with asyncio.timeout(20):
        await background.close()
    assert background.count == 0


def test_a_closed_reader_opens_no_file(tmp_path: Path) -> None:
    write(tmp_path, range(4))
    reader = LogReader(tmp_path / logfile.NAME)
    reader.read_batch()
    place = reader.position
    assert place is not None
    reader.close()
    assert not reader.seek(place)
    assert reader.position is None


async def test_tls_sends_a_client_certificate_and_checks_the_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ours = Authority().issue(tmp_path / "ours", "x")
    theirs = Authority().issue(tmp_path / "theirs", "x")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_verify_locations(ours / "ca.pem")
    context.load_cert_chain(ours / "cert.pem", ours / "key.pem")
    context.verify_mode = ssl.CERT_REQUIRED
    heard = asyncio.Queue[bytes]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1000):
            heard.put_nowait(data)
        writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context)
    address = f"tcp+tls://127.0.0.1:{listener.sockets[0].getsockname()[1]}"

    def to(ca: Path) -> LogServerConnection:
        options = {
            "syslog-address": address,
            "syslog-tls-ca-cert": str(ca / "ca.pem"),
            "syslog-tls-cert": str(ours / "cert.pem"),
            "syslog-tls-key": str(ours / "key.pem"),
        }
        return LogServerConnection(load("syslog", options).endpoint, None, "web")

    good, bad = to(ours), to(theirs)
    failed = asyncio.Event()

    async def wait_after(_: LogServerConnection, error: OSError) -> None:
        assert isinstance(error, ssl.SSLCertVerificationError)
        failed.set()
        await asyncio.Event().wait()

    monkeypatch.setattr(LogServerConnection, "_wait_after", wait_after)
    async with asyncio.timeout(20):
        refused = asyncio.get_running_loop().create_task(bad.deliver([b"no"]))
        await failed.wait()
        refused.cancel()
        await good.deliver([b"a", b"b"])
        assert await heard.get() == b"ab"
        await good.close()
        listener.close()
        await listener.wait_closed()
    assert heard.empty()


async def test_a_run_that_ends_while_the_previous_one_is_sent_is_sent_too(
    tmp_path: Path, server: LogServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = HostConfig(log_config=LogConfig(type="syslog"))
    container = Container(replace(RECORD, host_config=host), ContainerState(status="exited"))

    async def follow(_: Container, on: bool) -> None:
        """Do nothing, because the container has ended."""

    async def run_again(_: LogServerConnection) -> None:
        if container.started_at == ZERO_TIME:
            container.current.started_at = SystemClock().now()
            forwarding.start(container)
            write(tmp_path, range(2, 4))

    monkeypatch.setattr(LogServerConnection, "close", run_again)
    logs = ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=follow)
    background = BackgroundTasks()
    forwarding = LogForwarders(
        directory=lambda _: tmp_path, logs=logs, background=background, hostname="m1"
    )
    write(tmp_path, range(2))
    forwarding.start(container)
    await background.wait()
    assert server.received == [0, 1, 2, 3]


async def test_output_while_the_saved_position_is_checked_repeats_no_lines(
    tmp_path: Path, server: LogServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(tmp_path, range(4))
    await forward(tmp_path)
    batch = LogReader.read_batch

    def then_write(reader: LogReader) -> list[logfile.Frame]:
        monkeypatch.setattr(LogReader, "read_batch", batch)
        frames = batch(reader)
        write(tmp_path, range(4, 6))
        return frames

    monkeypatch.setattr(LogReader, "read_batch", then_write)
    await forward(tmp_path)
    assert server.received == list(range(6))
