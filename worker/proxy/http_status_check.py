"""Compares a new task's responses with those of the tasks that already serve its routes.

The requests leave from the proxy's network namespace, because tasks accept no other sender.
"""

import asyncio
import contextlib
import random
import ssl
import uuid
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Invalid
from common.model import route_label, routes
from common.model.extension_labels import ROUTE, STACK
from common.probes import http_probe
from common.probes.http_probe import ProbeResponse
from common.protocol.route_settings import GRPC_PROTOCOLS, HTTP, TLS_PROTOCOLS
from common.protocol.route_table import RouteEntry, server_name, split_server_name
from common.wire import transport_compat
from worker.network.netns import socket_beside
from worker.proxy.haproxy_config import CONNECT_S
from worker.proxy.haproxy_state import server_address

_COMPARISONS = 3  # a single error of an old task must not let a broken one in
_WITHOUT_SERVER = (0, 502, 503, 504)  # no answer, or that of a gateway without its upstream

ProbeTask = Callable[[RouteEntry, str], Awaitable[ProbeResponse]]  # with a task's `server_name`


class BadResponse(NamedTuple):
    text: str
    status: int
    is_maintenance: bool = False
    has_stack: bool = False
    group: str = ""  # see `Route`


async def find_status_regression(
    entries: Iterable[RouteEntry],
    address: str,
    labels: Mapping[str, str],
    ask: ProbeTask,
    *,
    has_failed: bool,
    has_sidecars: bool = False,
) -> BadResponse | None:
    """Return a bad response of the task at `address`, if another task gives a good one.

    A task that `has_failed` this check has to answer well, whatever the others do. Otherwise, a
    hiccup of theirs would complete a release that was given up.

    A task that `has_sidecars` has taken them from the old one, which may have served through them.
    """
    excused = _WITHOUT_SERVER if has_sidecars else ()

    async def check(route: RouteEntry, own: route_label.Route) -> BadResponse | None:
        if not (route.servers or has_failed):
            return None
        got = await ask(route, server_name(address, own.port, route.options.settings.protocol))
        if got.is_healthy or not (has_failed or await _is_served(route, ask, excused)):
            return None
        page = route.host + routes.health_check_path(route.path, route.check)
        text = http_probe.describe_status(page, got.status, is_loop=got.is_loop)
        return BadResponse(text, got.status, got.is_maintenance, STACK in labels, own.group)

    found = await asyncio.gather(*(check(*one) for one in _targets(entries, address, labels)))
    return min(filter(None, found), key=lambda one: one.is_maintenance, default=None)


def _targets(
    entries: Iterable[RouteEntry], address: str, labels: Mapping[str, str]
) -> Iterator[tuple[RouteEntry, route_label.Route]]:
    """Yield the routes to try, each as the new task has it. Older tasks may have other ports."""
    listed: dict[str, route_label.Route] = {}
    with contextlib.suppress(Invalid):
        listed = {one.name: one for one in route_label.parse(ROUTE, labels.get(ROUTE, ""))}
    used: list[int] = []
    for route in sorted(entries, key=lambda route: (route.host, route.path)):
        own = listed.get(route.host + route.path)
        # After a restart without a leader, the task is among the servers anyway.
        is_exempt = route.check == routes.CHECK_OFF or address in map(server_address, route.servers)
        if own and not is_exempt and used.count(own.port) < http_probe.ROUTES_PER_PORT:
            used.append(own.port)
            yield route, own


async def _is_served(route: RouteEntry, ask: ProbeTask, excused: tuple[int, ...]) -> bool:
    servers = random.sample(route.servers, len(route.servers)) * _COMPARISONS
    silent = set()
    for server in servers[:_COMPARISONS]:
        if server not in silent:
            if (got := await ask(route, server)).is_healthy or got.status in excused:
                return True
            if not got.status:
                silent.add(server)
    return False


async def probe_task(
    proxy_pid: int, route: RouteEntry, server: str, *, secure: bool
) -> ProbeResponse:
    """Send `server` the request that the proxy would make of a visitor's."""
    address, port, protocol = split_server_name(server)
    host = http_probe.hostname_to_probe(route.host)

    async def connect() -> http_probe.Connection:
        with contextlib.ExitStack() as on_error:
            own = await run_in_thread_shielded(
                lambda: on_error.enter_context(socket_beside(proxy_pid))
            )
            async with asyncio.timeout(CONNECT_S):
                await asyncio.get_running_loop().sock_connect(own, (address, port))
            on_error.pop_all()
        reader, writer = await asyncio.open_connection(sock=own, limit=http_probe.HEAD_MAX)
        if protocol in TLS_PROTOCOLS:
            await _start_tls(writer, host)
        return reader, writer

    async def exchange(
        connection: http_probe.Connection, request: str, deadline: float
    ) -> ProbeResponse:
        tls = connection[1].get_extra_info("ssl_object")
        is_http2 = tls.selected_alpn_protocol() == "h2" if tls else protocol != HTTP
        if not is_http2:
            return await http_probe.exchange_http1(connection, request, deadline)
        from common.probes import http2_exchange  # few nodes need its library in their memory

        return await http2_exchange.exchange(connection, request, deadline)

    scheme, strips = "https" if secure else "http", route.options.strips
    origin = f"{scheme}://{host}"
    headers = f"X-Forwarded-Proto: {scheme}\r\nX-Forwarded-For: {address}\r\n"
    headers += f"X-Real-IP: {address}\r\nX-Forwarded-Host: {host}\r\n"
    headers += f"X-Request-Id: {uuid.uuid4()}\r\n"
    headers += f"X-Forwarded-Prefix: {route.path}\r\n" * strips
    try:
        got = await http_probe.get(
            connect,
            origin,
            route.path,
            route.check,
            headers,
            strips=strips,
            is_grpc=protocol in GRPC_PROTOCOLS,
            exchange=exchange,
        )
    except OSError:
        return ProbeResponse()
    is_refused = scheme in route.page_schemes and got.status in http_probe.REFUSALS
    return got._replace(is_refused=is_refused)


async def _start_tls(writer: asyncio.StreamWriter, host: str) -> None:
    """Begin TLS as the proxy does, which accepts any certificate. Raises OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2", "http/1.1"])
    with contextlib.ExitStack() as on_error:
        on_error.callback(lambda: transport_compat.abort(writer.transport))
        async with asyncio.timeout(CONNECT_S):
            await writer.start_tls(context, server_hostname=host)
        on_error.pop_all()
