"""Reads logs while their files are renamed, compressed and removed."""

import contextlib
import datetime as dt
import gzip
import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from common.clock import SystemClock
from tests.unit.worker.logdrivers.sample_container import RECORD
from worker.engine.logs import file_reader
from worker.engine.logs.container_logs import ContainerLogs, LogQuery, flatten_batches
from worker.engine.logs.file_reader import LogReader
from worker.engine.model.container import Container, ContainerState, Status
from worker.runtime import logfile
from worker.runtime.shim import log_compression


def read_times(reader: LogReader) -> list[int]:
    return [frame.time_ns for frame in reader.read_batch()]


def compress(path: Path, number: int) -> None:
    """Compress a log file like the shim, unless it is compressed already."""
    source = Path(f"{path}.{number}")
    fd = os.open(source, os.O_RDONLY)
    if not logfile.is_compressed(fd):
        Path(f"{path}.packing").write_bytes(gzip.compress(source.read_bytes(), mtime=0))
        log_compression.replace_with_compressed(str(path), fd)
    os.close(fd)


def write(path: Path, numbers: range, max_size: int = 200, files: int = 50) -> None:
    writer = logfile.LogWriter(str(path), max_size, files)
    for number in numbers:
        writer.write(1, b"x" * 49 + b"\n", number)
    writer.close()


async def tell_shim(_: Container, on: bool) -> None:
    """Do nothing, because each test itself says when the log has grown."""


STEPS = st.lists(
    st.one_of(st.just("write"), st.just("read"), st.tuples(st.just("compress"), st.integers(1, 5))),
    max_size=60,
)


@settings(deadline=None)
@given(STEPS)
def test_log_rotation_and_compression_neither_lose_nor_repeat_lines(
    tmp_path_factory: pytest.TempPathFactory, steps: list[str | tuple[str, int]]
) -> None:
    path = tmp_path_factory.mktemp("log") / logfile.NAME
    writer, reader = logfile.LogWriter(str(path), 200, 50), LogReader(path)
    found: list[int] = []
    count = 0
    for step in steps:
        if step == "write":
            writer.write(1, b"x" * 49 + b"\n", count)
            count += 1
        elif step == "read":
            found += read_times(reader)
        elif Path(f"{path}.{step[1]}").exists():
            compress(path, int(step[1]))
    found += read_times(reader)
    reader.close()
    writer.close()
    assert found == list(range(count))


def test_reading_continues_while_log_files_are_compressed_and_rotated(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(file_reader, "_BATCH", 50)  # each batch has one log record
    path = tmp_path / logfile.NAME
    write(path, range(9))
    reader = LogReader(path)
    found = read_times(reader)
    for number in (1, 2):
        compress(path, number)
        found += read_times(reader)
    write(path, range(9, 20))
    while more := read_times(reader):
        found += more
    reader.close()
    assert found == list(range(20))


def cut(data: bytes) -> bytes:
    return data[: len(data) // 2]


def spoil(data: bytes) -> bytes:
    return data[:10] + b"\xff" * 20 + data[30:]


@pytest.mark.parametrize("damage", [cut, spoil])
def test_a_damaged_log_file_does_not_hide_the_other_files(
    tmp_path: Path, damage: Callable[[bytes], bytes]
) -> None:
    path = tmp_path / logfile.NAME
    write(path, range(9))  # each file has three lines
    for number in (1, 2):
        compress(path, number)
    middle = Path(f"{path}.1")
    middle.write_bytes(damage(middle.read_bytes()))
    reader = LogReader(path)
    found = read_times(reader)
    reader.close()
    assert found[:3] == [0, 1, 2]
    assert found[-3:] == [6, 7, 8]
    assert found == sorted(set(found))


def test_a_reader_whose_file_was_deleted_continues_with_the_oldest_file(tmp_path: Path) -> None:
    path = tmp_path / logfile.NAME
    write(path, range(3), files=3)
    reader = LogReader(path)
    found = read_times(reader)
    write(path, range(3, 30), files=3)
    found += read_times(reader)
    reader.close()
    assert found == [0, 1, 2, *range(21, 30)]


@pytest.mark.parametrize("rotations", [1, 2])
def test_a_rotation_just_before_a_file_is_opened_loses_no_log_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rotations: int
) -> None:
    path = tmp_path / logfile.NAME
    write(path, range(9))
    reader = LogReader(path)
    opened = file_reader._File.__init__
    left = [rotations]

    def rotate_first(file: file_reader._File, at: Path) -> None:
        if reader._file is not None and left[0]:
            left[0] -= 1
            write(path, range(9 + 3 * (rotations - left[0] - 1), 9 + 3 * (rotations - left[0])))
        opened(file, at)

    monkeypatch.setattr(file_reader._File, "__init__", rotate_first)
    found = read_times(reader)
    reader.close()
    assert found == list(range(9 + 3 * rotations))


def test_a_reader_closed_while_it_opens_a_file_leaves_no_open_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file is closed exactly once. Closing it twice could close another file."""
    path = tmp_path / logfile.NAME
    write(path, range(3))
    reader, opening, go_on = LogReader(path), threading.Event(), threading.Event()
    look = reader._open_oldest

    def slow() -> bool:
        opening.set()
        return go_on.wait(10) and look()

    monkeypatch.setattr(reader, "_open_oldest", slow)
    reading = threading.Thread(target=reader.read_batch)
    leaving = threading.Thread(target=reader.close)
    reading.start()
    assert opening.wait(10)
    leaving.start()
    go_on.set()
    for thread in (reading, leaving):
        thread.join(10)
    assert reader.read_batch() == []
    held = [os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd")]
    assert str(path) not in held


def test_many_small_log_records_are_read_in_several_batches(tmp_path: Path) -> None:
    """The event loop splits each batch into lines, and must not be busy for long."""
    writer = logfile.LogWriter(str(tmp_path / logfile.NAME), 0, 1)
    for number in range(20_000):
        writer.write(1, b".", number)
    writer.close()
    reader = LogReader(tmp_path / logfile.NAME)
    assert 0 < len(reader.read_batch()) < 20_000
    reader.close()


async def test_a_slow_log_reader_misses_only_complete_lines(tmp_path: Path) -> None:
    path, container = tmp_path / logfile.NAME, Container(RECORD, ContainerState(status="running"))
    writer = logfile.LogWriter(str(path), 100, 2)

    writer.write(1, b"0-0\n1", 1)  # each record ends in the middle of a line
    logs = ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=tell_shim)
    query = LogQuery(follow=True, stderr=False)
    async with contextlib.aclosing(logs.read_batches(container, query)) as batches:
        seen = [line.data.decode() for line in await anext(batches)]
        for number in range(1, 20):
            writer.write(1, b"-%d\n%d" % (number, number + 1), 1)
            writer.write(2, b"x" * 60 + b"\n", 1)  # this rotates the log within stdout's line
        writer.write(1, b"-20\nend\n", 1)
        logs.on_new_output(container.id)
        while seen[-1] != "end\n":
            seen += [line.data.decode() for line in await anext(batches)]
    writer.close()
    halves = [line.strip().split("-") for line in seen[:-1]]
    assert all(first == second for first, second in halves)
    assert len(halves) < 20, "no line was rotated away"


@pytest.mark.parametrize("restarts", [False, True])
async def test_following_a_log_ends_with_the_container_unless_restarts_is_set(
    tmp_path: Path, restarts: bool
) -> None:
    """Compose requests the log again at each start, and would otherwise print lines twice."""
    start = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    begun_ns = int(start.timestamp()) * 10**9
    container = Container(RECORD, ContainerState(status="running"))
    writer = logfile.LogWriter(str(tmp_path / logfile.NAME), 0, 1)

    writer.write(1, b"first\n", 1)
    logs = ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=tell_shim)
    query = LogQuery(follow=True, restarts=restarts)
    async with contextlib.aclosing(flatten_batches(logs.read_batches(container, query))) as lines:
        seen = [(await anext(lines)).data]
        writer.write(1, b"last, without an end", 2)
        writer.write(2, b"of the next run\n", begun_ns + 5)
        container.exits, container.current.started_at = 1, start
        logs.on_new_output(container.id)
        seen.append((await anext(lines)).data)
        if not restarts:
            seen += [line.data async for line in lines]
    writer.close()
    assert seen == [b"first\n", b"of the next run\n" if restarts else b"last, without an end"]


@pytest.mark.parametrize(
    ("status", "follow", "tail", "found"),
    [
        ("exited", True, 2, [b"two\n", b"end"]),
        ("exited", True, 0, []),
        ("running", True, 1, [b"two\n", b"end of the line\n"]),
        ("running", False, 2, [b"two\n", b"end"]),
    ],
)
async def test_tail_returns_the_requested_number_of_last_lines(
    tmp_path: Path, status: Status, follow: bool, tail: int, found: list[bytes]
) -> None:
    """A last line without a line break counts as a line, unless the container can complete it.

    Output that comes after these lines is returned only with `follow`.
    """
    container = Container(RECORD, ContainerState(status=status))
    writer = logfile.LogWriter(str(tmp_path / logfile.NAME), 0, 1)
    writer.write(1, b"one\ntwo\nend", 1)

    logs, seen = (
        ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=tell_shim),
        [],
    )
    async for line in flatten_batches(
        logs.read_batches(container, LogQuery(follow=follow, tail=tail))
    ):
        if not seen and container.has_process:
            writer.write(1, b" of the line\n", 2)
            container.current.status = "exited"
        seen.append(line.data)
    writer.close()
    assert seen == found


@pytest.mark.parametrize("how", ["rotated", "emptied", "deleted"])
async def test_a_follower_gets_the_first_lines_after_its_file_is_gone(
    tmp_path: Path, how: str
) -> None:
    path, container = tmp_path / logfile.NAME, Container(RECORD, ContainerState(status="running"))
    writer = logfile.LogWriter(str(path), 100, 1)
    writer.write(1, b"x" * 90 + b"\n", 1)
    logs = ContainerLogs(directory=lambda _: tmp_path, clock=SystemClock(), follow=tell_shim)
    async with contextlib.aclosing(
        flatten_batches(logs.read_batches(container, LogQuery(follow=True)))
    ) as lines:
        await anext(lines)
        if how == "emptied":
            os.truncate(path, 0)
        elif how == "deleted":
            path.unlink()
        writer.write(1, b"request\n", 2)
        writer.write(2, b"error\n", 3)
        writer.close()
        container.current.status = "exited"
        assert [line.data async for line in lines] == [b"request\n", b"error\n"]
