"""Opens the sockets of the HTTP API: Unix sockets and TCP.

Without TLS, only TCP addresses on loopback are allowed. The daemon uses the Unix sockets of the
previous daemon again, if that daemon could pass them on: see `persistent_sockets.py`.
"""

import grp
import ipaddress
import os
import socket
from collections.abc import Iterable
from pathlib import Path

from common.errors import Conflict, Invalid
from node.host.address import bind_tcp, split_host_port
from node.listeners.persistent_sockets import PersistentSocket, daemon_socket_files

UNIX = "unix://"
TCP = "tcp://"
_PLAIN_PORT, _TLS_PORT = 2375, 2376  # Docker's ports without and with TLS
# Highest number of new connections that wait in the kernel while the daemon is busy. Further
# clients cannot connect until there is room.
BACKLOG = 1024
_PATH_LIMIT = 107  # the kernel's limit for the path of a Unix socket, in bytes


def open_sockets(
    hosts: tuple[str, ...],
    group: str,
    *,
    secure: bool = False,
    given: Iterable[PersistentSocket] = (),
) -> list[socket.socket]:
    """Return a listening socket for each of `hosts`. If one cannot be opened, close all.

    Users in `group` can use the Unix sockets. With `secure`, TCP clients must have a certificate.

    `given` are sockets that were open before this daemon started. Sockets of the admin's `.socket`
    units are always in the result, and keep their permissions. Sockets of an earlier daemon are
    used again if clients still reach them at one of `hosts`, and closed otherwise.

    Raises Invalid, Conflict.
    """
    given = list(given)
    found = {host: _find(host, given) for host in hosts}
    unused = [each for each in given if each.is_daemon_owned and each not in found.values()]
    for file in daemon_socket_files(unused):
        file.remove()
    for each in unused:
        each.socket.close()
    opened = [each.socket for each in given if each not in unused]
    try:
        for host, earlier in found.items():
            if earlier is None:
                opened.append(_open(host, group, secure))
            elif earlier.is_daemon_owned:
                _set_permissions(Path(host.removeprefix(UNIX)), group)
    except BaseException:
        for listening in opened:
            listening.close()
        raise
    return opened


def _find(host: str, given: Iterable[PersistentSocket]) -> PersistentSocket | None:
    """Return the socket in `given` that clients reach at the address `host`, or None."""
    if not host.startswith(UNIX):
        return None
    path = Path(host.removeprefix(UNIX))
    return next((each for each in given if each.is_bound_to(path)), None)


def _open(host: str, group: str, secure: bool) -> socket.socket:
    if host.startswith(UNIX):
        path = Path(host.removeprefix(UNIX))
        try:
            return _open_unix(path, group)
        except OSError as error:
            raise Invalid(f"cannot listen on {path}: {error.strerror}") from error
    if host.startswith(TCP):
        return bind_tcp(*parse_tcp_url(host, secure=secure), may_be_late=True)
    raise Invalid(f"host {host!r} is neither unix://PATH nor tcp://ADDRESS:PORT")


def parse_tcp_url(host: str, *, secure: bool) -> tuple[str, int]:
    """Return the address and port of `host`, which begins with tcp://.

    Raises Invalid if `host` is malformed, or not on loopback without `secure` (TLS).
    """
    usual = _TLS_PORT if secure else _PLAIN_PORT
    address, port = split_host_port(host.removeprefix(TCP).rstrip("/"), usual, "host")
    try:
        parsed = ipaddress.IPv4Address("127.0.0.1" if address == "localhost" else address)
    except ValueError as error:
        raise Invalid(f"host {host!r}: {address!r} is not an IPv4 address") from error
    if not (secure or parsed.is_loopback):
        raise Invalid(
            f"host {host!r} would give full control to all who can reach it: without --tlsverify "
            "only loopback addresses are allowed"
        )
    return str(parsed), port


def _open_unix(path: Path, group: str) -> socket.socket:
    if not path.is_absolute() or len(os.fsencode(path)) > _PATH_LIMIT:
        raise Invalid(f"socket path {path} must be absolute and at most {_PATH_LIMIT} bytes long")
    path.parent.mkdir(parents=True, exist_ok=True)
    _remove_stale(path)
    listening = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    mask = os.umask(0o177)  # only root may use the socket until its group is set
    try:
        listening.bind(str(path))
        _set_permissions(path, group)
        listening.listen(BACKLOG)
        listening.setblocking(False)
    except OSError:
        listening.close()
        raise
    finally:
        os.umask(mask)
    return listening


def _set_permissions(path: Path, group: str) -> None:
    """Let root and `group`, if it exists, use the socket at `path`."""
    try:
        owner = grp.getgrnam(group).gr_gid
    except KeyError:
        owner = os.getegid()
    os.chown(path, -1, owner)
    path.chmod(0o660)


def _remove_stale(path: Path) -> None:
    """Remove the socket at `path` if no process listens on it.

    Raises Conflict if a process may be listening, and Invalid if `path` is not a socket.
    """
    if not path.exists():
        return
    if not path.is_socket():
        raise Invalid(f"{path} is in the way and is not a socket; remove it or choose another path")
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except (ConnectionRefusedError, FileNotFoundError):
            path.unlink(missing_ok=True)
            return
        except OSError as error:
            raise Conflict(f"another daemon may be running on {path}: {error.strerror}") from error
    raise Conflict(f"another daemon is running on {path}; stop it or choose another --host")
