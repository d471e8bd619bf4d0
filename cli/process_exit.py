"""Exits the CLI without running the atexit handlers of C libraries.

OpenSSL has one that frees its memory, also while other threads use it. The command has such
threads, for example to relay TLS, so it could crash after its work was done. Joining them is not
enough, because a thread calls OpenSSL once more after `Thread.join` has returned.
"""

import atexit
import os
import sys
from collections.abc import Callable


def run_and_exit(main: Callable[[], None]) -> None:
    """Run `main`. After `sys.exit(NUMBER)`, run Python's atexit handlers, then `os._exit`."""
    code: object = None

    def end() -> None:
        if isinstance(code, int) and _flush():
            os._exit(code)

    atexit.register(end)  # handlers run in reverse order, so this one runs after those of `main`
    try:
        main()
    except SystemExit as leaving:
        code = leaving.code
        raise


def _flush() -> bool:
    """Flush stdout and stderr. Return False on an error, which Python reports at shutdown."""
    try:
        sys.stdout.flush()
        sys.stderr.flush()
    except (OSError, ValueError):
        return False
    return True
