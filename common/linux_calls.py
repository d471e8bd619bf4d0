"""ctypes wrappers for system calls that Python lacks if built for old kernels, as conda's is.

They come from the machine's C library, and raise OSError as those of `os` and `signal` do. The shim
imports this module, so it uses only small parts of the standard library.
"""

import ctypes
import errno
import os

MFD_CLOEXEC = 1
P_PIDFD = 3

# These have the same number on x86-64 and Arm. Only glibc 2.36 and later has functions for them.
_PIDFD_SEND_SIGNAL, _PIDFD_OPEN = 424, 434

_libc = ctypes.CDLL(None, use_errno=True)


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    """Return the descriptor of a new memfd."""
    return _check(_libc.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid: int) -> int:
    """Return a pidfd for `pid`. Raises ProcessLookupError if the process is gone.

    The id of a process that has ended stays in use while its session or group has members, and a
    thread may get it later. Depending on its version, the kernel then gives EINVAL or ENOENT.
    """
    try:
        return _call(_PIDFD_OPEN, pid, 0)
    except OSError as error:
        if error.errno in (errno.EINVAL, errno.ENOENT):
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH)) from error
        raise


def pidfd_send_signal(pidfd: int, number: int) -> None:
    _call(_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def copy_file_range(source: int, target: int, count: int, source_at: int, target_at: int) -> int:
    """Copy at most `count` bytes, which has to be below 2 GiB. Return how many were copied."""
    read_at, write_at = (ctypes.byref(ctypes.c_int64(at)) for at in (source_at, target_at))
    size = ctypes.c_size_t(count)
    while True:
        try:
            return _check(_libc.copy_file_range(source, read_at, target, write_at, size, 0))
        except InterruptedError:
            continue


def _call(number: int, *arguments: int) -> int:
    """Make a system call. Pass the arguments as longs, since ctypes defaults to int."""
    return _check(_libc.syscall(*map(ctypes.c_long, (number, *arguments))))


def _check(result: int) -> int:
    if result < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return result
