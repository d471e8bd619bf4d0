"""Ends the command's process without the exit handlers of C libraries.

OpenSSL has one that frees its memory, also while other threads use it. The command has such
threads, for example to relay TLS, so it could crash after its work was done. Joining them is not
enough, because a thread calls OpenSSL once more after `Thread.join` has returned.
"""

import atexit
import os
import sys
from collections.abc import Callable


def run_and_exit(main: Callable[[], None]) -> None:
    """Run `main`. If it exits with a code, end the process after Python's own exit handlers."""
    code: object = None

    def end() -> None:
        if isinstance(code, int) and _flush():
            os._exit(code)

    atexit.register(end)  # before those of `main`, so that it runs after them
    try:
        main()
    except SystemExit as leaving:
        code = leaving.code
        raise


def _flush() -> bool:
    """Return whether all output is written. If not, Python's usual exit reports the error."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except (OSError, ValueError):
        return False
    return True
