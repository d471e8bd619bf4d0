"""Tests which uses of a locked file count as being locked out, with real processes."""

import fcntl
import subprocess

import pytest

from lab.api import wait_until
from worker.agent.file_locks import is_locked_out

pytestmark = pytest.mark.root


def container(script, directory):
    """Run `script` in a mount namespace, which lasts until its input is closed."""
    command = ["unshare", "--mount", "sh", "-c", f"{script}\necho; read _; wait"]
    process = subprocess.Popen(
        command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout.readline()
    return process


def test_a_child_that_waits_in_the_kernel_is_locked_out(tmp_path):
    with (tmp_path / "lock").open("w") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        with container("flock lock true &", tmp_path) as process, file:
            wait_until(lambda: is_locked_out(process.pid), "the child waits", 30)


@pytest.mark.parametrize(
    ("script", "locked_bytes", "expected"),
    [
        ("exec 3>lock", 0, True),  # 0: the whole file
        ("exec 3>lock", 1, False),
        ("exec 3>own 4>own; flock 3", 0, False),
    ],
)
def test_an_open_file_counts_if_another_has_locked_all_of_it(
    tmp_path, script, locked_bytes, expected
):
    with (tmp_path / "lock").open("w") as file:
        fcntl.lockf(file, fcntl.LOCK_EX, locked_bytes)
        with container(script, tmp_path) as process:
            assert is_locked_out(process.pid) is expected
