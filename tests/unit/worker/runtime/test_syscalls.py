"""Tests the errors of system calls, and that they do not stop the daemon's other threads."""

import os
import signal
import subprocess
import threading
import time
from pathlib import Path

from worker.runtime import syscalls as sc


def test_opening_a_file_does_not_block_other_threads(tmp_path: Path) -> None:
    """A pipe without a writer stands for a file whose server hangs."""
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)

    def wait_for_the_file() -> None:
        os.close(sc.openat2(sc.AT_FDCWD, str(pipe), os.O_RDONLY, 0))

    thread = threading.Thread(target=wait_for_the_file)
    # If the call stops this whole process, the shell ends the call, so that the test can fail.
    command = ["sh", "-c", 'sleep 20; : > "$0"', str(pipe)]
    with subprocess.Popen(command, start_new_session=True) as shell:
        thread.start()
        time.sleep(0.2)
        assert shell.poll() is None, "the whole process waited for the file"
        os.killpg(shell.pid, signal.SIGKILL)
    os.close(os.open(pipe, os.O_WRONLY))
    thread.join()
