"""Requests host names by HTTPS as a visitor does, to find what a CDN before the cluster breaks.

A certificate can be valid and each proxy can answer, while all visitors get an error.
"""

from collections.abc import Container

from yarl import URL

from common.model import extension_labels, routes
from common.model.base import Model
from common.model.remedy import OR, Words, command
from manager.acme.dns_lookup import DnsLookupError, resolve_host
from manager.acme.redirect_follower import (
    CDN_NO_TLS,
    CDN_UNREACHED,
    FinalResponse,
    follow_redirects,
)
from manager.acme.remedies import ORIGIN
from manager.routes.listing import ServiceRoute, all_routes
from manager.routes.probes import probe_all
from manager.routes.status import proxy_nodes
from manager.store.view import View

VISITS_S = 4.0  # for all together
_STRICT = 'set the CDN\'s encryption mode to "Full (strict)"'


class HttpsProblem(Model, frozen=True):
    """Why visitors cannot use a host name."""

    reason: str
    remedy: Words


async def find_https_problems(whole: View, services: Container[str]) -> dict[str, HttpsProblem]:
    """Visit the host names of the services with these names. Return the troubles by host name."""
    if not proxy_nodes(whole):
        return {}
    every = all_routes(whole)
    hosts = {route.host for route in every}
    # The shortest path of each host name
    wanted = {one.host: one for one in reversed(every) if one.service.spec.name in services}
    found = await probe_all([*wanted.values()], lambda route: _visit(route, hosts), VISITS_S)
    return {route.host: trouble for route, trouble in found}


async def _visit(route: ServiceRoute, hosts: Container[str]) -> HttpsProblem | None:
    host = route.host.replace("*", "shoal-probe")  # one of the names of a wildcard
    try:
        address = (await resolve_host(host))[0]
    except DnsLookupError:
        return None
    url = URL.build(scheme="https", host=host, path=route.path or "/")
    return diagnose_response(
        await follow_redirects("HEAD", url, address, VISITS_S, hosts.__contains__)
    )


def diagnose_response(reply: FinalResponse) -> HttpsProblem | None:
    """No answer is no trouble: many routers do not let a cluster reach its own address."""
    if reply.status in CDN_NO_TLS:
        return HttpsProblem(
            f"its CDN gets no certificate from the cluster that it accepts (status {reply.status})",
            "the name needs a valid one from a public authority, or one of the CDN with "
            f"{extension_labels.ROUTE_CERT}; see: " + command("certificate", "ls"),
        )
    if reply.status in CDN_UNREACHED:
        return HttpsProblem(f"its CDN cannot reach the cluster (status {reply.status})", ORIGIN)
    if not reply.is_endless or reply.location is None:
        return None
    if reply.location.origin() != reply.url.origin():
        ends = sorted(str(url.origin()) for url in (reply.url, reply.location))
        return HttpsProblem(
            f"{' and '.join(ends)} redirect to each other endlessly",
            "remove one of the redirects, from the CDN's rules, the labels or the program",
        )
    if reply.status == 308:  # as the proxy redirects
        return HttpsProblem(
            "it redirects to itself endlessly: a CDN or load balancer passes HTTPS requests on to "
            'port 80 ("Flexible" at Cloudflare), where the proxy redirects them to HTTPS',
            _STRICT
            + OR
            + "name its addresses: "
            + command(
                "service",
                "update",
                "--label-add",
                f"{extension_labels.ROUTE_TRUSTED}=RANGES",
                routes.PROXY,
            ),
        )
    return HttpsProblem(
        f"it redirects to itself endlessly (status {reply.status}), as a program does that takes "
        "the request for plain HTTP",
        f"let the program trust the header X-Forwarded-Proto; behind a CDN, also {_STRICT}",
    )
