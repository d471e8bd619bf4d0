"""Tests the records that the shim process stores about containers."""

import contextlib
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from worker.runtime import state_file


def test_a_damaged_record_is_renamed_even_if_the_shims_log_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / state_file.NAME).write_text('{"pid": ')
    answers = []
    with contextlib.suppress(OSError), open("/dev/full", "w", buffering=1) as full:
        monkeypatch.setattr(sys, "stderr", full)
        answers.append(state_file.load(str(tmp_path)))
    assert answers == [None]
    assert [path.name for path in tmp_path.iterdir()] == [f"{state_file.NAME}.damaged"]


def test_a_process_can_have_a_name_that_is_cut_within_a_letter(tmp_path: Path) -> None:
    """The kernel keeps only 15 bytes of a name, and each letter of this one has two."""
    program = tmp_path / "приложение"
    program.symlink_to(str(shutil.which("sleep")))
    with subprocess.Popen([program, "60"], stdin=subprocess.DEVNULL) as process:
        try:
            started = state_file.process_start_ticks(process.pid)
            record = state_file.ProcessRecord(process.pid, started, state_file.boot_id(), 1)
            assert state_file.is_alive(record)
            assert state_file.zombie_status(record) is None
            process.kill()
            os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOWAIT)
            assert not state_file.is_alive(record)
            assert state_file.zombie_status(record) == 9
        finally:
            process.kill()
