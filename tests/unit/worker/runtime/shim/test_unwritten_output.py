"""Tests output that a killed shim had read, but not written to a log."""

import json
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from worker.runtime import logfile, state_file
from worker.runtime.shim import restore
from worker.runtime.shim.unwritten_output import LARGEST, PendingOutput, UnwrittenOutput


@pytest.fixture
def path() -> Iterator[str]:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield f"{directory}/output"


def kill_shim_after_reading(path: str, data: bytes, written: str = "") -> None:
    """Simulate a shim that was killed after it read `data`, and perhaps wrote it to a log."""
    ours, theirs = os.pipe()
    os.write(theirs, data)
    pid = os.fork()
    if pid == 0:
        try:
            unlogged = UnwrittenOutput(path)
            found = unlogged.read_from_pipe(ours, b"c1", 2, 77)
            if written:
                logfile.LogWriter(written, 0, 1).write(2, found, 77)
            os.kill(os.getpid(), signal.SIGKILL)
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    os.close(ours)
    os.close(theirs)


@pytest.mark.parametrize("data", [b"x", b"a line\n", b"z" * LARGEST])
def test_the_next_shim_finds_output_that_was_not_logged(path: str, data: bytes) -> None:
    kill_shim_after_reading(path, data)
    unlogged = UnwrittenOutput(path)
    assert unlogged.left == PendingOutput("c1", 2, 77, data)
    unlogged.mark_logged()
    assert UnwrittenOutput(path).left is None


def test_output_that_was_not_read_yet_stays_in_the_pipe(
    path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next shim then reads the output."""
    ours, theirs = os.pipe()
    os.write(theirs, b"old")
    unlogged = UnwrittenOutput(path)
    assert unlogged.read_from_pipe(ours, b"c1", 1, 1) == b"old"
    unlogged.mark_logged()
    os.write(theirs, b"new")

    def died(*_: object) -> int:
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(os, "readv", died)
        with pytest.raises(KeyboardInterrupt):
            unlogged.read_from_pipe(ours, b"c1", 1, 2)
    assert UnwrittenOutput(path).left is None
    assert unlogged.read_from_pipe(ours, b"c1", 1, 3) == b"new"
    os.close(theirs)
    assert unlogged.read_from_pipe(ours, b"c1", 1, 4) == b""
    os.close(ours)


@pytest.mark.parametrize("written", [False, True])
def test_unwritten_output_is_logged_exactly_once(path: str, tmp_path: Path, written: bool) -> None:
    directory = tmp_path / "c1"
    directory.mkdir()
    config = {
        "root": {"path": "/r"},
        "linux": {"cgroupsPath": "/a/c1", "namespaces": [{"type": "mount"}]},
        "process": {"args": ["sh"]},
    }
    (directory / "config.json").write_text(json.dumps(config))
    log = directory / logfile.NAME
    writer = logfile.LogWriter(str(log), 0, 1)
    writer.write(1, b"before\n", 5)
    writer.close()
    kill_shim_after_reading(path, b"last\n", str(log) if written else "")
    for _ in range(2):
        restore.recover_unlogged_output(str(tmp_path), UnwrittenOutput(path))
        with log.open("rb") as file:
            found = [frame.data for frame in logfile.iter_frames(file.fileno())]
        assert found == [b"before\n", b"last\n"]


def test_a_log_that_a_new_shim_cannot_open_at_first_gets_later_output(tmp_path: Path) -> None:
    log, container = tmp_path / logfile.NAME, Mock(directory=str(tmp_path))
    kept = state_file.ProcessRecord(
        os.getpid(), state_file.process_start_ticks(os.getpid()), "boot", 7
    )
    steps = Mock(log=Mock(max_size=0, max_files=1))
    log.mkdir()
    assert restore._adopt_living(Mock(), container, kept, steps, Mock())
    os.close(container.process.pidfd)
    log.rmdir()
    container.relay.set_log_writer.assert_called_once()
    writer = container.relay.set_log_writer.call_args.args[0]
    writer.write(logfile.STDOUT, b"later\n", 1)
    writer.close()
    assert log.read_bytes().endswith(b"later\n")
