"""The options of a route that proxies get as they are, and the readers of the options' values.

`RouteSettings` has only numbers, addresses and known words, so no text of a user gets to HAProxy.
The readers raise ValueError; `route_options.py` says which label has which.
"""

import math
import re
from ipaddress import IPv6Network, ip_network

import msgspec

from common.docker import value_syntax
from common.errors import Invalid

HTTP = "http"
PROTOCOLS = (HTTP, "https", "h2c", "grpc", "grpcs")
TLS_PROTOCOLS = ("https", "grpcs")
GRPC_PROTOCOLS = ("grpc", "grpcs")
PERIODS_S = {"s": 1, "m": 60, "h": 3600}
ALLOW_MAX = 100
_RATE_MAX = 1_000_000
_DAY_S = 24 * 3600


class RateLimit(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    requests: int
    period_s: int
    group: str = ""  # the name of the routes that have this limit to themselves


class RouteSettings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """The proxy options of a route, parsed from labels such as `shoal.route.allow`."""

    allow: tuple[str, ...] = ()  # address ranges; empty: all visitors
    rate_limit: RateLimit | None = None
    sticky: bool = False
    protocol: str = HTTP
    hsts_s: int | None = None
    compress: bool = False
    log_ms: int | None = None  # requests that take at least so long are logged

    @property
    def refuses_visitors(self) -> bool:
        return bool(self.allow or self.rate_limit)


def parse_ranges(text: str) -> tuple[str, ...]:
    """Return the CIDR ranges in a list of addresses and ranges. Raises ValueError."""
    parts = text.replace(",", " ").split()
    if not parts:
        raise ValueError("nobody would get in; write addresses or ranges: 192.0.2.1,10.0.0.0/8")
    if len(parts) > ALLOW_MAX:
        raise ValueError(f"it has {len(parts)} ranges; use {ALLOW_MAX} at most")
    return tuple(sorted(set(map(_range, parts))))


def _range(text: str) -> str:
    error = ValueError(f"{text[:50]!r} is not an address or a range; write 192.0.2.1 or 10.0.0.0/8")
    if not re.fullmatch(r"[0-9a-f:.]+(/[0-9]{1,3})?", text):
        raise error
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        raise error from None
    address = text.partition("/")[0]
    if ip_network(address).network_address != network.network_address:
        raise ValueError(f"write {address} for one address, or {network} for the whole range")
    if isinstance(network, IPv6Network) and (ipv4 := network.network_address.ipv4_mapped):
        return f"{ipv4}/{network.prefixlen - 96}"
    return str(network)


def rate_limit(text: str) -> RateLimit:
    match = re.fullmatch(r"([0-9]{1,7}) */ *([smh])", text)
    if not match or not 1 <= int(match[1]) <= _RATE_MAX:
        raise ValueError(
            f"write 1 to {_RATE_MAX} requests for a second, minute or hour: 20/s, 300/m or 1000/h"
        )
    return RateLimit(requests=int(match[1]), period_s=PERIODS_S[match[2]])


def switch(text: str) -> bool:
    if text not in ("on", "off"):
        raise ValueError("use on or off")
    return text == "on"


def protocol(text: str) -> str:
    if text not in PROTOCOLS:
        raise ValueError(f"use one of {', '.join(PROTOCOLS)}")
    return text


def object_name(text: str) -> str:
    if not text:
        raise ValueError("it is empty; give it a value, or remove it")
    return text


def timeout_s(text: str) -> int:
    remedy = "write a duration from 1s to 24h, such as 30m"
    milliseconds = _duration_ms(text, _DAY_S, remedy)
    if milliseconds < 1000:
        raise ValueError(remedy)
    return math.ceil(milliseconds / 1000)


def hsts_s(text: str) -> int:
    remedy = "write a duration of at most 730d, such as 180d, or 0s to let browsers forget it"
    return math.ceil(_duration_ms(text, 730 * _DAY_S, remedy) / 1000)


def log_ms(text: str) -> int | None:
    if text == "off":
        return None
    if text == "on":
        return 0
    remedy = "write on, off, or for slow requests a duration of at most 24h, such as 500ms"
    return _duration_ms(text, _DAY_S, remedy)


def _duration_ms(text: str, longest_s: int, remedy: str) -> int:
    try:
        milliseconds = math.ceil(value_syntax.parse_duration(text) / 1e6)
    except Invalid:
        raise ValueError(remedy) from None
    if not 0 <= milliseconds <= longest_s * 1000:
        raise ValueError(remedy)
    return milliseconds
