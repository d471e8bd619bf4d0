"""Finds an HTTP proxy that the machines would use, but cannot reach."""

from collections.abc import Mapping
from urllib.parse import urlsplit

from common.config import HttpProxyConfig
from common.wire.http_proxies import effective_proxies, is_loopback, proxy_for

_FAILING = {
    "https": "pulls and builds",
    "http": "requests by plain HTTP, as to a registry without TLS,",
}


def loopback_warning(settings: HttpProxyConfig, environment: Mapping[str, str]) -> str:
    """Return a warning, or "". It is no refusal, because loaded images need no proxy."""
    proxies = effective_proxies(settings, environment)
    for scheme, setting in (("https", settings.https), ("http", settings.http)):
        proxy = proxy_for(urlsplit(f"{scheme}://registry.invalid"), proxies) or ""
        address = urlsplit(proxy).netloc.rpartition("@")[2]  # without its password
        if not is_loopback(address):
            continue
        source = f"proxies.{scheme} of --config" if setting else f"{scheme}_proxy"
        option = " --config FILE" if setting else ""
        return (
            f"{_FAILING[scheme]} will fail: the machines cannot reach the proxy at {address}. Let "
            f"it listen at another address of this computer, and name that in {source}, or do "
            f"without it. Then run: shoal dev stop; shoal dev up{option}"
        )
    return ""
