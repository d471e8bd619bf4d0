"""Parses the label `shoal.route`, such as app.example.com:8000,api=app.example.com/api:9000.

Hosts and paths end up in HAProxy's files and commands, so only harmless characters are accepted.
"""

import contextlib
import dataclasses
import functools
import re
from collections.abc import Mapping

from common.errors import Invalid
from common.model.extension_labels import ROUTE
from common.model.routes import CHECK_OFF, WILDCARD

ROUTES_MAX = 100  # of one service
_HOST_MAX = 253
_PATH_MAX = 200
_DNS_LABEL = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_GROUP = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")
_SEGMENT = re.compile(r"[A-Za-z0-9._~-]+")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """Requests for `host` whose path is `path` or lies below it go to `port` of the tasks."""

    host: str  # in lower case and in ASCII; may be a wildcard
    path: str  # such as "/api"; "": all paths
    port: int
    group: str = ""  # the name by which labels give it options; several routes can have the same

    @property
    def name(self) -> str:
        return self.host + self.path


@functools.lru_cache(maxsize=4096)
def parse(label: str, text: str) -> tuple[Route, ...]:
    """Return the routes in `text`, the value of `label`. Raises Invalid."""
    found: dict[str, Route] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        try:
            route = _route(part)
        except ValueError as error:
            raise Invalid(f"label {label}: {part[:80]!r} is not a route: {error}") from None
        if found.setdefault(route.name, route) is not route:
            raise Invalid(f"label {label}: {route.name} is given twice; name it once")
    if not found:
        raise Invalid(f"label {label} is empty; write HOST:PORT, such as app.example.com:8000")
    if len(found) > ROUTES_MAX:
        raise Invalid(f"label {label} has {len(found)} routes; use {ROUTES_MAX} at most")
    return tuple(found.values())


def target_ports(labels: Mapping[str, str]) -> frozenset[int]:
    """Return the target ports of a service's routes; none if its label is missing or invalid."""
    try:
        return frozenset(route.port for route in parse(ROUTE, labels.get(ROUTE, "")))
    except Invalid:
        return frozenset()


def parse_hosts(text: str) -> tuple[str, ...]:
    """Return the hosts in `text`, such as www.example.com,example.org. Raises ValueError."""
    found: dict[str, None] = {}
    for part in filter(None, (part.strip() for part in text.split(","))):
        try:
            if re.search("[:/]", part):
                raise ValueError("leave out scheme, port and path, as in www.example.com")
            found[_host(part)] = None
        except ValueError as error:
            raise ValueError(f"{part[:80]!r} is not a host: {error}") from None
    if not found:
        raise ValueError("it is empty; name a host, such as www.example.com")
    if len(found) > ROUTES_MAX:
        raise ValueError(f"it has {len(found)} hosts; use {ROUTES_MAX} at most")
    return tuple(found)


def parse_check_path(text: str) -> str:
    """Return `text` if it is a path, with or without a query, or "off". Raises ValueError."""
    is_path = len(text) <= _PATH_MAX and re.fullmatch(r"/[A-Za-z0-9._~%/?&=+,:@-]*", text)
    if not is_path and text != CHECK_OFF:
        raise ValueError(
            "it is not a path; write one such as /health, URL-encoded and with at most "
            f"{_PATH_MAX} characters, or {CHECK_OFF}"
        )
    return text


def _route(text: str) -> Route:
    group, equals, text = (part.strip() for part in text.rpartition("="))
    if equals and not _GROUP.fullmatch(group):
        raise ValueError(
            "its name has at most 63 lower-case letters, digits, - and _, as in "
            "admin=app.example.com/admin:8000"
        )
    if "://" in text:
        raise ValueError("leave out the scheme, as in app.example.com:8000")
    if len(text.split()) > 1:
        raise ValueError("it contains white space; separate routes by commas")
    name, _, port = text.rpartition(":")
    if not name or not re.fullmatch(r"[0-9]{1,5}", port) or not 0 < int(port) < 65536:
        raise ValueError(
            "write HOST:PORT or HOST/PATH:PORT, with the port (1 to 65535) on which the tasks "
            "listen, such as app.example.com:8000"
        )
    host, slash, path = name.partition("/")
    path = (slash + path).removesuffix("/")
    return Route(host=_host(host), path=_path(path), port=int(port), group=group)


def normalize_host(text: str) -> str:
    """Return a host as routes have it, if it is valid: in lower case, and in ASCII."""
    host = text.strip()
    if not host.isascii():
        import idna  # its tables are large, and few clusters need them

        wildcard = WILDCARD if host.startswith(WILDCARD) else ""
        with contextlib.suppress(idna.IDNAError):
            host = wildcard + idna.encode(host.removeprefix(wildcard), uts46=True).decode()
    return host.lower().removesuffix(".")


def _host(text: str) -> str:
    host = normalize_host(text)
    if not host.isascii():
        raise ValueError("it is no valid international name; write its form that begins with xn--")
    labels = host.removeprefix(WILDCARD).split(".")
    if "*" in host and (len(labels) < 2 or "*" in "".join(labels)):
        raise ValueError("a wildcard is the whole first part before a domain, as in *.example.com")
    if len(host) > _HOST_MAX or not all(map(_DNS_LABEL.fullmatch, labels)):
        raise ValueError(
            f"a host name has at most {_HOST_MAX} letters, digits, hyphens and dots, and at most "
            "63 between two dots"
        )
    if labels[-1].isdecimal():
        raise ValueError("use a host name, not an address")
    return host


def _path(path: str) -> str:
    segments = path.split("/")[1:]
    if len(path) > _PATH_MAX or not all(_SEGMENT.fullmatch(s) and s.strip(".") for s in segments):
        raise ValueError(
            f"a path has at most {_PATH_MAX} letters, digits and . _ ~ - between single slashes"
        )
    return path
