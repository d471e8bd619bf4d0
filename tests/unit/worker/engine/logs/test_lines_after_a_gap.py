"""Tests that a rotation finishes the line that fills a file, so that readers get whole lines."""

import contextlib
import errno
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.engine.logs.container_logs import LineAssembler
from worker.engine.logs.file_reader import LogReader
from worker.runtime import logfile
from worker.runtime.logfile import STDERR, STDOUT


def open_writer(path, max_size=10, max_files=1000):
    return contextlib.closing(logfile.LogWriter(str(path), max_size, max_files))


def write(writer, pieces, first=1):
    for number, piece in enumerate(pieces, first):
        writer.write(STDOUT, memoryview(piece), 100 * number)


def files_of(path):
    """Return the output in each file of a log, the oldest first."""
    count = len(list(path.parent.iterdir()))
    names = [f"{path}.{number}" for number in range(count - 1, 0, -1)]
    found = []
    for name in (*names, path):
        with open(name, "rb") as file:
            found.append(b"".join(frame.data for frame in logfile.iter_frames(file.fileno())))
    return found


@pytest.mark.parametrize(
    ("max_files", "pieces", "expected"),
    [
        (2, (b"b\n", b"c\n", b"d\n"), [b"c\n", b"d\n"]),
        (2, (b"b\n", b"c", b"c\n", b"d\n"), [b"cc\n", b"d\n"]),
        (2, (b"b", b"b\nc", b"c\nd", b"d\n"), [b"cc\n", b"dd\n"]),
        (1, (b"b", b"b\nc", b"c\n"), [b"cc\n"]),
    ],
)
def test_only_whole_lines_follow_a_gap(tmp_path, max_files, pieces, expected):
    path, lines = tmp_path / logfile.NAME, LineAssembler()
    with open_writer(path, 10, max_files) as writer, contextlib.closing(LogReader(path)) as reader:
        write(writer, [b"a\n"])
        found = [line.data for frame in reader.read_batch() for line in lines.feed(frame)]
        write(writer, pieces, first=2)
        frames = reader.read_batch()
        assert reader.lost == 1
    lines.skip_gap()
    found += [line.data for frame in frames for line in lines.feed(frame)]
    assert found == [b"a\n", *expected]


@given(lengths=st.lists(st.integers(0, 90), min_size=1, max_size=20), block=st.integers(1, 300))
def test_each_file_ends_with_a_line(tmp_path_factory, lengths, block):
    path = tmp_path_factory.mktemp("log") / logfile.NAME
    output = b"".join(b"x" * length + b"\n" for length in lengths)
    with open_writer(path, 100) as writer:
        write(writer, (output[at : at + block] for at in range(0, len(output), block)))
    files = files_of(path)
    assert b"".join(files) == output
    assert all(file.endswith(b"\n") for file in files)
    assert max(map(len, files)) <= max(100, block) + 90


def test_a_rotation_waits_for_at_most_16_kib_of_a_line(tmp_path):
    path = tmp_path / logfile.NAME
    with open_writer(path) as writer:
        write(writer, [b"a", b"\n" + b"b" * 1024, *[b"b" * 1024] * 17])
    assert [len(file) for file in files_of(path)] == [2, 16384, 1024, 1024]


def test_an_unfinished_line_does_not_keep_the_other_stream_from_rotating(tmp_path):
    path = tmp_path / logfile.NAME
    with open_writer(path) as writer:
        writer.write(STDERR, b"Migrating... ", 1)
        write(writer, [b"a\n", b"b\n"])
    assert files_of(path) == [b"Migrating... ", b"a\n", b"b\n"]


def test_a_piece_that_fits_stays_one_frame(tmp_path):
    path = tmp_path / logfile.NAME
    with open_writer(path, 1000) as writer, contextlib.closing(LogReader(path)) as reader:
        write(writer, [b"a", b"a\nb\n"])
        assert [frame.data for frame in reader.read_batch()] == [b"a", b"a\nb\n"]


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("failing", [1, 2])
def test_an_interrupted_write_ends_its_line_once(tmp_path, monkeypatch, failing, is_killed):
    path, data = tmp_path / logfile.NAME, b"a\nb\n"
    calls, writev = itertools.count(1), logfile.os.writev

    def fail_once(fd, buffers):
        if next(calls) == failing:
            raise OSError(errno.ENOSPC, "full")
        return writev(fd, buffers)

    with open_writer(path) as writer:
        write(writer, [b"a"])
        monkeypatch.setattr(logfile.os, "writev", fail_once)
        with pytest.raises(OSError, match="full"):
            writer.write(STDOUT, data, 200)
        missing = [(200, data)]
        if is_killed:
            missing = logfile.recover_partial_write(str(path), data, 200, 10)
        for time_ns, piece in missing:
            writer.write(STDOUT, piece, time_ns)
    assert files_of(path) == [b"aa\n", b"b\n"]
