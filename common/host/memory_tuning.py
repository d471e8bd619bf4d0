"""Keeps a process's resident memory small, and its buffers cheap."""

import ctypes
import gc

# Parameters of glibc's mallopt(3).
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_M_ARENA_MAX = -8
# With lower limits, each buffer of a transfer gets new pages from the kernel. Their page faults
# take four times as long as the transfer itself.
_TRIM_BYTES = 4 << 20
_MMAP_BYTES = 1 << 20

# Number of new objects that starts Python's cyclic garbage collector. The default is 700, or 2000
# since Python 3.13.
YOUNG_MAX = 5000


def configure_malloc() -> None:
    """Make glibc use one memory arena for all threads, and keep only a little free memory.

    By default, each thread has its own arena, which keeps free memory for this thread. The daemon's
    threads mostly wait for disks, so they rarely compete for a common arena. After a burst of 150
    tasks, a common arena saves 8 of 72 MB. With other C libraries, this function changes nothing.
    """
    mallopt = getattr(ctypes.CDLL(None), "mallopt", None)
    if mallopt is not None:
        mallopt(_M_ARENA_MAX, 1)
        mallopt(_M_TRIM_THRESHOLD, _TRIM_BYTES)
        mallopt(_M_MMAP_THRESHOLD, _MMAP_BYTES)


def freeze_gc() -> None:
    """Exclude all existing objects from garbage collection, and make later collections rarer.

    Called after the daemon's imports, because the objects of modules are never freed. Most new
    objects need no collector, because reference counting frees them.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_MAX)
