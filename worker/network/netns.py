"""Runs functions in other network namespaces, on one helper thread.

`setns` changes the namespace of the calling thread, so the event loop's thread must never call it.
The daemon's network code changes the kernel's state only on the helper thread, one call after the
other.
"""

import asyncio
import errno
import os
import re
import socket
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import ParamSpec, TypeVar

from worker.network import netns_syscalls

P = ParamSpec("P")
R = TypeVar("R")

_OWN = "/proc/thread-self/ns/net"
_SO_NETNS_COOKIE = 71
_IP_FREEBIND = 15


class NetnsThread:
    """The helper thread. Call `enter` and `create` only from functions that run on it.

    `machine` is a descriptor of the namespace that is used as the machine's own. By default, that
    is the namespace of the process.
    """

    def __init__(self, machine: int | None = None) -> None:
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="netns")
        if machine is not None:
            self._thread.submit(netns_syscalls.setns_net, machine).result()
        self._home = self._thread.submit(os.open, _OWN, os.O_RDONLY | os.O_CLOEXEC).result()

    @property
    def host_netns(self) -> int:
        """Return a descriptor of the machine's own network namespace."""
        return self._home

    async def run(self, function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Run `function` on the helper thread, and return its result.

        Once started, the function runs to its end, even if the caller is cancelled.
        """
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self._thread, lambda: function(*args, **kwargs))

    def close(self) -> None:
        self._thread.shutdown(wait=True)
        os.close(self._home)

    @contextmanager
    def enter(self, namespace: int) -> Iterator[None]:
        """Move the calling thread into `namespace` (a descriptor) during a `with` block."""
        netns_syscalls.setns_net(namespace)
        try:
            yield
        finally:
            netns_syscalls.setns_net(self._home)

    def create(self, prepare: Callable[[], R]) -> tuple[int, R]:
        """Create a network namespace, and run `prepare` in it.

        Return a descriptor of the namespace, and the result of `prepare`.
        """
        netns_syscalls.unshare_net()
        try:
            descriptor = os.open(_OWN, os.O_RDONLY | os.O_CLOEXEC)
            try:
                return descriptor, prepare()
            except BaseException:
                os.close(descriptor)
                raise
        finally:
            netns_syscalls.setns_net(self._home)


def socket_beside(
    pid: int, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, protocol: int = 0
) -> socket.socket:
    """Return a non-blocking socket in the namespace of process `pid`. Blocks, or raises OSError."""
    with (
        open(f"/proc/{pid}/ns/net", "rb") as namespace,
        closing(NetnsThread()) as helper,
        helper.enter(namespace.fileno()),
    ):
        return socket.socket(family, kind | socket.SOCK_NONBLOCK, protocol)


def persist(descriptor: int, path: Path) -> None:
    """Bind-mount the namespace at `path`, so that it outlives the daemon."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch(mode=0o600)
    try:
        netns_syscalls.bind_mount(f"/proc/self/fd/{descriptor}", str(path))
    except OSError:
        path.unlink(missing_ok=True)
        raise


def unmount(path: Path) -> None:
    """Remove the mount that `persist` made. It is no error if it does not exist."""
    try:
        netns_syscalls.lazy_unmount(str(path))
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOENT):
            raise
    path.unlink(missing_ok=True)


def open_persisted(path: Path) -> int | None:
    """Return a descriptor of the namespace mounted at `path`; None if it is gone (after a reboot).

    Raises OSError if this cannot be checked now, for example with too many open files.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return None
    if not _is_namespace(descriptor):
        os.close(descriptor)
        return None
    return descriptor


def _is_namespace(descriptor: int) -> bool:
    return os.readlink(f"/proc/self/fd/{descriptor}").startswith("/") and (
        os.fstat(descriptor).st_dev == os.stat("/proc/self/ns/net").st_dev
    )


def write_sysctl(name: str, value: str) -> None:
    """Set the sysctl `name` in the calling thread's namespace.

    `name` is written with dots, like "net.ipv4.ip_forward", or with slashes.
    """
    descriptor = os.open(_sysctl(name), os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(descriptor, value.encode())
    finally:
        os.close(descriptor)


def read_sysctl(name: str) -> str:
    """Return the value of the sysctl `name`; "" if it cannot be read."""
    try:
        return Path(_sysctl(name)).read_text().strip()
    except OSError:
        return ""


def _sysctl(name: str) -> str:
    return "/proc/sys/" + (name if "/" in name else name.replace(".", "/"))


def try_write_sysctl(name: str, value: str) -> None:
    """Set the sysctl `name`, if the kernel has it and accepts the change."""
    with suppress(OSError):
        write_sysctl(name, value)


def netns_cookie(sock: socket.socket) -> int:
    """Return the unique number of the network namespace that `sock` belongs to.

    The kernel never uses such a number again.
    """
    return int.from_bytes(sock.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8), sys.byteorder)


def count_tcp_sockets() -> int:
    """Count the listeners and connections in the calling thread's namespace, without TIME_WAIT."""
    text = Path("/proc/thread-self/net/sockstat").read_text()
    with suppress(FileNotFoundError):  # IPv6 is disabled
        text += Path("/proc/thread-self/net/sockstat6").read_text()
    return sum(map(int, re.findall(r"TCP6?: inuse (\d+)", text)))


def open_dns_sockets(address: str) -> tuple[socket.socket, socket.socket]:
    """Open a UDP and a listening TCP socket on free ports of `address`, for a DNS resolver."""
    udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    tcp = socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        for sock in (udp, tcp):
            # A running container may have removed its loopback addresses.
            sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)
            sock.bind((address, 0))
        tcp.listen(64)
    except OSError:
        udp.close()
        tcp.close()
        raise
    return udp, tcp
