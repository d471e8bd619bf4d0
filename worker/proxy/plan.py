"""Calculates the state that HAProxy should have, and the commands that lead to it. Does no I/O.

HAProxy can change servers, maps and certificates while it runs, but cannot add backends. So its
configuration has spare backends, and a map says which route has which. A backend is never given to
a second route, because it may still have connections and always has counters of the first.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import msgspec

from common.protocol.routes import RouteEntry

DIRECTORY = "/run/proxy"  # in the container
CRT_LIST = f"{DIRECTORY}/files/crt-list"
SPARE_MIN = 200
SERVER_OPTIONS = "pool-max-conn -1 pool-purge-delay 5s"  # servers from the socket lack the defaults


class Pem(NamedTuple):
    digest: str
    data: bytes

    def __repr__(self) -> str:
        return f"Pem({self.digest})"


class Wanted(msgspec.Struct, frozen=True, kw_only=True):
    """The route table, with only those certificates that work."""

    routes: tuple[RouteEntry, ...] = ()
    certificates: Mapping[str, Pem] = {}  # by host
    thumbprint: str = ""
    trusted: tuple[str, ...] = ()


class State(msgspec.Struct, frozen=True, kw_only=True):
    """What one process of HAProxy has loaded. It contains no keys."""

    size: int  # number of backends, which are called r0, r1 and so on
    used: int  # number of backends that have or had a route
    backends: dict[str, str]  # name of a route -> its backend
    services: dict[str, str]  # name of a route -> name of its service
    servers: dict[str, tuple[str, ...]]  # backend -> ADDRESS:PORT of its servers
    maps: dict[str, dict[str, str]]  # by the names of their files
    certificates: dict[str, str]  # host -> digest


class Command(NamedTuple):
    """A command for HAProxy. It has worked if the answer has `success`, or both are empty."""

    text: str
    success: str = ""

    def __repr__(self) -> str:
        return self.text.partition("\n")[0]  # without the key


def first_state(wanted: Wanted) -> State:
    """Return the state for a new process."""
    names = dict.fromkeys(route.host + route.path for route in wanted.routes)
    size = len(names) + max(SPARE_MIN, len(names) // 2)
    return _state(wanted, {name: f"r{n}" for n, name in enumerate(names)}, size, len(names))


def next_state(old: State, wanted: Wanted) -> State | None:
    """Return the state for the process that has `old`, or None if it needs a new configuration.

    It does if it has too few backends, or if the first trusted address comes or the last goes.
    """
    if bool(wanted.trusted) != bool(old.maps["trusted"]):
        return None
    backends, used = {}, old.used
    for route in wanted.routes:
        name = route.host + route.path
        if name in old.backends:
            backends[name] = old.backends[name]
        elif name not in backends:
            backends[name], used = f"r{used}", used + 1
    return _state(wanted, backends, old.size, used) if used <= old.size else None


def _state(wanted: Wanted, backends: dict[str, str], size: int, used: int) -> State:
    return State(
        size=size,
        used=used,
        backends=backends,
        services={route.host + route.path: route.service for route in wanted.routes},
        servers={backends[route.host + route.path]: route.servers for route in wanted.routes},
        maps={
            "routes": {f"{name}/": backend for name, backend in backends.items()},
            "secure": dict.fromkeys(wanted.certificates, "1"),
            "trusted": dict.fromkeys(wanted.trusted, "1"),
            "acme": {"thumbprint": wanted.thumbprint} if wanted.thumbprint else {},
        },
        certificates={host: pem.digest for host, pem in wanted.certificates.items()},
    )


def map_path(name: str) -> str:
    return f"{DIRECTORY}/files/{name}.map"


def certificate_name(host: str) -> str:
    """Return the name of a certificate's file. With a suffix, a host might be too long for that."""
    return f"certificates/{host}"


def added_servers(old: State, new: State) -> list[str]:
    """Return BACKEND/SERVER of the servers that only `new` has."""
    return [
        f"{backend}/{server}"
        for backend, servers in new.servers.items()
        if servers != (had := old.servers.get(backend, ()))
        for server in servers
        if server not in had
    ]


def commands(
    old: State, new: State, pems: Mapping[str, Pem], draining: Iterable[str]
) -> Iterator[Command]:
    """Yield the commands that change `old` into `new`, in an order that loses no request.

    `draining` are the servers that get no requests, but could not be deleted yet.
    """
    for server in added_servers(old, new):
        if server not in draining:
            address = server.partition("/")[2]
            yield Command(f"add server {server} {address} {SERVER_OPTIONS}", "registered")
        yield Command(f"enable server {server}")
    for host, digest in new.certificates.items():
        if old.certificates.get(host) != digest:
            yield from _put_certificate(host, pems[host], is_new=host not in old.certificates)
    for name, entries in new.maps.items():
        yield from _change_map(map_path(name), old.maps[name], entries)
    for server in added_servers(new, old):
        yield Command(f"disable server {server}")  # its connections continue
    for host in old.certificates.keys() - new.certificates.keys():
        path = f"{DIRECTORY}/files/{certificate_name(host)}"
        yield Command(f"del ssl crt-list {CRT_LIST} {path}", "deleted")
        yield Command(f"del ssl cert {path}", "deleted")


def _put_certificate(host: str, pem: Pem, *, is_new: bool) -> Iterator[Command]:
    path = f"{DIRECTORY}/files/{certificate_name(host)}"
    if is_new:
        yield Command(f"new ssl cert {path}", "New empty")
    yield Command(f"set ssl cert {path} <<\n{pem.data.decode()}", "Transaction")
    yield Command(f"commit ssl cert {path}", "Success!")
    if is_new:
        yield Command(f"add ssl crt-list {CRT_LIST} <<\n{path} {host}\n", "Success!")


def _change_map(path: str, old: dict[str, str], new: dict[str, str]) -> Iterator[Command]:
    if old == new:
        return
    for key, value in new.items():
        if old.get(key) != value:
            yield Command(f"{'set' if key in old else 'add'} map {path} {key} {value}")
    for key in old.keys() - new.keys():
        yield Command(f"del map {path} {key}")
