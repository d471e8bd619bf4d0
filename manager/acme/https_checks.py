"""Requests host names by HTTPS as a visitor does, to find what a CDN before the cluster breaks.

A certificate can be valid and each proxy can answer, while all visitors get an error.
"""

import asyncio
import contextlib
from collections.abc import Container, Iterable
from functools import partial

from yarl import URL

from common.model import extension_labels, proxy_network
from common.model.remedy import OR, command
from common.probes import http_probe
from common.protocol.problem import HttpsProblem
from manager.acme.dns_lookup import DnsLookupError, NameServers, first_address
from manager.acme.redirect_follower import (
    CDN_NO_TLS,
    CDN_UNREACHED,
    FinalResponse,
    follow_redirects,
)
from manager.acme.remedies import ORIGIN
from manager.routes.listing import ServiceRoute, all_routes
from manager.routes.monitor import RouteMonitor
from manager.routes.probes import ended_within, loop_time
from manager.routes.status import proxy_nodes
from manager.store.view import View

VISIT_S = 4.0
_STRICT = 'set the CDN\'s encryption mode to "Full (strict)"'


def start_visits(
    monitor: RouteMonitor, whole: View, wanted: Iterable[ServiceRoute], since: float
) -> dict[str, asyncio.Task[HttpsProblem | None]]:
    """Visit the shortest path of each host name. See `SharedProbes.start`."""
    shortest = {r.host: r for r in sorted(wanted, key=lambda route: route.path, reverse=True)}
    if not (shortest and proxy_nodes(whole)):
        return {}
    hosts = {route.host for route in all_routes(whole)}
    servers = NameServers()
    visits = {host: partial(visit, route, hosts, servers) for host, route in shortest.items()}
    return monitor.visits.start(visits, since)


async def find_https_problems(
    monitor: RouteMonitor, whole: View, wanted: Iterable[ServiceRoute]
) -> dict[str, HttpsProblem]:
    """Visit these routes now. Return the troubles by host name."""
    answers = await ended_within(start_visits(monitor, whole, wanted, loop_time()), VISIT_S)
    return {host: trouble for host, trouble in answers.items() if trouble}


async def visit(
    route: ServiceRoute, hosts: Container[str], servers: NameServers
) -> HttpsProblem | None:
    """Visit the route from outside, and follow its redirects among the cluster's `hosts`."""
    host = http_probe.hostname_to_probe(route.host)
    url = URL.build(scheme="https", host=host, path=route.path or "/")
    with contextlib.suppress(DnsLookupError, OSError, EOFError, asyncio.LimitOverrunError):
        async with asyncio.timeout(VISIT_S):
            if address := await first_address(host, servers):
                reply = await follow_redirects("HEAD", url, address, VISIT_S, hosts.__contains__)
                return diagnose_response(reply)
    return None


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
                proxy_network.PROXY,
            ),
        )
    return HttpsProblem(
        f"it redirects to itself endlessly (status {reply.status}), as a program does that takes "
        "the request for plain HTTP",
        f"let the program trust the header X-Forwarded-Proto; behind a CDN, also {_STRICT}",
    )
