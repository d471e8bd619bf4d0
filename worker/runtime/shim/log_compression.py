"""Compresses the rotated log files of containers whose log options ask for it.

The shim (the process that starts containers and outlives the daemon) forks a child, which
compresses one file at a time into a temporary file. The shim then replaces the original file by
the compressed one. The child does not do this itself, because the shim may have renamed the
original file meanwhile. Work that fails or is interrupted is repeated after the next rotation, or
when the shim opens the log again.
"""

import contextlib
import os
import signal
from typing import NamedTuple, NoReturn

from common import linux_calls
from worker.runtime import logfile
from worker.runtime import syscalls as sc
from worker.runtime.reactor import READ, Reactor

_CHUNK = 1 << 18
_GZIP = 31  # zlib's `wbits` for the gzip format with the largest window


class _Work(NamedTuple):
    log: str
    source: int  # descriptor of the file that is compressed
    pidfd: int


class LogCompressor:
    """Compresses logs one after the other.

    In all methods, `log` is the path of a log's newest file.
    """

    def __init__(self, reactor: Reactor) -> None:
        self._reactor = reactor
        self._waiting: dict[str, None] = {}  # logs to compress, in this order
        self.busy = False  # whether a child is compressing a file
        self._child = -1  # pidfd of the child that compresses a file

    def enqueue(self, log: str) -> None:
        """Compress the rotated files of a log in the background."""
        self._waiting[log] = None
        self._reactor.call_later(0, self._next)

    def interrupt(self) -> None:
        """Kill the child that compresses a file, if there is one.

        The file is compressed after the next rotation, or when the log is opened again.
        """
        if self._child >= 0:
            linux_calls.pidfd_send_signal(self._child, signal.SIGKILL)

    def _next(self) -> None:
        while self._waiting and not self.busy:
            log = next(iter(self._waiting))
            source = _oldest_plain(log)
            if source < 0 or not self._begin(log, source):
                del self._waiting[log]

    def _begin(self, log: str, source: int) -> bool:
        remove_temp_file(log)
        target = -1
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            target = os.open(_temporary(log), flags, 0o640)
            pid, pidfd = sc.clone3(0)
            if pid == 0:
                _compress(source, target)
        except OSError:  # the disk is full, or the container is being removed
            os.close(source)
            remove_temp_file(log)
            return False
        finally:
            if target >= 0:
                os.close(target)
        work = _Work(log, source, pidfd)
        self.busy, self._child = True, pidfd
        self._reactor.watch(pidfd, READ, lambda _: self._ended(work))
        return True

    def _ended(self, work: _Work) -> None:
        self._reactor.unwatch(work.pidfd)
        code = sc.reap(work.pidfd)
        os.close(work.pidfd)
        self._child = -1
        try:
            if code:
                raise OSError("the child has failed")
            replace_with_compressed(work.log, work.source)
        except OSError:
            # Remove the log from the queue. Otherwise, the shim process would try again
            # immediately, forever.
            self._waiting.pop(work.log, None)
        remove_temp_file(work.log)
        os.close(work.source)
        self.busy = False
        self._next()


def remove_temp_file(log: str) -> None:
    """Remove the log's temporary file, which a killed shim process may have left."""
    with contextlib.suppress(OSError):
        os.unlink(_temporary(log))


def replace_with_compressed(log: str, source: int) -> None:
    """Replace a log file by the compressed one, unless it was removed meanwhile. Raises OSError.

    `source` is a descriptor of the original file.
    """
    own, number = os.fstat(source), 1
    try:
        while not os.path.samestat(os.stat(f"{log}.{number}"), own):
            number += 1
    except FileNotFoundError:
        return
    os.rename(_temporary(log), f"{log}.{number}")


def _temporary(log: str) -> str:
    return f"{log}.packing"


def _oldest_plain(log: str) -> int:
    """Open the oldest rotated file that is not compressed, and return its descriptor.

    Damaged files are left out. Return -1 if no file is left.
    """
    found, number = -1, 1
    with contextlib.suppress(OSError):  # there is no file with this number
        while True:
            fd = os.open(f"{log}.{number}", os.O_RDONLY | os.O_CLOEXEC)
            if logfile.is_compressed(fd) or not _is_plain(fd):
                os.close(fd)
            else:
                if found >= 0:
                    os.close(found)
                found = fd
            number += 1
    return found


def _is_plain(fd: int) -> bool:
    """Whether the file begins with a frame. If not, it is damaged, and is not compressed."""
    return logfile.read_frame(logfile.file_reader(fd), 0) is not None


def _compress(source: int, target: int) -> NoReturn:
    """Compress `source` into `target`, and exit this process. Runs in the child."""
    code = 1
    try:
        # This also closes the lock file of the shim process. Otherwise, no new shim process
        # could start until this child has ended.
        sc.close_all_but(source, target)
        sc.set_process_name("shoal-packer")
        os.nice(19)
        import zlib  # imported in the child only, to keep the shim process small

        packer = zlib.compressobj(wbits=_GZIP)
        with open(target, "wb") as file:
            while data := os.read(source, _CHUNK):
                file.write(packer.compress(data))
            file.write(packer.flush())
            file.flush()
            # Sync the file, because it will replace the original, which may be on the disk already.
            os.fsync(target)
        code = 0
    finally:
        os._exit(code)
