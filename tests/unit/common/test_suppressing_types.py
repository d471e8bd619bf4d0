"""Tests that mypy checks the code after a block whose exceptions may be swallowed."""

import subprocess
import sys

from tests.support.paths import ROOT

PROGRAM = """
from collections.abc import Iterator
from common.errors import suppressing_contextmanager
from common.waiting import at_most

@suppressing_contextmanager
def ignore_errors() -> Iterator[None]:
    yield

async def main() -> None:
    async with at_most(1):
        return
    with ignore_errors():
        return
    "".renamed()
"""


def test_a_wrong_name_after_such_blocks_is_found(tmp_path):
    options = "--config-file=", f"--cache-dir={tmp_path}"
    command = sys.executable, "-m", "mypy", *options, "-c", PROGRAM
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert 'has no attribute "renamed"' in done.stdout
