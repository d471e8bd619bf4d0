"""Refuses requests that pages of other sites send through a browser to the daemon.

A page can send requests to any address. But the browser names the page's site in the `Origin`
header, except in GET requests whose answer the page cannot read. A site can also point its own DNS
name at this daemon. In this case, the `Host` header contains the site's name.
"""

import ipaddress
import socket
from collections.abc import Collection
from urllib.parse import SplitResult, urlsplit

from aiohttp import web

from common.errors import Forbidden
from node.listeners.leader_proxy import FORWARDED_HEADER


def check_same_origin(request: web.Request, names: Collection[str] = ()) -> None:
    """Raise Forbidden if a page of another site may have sent this request.

    `names` are the host names in the setting api_names. Requests through Unix sockets, and requests
    that a manager forwards, cannot come from such a page. For clients with a certificate, only the
    `Origin` header is checked.
    """
    # Managers have certificates. Without one, a page may have set the header.
    is_forwarded = FORWARDED_HEADER in request.headers and _has_certificate(request)
    if is_forwarded or not _by_port(request):
        return
    host = request.headers.get("Host", "")
    if host and not _has_certificate(request) and not is_allowed_host(host, names):
        name = _parts(f"//{host[:80]}").hostname or host[:80]
        raise Forbidden(
            f"this daemon is not known as {name!r}: use localhost or 127.0.0.1 in the address, or "
            f'add the name to api_names in shoald.toml: api_names = ["{name}"]'
        )
    origin = request.headers.get("Origin", "")
    if origin and _parts(origin).netloc != request.host:
        raise Forbidden(f"pages of {origin[:80]!r} may not use this daemon")


def is_allowed_host(host: str, names: Collection[str]) -> bool:
    """Whether `host`, from the `Host` header, is one of `names`, or a loopback name or address."""
    name = (_parts(f"//{host}").hostname or "").rstrip(".")
    if name == "localhost" or name.endswith(".localhost"):
        return True
    if name in {other.lower().rstrip(".") for other in names}:
        return True
    try:
        return ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False


def _parts(url: str) -> SplitResult:
    """Return the parts of `url`. If it is malformed, such as "http://[", all parts are empty."""
    try:
        return urlsplit(url)
    except ValueError:
        return SplitResult("", "", "", "", "")


def _by_port(request: web.Request) -> bool:
    raw = request.transport.get_extra_info("socket") if request.transport is not None else None
    return raw is not None and raw.family != socket.AF_UNIX


def _has_certificate(request: web.Request) -> bool:
    """Whether the client has a certificate. The API accepts TLS only from such clients."""
    transport = request.transport
    return transport is not None and transport.get_extra_info("ssl_object") is not None
