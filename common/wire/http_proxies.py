"""Chooses the proxy for a URL outside the cluster. Does no I/O.

The daemon's settings have priority over the variables HTTP_PROXY, HTTPS_PROXY and NO_PROXY, which
Docker's daemon reads too. The setting `none_for` has the same syntax as NO_PROXY in Go programs
(golang.org/x/net, http/httpproxy), so that users can copy its value.
"""

import contextlib
import ipaddress
import logging
from collections.abc import Mapping, Sequence
from urllib.parse import SplitResult, urlsplit

from common.config import HttpProxyConfig

log = logging.getLogger(__name__)

_PORTS = {"http": 80, "https": 443}


def effective_proxies(settings: HttpProxyConfig, environment: Mapping[str, str]) -> HttpProxyConfig:
    """Return `settings`. Empty fields get their values from the variables in `environment`."""
    exempt = settings.none_for or tuple(
        part.strip() for part in _variable(environment, "no_proxy").split(",") if part.strip()
    )
    return HttpProxyConfig(
        http=settings.http or _address(environment, "http_proxy"),
        https=settings.https or _address(environment, "https_proxy"),
        none_for=exempt,
    )


def proxy_environment(proxies: HttpProxyConfig) -> dict[str, str]:
    """Return `proxies` as environment variables for programs such as git."""
    found = {
        "http_proxy": proxies.http,
        "https_proxy": proxies.https,
        "no_proxy": ",".join(proxies.none_for),
    }
    return {name: value for name, value in found.items() if value}


def _variable(environment: Mapping[str, str], name: str) -> str:
    return environment.get(name.upper()) or environment.get(name) or ""


def _address(environment: Mapping[str, str], name: str) -> str:
    text = _variable(environment, name)
    if not text:
        return ""
    address = text if "://" in text else f"http://{text}"
    try:
        return HttpProxyConfig(http=address).http
    except ValueError:
        log.warning("%s is not used: it must be http://HOST:PORT", name.upper())
        return ""


def proxy_for(target: SplitResult, proxies: HttpProxyConfig) -> str | None:
    """Return the proxy for requests to a URL, or None for a direct connection."""
    proxy: str = {"http": proxies.http, "https": proxies.https}.get(target.scheme, "")
    if not proxy or is_loopback(target.netloc):
        return None
    port = target.port or _PORTS[target.scheme]
    name = (target.hostname or "").rstrip(".")
    return None if any(_exempts(each, name, port) for each in proxies.none_for) else proxy


def _exempts(entry: str, name: str, port: int) -> bool:
    """Whether an entry of NO_PROXY matches the host `name` and the port.

    `entry` is `*`, a network such as 10.0.0.0/8, or an address or name, with or without a port.
    `lan` matches the domain and its subdomains. `.lan` and `*.lan` match only the subdomains.
    """
    entry = entry.lower()
    if entry == "*" or is_in_subnets(name, [entry]):
        return True
    with contextlib.suppress(ValueError):
        parts = urlsplit(f"//{entry}")
        if parts.port is not None:
            if parts.port != port:
                return False
            entry = parts.hostname or ""
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(name) == ipaddress.ip_address(entry.strip("[]"))
    entry = entry.removeprefix("*").rstrip(".")
    if entry.startswith("."):
        return name.endswith(entry)
    return f".{name}".endswith(f".{entry}") and bool(entry)


def is_loopback(host: str) -> bool:
    """Whether the host in `host[:port]` is localhost or a loopback address."""
    name = _name(host)
    if name == "localhost":
        return True
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(name).is_loopback
    return False


def is_in_subnets(host: str, networks: Sequence[str]) -> bool:
    """Whether the address in `host[:port]` is in one of `networks`. For a name, return False."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(_name(host))
        for text in networks:
            with contextlib.suppress(ValueError):
                if address in ipaddress.ip_network(text, strict=False):
                    return True
    return False


def _name(host: str) -> str:
    """Return `host` without credentials and port. An IPv6 address can have brackets."""
    host = host.rpartition("@")[2]
    if host.startswith("["):
        return host[1:].partition("]")[0]
    return host if host.count(":") > 1 else host.partition(":")[0]
