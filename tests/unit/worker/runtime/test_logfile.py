"""Tests the records in log files: new files, incomplete ends, full disks."""

import contextlib
import errno
import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.runtime import logfile, state_file


def read(path: Path) -> list[tuple[int, int, bytes]]:
    fd = os.open(path, os.O_RDONLY)
    try:
        return [(frame.time_ns, frame.stream, frame.data) for frame in logfile.iter_frames(fd)]
    finally:
        os.close(fd)


def test_log_records_are_read_back_in_order(tmp_path: Path) -> None:
    path = tmp_path / "log"
    writer = logfile.LogWriter(str(path), 0, 1)
    writer.write(1, b"out", 10)
    writer.write(2, b"", 11)
    writer.close()
    writer = logfile.LogWriter(str(path), 0, 1)
    writer.write(2, b"err\n", 12)
    writer.close()
    assert read(path) == [(10, 1, b"out"), (11, 2, b""), (12, 2, b"err\n")]


@pytest.mark.parametrize("files", [1, 3])
def test_rotation_keeps_the_newest_log_records(tmp_path: Path, files: int) -> None:
    path = tmp_path / "log"
    writer = logfile.LogWriter(str(path), 100, files)
    for number in range(20):
        writer.write(1, b"%02d\n" % number * 10, number)
    writer.close()
    names = sorted(os.listdir(tmp_path))
    assert len(names) == files
    found = [time for name in sorted(names, reverse=True) for time, _, _ in read(tmp_path / name)]
    assert found == list(range(20 - len(found), 20))
    assert all((tmp_path / name).stat().st_size <= 120 for name in names)


def test_output_larger_than_a_log_file_is_split_at_line_ends(tmp_path: Path) -> None:
    """Files keep their maximum size, and lines are split only if necessary."""
    path, most = tmp_path / "log", 10_000
    writer = logfile.LogWriter(str(path), most, 9)
    lines = b"".join(b"line %d\n" % number for number in range(3000))
    writer.write(1, lines, 100)
    writer.write(2, b"x" * 2 * most, 200)
    writer.close()
    names = sorted(os.listdir(tmp_path), reverse=True)
    assert all((tmp_path / name).stat().st_size <= most + logfile.HEADER_SIZE for name in names)
    found = [frame for name in names for frame in read(tmp_path / name)]
    assert b"".join(data for _, stream, data in found if stream == 1) == lines
    assert all(data.endswith(b"\n") for _, stream, data in found if stream == 1)
    assert b"".join(data for _, stream, data in found if stream == 2) == b"x" * 2 * most
    times = [time_ns for time_ns, _, _ in found]
    assert times == sorted(set(times))
    assert {100, 200} <= set(times)


def test_logging_continues_after_the_disk_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    writer = logfile.LogWriter(str(tmp_path / "log"), 10, 3)
    writer.write(1, b"before\n", 1)

    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", full)
        with pytest.raises(OSError, match="No space"):
            writer.write(1, b"lost", 2)
        other = os.dup(1)  # this gets the descriptor number that the log's file had
        with pytest.raises(OSError, match="No space"):
            writer.write(1, b"lost", 3)
    os.close(other)
    writer.write(1, b"after", 4)
    writer.close()
    assert read(tmp_path / "log") == [(4, 1, b"after")]
    assert read(tmp_path / "log.1") == [(1, 1, b"before\n")]


@given(st.lists(st.binary(max_size=40), max_size=6), st.integers(0, 300))
def test_a_truncated_log_file_keeps_its_output_after_repair(
    tmp_path_factory: pytest.TempPathFactory, chunks: list[bytes], keep: int
) -> None:
    path = tmp_path_factory.mktemp("log") / "log"
    writer = logfile.LogWriter(str(path), 0, 1)
    ends = [0]
    for number, chunk in enumerate(chunks):
        writer.write(1, chunk, number)
        ends.append(path.stat().st_size)
    writer.close()
    os.truncate(path, min(keep, ends[-1]))
    logfile.repair_last_frame(str(path))
    whole = max(index for index, end in enumerate(ends) if end <= keep)
    torn = chunks[whole][: keep - ends[whole] - logfile.HEADER_SIZE] if whole < len(chunks) else b""
    torn = torn.rstrip(b"\0") if keep - ends[whole] > logfile.HEADER_SIZE else b""
    wanted = [*chunks[:whole], *([torn] if torn else [])]
    assert [data for _, _, data in read(path)] == wanted
    writer = logfile.LogWriter(str(path), 0, 1)
    writer.write(1, b"more", 9)
    writer.close()
    assert [data for _, _, data in read(path)] == [*wanted, b"more"]


def test_repair_removes_a_truncated_record_that_is_written_again(tmp_path: Path) -> None:
    path = tmp_path / "log"
    writer = logfile.LogWriter(str(path), 0, 1)
    for time_ns in (5, 6):
        writer.write(1, b"a line\n", time_ns)
    writer.close()
    os.truncate(path, path.stat().st_size - 1)
    assert logfile.repair_last_frame(str(path), [6]) == 5
    assert read(path) == [(5, 1, b"a line\n")]


@pytest.mark.parametrize(
    ("damaged", "searches"),
    [
        ((0, 3), [28995]),
        ((29500, 29503), [28995]),
        ((28900, 29965), [28995, 13995]),
        ((13900, 29965), [28995, 13995]),
    ],
)
def test_repair_reads_only_the_end_of_a_large_log(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    damaged: tuple[int, int],
    searches: list[int],
) -> None:
    """It reads more only if the end is damaged. The result is the same as after reading all."""
    small, whole, begins = tmp_path / "small", tmp_path / "whole", list[int]()
    writer = logfile.LogWriter(str(small), 0, 1)
    for number in range(1000):
        writer.write(1, b"line %08d\n" % number, number + 1)
    writer.close()
    data = bytearray(small.read_bytes()[:-5])
    data[slice(*damaged)] = bytes(damaged[1] - damaged[0])
    small.write_bytes(data)
    whole.write_bytes(data)
    last = logfile.repair_last_frame(str(whole))
    monkeypatch.setattr(logfile, "_TAIL", 1000)
    search = logfile.find_frame_boundary
    monkeypatch.setattr(
        logfile, "find_frame_boundary", lambda read, at: begins.append(at) or search(read, at)
    )
    assert logfile.repair_last_frame(str(small)) == last
    assert small.read_bytes() == whole.read_bytes()
    assert begins == searches


@given(st.integers(0, 15 * 23 - 1), st.integers(1, 255))
def test_a_damaged_byte_hides_at_most_two_log_records(
    tmp_path_factory: pytest.TempPathFactory, place: int, bits: int
) -> None:
    """Readers and the next shim continue after it. The repair removes less than the length of a
    header from the end of the file.
    """
    path = tmp_path_factory.mktemp("log") / "log"
    writer = logfile.LogWriter(str(path), 0, 1)
    for number in range(15):
        writer.write(1, b"line %02d" % number, 100 + number)
    writer.close()
    data = bytearray(path.read_bytes())
    data[place] ^= bits
    path.write_bytes(data)
    logfile.repair_last_frame(str(path))
    text = b"".join(data for _, _, data in read(path))
    assert sum(b"line %02d" % number not in text for number in range(15)) <= 2
    assert path.stat().st_size > len(data) - logfile.HEADER_SIZE


@pytest.mark.parametrize("bad", [0, 4096, 20480])
def test_a_bad_disk_block_hides_only_its_own_log_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bad: int
) -> None:
    path, pread = tmp_path / "log", os.pread
    writer = logfile.LogWriter(str(path), 0, 1)
    for number in range(400):
        writer.write(1, b"%040d" % number, number + 1)
    writer.close()
    size = path.stat().st_size

    def fail(fd: int, count: int, offset: int) -> bytes:
        if bad <= offset < bad + 4096:
            raise OSError(errno.EIO, "Input/output error")
        return pread(fd, min(count, bad - offset) if offset < bad else count, offset)

    monkeypatch.setattr(os, "pread", fail)
    logfile.repair_last_frame(str(path))
    whole = [data for _, _, data in read(path) if b"\0" not in data]
    assert len(whole) >= 400 - 4096 // 56 - 2
    assert path.stat().st_size == size


def test_reading_ends_if_the_whole_disk_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "log").write_bytes(bytes(10_000))
    calls = iter(range(1000))

    def fail(*_: int) -> bytes:
        assert next(calls, None) is not None, "it reads for ever"
        raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "pread", fail)
    assert read(tmp_path / "log") == []


@pytest.mark.parametrize("piece", [1000, 4093, 65_536])
def test_output_that_is_a_copy_of_a_log_is_not_taken_for_frames(tmp_path: Path, piece: int) -> None:
    inner, path = tmp_path / "inner", tmp_path / "log"
    with contextlib.closing(logfile.LogWriter(str(inner), 0, 1)) as writer:
        for number in range(300):
            writer.write(1, b"%01500d\n" % number, number + 1)
    copy = inner.read_bytes()[:-100]
    with contextlib.closing(logfile.LogWriter(str(path), 0, 1)) as writer:
        for begin in range(0, len(copy), piece):
            writer.write(1, copy[begin : begin + piece], 1000 + begin)
    whole, frames = path.read_bytes(), read(path)
    assert logfile.repair_last_frame(str(path)) == frames[-1][0]
    assert path.read_bytes() == whole
    os.truncate(path, len(whole) - 1)  # as a reader sees it while the last frame is written
    assert read(path) == frames[:-1]


def test_a_saved_process_record_says_whether_the_process_lives(tmp_path: Path) -> None:
    own = state_file.ProcessRecord(
        os.getpid(), state_file.process_start_ticks(os.getpid()), state_file.boot_id(), 5
    )
    state_file.save(str(tmp_path), own)
    assert state_file.load(str(tmp_path)) == own
    assert state_file.is_alive(own)
    assert not state_file.is_alive(own._replace(start_time=own.start_time + 1))
    assert not state_file.is_alive(own._replace(boot_id="another"))
    assert not state_file.is_alive(own._replace(finished_ns=1))
    (tmp_path / state_file.NAME).write_text("{")
    assert state_file.load(str(tmp_path)) is None
    state_file.delete(str(tmp_path))
    state_file.delete(str(tmp_path))
