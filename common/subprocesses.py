"""Runs other programs without losing descriptors. Its functions block: call them in a thread.

In Debian 12's Python, `subprocess` leaves its first pipes open if it cannot create a further one.
A daemon that has reached its limit of open files would lose more of them at each try. So only
stdout is a pipe here.
"""

import contextlib
import subprocess
from collections.abc import Iterator, Sequence
from typing import IO

from common import linux_calls


@contextlib.contextmanager
def open_memfd(data: bytes = b"") -> Iterator[IO[bytes]]:
    """Yield a file in memory that contains `data`, for a program's stdin or stderr."""
    with open(linux_calls.memfd_create("stdio"), "w+b") as file:
        file.write(data)
        file.seek(0)
        yield file


def run(
    command: Sequence[str], timeout_s: float, data: bytes = b""
) -> subprocess.CompletedProcess[bytes]:
    """Run a program with the input `data`. Raises OSError, and TimeoutExpired after killing it."""
    with open_memfd(data) as given, open_memfd() as trouble:
        done = subprocess.run(
            command,
            stdin=given,
            stdout=subprocess.PIPE,
            stderr=trouble,
            timeout=timeout_s,
            check=False,
        )
        trouble.seek(0)
        done.stderr = trouble.read()
    return done


def run_text(
    command: Sequence[str], timeout_s: float, text: str = ""
) -> subprocess.CompletedProcess[str]:
    """Like `run`, for a program that reads and writes text."""
    done = run(command, timeout_s, text.encode())
    out, trouble = (data.decode(errors="replace") for data in (done.stdout, done.stderr))
    return subprocess.CompletedProcess(command, done.returncode, out, trouble)
