"""Lets tests call `clone3` of `worker.runtime.syscalls` in a process with several threads.

The shim and `shoal-runtime` have only one thread, but pytest has more. If another thread waits
for the interpreter's lock for 5 ms while `clone3` copies the process, the child hands the lock over
at its next function call. It then waits forever, because the other thread does not exist in the
child. `os.fork` does not have this problem.
"""

import sys
import time
from collections.abc import Iterator

import pytest

_LONG_S = 3600.0


@pytest.fixture(autouse=True)
def no_thread_asks_for_the_lock() -> Iterator[None]:
    """Let no other thread demand the interpreter's lock while the test runs."""
    usual = sys.getswitchinterval()
    sys.setswitchinterval(_LONG_S)
    # threads that already wait for the lock still demand it after the usual time
    time.sleep(2 * usual)
    yield
    sys.setswitchinterval(usual)
