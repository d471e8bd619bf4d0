"""Tests what a follower gets that has fallen behind the rotation of a log."""

import contextlib

import pytest

from worker.engine.logs.container_logs import LineAssembler
from worker.engine.logs.file_reader import LogReader
from worker.runtime import logfile

BEGINS_MID_LINE = pytest.mark.xfail(
    strict=True, reason="a file can begin in the middle of a line, and nothing in it says so"
)


@pytest.mark.parametrize("end", [b"\n", pytest.param(b"", marks=BEGINS_MID_LINE)])
def test_only_whole_lines_follow_a_gap(tmp_path, end):
    path, lines = tmp_path / logfile.NAME, LineAssembler()
    with (
        contextlib.closing(logfile.LogWriter(str(path), 10, 2)) as writer,
        contextlib.closing(LogReader(path)) as reader,
    ):
        writer.write(logfile.STDOUT, b"line-1\n", 1)
        found = [line.data for frame in reader.read_batch() for line in lines.feed(frame)]
        pieces = (b"line-2" + end, b"line-3\n" if end else b"3\n", b"line-4\n")
        for time_ns, piece in enumerate(pieces, 2):
            writer.write(logfile.STDOUT, piece, time_ns)
        frames = reader.read_batch()
        assert reader.lost == 1
    lines.skip_gap()
    found += [line.data for frame in frames for line in lines.feed(frame)]
    assert [line for line in found if not line.startswith(b"line-")] == []
    assert found[-1] == b"line-4\n"
