"""The process that freezes containers for a backup, and thaws them at the limit at the latest.

It is apart from the daemon, so that the pause also ends if the daemon is killed or hangs. Its
arguments are the root of the cgroups, the limit in seconds, and the containers' cgroups. It prints
FROZEN, and waits for the end of its input. Then it thaws the containers, and prints how the pause
has ended: IN_TIME with its seconds, LATE, or FAILED with a reason.
"""

import contextlib
import os
import signal
import sys
import time

from worker.runtime import cgroups

FROZEN, IN_TIME, LATE, FAILED = "frozen", "in-time", "late", "failed"


class _Late(BaseException):
    """The limit is reached."""


def _raise_late(*_: object) -> None:
    raise _Late


def _say(text: str) -> None:
    with contextlib.suppress(OSError):  # the daemon has ended
        os.write(1, f"{text}\n".encode())


def _main(root: str, limit_s: str, *paths: str) -> None:
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, _raise_late)
    hierarchy, begin = cgroups.detect(root), time.monotonic()
    try:
        try:
            signal.setitimer(signal.ITIMER_REAL, float(limit_s))
            for path in paths:
                hierarchy.freeze(path, True)
            _say(FROZEN)
            os.read(0, 1)
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        result = f"{IN_TIME} {time.monotonic() - begin}"
    except _Late:
        result = LATE
    except OSError as error:
        result = f"{FAILED} {error}"
    for path in paths:
        with contextlib.suppress(OSError):  # the container has ended
            hierarchy.freeze(path, False)
    _say(result)


if __name__ == "__main__":
    _main(*sys.argv[1:])
