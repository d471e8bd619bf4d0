"""Describes routes for the API, and tries them with a request through a proxy."""

import asyncio
import contextlib
import re
import ssl
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.crypto import server_certificate, tls
from common.errors import Invalid
from common.model import routes
from common.model.base import Model
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.wire import transports
from manager.routes import proxy_service
from manager.routes.listing import ServiceRoute, named_secret
from manager.routes.probes import probe_all
from manager.specs import route_password
from manager.store.view import View

TRY_S = 5.0  # for all requests together; the proxy itself tries a closed port for 3 s
RESPONSE_S = 4.5  # for one request, once it is sent
_HEAD_MAX = 1 << 17  # more than the proxy lets through
_MARK = re.compile(rf"(?im)^{routes.MARK}: *([a-z-]+)".encode())


class RouteStatus(Model, frozen=True, kw_only=True):
    """A route as the API shows it.

    `answer` is "" unless the route was tried, and a proxy has answered in time. Then it is "https"
    or "http" if a task gave the answer, and otherwise `routes.NO_TASK`, `routes.NO_ROUTE` or
    `routes.NO_RESPONSE`.
    """

    name: str
    host: str
    path: str
    port: int
    service: str
    service_id: str
    tasks: int  # those that can take requests
    proxies: int  # those that run, in the whole cluster
    answer: str
    redirect: str = ""  # the host to which the proxy sends clients; `port` is then 0
    strips: bool = False
    password_secret: str = ""
    timeout_seconds: int = 0


def statuses(view: View, found: Iterable[ServiceRoute]) -> list[RouteStatus]:
    proxies = len(proxy_nodes(view))
    return [
        RouteStatus(
            name=route.name,
            host=route.host,
            path=route.path,
            port=route.port,
            service=route.service.spec.name,
            service_id=route.service.id,
            tasks=len(_serving(view, route.service.id)),
            proxies=proxies,
            answer="",
            redirect=route.redirect,
            strips=route.strips,
            password_secret=route.password,
            timeout_seconds=route.timeout_s,
        )
        for route in found
    ]


def proxy_nodes(view: View) -> list[Node]:
    """Return the nodes on which a proxy runs."""
    proxy = proxy_service.find(view)
    return _serving(view, proxy.id) if proxy is not None else []


def _serving(view: View, service_id: str) -> list[Node]:
    """Return the node of each task of the service that runs on the proxy's network."""
    return [
        node
        for task in view.find(Task, service_id=service_id)
        if task.status.state is task.desired_state is TaskState.RUNNING
        and any(one.network_id == routes.NETWORK_ID for one in task.networks_attachments)
        and (node := view.get(Node, task.node_id)) is not None
        and node.status.state is not NodeState.DOWN
    ]


async def tried(view: View, found: Sequence[RouteStatus], own_id: str) -> list[RouteStatus]:
    """Return `found` with the answers to a HEAD request for each route that has tasks.

    The proxy of the node `own_id` is preferred, because a firewall may close the others' ports.
    """
    nodes = proxy_nodes(view)
    if not nodes:
        return list(found)
    address = max(nodes, key=lambda node: node.id == own_id).status.addr

    async def ask(route: RouteStatus) -> str:
        login = _login(view, route)
        try:
            return await _ask(address, route, login, secure=True)
        except ssl.SSLError:  # the host has no certificate
            return await _ask(address, route, login, secure=False)

    answers = dict(await probe_all([route for route in found if route.tasks], ask, TRY_S))
    return [replace(route, answer=answers.get(route, "")) for route in found]


async def hanging_proxies(view: View) -> list[Node]:
    """Return the nodes whose proxy takes a connection, but does not answer by itself.

    A failed connection shows nothing, because a firewall may close the port to other nodes.
    """
    found = await probe_all(proxy_nodes(view), lambda node: _hangs(node.status.addr), TRY_S)
    return sorted((node for node, _ in found), key=lambda node: node.id)


async def _hangs(address: str) -> bool:
    async with asyncio.timeout(TRY_S - RESPONSE_S):
        reader, writer = await asyncio.open_connection(address, routes.PORTS[0])
    try:
        transports.write(writer, f"HEAD {routes.HEALTH_PATH} HTTP/1.0\r\n\r\n".encode())
        async with asyncio.timeout(RESPONSE_S):
            await reader.read(1)
    except TimeoutError:
        return True
    finally:
        transports.abort(writer.transport)
    return False


def _login(view: View, route: RouteStatus) -> str:
    """Return the header with the route's password. Without it, no task would be asked."""
    service = view.get(Service, route.service_id)
    if service and (secret := named_secret(view, service, route.password_secret)):
        with contextlib.suppress(Invalid):
            return f"Authorization: Basic {route_password.credentials(secret)}\r\n"
    return ""


async def _ask(address: str, route: RouteStatus, login: str = "", *, secure: bool) -> str:
    http, https = routes.PORTS
    port, host = https if secure else http, route.host.replace("*", "shoal-probe")
    reader, writer = await asyncio.open_connection(address, port, limit=_HEAD_MAX)
    try:
        if secure:
            # A step of its own: if uvloop is cancelled while it connects with TLS, it goes on with
            # the handshake, and logs its failure as an error.
            await writer.start_tls(tls.unverified_context(), server_hostname=host)
            shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            if server_certificate.STAND_IN.encode() in shown:
                raise ssl.SSLError("the host has no certificate yet")
        request = f"HEAD {route.path or '/'} HTTP/1.1\r\nHost: {host}\r\n{login}"
        request += f"User-Agent: {routes.PROBE_AGENT}\r\nConnection: close\r\n\r\n"
        transports.write(writer, request.encode())
        try:
            async with asyncio.timeout(RESPONSE_S):
                mark = _MARK.search(await reader.readuntil(b"\r\n\r\n"))
        except TimeoutError:  # the proxy itself works: it has answered the TLS handshake
            return routes.NO_RESPONSE
    finally:
        transports.abort(writer.transport)
    return mark[1].decode() if mark else "https" if secure else "http"
