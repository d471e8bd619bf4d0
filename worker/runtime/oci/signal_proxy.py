"""Waits for a child process, and forwards signals to it meanwhile."""

import contextlib
import os
import signal

_NOT_HANDED_ON = {signal.SIGCHLD, signal.SIGKILL, signal.SIGSTOP, signal.SIGPIPE}


class SignalProxy:
    """Forwards the signals of this process to its child.

    Create this object before the child, so that no signal is lost: it blocks all signals until
    `forward_until_exit` reads them. The child has to unblock its own signals.
    """

    def __init__(self) -> None:
        self._signals = signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP}
        signal.pthread_sigmask(signal.SIG_BLOCK, self._signals)

    def forward_until_exit(self, pid: int) -> int:
        """Forward signals until the child ends, and return its exit code as a shell does."""
        while True:
            ended, status = os.waitpid(pid, os.WNOHANG)
            if ended:
                code = os.waitstatus_to_exitcode(status)
                return code if code >= 0 else 128 - code
            number = signal.sigwait(self._signals)
            if number not in _NOT_HANDED_ON:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
