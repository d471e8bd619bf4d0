"""Runs the scripts in tests/data/raft, and compares the messages with those written there.

`REWRITE=1` replaces them by the new messages.
"""

import os
from pathlib import Path

import pytest

from tests.support.paths import DATA
from tests.support.raft.script import rewrite

DIRECTORY = DATA / "raft"
SCRIPTS = sorted(DIRECTORY.glob("*.txt"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda path: path.stem)
def test_members_send_the_messages_written_in_the_script(script: Path) -> None:
    written = script.read_text()
    now = rewrite(written)
    if os.environ.get("REWRITE"):
        script.write_text(now)
    else:
        assert now == written


def test_all_scripts_are_found() -> None:
    assert len(SCRIPTS) >= 7


def test_a_different_result_changes_the_script() -> None:
    script = "> cluster abc\n> elect a\n> reads\n    none\n"
    assert rewrite(script) == script
    assert rewrite(script.replace("none", "read 1 at 2")) == script
