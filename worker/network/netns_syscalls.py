"""Calls the kernel functions for namespaces and mounts that Python 3.11 does not offer."""

import ctypes
import os

CLONE_NEWNET = 0x40000000
_MS_BIND = 0x1000
_MNT_DETACH = 2

_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int, what: str) -> None:
    if result:
        number = ctypes.get_errno()
        raise OSError(number, f"{what}: {os.strerror(number)}")


def unshare_net() -> None:
    """Move the calling thread into a new network namespace."""
    _check(_libc.unshare(CLONE_NEWNET), "unshare network namespace")


def setns_net(descriptor: int) -> None:
    """Move the calling thread into the network namespace behind `descriptor`."""
    _check(_libc.setns(descriptor, CLONE_NEWNET), "enter network namespace")


def bind_mount(source: str, target: str) -> None:
    """Mount `source` at `target`, like `mount --bind`."""
    arguments = source.encode(), target.encode(), None, _MS_BIND, None
    _check(_libc.mount(*arguments), f"mount {target}")


def lazy_unmount(target: str) -> None:
    """Unmount `target` at once, even if it is in use, like `umount --lazy`."""
    _check(_libc.umount2(target.encode(), _MNT_DETACH), f"unmount {target}")
