"""Requests a path of a host name from outside, and follows its redirects."""

import asyncio
import contextlib
from collections.abc import Callable

import aiohttp
import msgspec
from yarl import URL

from common.model import proxy_network
from common.model.routes import PROBE_AGENT
from manager.acme.dns_lookup import DnsLookupError, resolve_host

PORTS = dict(zip(("http", "https"), proxy_network.PORTS, strict=True))
REDIRECTS = (301, 302, 307, 308)  # Let's Encrypt follows no others
REDIRECTS_MAX = 10
BODY_MAX = 256
# Statuses with which Cloudflare says that it cannot connect to the cluster, or has no TLS with it
CDN_UNREACHED, CDN_NO_TLS = (521, 522, 523), (525, 526)


class FinalResponse(msgspec.Struct, frozen=True):
    """The last answer of a chain of redirects."""

    url: URL
    status: int = 0  # 0: there was none; -1: it was not HTTP
    body: bytes = b""
    location: URL | None = None  # of a redirect that was not followed, or led to no answer
    is_endless: bool = False


async def follow_redirects(
    method: str, url: URL, address: str, deadline_s: float, may_lead_to: Callable[[str], bool]
) -> FinalResponse:
    """Request `url` at `address`. As for Let's Encrypt, any certificate will do.

    Follows only redirects that keep the path, to the ports 80 and 443 of names that `may_lead_to`
    accepts. So a stranger cannot make the manager request a URL of its choice.
    """
    cookies: dict[str, str] = {}  # some sites redirect to the same URL until they have one
    to: URL | None = None
    seen = []
    with contextlib.suppress(aiohttp.ClientError, OSError, ValueError, DnsLookupError):
        async with (
            asyncio.timeout(deadline_s),
            aiohttp.ClientSession(auto_decompress=False) as session,
        ):
            for _ in range(REDIRECTS_MAX + 1):
                reply = await _ask(session, method, url, address, cookies)
                to = reply.location
                if to is None or to.scheme not in PORTS or not to.is_default_port():
                    return reply
                if to.path != url.path or not to.raw_host or not may_lead_to(to.raw_host):
                    return reply
                # Through a distant CDN, all of REDIRECTS_MAX would not fit into the deadline.
                if (hop := (url, to, dict(cookies))) in seen:
                    break
                seen.append(hop)
                is_other, url = to.raw_host != url.raw_host, to
                if is_other:
                    address, cookies = (await resolve_host(to.raw_host.removesuffix(".")))[0], {}
            return msgspec.structs.replace(reply, is_endless=True)
    return FinalResponse(url, location=to)


async def _ask(
    session: aiohttp.ClientSession, method: str, url: URL, address: str, cookies: dict[str, str]
) -> FinalResponse:
    headers = {"Host": url.raw_host or "", "User-Agent": PROBE_AGENT, "Accept-Encoding": "identity"}
    if cookies:
        headers["Cookie"] = "; ".join(map("=".join, cookies.items()))
    try:
        async with session.request(
            method,
            url.with_host(address).with_port(PORTS[url.scheme]),
            headers=headers,
            allow_redirects=False,
            ssl=False,
            server_hostname=url.raw_host if url.scheme == "https" else None,
        ) as response:
            cookies |= {name: cookie.coded_value for name, cookie in response.cookies.items()}
            if response.status in REDIRECTS and (to := response.headers.get("Location")):
                return FinalResponse(url, response.status, location=url.join(URL(to)))
            try:
                body = await response.content.readexactly(BODY_MAX)
            except asyncio.IncompleteReadError as whole:
                body = whole.partial
            return FinalResponse(url, response.status, body)
    except aiohttp.ClientResponseError:
        return FinalResponse(url, -1)
