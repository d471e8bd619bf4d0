"""Tests what a reader gets if a rotation has deleted the beginning of a line."""

import contextlib

import pytest

from worker.engine.logs.container_logs import LineAssembler, LogQuery, read_finished_log
from worker.engine.logs.file_reader import LogReader
from worker.runtime import logfile
from worker.runtime.logfile import STDERR, STDOUT


def write(path, pieces, max_size=10, max_files=2):
    """Write `pieces`, which go to stdout unless they are a pair of stream and data."""
    with contextlib.closing(logfile.LogWriter(str(path), max_size, max_files)) as writer:
        for time_ns, piece in enumerate(pieces, 1):
            stream, data = piece if isinstance(piece, tuple) else (STDOUT, piece)
            writer.write(stream, memoryview(data), 100 * time_ns)


async def read(path, tail=-1):
    batches = read_finished_log(path, LogQuery(tail=tail))
    return [line.data async for batch in batches for line in batch]


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        ((b"line-2\n", b"line-3\n", b"line-4\n"), [b"line-3\n", b"line-4\n"]),
        ((b"line-2", b"3\n", b"line-4\n"), [b"line-4\n"]),
        ((b"line-2", b"3", b"4\nline-5\n"), [b"line-5\n"]),
    ],
)
def test_only_whole_lines_follow_a_gap(tmp_path, pieces, expected):
    path, lines = tmp_path / logfile.NAME, LineAssembler()
    with (
        contextlib.closing(logfile.LogWriter(str(path), 10, 2)) as writer,
        contextlib.closing(LogReader(path)) as reader,
    ):
        writer.write(STDOUT, b"line-1\n", 1)
        found = [line.data for frame in reader.read_batch() for line in lines.feed(frame)]
        for time_ns, piece in enumerate(pieces, 2):
            writer.write(STDOUT, piece, time_ns)
        frames = reader.read_batch()
        assert reader.lost == 1
    lines.skip_gap()
    found += [line.data for frame in frames for line in lines.feed(frame)]
    assert found == [b"line-1\n", *expected]


@pytest.mark.real_time
@pytest.mark.parametrize("tail", [-1, 10])
@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        pytest.param([b"a\nb", b"b\nc", b"c\n"], [b"cc\n"], id="output in blocks"),
        pytest.param([b"a\n", b"b", b"b\n"], [b"bb\n"], id="a line in both files"),
        pytest.param([b"a", (STDERR, b"e\n"), b"a\nb\n"], [b"e\n", b"b\n"], id="two streams"),
        pytest.param([b"a" * 4000] * 7, [b"a" * 8000], id="no line breaks"),
        pytest.param([b"a" * 4000] * 5 + [b"\nb", b"b\n", b"c\n"], [b"c\n"], id="a long line"),
    ],
)
async def test_a_rotated_log_begins_with_a_whole_line(tmp_path, pieces, expected, tail):
    write(tmp_path / logfile.NAME, pieces)
    assert await read(tmp_path / logfile.NAME, tail) == expected


@pytest.mark.real_time
@pytest.mark.parametrize("tail", [2, 10_000])
async def test_the_last_lines_lack_no_beginning_in_a_quiet_stream(tmp_path, tail):
    noise = [b"x" * 9999 + b"\n"] * 100
    write(tmp_path / logfile.NAME, [(STDERR, b"be"), *noise, (STDERR, b"gun\n")], max_size=0)
    found = await read(tmp_path / logfile.NAME, tail)
    assert len(found) == min(tail, 101)
    assert set(found) <= {noise[0], b"begun\n"}


@pytest.mark.real_time
async def test_a_repaired_frame_still_continues_its_line(tmp_path):
    path = tmp_path / logfile.NAME
    write(path, [b"a", b"a\nb\nlost"], max_files=1)
    path.write_bytes(path.read_bytes().removesuffix(b"lost"))
    logfile.repair_last_frame(str(path))
    assert await read(path) == [b"b\n"]


@pytest.mark.real_time
async def test_a_frame_that_continues_a_line_is_found_after_damage(tmp_path):
    path = tmp_path / logfile.NAME
    write(path, [b"a", b"a\nb\n"], max_size=0)
    path.write_bytes(bytes(logfile.HEADER_SIZE) + path.read_bytes()[logfile.HEADER_SIZE :])
    assert await read(path) == [b"b\n"]
