"""Tests how the shim waits for its child processes."""

import os
import signal

from worker.runtime import syscalls as sc


def test_reaping_a_child_returns_its_exit_code_or_signal() -> None:
    codes = []
    for end in (lambda: os._exit(3), lambda: os.kill(os.getpid(), signal.SIGKILL)):
        pid, pidfd = sc.clone3(0)
        if pid == 0:
            end()
        # the second call finds no process, as if another one had been first
        codes += [sc.reap(pidfd), sc.reap(pidfd)]
        os.close(pidfd)
    assert codes == [3, 255, -9, 255]
