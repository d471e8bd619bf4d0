"""Tests that the last lines of a log are found without reading all of it."""

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from worker.engine.logs import container_logs
from worker.engine.logs.container_logs import LineAssembler, LogLine, LogQuery
from worker.engine.logs.file_reader import LogReader
from worker.runtime import logfile

BATCH = 200  # bytes that the reader returns at once


@pytest.fixture(scope="module", autouse=True)
def short_way_back():
    """Go back only a few frames at first, so that short logs are long enough for these tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(container_logs, "_BACK", 2 * BATCH)
        patch.setattr(container_logs, "_CLOCK_CHANGE_NS", 2)
        yield


def write(path: Path, pieces: list[tuple[int, bytes]], max_size: int = 0) -> list[LogLine]:
    """Write the pieces to a log, at the times 1, 2 and so on. Return all lines of the log."""
    writer = logfile.LogWriter(str(path), max_size, 1000)
    for time_ns, (stream, data) in enumerate(pieces, 1):
        writer.write(stream, data, time_ns)
    writer.close()
    return container_logs._rest(LogReader(path), LineAssembler(), LogQuery(tail=10_000), True)


PIECES = st.lists(
    st.tuples(
        st.sampled_from([1, 1, 1, 2]), st.integers(0, 60).map(lambda n: b"a\n" + b"b" * n + b"\n")
    ),
    max_size=60,
)


@given(PIECES, st.integers(0, 30), st.integers(0, 60), st.sampled_from([0, 500]))
def test_the_last_lines_are_those_that_reading_the_whole_log_gives(
    tmp_path_factory, pieces, tail, since_ns, max_size
):
    path = tmp_path_factory.mktemp("log") / logfile.NAME
    everything = write(path, pieces, max_size)
    query = LogQuery(tail=tail, since_ns=since_ns)
    expected = [line for line in everything if query.matches(line)]
    reader = LogReader(path, BATCH)
    assert container_logs._last(reader, LineAssembler(), query, True) == (
        expected[-tail:] if tail else []
    )
    reader.close()
    reader, lines = LogReader(path, BATCH), LineAssembler()
    container_logs._skip_older(reader, lines, since_ns)
    assert (
        container_logs._rest(reader, lines, LogQuery(tail=10_000, since_ns=since_ns), True)
        == expected
    )
    reader.close()


def test_lines_that_were_written_in_small_pieces_are_complete(tmp_path):
    path = tmp_path / logfile.NAME
    text = b"".join(b"line %d\n" % number for number in range(100))
    everything = write(path, [(1, text[at : at + 3]) for at in range(0, len(text), 3)])
    assert len(everything) == 100
    assert (
        container_logs._last(LogReader(path, BATCH), LineAssembler(), LogQuery(tail=5), True)
        == everything[-5:]
    )


def test_a_line_that_is_longer_than_the_way_back_is_complete(tmp_path):
    path = tmp_path / logfile.NAME
    pieces = [(1, b"first\n"), (2, b"error\n"), *[(1, b"x" * 50)] * 30, (2, b"error\n"), (1, b"\n")]
    everything = write(path, pieces)
    assert len(everything[-1].data) == 1501
    assert (
        container_logs._last(LogReader(path, BATCH), LineAssembler(), LogQuery(tail=1), True)
        == everything[-1:]
    )
    reader, lines, query = LogReader(path, BATCH), LineAssembler(), LogQuery(tail=9, since_ns=20)
    container_logs._skip_older(reader, lines, query.since_ns)
    assert container_logs._rest(reader, lines, query, True) == everything[-2:-1]


def test_only_the_end_of_a_long_log_is_read(tmp_path, monkeypatch):
    path = tmp_path / logfile.NAME
    write(path, [(1, b"x" * 50 + b"\n")] * 1000)
    batches = []
    read = LogReader.read_batch
    monkeypatch.setattr(LogReader, "read_batch", lambda self: batches.append(1) or read(self))
    last = container_logs._last(LogReader(path, BATCH), LineAssembler(), LogQuery(tail=1), True)
    assert [line.time_ns for line in last] == [1000]
    assert len(batches) < 10
