"""Calculates the state that HAProxy should have, and the commands that lead to it. Does no I/O.

HAProxy can change servers, maps and certificates while it runs, but cannot add backends. So its
configuration has spare backends, and a map says which route has which. A backend is never given to
a second route, because it may still have connections and always has counters of the first.

Routes with options get special backends, so that all others pay nothing for their rules. Cookies
and compression cannot depend on a map, so there are special backends with and without each.
The options of a backend never change: the route moves to a new one, with a single command. So no
request meets the servers of one state with the password of another.
"""

import hashlib
from collections.abc import Container, Iterable, Iterator, Mapping, Set
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from common.model.routes import WILDCARD, wildcard_for_host
from common.protocol.route_settings import HTTP, RouteSettings
from common.protocol.route_table import RouteEntry, split_server_name
from worker.proxy import address_ranges, maintenance_maps

DIRECTORY = "/run/proxy"  # in the container
CRT_LIST = f"{DIRECTORY}/files/crt-list"
_NOWHERE = f"{DIRECTORY}/files/none"  # no socket has this path
PLAIN, SPECIAL = "r", "s"  # the kinds of backends, and the first letters of their names
# The kinds of special backends, by whether they are sticky, and whether they compress
_SPECIAL_KINDS = {
    (False, False): SPECIAL,
    (False, True): "z",
    (True, False): "c",
    (True, True): "b",
}
STICKY = ("c", "b")
COMPRESSING = ("z", "b")
SPARE_MIN = {PLAIN: 50, SPECIAL: 20, "z": 10, "c": 5, "b": 5}  # each takes 10 KB
# The maps from a special backend to its options
OPTION_MAPS = (
    *("wildcard", "redirect", "prefix", "timeout", "secret", "guard"),
    *("allow", "check", "rate", "sticky", "cookie", "domain", "hsts", "log"),
)
COOKIE = "shoal-task"  # see `sticky_rules.py`
COOKIE_BYTES = 8
TASKS = "tasks"  # the map from VALUE/BACKEND to the server that a cookie with this value means
PASSWORDS = "passwords"  # the map from the id of a secret to its digest; no `HAProxyState` has it
# The map from a backend with several releases to PAUSE or "now", and /ADDRESS:PORT for each one
RELEASES = "releases"
PAUSE = "pause"
_BY_BACKEND = (*OPTION_MAPS, RELEASES)
STAND_IN = "stand-in"  # the `digest` of a certificate that only lets the authority in
# Servers from the socket lack the defaults. Unused connections are closed soon, because a task that
# is to stop takes each one for a request in flight (`worker/agent/connection_draining.py`).
SERVER_OPTIONS = "pool-max-conn -1 pool-purge-delay 100ms"
# No authority vouches for the address of a task, and only proxies can reach it.
_TLS = "ssl verify none sni var(txn.host) alpn"
PROTOCOL_OPTIONS = {
    HTTP: "",
    "https": f"{_TLS} h2,http/1.1",
    "h2c": "proto h2",
    "grpc": "proto h2",
    "grpcs": f"{_TLS} h2",
}


class CertificatePem(NamedTuple):
    digest: str
    data: bytes

    def __repr__(self) -> str:
        return f"Pem({self.digest})"


class DesiredRoutes(msgspec.Struct, frozen=True, kw_only=True):
    """The route table, with only those certificates that work."""

    routes: tuple[RouteEntry, ...] = ()
    certificates: Mapping[str, CertificatePem] = {}  # by host
    thumbprint: str = ""
    trusted: tuple[str, ...] = ()
    unreachable: Set[str] = frozenset()  # addresses of tasks

    @property
    def passwords(self) -> dict[str, str]:
        found = (route.options for route in self.routes)
        return {options.secret_id: options.digest for options in found if options.secret_id}


class HAProxyState(msgspec.Struct, frozen=True, kw_only=True):
    """What one process of HAProxy has loaded. It is saved, so it has no keys or passwords."""

    size: dict[str, int]  # kind -> number of its backends, which are called r0, r1 and so on
    used: dict[str, int]  # kind -> number of its backends that have or had a route
    backends: dict[str, str]  # name of a route -> its backend
    services: dict[str, str]  # name of a route -> name of its service
    servers: dict[str, tuple[str, ...]]  # backend -> ADDRESS:PORT of its servers
    maps: dict[str, dict[str, str]]  # by the names of their files
    certificates: dict[str, str]  # host -> digest
    avoided: dict[str, tuple[str, ...]] = {}  # unreachable servers, which `servers` leaves out


class HAProxyCommand(NamedTuple):
    """A command for HAProxy. It has worked if the answer has `success`, or both are empty."""

    text: str
    success: str = ""

    def __repr__(self) -> str:
        return self.text.partition("\n")[0]  # later lines hold private keys or password hashes


def initial_state(wanted: DesiredRoutes) -> HAProxyState:
    """Return the state for a new process."""
    empty = HAProxyState(
        size={},
        used=dict.fromkeys(SPARE_MIN, 0),
        backends={},
        services={},
        servers={},
        maps={name: {} for name in (*_BY_BACKEND, TASKS, "routes", "wildcard-routes")},
        certificates={},
    )
    state = _with_routes(empty, wanted, ())
    size = {kind: count + max(SPARE_MIN[kind], count // 2) for kind, count in state.used.items()}
    return replace(state, size=size)


def next_state(
    old: HAProxyState, wanted: DesiredRoutes, loaded: Iterable[RouteEntry] = ()
) -> HAProxyState | None:
    """Return the state for the process that has `old`, or None if it needs a new configuration.

    It does if it has too few backends, if one gets another page, if the first trusted address or
    route with a log comes or the last goes, or if the first route with compression comes.
    `loaded` are the routes from which `old` was made, if known. Unchanged ones then cost no work.
    """
    if bool(wanted.trusted) != bool(old.maps["trusted"]):
        return None
    state = _with_routes(old, wanted, loaded)
    old_pages = old.maps[maintenance_maps.PAGES]
    pages = state.maps[maintenance_maps.PAGES]
    if any(pages.get(backend) != old_pages.get(backend) for backend in state.servers):
        return None
    if bool(state.maps["log"]) != bool(old.maps["log"]):
        return None
    if has_compression(state) != has_compression(old):
        return None
    fits = all(state.used[kind] <= old.size[kind] for kind in state.used)
    return state if fits else None


def has_compression(state: HAProxyState) -> bool:
    """Return whether any route of this process compresses, or did so earlier."""
    return any(state.used[kind] for kind in COMPRESSING)


def exclude_unreachable(state: HAProxyState, unreachable: Set[str]) -> HAProxyState:
    """Return `state` with no requests for the addresses in `unreachable`, and some for all others.

    A backend without a reachable server keeps them all, so that requests wait instead of failing.
    """
    if not (unreachable or state.avoided):
        return state
    servers, avoided = {}, {}
    for backend, used in state.servers.items():
        every = tuple(sorted((*used, *state.avoided.get(backend, ()))))
        servers[backend] = (
            tuple(at for at in every if server_address(at) not in unreachable) or every
        )
        if servers[backend] != every:
            avoided[backend] = tuple(at for at in every if server_address(at) in unreachable)
    return replace(state, servers=servers, avoided=avoided)


def server_address(server: str) -> str:
    """Return the address in [BACKEND/]ADDRESS:PORT."""
    return server.rpartition("/")[2].partition(":")[0]


def server_arguments(server: str) -> str:
    """Return the address and options with which HAProxy connects to the server with this name."""
    address, port, protocol = split_server_name(server)
    return f"{address}:{port} {SERVER_OPTIONS} {PROTOCOL_OPTIONS[protocol]}".rstrip()


def _short_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]


def _by_name(routes: Iterable[RouteEntry]) -> dict[str, RouteEntry]:
    return {route.host + route.path: route for route in routes}


def _is_protected(route: RouteEntry) -> bool:
    options = route.options
    return bool(options.secret_id) or options.lacks_password or options.settings.refuses_visitors


def _protected_paths(routes: Mapping[str, RouteEntry]) -> dict[str, list[str]]:
    """Return the routes that have a host in common with one that not everybody may use.

    Each comes with [HOST]/PATH/ of those below it, in lower case. It gets a request for such a path
    only if that is spelled oddly, as in //admin, and its program might serve it all the same.
    """
    locked: dict[str, list[RouteEntry]] = {}
    for route in filter(_is_protected, routes.values()):
        for host in {route.host, wildcard_for_host(route.host)}:
            locked.setdefault(host, []).append(route)
    # A wildcard serves the other paths of its names, and /app/.. leads to those.
    wildcards = {host for host, found in locked.items() if any(one.host == host for one in found)}
    beside_wildcards: dict[str, list[str]] = {
        name: []
        for name, route in routes.items()
        if route.host not in routes and not route.host.startswith(WILDCARD)
        if wildcard_for_host(route.host) in wildcards
    }
    return beside_wildcards | {
        name: [
            ("" if one.host == route.host else one.host) + f"{one.path.lower()}/"
            for one in others
            if one.host != route.host or len(one.path) > len(route.path)
        ]
        for name, route in routes.items()
        if route.host in locked
        and (others := [one for one in locked[route.host] if one is not route])
    }


def _challenge_owners(wanted: DesiredRoutes) -> dict[str, str]:
    """Return who answers each host's ACME challenges: "task" if the cluster orders nothing."""
    own = (one for one in wanted.routes if one.has_own_certificate or one.host.startswith(WILDCARD))
    return {one.host: "proxy" for one in wanted.routes} | {one.host: "task" for one in own}


def _options(route: RouteEntry, *, guards: bool) -> dict[str, str]:
    """Return the values that the backend of `route` needs, by the names of their maps."""
    options = route.options
    values = {
        "wildcard": route.host if route.host.startswith(WILDCARD) else "",
        "redirect": options.redirect,
        "prefix": route.path if options.strips else "",
        "timeout": str(options.timeout_s * 1000 or ""),
        "secret": options.secret_id,
        "guard": route.host + route.path if guards else "",
        "check": options.check_digest,
        **_setting_values(route, options.settings),
    }
    return {name: value for name, value in values.items() if value}


def _setting_values(route: RouteEntry, settings: RouteSettings) -> dict[str, str]:
    values = {}
    if settings.allow:
        values["allow"] = address_ranges.list_id(settings.allow)
    if limit := settings.rate_limit:
        # The routes that have their limit from the same label share one count.
        counter = _short_digest(f"{route.service} {limit.group}")
        values["rate"] = f"{limit.period_s}/{limit.requests}/{counter}"
    if settings.sticky:
        values["sticky"] = route.path or "/"
        values["cookie"] = f"{COOKIE}-{_short_digest(route.service)[:8]}"
        values["domain"] = route.options.cookie_domain
    if settings.hsts_s is not None:
        values["hsts"] = str(settings.hsts_s)
    if settings.log_ms is not None:
        values["log"] = str(settings.log_ms)
    return values


def backend_kind(backend: str) -> str:
    return backend[0]


def _kind_for(settings: RouteSettings, *, has_options: bool) -> str:
    if not (has_options or settings.compress):
        return PLAIN
    return _SPECIAL_KINDS[settings.sticky, settings.compress]


def _loaded_options(state: HAProxyState, backend: str) -> dict[str, str]:
    return {name: state.maps[name][backend] for name in OPTION_MAPS if backend in state.maps[name]}


def _all_range_entries(routes: tuple[RouteEntry, ...]) -> dict[str, str]:
    lists = {route.options.settings.allow for route in routes}
    lists |= {route.maintenance.allow for route in routes if route.maintenance is not None}
    entries: dict[str, str] = {}
    for ranges in lists:
        entries |= address_ranges.map_entries(ranges)
    return entries


def _with_routes(
    old: HAProxyState, wanted: DesiredRoutes, loaded: Iterable[RouteEntry]
) -> HAProxyState:
    """Return a copy of `old` that has `wanted`, even if its backends do not suffice."""
    routes = _by_name(wanted.routes)
    had = _by_name(loaded)
    protected = _protected_paths(routes)
    # Guards and releases also depend on other routes, and on which tasks are reachable.
    guards = {*protected, *old.maps["guard"].values()}
    changed = {
        name: route
        for name, route in routes.items()
        if route != had.get(name) or route.releases or name in guards
    }
    maps = {name: dict(entries) for name, entries in old.maps.items()} | {
        "protected": {f"{name}={path}": "1" for name in protected for path in protected[name]},
        address_ranges.MAP: _all_range_entries(wanted.routes),
        "challenges": _challenge_owners(wanted) if wanted.thumbprint else {},
        "secure": {h: "1" for h, pem in wanted.certificates.items() if pem.digest != STAND_IN},
        "trusted": dict.fromkeys(wanted.trusted, "1"),
        "acme": {"thumbprint": wanted.thumbprint} if wanted.thumbprint else {},
    }
    new = replace(
        old,
        used=dict(old.used),
        backends=dict(old.backends),
        services=dict(old.services),
        servers=dict(old.servers),
        avoided=dict(old.avoided),
        maps=maps,
        certificates={host: pem.digest for host, pem in wanted.certificates.items()},
    )
    for name in old.backends:
        if name in changed or name not in routes:
            _remove_route(new, name)
    for name, route in changed.items():
        options = _options(route, guards=name in protected)
        backend = old.backends.get(name)
        kind = _kind_for(route.options.settings, has_options=bool(options))
        if not backend or backend_kind(backend) != kind or options != _loaded_options(old, backend):
            backend = f"{kind}{new.used[kind]}"
            new.used[kind] += 1
        if route.releases:
            options[RELEASES] = _release_list(route, wanted.unreachable)
        _add_route(new, route, backend, options)
    new.maps.update(maintenance_maps.maps_for(routes, new.backends))
    return new


def _add_route(
    state: HAProxyState, route: RouteEntry, backend: str, values: Mapping[str, str]
) -> None:
    name = route.host + route.path
    state.backends[name] = backend
    state.services[name] = route.service
    state.servers[backend] = route.servers
    table, key = _map_entry(name)
    state.maps[table][key] = backend
    for table, value in values.items():
        state.maps[table][backend] = value
    state.maps[TASKS].update(_task_entries(state, backend))


def _task_entries(state: HAProxyState, backend: str) -> dict[str, str]:
    """Return the entries of the map TASKS for `backend`."""
    cookie = state.maps["cookie"].get(backend)
    if cookie is None:
        return {}
    entries = {}
    for server in (*state.servers[backend], *state.avoided.get(backend, ())):
        digest = hashlib.sha256((server_address(server) + cookie).encode()).digest()
        entries[f"{digest[:COOKIE_BYTES].hex().upper()}/{backend}"] = server
    return entries


def _remove_route(state: HAProxyState, name: str) -> None:
    backend = state.backends.pop(name)
    for key in _task_entries(state, backend):
        del state.maps[TASKS][key]
    table, key = _map_entry(name)
    del state.services[name], state.servers[backend], state.maps[table][key]
    state.avoided.pop(backend, None)
    for table in _BY_BACKEND:
        state.maps[table].pop(backend, None)


def _map_entry(name: str) -> tuple[str, str]:
    """Return the map and the key that lead to the backend of a route."""
    table = "wildcard-routes" if name.startswith(WILDCARD) else "routes"
    return table, f"{name.removeprefix(WILDCARD)}/"


def _release_list(route: RouteEntry, unreachable: Set[str]) -> str:
    """Return the value for the map RELEASES."""
    parts = [PAUSE if route.awaits_release else "now"]
    for servers in route.releases:
        parts += [at for at in servers if server_address(at) not in unreachable][:1]
    return "/".join(parts)


def map_file_path(name: str) -> str:
    return f"{DIRECTORY}/files/{name}.map"


def certificate_file_name(host: str) -> str:
    """Return the name of a certificate's file. HAProxy gives endings such as .key a meaning."""
    return f"certificates/{_short_digest(host)}.pem"


def added_servers(old: HAProxyState, new: HAProxyState) -> list[str]:
    """Return BACKEND/SERVER of the servers that only `new` has."""
    added: list[str] = []
    for backend, servers in new.servers.items():
        if servers != old.servers.get(backend, ()):
            had = set(old.servers.get(backend, ()))
            added += (f"{backend}/{server}" for server in servers if server not in had)
    return added


def disabled_servers(
    old: HAProxyState, new: HAProxyState, disabled: frozenset[str]
) -> frozenset[str]:
    """Return what becomes of `disabled` when `old` changes into `new`."""
    return disabled.difference(added_servers(old, new)).union(added_servers(new, old))


def commands_for_update(
    old: HAProxyState, new: HAProxyState, wanted: DesiredRoutes, disabled: Container[str]
) -> Iterator[HAProxyCommand]:
    """Yield the commands that change `old` into `new`, in an order that loses no request.

    `disabled` are the servers that have left `old` since the last reload. None is ever deleted:
    a request that waits for a retry still points to its server, and can then crash HAProxy.
    """
    # A backend has its options from before its first request until after its last.
    lasting = (address_ranges.MAP, TASKS, *OPTION_MAPS, *maintenance_maps.NAMES)
    both = {name: old.maps[name] | new.maps[name] for name in lasting}
    secrets = set(old.maps["secret"].values())
    for id, digest in wanted.passwords.items():
        if id not in secrets:
            yield HAProxyCommand(f"add map {map_file_path(PASSWORDS)} <<\n{id} {digest}\n")
    for name, entries in both.items():
        yield from _change_map(map_file_path(name), old.maps[name], entries)
    for server in added_servers(old, new):
        if server not in disabled:
            backend, _, name = server.partition("/")
            yield HAProxyCommand(f"add server {server} {server_arguments(name)}", "registered")
            if backend_kind(backend) in STICKY:  # a new server has no cookie without this
                yield HAProxyCommand(f"enable dynamic-cookie backend {backend}")
        yield HAProxyCommand(f"enable server {server}")
    for host, digest in new.certificates.items():
        if old.certificates.get(host) != digest:
            pem = wanted.certificates[host]
            yield from _put_certificate(host, pem, is_new=host not in old.certificates)
    # No request for a protected route may fall to a wider, open one in between. So exact hosts come
    # before wildcards, and go after them. `_change_map` does the same for longer paths.
    rest = {name: old.maps[name] | new.maps[name] for name in new.maps if name not in both}
    for name, entries in rest.items():
        yield from _change_map(map_file_path(name), old.maps[name], entries)
    for name, entries in reversed(rest.items()):
        yield from _change_map(map_file_path(name), entries, new.maps[name])
    # HAProxy logs an alert when a backend loses its last server. That is to mean that a route has
    # no task, so a backend that no route uses any more keeps a server that leads nowhere.
    for backend, servers in old.servers.items():
        if servers and backend not in new.servers:
            yield HAProxyCommand(f"add server {backend}/none {_NOWHERE} backup", "registered")
            yield HAProxyCommand(f"enable server {backend}/none")
    for server in added_servers(new, old):
        yield HAProxyCommand(f"disable server {server}")  # its connections continue
    for name, entries in reversed(both.items()):
        yield from _change_map(map_file_path(name), entries, new.maps[name])
    for id in secrets.difference(new.maps["secret"].values()):
        yield HAProxyCommand(f"del map {map_file_path(PASSWORDS)} {id}")
    for host in old.certificates.keys() - new.certificates.keys():
        path = f"{DIRECTORY}/files/{certificate_file_name(host)}"
        yield HAProxyCommand(f"del ssl crt-list {CRT_LIST} {path}", "deleted")
        yield HAProxyCommand(f"del ssl cert {path}", "deleted")


def _put_certificate(host: str, pem: CertificatePem, *, is_new: bool) -> Iterator[HAProxyCommand]:
    path = f"{DIRECTORY}/files/{certificate_file_name(host)}"
    if is_new:
        yield HAProxyCommand(f"new ssl cert {path}", "New empty")
    yield HAProxyCommand(f"set ssl cert {path} <<\n{pem.data.decode()}", "Transaction")
    yield HAProxyCommand(f"commit ssl cert {path}", "Success!")
    if is_new:
        yield HAProxyCommand(f"add ssl crt-list {CRT_LIST} <<\n{path} {host}\n", "Success!")


def _change_map(path: str, old: dict[str, str], new: dict[str, str]) -> Iterator[HAProxyCommand]:
    if old == new:
        return
    changed = [key for key, value in new.items() if old.get(key) != value]
    for key in sorted(changed, key=len, reverse=True):
        yield HAProxyCommand(f"{'set' if key in old else 'add'} map {path} {key} {new[key]}")
    for key in sorted(old.keys() - new.keys(), key=len):
        yield HAProxyCommand(f"del map {path} {key}")
