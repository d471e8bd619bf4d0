"""Keeps the API's Unix sockets open while the daemon restarts.

If a container has mounted the file of such a socket, it can reach the daemon only through the
socket that created this file, not through a new socket at the same path. So each daemon passes its
sockets on to the next daemon: systemd stores them during a restart, and a daemon that reloads its
settings hands them over directly. Clients that connect during the restart wait. Without systemd,
only a reload keeps the sockets.

The next daemon receives the sockets through systemd's socket activation: sd_listen_fds(3). If an
admin has a `.socket` unit for the daemon, the unit's sockets arrive in the same way.
"""

import fcntl
import hashlib
import os
import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from common.errors import Invalid

_FIRST = 3  # the file descriptor of the first socket that systemd passes
# Prefix of the names under which systemd stores sockets that a daemon created itself.
_OURS = "shoal-api-"
_SIOCUNIXFILE = 0x89E0  # the ioctl that opens the file of a Unix socket: linux/un.h
_VARIABLES = ("LISTEN_PID", "LISTEN_FDS", "LISTEN_FDNAMES")


class SocketFile(NamedTuple):
    """The file of a Unix socket. Clients connect through this file."""

    path: Path
    status: os.stat_result

    def still_exists(self) -> bool:
        """Whether this file is still at `path`. If it is, clients reach the socket there."""
        try:
            return os.path.samestat(self.status, self.path.stat())
        except OSError:
            return False

    def remove(self) -> None:
        """Remove the socket's file, unless another file has replaced it at `path`."""
        if self.still_exists():
            self.path.unlink(missing_ok=True)


class PersistentSocket(NamedTuple):
    """A Unix socket of the API, with the name under which systemd stores it."""

    name: str
    socket: socket.socket

    @property
    def is_daemon_owned(self) -> bool:
        """Whether a daemon created the socket, and not a `.socket` unit of the admin."""
        return self.name.startswith(_OURS)

    def is_bound_to(self, path: Path) -> bool:
        """Whether clients that connect to `path` reach this socket."""
        file = self.file()
        return file is not None and file._replace(path=path).still_exists()

    def file(self) -> SocketFile | None:
        """Return the socket's file, or None if the socket never had one.

        Works even if the file was moved or removed. Needs CAP_NET_ADMIN.
        """
        try:
            file = fcntl.ioctl(self.socket.fileno(), _SIOCUNIXFILE, 0)
        except OSError:  # the socket has no file
            return None
        try:
            return SocketFile(Path(self.socket.getsockname()), os.fstat(file))
        finally:
            os.close(file)


def as_persistent_socket(listening: socket.socket) -> PersistentSocket:
    """Return `listening`, a socket that this daemon created, with its name for systemd."""
    path = os.fsencode(listening.getsockname())
    return PersistentSocket(_OURS + hashlib.sha256(path).hexdigest()[:16], listening)


def inherit_sockets() -> list[PersistentSocket]:
    """Return the sockets that systemd or the previous daemon passed to this process.

    Only the first call returns sockets. Raises Invalid if one of them is not a listening Unix
    socket.
    """
    pid, count, names = (os.environ.pop(variable, "") for variable in _VARIABLES)
    if pid != str(os.getpid()) or not count.isdecimal():
        return []
    numbers = range(_FIRST, _FIRST + int(count))
    given = dict(zip(numbers, names.split(":"), strict=False))
    return [_taken(number, given.get(number, "")) for number in numbers]


def _taken(number: int, name: str) -> PersistentSocket:
    try:
        os.set_inheritable(number, False)
        found = socket.socket(fileno=number)
        is_listening = found.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    except OSError:  # the descriptor is not open, or not a socket
        is_listening = 0
    if not is_listening or found.family != socket.AF_UNIX or found.type != socket.SOCK_STREAM:
        raise Invalid(
            f"the service manager passes {name or number}, which is not a listening "
            "Unix socket: use ListenStream=PATH and Accept=no in the .socket unit, and `hosts` in "
            "shoald.toml for TCP"
        )
    found.setblocking(False)
    return PersistentSocket(name, found)


def pass_sockets_on_exec(sockets: Sequence[PersistentSocket]) -> None:
    """Pass `sockets` on to the program that this process executes next.

    That program gets them from `inherit_sockets`. Afterwards, the objects in `sockets` cannot be
    used.
    """
    if not sockets:
        return
    end = _FIRST + len(sockets)
    # First copy the sockets to higher descriptors, because another socket may still have the
    # descriptor that a socket needs. After `detach`, the Python objects do not close their old
    # descriptors, which may then belong to other sockets.
    copies = [fcntl.fcntl(each.socket.detach(), fcntl.F_DUPFD_CLOEXEC, end) for each in sockets]
    for number, copy in enumerate(copies, _FIRST):
        os.dup2(copy, number, inheritable=True)
    values = (str(os.getpid()), str(len(sockets)), ":".join(each.name for each in sockets))
    os.environ.update(zip(_VARIABLES, values, strict=True))


def daemon_socket_files(sockets: Iterable[PersistentSocket]) -> list[SocketFile]:
    """Return the files of those `sockets` that a daemon created, and not a `.socket` unit."""
    return [file for each in sockets if each.is_daemon_owned and (file := each.file()) is not None]
