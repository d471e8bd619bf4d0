"""Records how long each test takes. As a program, it adds up such a record by file."""

import sys
from collections import defaultdict
from pathlib import Path

import pytest


class TimeRecorder:
    """A plugin that appends the seconds of each setup, call and teardown to a log."""

    def __init__(self, log: Path) -> None:
        self._log = log.open("a", buffering=1)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        # The name of a case can contain its whole input.
        self._log.write(f"{report.duration:.4f}\t{report.when}\t{report.nodeid[:250]}\n")

    def pytest_unconfigure(self) -> None:
        self._log.close()


def format_by_file(log: str) -> str:
    """Return a line with the seconds of each file, the slowest first."""
    totals_s: defaultdict[str, float] = defaultdict(float)
    for line in log.splitlines():
        seconds, _, test = line.split("\t", 2)
        file, _, _ = test.partition("::")
        totals_s[file] += float(seconds)
    files = sorted(totals_s, key=lambda file: -totals_s[file])
    return "".join(f"{totals_s[file]:7.1f} s  {file}\n" for file in files)


if __name__ == "__main__":
    sys.stdout.write(format_by_file(sys.stdin.read()))
