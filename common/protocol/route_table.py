"""The route table, which the dispatcher sends with the assignments of nodes that have a proxy."""

import msgspec

from common.model.routes import CHECK_OFF
from common.protocol.route_settings import HTTP, RouteSettings

RELEASES_MAX = 4  # so many releases of a route are asked for a file


def server_name(address: str, port: int, protocol: str) -> str:
    """Return ADDRESS:PORT, followed by :PROTOCOL unless that is plain HTTP."""
    if protocol == HTTP:
        return f"{address}:{port}"
    return f"{address}:{port}:{protocol}"


def split_server_name(name: str) -> tuple[str, int, str]:
    """Return the arguments of `server_name`."""
    address, _, rest = name.partition(":")
    port, _, protocol = rest.partition(":")
    return address, int(port), protocol or HTTP


class RouteOptions(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What the proxy does with the requests of a route, besides passing them on."""

    redirect: str = ""  # the host to which it sends all clients
    strips: bool = False  # whether it removes the route's path
    timeout_s: int = 0  # how long a task may be silent; 0: the default
    secret_id: str = ""  # of the secret with the password
    digest: str = ""  # see `manager.routes.route_password.salted_hash`
    settings: RouteSettings = RouteSettings()
    check_digest: str = ""  # see `manager.routes.route_password.check_token`
    cookie_domain: str = ""  # by which a sticky route shares its cookie with other hosts
    lacks_password: bool = False  # whether its secret is missing or unusable, so nobody gets in

    def __repr__(self) -> str:
        return f"RouteOptions({self.redirect!r}, {self.strips}, {self.timeout_s}, {self.secret_id})"


# The `Maintenance.digest` of a stopped service. No token has it.
STOPPED_DIGEST = "0" * 64


class Maintenance(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Who reaches the tasks of a route while all others get its page."""

    digest: str  # of the token that status checks send
    allow: tuple[str, ...] = ()  # address ranges
    # In place of `RouteEntry.servers`, because released nodes read them here.
    servers: tuple[str, ...] = ()


class RouteEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    host: str
    path: str
    service: str  # its name
    servers: tuple[str, ...]  # the `server_name` of each task that can take requests
    options: RouteOptions = RouteOptions()
    guarded_servers: tuple[str, ...] = ()  # not used
    check: str = CHECK_OFF  # the label shoal.route.check
    # With these, its page has given 2xx or 3xx, and has to go on doing so.
    page_schemes: tuple[str, ...] = ()
    has_own_certificate: bool = False  # by the label shoal.route.cert
    # During an update: the servers of each release, the newest first. Some of them may be missing
    # from `servers`, and get only requests for files (`worker/proxy/file_requests.py`).
    releases: tuple[tuple[str, ...], ...] = ()
    awaits_release: bool = False  # whether the first task of one more release is starting
    maintenance: Maintenance | None = None
    page: bytes = b""  # see `shoal.route.page`; only a service's first route with it carries it
    page_name: str = ""  # the same for the routes of a service that have the same page
    newer: "RouteEntry | None" = None  # not used


class RouteChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the route table. An empty value removes its key.

    A `complete` change replaces the whole table. `thumbprint` and `trusted` are always complete.
    """

    complete: bool = False
    routes: dict[str, tuple[RouteEntry, ...]] = {}  # by service id
    certificates: dict[str, bytes] = {}  # host -> chain and key (PEM), not checked yet
    thumbprint: str = ""  # of the ACME account
    trusted: tuple[str, ...] = ()  # address ranges whose X-Forwarded-For is believed

    def __repr__(self) -> str:
        return f"RouteChange({len(self.routes)} services, {len(self.certificates)} certificates)"
