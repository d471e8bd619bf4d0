"""Describes routes for the API, and tries them with a request through a proxy."""

import asyncio
import contextlib
import datetime as dt
import ssl
from collections import Counter
from collections.abc import Iterable
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from common.crypto import server_certificate, tls
from common.errors import Invalid
from common.model import proxy_network, routes
from common.model.base import Model
from common.model.cluster import Cluster
from common.model.extension_labels import STACK
from common.model.node import Node, NodeState
from common.model.service import RouteMaintenance, Service
from common.model.task import Task, TaskState
from common.probes import http_probe
from common.protocol import route_options, route_settings
from common.wire import transport_compat
from manager.routes import baselines, maintenance, proxy_service, route_password
from manager.routes.listing import ServiceRoute, resolve_secret, service_routes
from manager.routes.traffic_history import SHOWN, TrafficHistory
from manager.store.view import View

PROXY_S = 4.5  # for what a proxy does by itself: a handshake, or its own response
PROBE_S = http_probe.RESPONSE_S + PROXY_S
_SPARE_S = 0.5

R = TypeVar("R", "RouteStatus", ServiceRoute)


class RecentTraffic(Model, frozen=True, kw_only=True, omit_defaults=False):
    """The requests for a route within `traffic_history.SHOWN`."""

    requests: int
    errors: int
    latency_seconds: float


class MaintenancePage(Model, frozen=True, kw_only=True, omit_defaults=False):
    """The maintenance of a route's host, as the API shows it."""

    since: dt.datetime | None
    allow: tuple[str, ...]


class RouteStatus(Model, frozen=True, kw_only=True):
    """A route as the API shows it.

    `answer` is "" unless the route was tried, and a proxy has answered in time. Then it is "https"
    or "http" if a task gave the answer, and otherwise `routes.NO_TASK`, `routes.NO_ROUTE` or
    `routes.NO_RESPONSE`. `status` is that of the task's answer, or 0.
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
    has_failed_proxies: bool = msgspec.field(default_factory=bool)  # now, or earlier
    group: str = ""  # the name that `shoal.route` gives it
    redirect: str = ""  # the host to which the proxy sends clients; `port` is then 0
    strips: bool = False
    password_secret: str = ""
    timeout_seconds: int = 0
    check: str = ""  # the value of `shoal.route.check`
    status: int = 0
    maintenance: bool = False
    # The route's service is stopped, so visitors get the maintenance page.
    is_stopped: bool = False
    redirect_loop: bool = False
    published: int = 0  # see `port_pages.py`; `host` is then the address of a node
    refused: bool = False  # the status is 400, 403 or 404, but the page has worked before
    maintenance_page: MaintenancePage | None = None  # `maintenance` is the program's own
    # The route's values for `route_options.SETTING_LABELS`, without "shoal.route."
    options: dict[str, str] = msgspec.field(default_factory=dict)
    traffic: RecentTraffic | None = None  # only the leader knows it

    @property
    def is_working(self) -> bool:
        """Whether the answer is what its owner wants visitors to get."""
        if self.check == routes.CHECK_OFF:
            return self.answer not in ("", routes.NO_TASK, routes.NO_ROUTE)
        is_good = 0 < self.status < 500 and not (self.redirect_loop or self.refused)
        return is_good or self.maintenance

    @property
    def has_page(self) -> bool:
        is_checked = self.check != routes.CHECK_OFF and not self.redirect
        return is_checked and 200 <= self.status < 400 and not self.redirect_loop

    @property
    def page_url(self) -> str:
        host = f":{self.published}" if self.published else self.host
        return baselines.page_url(self.answer, host, self.path, self.check)

    def compared_with(self, answers: baselines.Answers) -> "RouteStatus":
        is_refused = self.status in http_probe.REFUSALS and self.page_url in answers
        return replace(self, refused=is_refused)

    def good_answers(self) -> list[str]:
        """Return what the answer adds to the baseline of its service."""
        names = [self.page_url] if self.has_page else []
        if self.published and self.is_working:
            names.append(baselines.http_port_name(self.published))
        return names

    def if_intended(self, *, has_stack: bool) -> str:
        if self.published:
            return "if that is intended, deploy once with --no-compare"
        return http_probe.if_intended(self.status, has_stack=has_stack, group=self.group)

    def with_answer(self, tried: "RouteStatus | None") -> "RouteStatus":
        """Return this route with the probe result of `tried`, if there is one."""
        if tried is None:
            return self
        return replace(
            self,
            answer=tried.answer,
            status=tried.status,
            maintenance=tried.maintenance,
            redirect_loop=tried.redirect_loop,
            refused=tried.refused,
        )

    @property
    def result_text(self) -> str:
        page = routes.health_check_path(self.path, self.check)
        return http_probe.describe_status(page, self.status, is_loop=self.redirect_loop)


def route_statuses(view: View, found: Iterable[ServiceRoute]) -> list[RouteStatus]:
    proxies = len(proxy_nodes(view))
    has_failed_proxies = _has_failed_proxies(view)
    return [
        RouteStatus(
            name=route.name,
            host=route.host,
            path=route.path,
            port=route.port,
            service=route.service.spec.name,
            service_id=route.service.id,
            tasks=len(view.derive(_serving, route.service.id)),
            proxies=proxies,
            answer="",
            has_failed_proxies=has_failed_proxies,
            group=route.group,
            redirect=route.redirect,
            strips=route.strips,
            password_secret=route.password,
            timeout_seconds=route.timeout_s,
            check=route.check,
            maintenance_page=_maintenance_page(maintenance.find(view, route)),
            is_stopped=route.service.stopped_at is not None,
            options=_given_options(route),
        )
        for route in found
    ]


def _maintenance_page(stored: RouteMaintenance | None) -> MaintenancePage | None:
    if stored is None:
        return None
    return MaintenancePage(since=stored.created_at, allow=stored.allow)


def _given_options(route: ServiceRoute) -> dict[str, str]:
    labels = {} if route.redirect else route.service.spec.labels
    return {
        option.removeprefix(route_options.PREFIX): " ".join(labels[key].lower().split())
        for option in route_options.SETTING_LABELS
        if (key := route.label_of(option)) in labels
    }


def with_traffic(route: RouteStatus, history: TrafficHistory, now: dt.datetime) -> RouteStatus:
    recent = history.total(route.name, now - SHOWN, now)
    traffic = RecentTraffic(
        requests=recent.requests,
        errors=recent.errors,
        latency_seconds=history.recent_latency_s(route.name, now),
    )
    return replace(route, traffic=traffic)


def sample_routes(found: Iterable[R]) -> list[R]:
    """Return the first few routes to each port of each service, the checked ones first."""
    seen, chosen = Counter[tuple[str, int]](), []
    for route in sorted(found, key=lambda one: (one.check == routes.CHECK_OFF, one.host, one.path)):
        seen[route.service_id, route.port] += 1
        if seen[route.service_id, route.port] <= http_probe.ROUTES_PER_PORT:
            chosen.append(route)
    return chosen


def sample_services(view: View, services: Iterable[Service]) -> list[RouteStatus]:
    """Return those routes of `services` whose answers are judged."""
    started = (service for service in services if service.stopped_at is None)
    listed = [route for service in started for route in service_routes(service)]
    return route_statuses(view, sample_routes(listed)) if listed else []


def proxy_nodes(view: View) -> list[Node]:
    """Return the nodes on which a proxy runs."""
    proxy = proxy_service.find(view)
    return list(view.derive(_serving, proxy.id)) if proxy is not None else []


def _has_failed_proxies(view: View) -> bool:
    proxy = proxy_service.find(view)
    tasks = view.find(Task, service_id=proxy.id) if proxy is not None else []
    return any(task.status.state in (TaskState.FAILED, TaskState.REJECTED) for task in tasks)


def _serving(view: View, service_id: str) -> list[Node]:
    """Return the node of each task of the service that runs on the proxy's network."""
    return [
        node
        for task in view.find(Task, service_id=service_id)
        if task.status.state is task.desired_state is TaskState.RUNNING
        and any(one.network_id == proxy_network.NETWORK_ID for one in task.networks_attachments)
        and (node := view.get(Node, task.node_id)) is not None
        and node.status.state is not NodeState.DOWN
    ]


async def probe_route(view: View, address: str, route: RouteStatus) -> RouteStatus:
    """Return `route` with the answer of the proxy at `address`, if that gives one."""
    login = _login(view, route) + _maintenance_header(view, route) + _check_header(view, route)
    login += f"{routes.TRACE_HEADER}: {routes.TRACE}\r\n"
    with contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError):
        async with asyncio.timeout(PROBE_S):
            try:
                route = await _ask(address, route, login, secure=True)
            except ssl.SSLError:  # the host has no certificate
                route = await _ask(address, route, login, secure=False)
    return route.compared_with(baselines.stored_answers(view, route.service_id))


async def proxy_hangs(address: str) -> bool:
    """Whether the proxy at `address` takes a connection, but does not answer by itself.

    A failed connection shows nothing, because a firewall may close the port to other nodes.
    """
    try:
        async with asyncio.timeout(_SPARE_S):
            reader, writer = await asyncio.open_connection(address, proxy_network.PORTS[0])
    except OSError:
        return False
    try:
        transport_compat.write(writer, f"HEAD {routes.HEALTH_PATH} HTTP/1.0\r\n\r\n".encode())
        async with asyncio.timeout(PROXY_S):
            await reader.read(1)
    except OSError as error:
        return isinstance(error, TimeoutError)
    finally:
        transport_compat.abort(writer.transport)
    return False


def _login(view: View, route: RouteStatus) -> str:
    """Return the header with the route's password. Without it, no task would be asked."""
    service = view.get(Service, route.service_id)
    if service and (secret := resolve_secret(view, service, route.password_secret)):
        with contextlib.suppress(Invalid):
            return f"Authorization: Basic {route_password.basic_auth_token(secret)}\r\n"
    return ""


def _maintenance_header(view: View, route: RouteStatus) -> str:
    """Return the header with which the request passes the maintenance page."""
    service = view.get(Service, route.service_id)
    if service is None:
        return ""
    id = maintenance.maintenance_id(service.spec.labels.get(STACK, ""), route.host)
    stored = view.get(RouteMaintenance, id)
    return f"{routes.MAINTENANCE_HEADER}: {stored.token}\r\n" if stored is not None else ""


def _check_header(view: View, route: RouteStatus) -> str:
    """Return the header that lets the request past allowed addresses and a rate limit."""
    service = view.get(Service, route.service_id)
    listed = service_routes(service) if service else []
    if service and any(one.name == route.name and one.settings.refuses_visitors for one in listed):
        for cluster in view.find(Cluster):
            return f"{routes.CHECK_HEADER}: {route_password.check_token(cluster, service.id)}\r\n"
    return ""


async def _ask(address: str, route: RouteStatus, login: str = "", *, secure: bool) -> RouteStatus:
    scheme, host = "https" if secure else "http", http_probe.hostname_to_probe(route.host)

    async def connect() -> http_probe.Connection:
        async with asyncio.timeout(PROXY_S):
            return await _connect(address, host, secure=secure)

    is_grpc = route.options.get("protocol") in route_settings.GRPC_PROTOCOLS
    got = await http_probe.get(
        connect, f"{scheme}://{host}", route.path, route.check, login, is_grpc=is_grpc
    )
    if got.mark in routes.REFUSAL_MARKS:
        return route  # the proxy has yet to learn of a change, and the tasks were not asked
    route = replace(route, redirect_loop=got.is_loop)
    if got.mark or not got.status:  # the proxy itself works: it has answered the TLS handshake
        return replace(route, answer=got.mark or routes.NO_RESPONSE, status=0, maintenance=False)
    return replace(route, answer=scheme, status=got.status, maintenance=got.is_maintenance)


async def _connect(address: str, host: str, *, secure: bool) -> http_probe.Connection:
    http, https = proxy_network.PORTS
    port = https if secure else http
    reader, writer = await asyncio.open_connection(address, port, limit=http_probe.HEAD_MAX)
    with contextlib.ExitStack() as on_error:
        on_error.callback(lambda: transport_compat.abort(writer.transport))
        if secure:
            # A step of its own: if uvloop is cancelled while it connects with TLS, it goes on with
            # the handshake, and logs its failure as an error.
            await writer.start_tls(tls.shared_unverified_context(), server_hostname=host)
            shown = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
            if server_certificate.STAND_IN.encode() in shown:
                raise ssl.SSLError("the host has no certificate yet")
        on_error.pop_all()
    return reader, writer
