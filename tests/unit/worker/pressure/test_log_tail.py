"""Checks what is left of a log that has filled the disk."""

from pathlib import Path

import pytest

from common.disk.usage_breakdown import log_size
from worker.pressure import log_tail
from worker.runtime import logfile

LINES = 3000
TAIL = 500_000


def read_lines(directory: Path) -> list[bytes]:
    frames: list[logfile.Frame] = []
    for path in directory.iterdir():
        with path.open("rb") as file:
            frames += logfile.iter_frames(file.fileno())
    return [frame.data for frame in sorted(frames)]


@pytest.mark.parametrize("max_size", [0, 200_000, 2_900_000])
def test_the_newest_lines_stay_and_the_log_says_what_is_gone(tmp_path: Path, max_size: int) -> None:
    writer = logfile.LogWriter(str(tmp_path / logfile.NAME), max_size, max_files=20)
    lines = [b"%999d\n" % number for number in range(LINES)]
    for number, line in enumerate(lines):
        writer.write(logfile.STDOUT, line, number)
    writer.close()
    log_tail.keep_tail(tmp_path, TAIL, LINES)
    *kept, note = read_lines(tmp_path)
    assert kept == lines[-len(kept) :]
    assert 0.9 * TAIL < log_size(tmp_path) < TAIL + 1000
    assert b"filled the disk" in note
