"""The leader's one place that knows whether routes and published ports answer.

Verdicts, `shoal why`, alerts, incidents and consoles read its results, and share its probes. A
route gets a request only if one of them asks, when a change begins, and while it fails.
"""

import asyncio
import contextlib
import datetime as dt
import math
from collections.abc import (
    AsyncIterator,
    Collection,
    Container,
    Coroutine,
    Iterable,
    Sequence,
)
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from common.clock import Clock
from common.errors import NotLeader
from common.health.listening_ports import DEBUGGER_PORTS
from common.model import routes
from common.model.caller_context import acting_as
from common.model.deployment import Deployment
from common.model.extension_labels import ROUTE, STACK
from common.model.node import Node
from common.model.service import Service, ServiceBaseline
from common.protocol.problem import HttpsProblem
from common.waiting import wait_for_event
from manager.routes import baselines, maintenance, port_pages, status, traffic_history
from manager.routes.listing import all_routes, exposed_services, is_exposed, service_routes
from manager.routes.port_status import PortResults, PortStatus
from manager.routes.probes import Result, SharedProbes, ended_within, loop_time
from manager.routes.status import RouteStatus
from manager.store.store import Event, Store, Tx, View
from manager.store.watch import WatchLagged

FAILURES_MIN = 3  # a single response with an error is no outage
RETRY_S = 0.5
SETTLE_S = 5.0  # by then, a change of a route's labels has been sent to the proxies
_POLL_S = 0.05
_PAUSE_MIN_S = 5.0  # between the requests for a route that is known to fail
_PAUSE_MAX_S = 30.0


class Confirmations(Protocol):
    """What the nodes have applied. See `manager/dispatcher/delayed_stops.py`."""

    def last_sent(self, node_id: str) -> int: ...
    def is_behind(self, node_id: str, sequence: int) -> bool: ...
    def has_routes(self, node_id: str, sequence: int) -> bool: ...
    def has_old_tasks_in_rotation(self, service_ids: Container[str]) -> bool: ...


class RouteMonitor:
    """`own_id` is this node's id. Probes can be started only while `run` or `probing` lasts."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        own_id: str,
        ports: PortResults | None = None,
        confirmations: Confirmations | None = None,
    ) -> None:
        self.traffic = traffic_history.TrafficHistory()
        self.pages = SharedProbes[RouteStatus](self._spawn, _is_failure)  # by route
        self.proxies = SharedProbes[bool](self._spawn, bool)  # whether it hangs, by node id
        self.visits = SharedProbes[HttpsProblem | None](self._spawn, bool)  # by host name
        # By task id, why its front has not checked it, or "". See `verdicts/front_checks.py`.
        self.front_gaps: dict[str, str] = {}
        self._store = store
        self._clock = clock
        self._own_id = own_id
        self._ports = ports
        self._confirmations = confirmations
        self._group: asyncio.TaskGroup | None = None
        self._tasks: set[asyncio.Task[Any]] = set()
        # By service id. Whether its routes and ports worked when the last change began
        self._worked: dict[str, dict[str, bool]] = {}
        self._changed_at: dict[str, float] = {}
        self._settled_at: dict[str, float] = {}  # see `SETTLE_S`
        self._unsaved: dict[str, baselines.Answers] = {}
        self._has_unsaved = asyncio.Event()
        self._has_failure = asyncio.Event()

    @property
    def is_probing(self) -> bool:
        return self._group is not None

    # Routes

    def start_probes(
        self, view: View, wanted: Iterable[RouteStatus], since: float = -math.inf
    ) -> dict[str, asyncio.Task[RouteStatus | None]]:
        """See `SharedProbes.start`. Routes without tasks are left out. `view` has the proxy."""
        if not self.is_probing:
            return {}
        proxy = self._asked_proxy(view)
        address = proxy.status.addr if proxy is not None else ""
        probes = {
            route.name: partial(self._probe, view, address, route)
            for route in wanted
            if route.tasks and (address or route.published)
        }
        return self.pages.start(probes, since)

    def _asked_proxy(self, view: View) -> Node | None:
        """Prefer this node, because a firewall may close the ports of the others."""
        return max(status.proxy_nodes(view), key=lambda node: node.id == self._own_id, default=None)

    def port_pages(self, view: View, services: Iterable[Service]) -> list[RouteStatus]:
        """Return the published ports that have spoken HTTP. They are tried like routes."""
        return _port_pages(view, services, self._own_id)

    def watched_pages(self, view: View, services: Sequence[Service]) -> Sequence[RouteStatus]:
        """Return the routes and published ports of `services` whose responses are judged."""
        return view.derive(_watched_pages, tuple(service.id for service in services), self._own_id)

    def _web_ports(self, view: View, services: Iterable[Service]) -> list[RouteStatus]:
        """Return the published ports that may speak HTTP, of those services that are in a stack."""
        members = (service for service in services if STACK in service.spec.labels)
        return [
            page for each in members for page in port_pages.candidates(view, each, self._own_id)
        ]

    async def probe(
        self, view: View, wanted: Sequence[RouteStatus], since: float
    ) -> list[RouteStatus]:
        """Return `wanted` with the answers to requests that were sent at or after `since`."""
        answers = await ended_within(self.start_probes(view, wanted, since), status.PROBE_S)
        return [route.with_answer(answers.get(route.name)) for route in wanted]

    async def answers(
        self, view: View, wanted: Sequence[RouteStatus], *, reuses: bool
    ) -> list[RouteStatus]:
        """Like `probe`. With `reuses`, a route that has just worked gets no request."""
        known = {
            route.name: route.with_answer(result.value)
            for route in wanted
            if reuses and (result := self.pages.results.get(route.name))
            if result.value.is_working and result.value.service_id == route.service_id
            if result.sent_at >= self.changed_at(route.service_id)
            if loop_time() - result.ended_at < _PAUSE_MIN_S
        }
        others = [route for route in wanted if route.name not in known]
        known |= {route.name: route for route in await self.probe(view, others, loop_time())}
        return [known[route.name] for route in wanted]

    def changed_at(self, service_id: str) -> float:
        """Return when the service or the state of its update has last changed."""
        return self._changed_at.get(service_id, -math.inf)

    async def wait_for_switch(self, service_ids: Collection[str]) -> None:
        """Wait until no request meets the earlier tasks, labels or ports of these services."""
        times = [self._settled_at[id] for id in service_ids if id in self._settled_at]
        await asyncio.sleep(max(max(times, default=0) - loop_time(), 0))
        nodes = self._confirmations
        if nodes is None:
            return
        view = self._store.view()
        proxy = self._asked_proxy(view) if times else None
        # Later assignments do not count: in a busy cluster, some is always on its way.
        sequence = nodes.last_sent(proxy.id) if proxy is not None else 0
        if _publishes_ports(view, service_ids):  # their pages are asked at this node
            own_sequence = nodes.last_sent(self._own_id)
            while nodes.is_behind(self._own_id, own_sequence):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)
        while True:
            has_routes = proxy is None or nodes.has_routes(proxy.id, sequence)
            if has_routes and not nodes.has_old_tasks_in_rotation(service_ids):
                return
            await asyncio.sleep(_POLL_S)

    def has_worked(self, service_id: str, name: str) -> bool | None:
        """Whether a route or port worked before the last change. A new leader does not know."""
        return self._worked.get(service_id, {}).get(name)

    def mark_failed_before(self, route: RouteStatus) -> None:
        """Record that `route` has failed before the new tasks of the last change got requests."""
        self._worked.setdefault(route.service_id, {})[route.name] = False

    def mark_verified(self, view: View, services: Sequence[Service]) -> None:
        """Record the routes and ports of `services` as working, after a successful update."""
        for service in services:
            self._settled_at.pop(service.id, None)
            self._note_ports(view, service)
            for route in service_routes(service):
                self._worked[service.id][route.name] = True
                self.traffic.mark_verified(route.name)

    def date(self, at: float) -> dt.datetime:
        """Return the time of day for a time of the event loop."""
        return self._clock.now() - dt.timedelta(seconds=loop_time() - at)

    async def _probe(self, view: View, address: str, route: RouteStatus) -> RouteStatus:
        if route.published:
            answered = await port_pages.probe(view, route)
        else:
            answered = await status.probe_route(view, address, route)
        # Afterwards, because `pages` has to record the answer first.
        asyncio.get_running_loop().call_soon(self._on_answer, answered)
        return answered

    def _on_answer(self, route: RouteStatus) -> None:
        with acting_as(None):
            view = self._store.view()
        if _is_failure(route):
            self._has_failure.set()
        service = view.get(Service, route.service_id)
        known = baselines.stored_answers(view, route.service_id)
        if service is not None and any(name not in known for name in route.good_answers()):
            self._update_baseline(view, service)

    # Published ports

    def port_statuses(self, view: View, service: Service) -> list[PortStatus]:
        return self._ports.statuses(view, service) if self._ports else []

    async def probe_ports(self, ports: Iterable[PortStatus]) -> None:
        """Let the nodes try these ports, and wait briefly for their reports."""
        node_ids = {port.task.node_id for port in ports}
        if self._ports and node_ids:
            await self._ports.check_now(node_ids)

    def _open_ports(self, view: View, service: Service) -> dict[str, bool]:
        """Return for each port with a result whether all tasks answer at it."""
        is_open: dict[str, bool] = {}
        for port in self.port_statuses(view, service):
            if port.is_open is not None and port.target not in DEBUGGER_PORTS:
                is_open[port.name] = port.is_open and is_open.get(port.name, True)
        return is_open

    def _note_ports(self, view: View, service: Service) -> None:
        worked = self._worked.setdefault(service.id, {})
        if service.endpoint.ports:
            worked.update(self._open_ports(view, service))
            self._update_baseline(view, service)

    # The background

    async def run(self) -> None:
        """Run on the leader until cancelled. Raises the errors of the store."""
        async with self.probing(), asyncio.TaskGroup() as group:
            group.create_task(self._follow_changes())
            group.create_task(self._save_baselines())

    @contextlib.asynccontextmanager
    async def probing(self) -> AsyncIterator[None]:
        """Allow probes, and cancel those that are left at the end."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            try:
                self._spawn(self._repeat_failures())
                yield
            finally:
                self._group = None
                for task in self._tasks:
                    task.cancel()

    async def count_requests(self, read: maintenance.ReadCounters) -> None:
        """Fill `traffic`, and forget the results of what was removed, until cancelled."""
        while True:
            view = self._store.view()
            present = all_routes(view)
            names = {route.name for route in present}
            nodes = status.proxy_nodes(view)
            published = self._web_ports(view, exposed_services(view))
            self.pages.keep_only(names | {page.name for page in published})
            self.visits.keep_only({route.host for route in present})
            self.proxies.keep_only({node.id for node in nodes})
            self.traffic.record(await read(nodes) if names else {}, names, self._clock.now())
            for route in present:
                if maintenance.find(view, route) is not None:  # no visitor has got these errors
                    self.traffic.mark_verified(route.name)
            await asyncio.sleep(traffic_history.STEP.total_seconds())

    def _spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        if self._group is None:
            work.close()
            raise NotLeader("this manager no longer leads")
        with acting_as(None):  # others share the result
            task = self._group.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _repeat_failures(self) -> None:
        """Try each failing route until it works, to tell a hiccup from an outage."""
        idle: dict[str, str] = {}  # the services of failing routes that have no task, by route
        while True:
            failing = [result for result in self.pages.results.values() if result.failures]
            pause_s = _PAUSE_MAX_S if idle else None
            await wait_for_event(self._has_failure, RETRY_S if failing else pause_s)
            self._has_failure.clear()
            due = {
                name: result.value.service_id
                for name, result in self.pages.results.items()
                if result.failures and loop_time() >= result.ended_at + _pause_s(result)
            }
            due |= {
                name: id
                for name, id in idle.items()
                if self.pages.has_failed(name) and name not in self.pages.results
            }
            view = self._store.view()
            services = [each for id in set(due.values()) if (each := view.get(Service, id))]
            listed = (route for service in services for route in service_routes(service))
            wanted = status.route_statuses(view, (route for route in listed if route.name in due))
            wanted += (page for page in self.port_pages(view, services) if page.name in due)
            started = self.start_probes(view, wanted)
            idle = {name: id for name, id in due.items() if name not in started}
            for name in idle:
                self.pages.results.pop(name, None)  # it has no tasks, or is not watched

    async def _follow_changes(self) -> None:
        with self._store.watch(kinds=frozenset({Deployment, Service})) as watcher:
            view = self._store.view()
            for baseline in view.all(ServiceBaseline):  # the last leader may not have got to it
                self._on_service(view, baseline.id)
            while await watcher.wait():
                with contextlib.suppress(WatchLagged):
                    self._on_events(self._store.view(), watcher.take_events())

    def _on_events(self, view: View, events: Sequence[Event]) -> None:
        for event in events:
            if isinstance(event.object, Service):
                self._changed_at[event.object.id] = loop_time()
            if _changes_routes(event):
                self._settled_at[event.object.id] = loop_time() + SETTLE_S
        concerned = {event.object.id for event in events if isinstance(event.object, Service)}
        for event in filter(_begins_or_ends, events):
            services = _scope(view, event)
            concerned.update(service.id for service in services)
            if isinstance(event.object, Deployment) and event.object.finished_at:
                self._look_after(view, event.object, services)
        for id in concerned:
            self._on_service(view, id)
        starts = [event for event in events if _begins_change(view, event)]
        changing = {service.id: service for event in starts for service in _scope(view, event)}
        self._worked |= {id: {} for id in changing}
        for service in changing.values():
            self._note_ports(view, service)
        if any(map(_may_replace_tasks, starts)):
            self._spawn(self._look_before_change(view, list(changing.values())))
        elif changing:  # a request would already meet the new labels
            last = (result.value for result in self.pages.results.values())
            self._note_routes(route for route in last if route.service_id in changing)

    def _on_service(self, view: View, id: str) -> None:
        if service := view.get(Service, id):
            self._update_baseline(view, service)
            return
        for by_id in (self._worked, self._changed_at, self._settled_at):
            by_id.pop(id, None)
        if id in self._unsaved or baselines.stored_answers(view, id):
            self._unsaved[id] = {}
            self._has_unsaved.set()

    async def _look_before_change(self, view: View, services: Sequence[Service]) -> None:
        """Try the routes as soon as a change is stored, while the old tasks still answer."""
        wanted = status.sample_services(view, services) + self._web_ports(view, services)
        began = {service.id: self._worked.get(service.id) for service in services}
        answers = await self.probe(view, wanted, loop_time())
        # The next change may have begun meanwhile.
        self._note_routes(
            r for r in answers if self._worked.get(r.service_id) is began[r.service_id]
        )

    def _look_after(self, view: View, ended: Deployment, services: Sequence[Service]) -> None:
        """Try the pages that the verdict has not added to the baseline."""
        if baselines.gives_up_answers(ended):
            wanted = status.sample_services(view, services) + self._web_ports(view, services)
        else:
            watched = self.port_pages(view, services)
            wanted = [page for page in self._web_ports(view, services) if page not in watched]
        self.start_probes(view, wanted, loop_time())

    def _note_routes(self, answers: Iterable[RouteStatus]) -> None:
        for route in answers:
            if route.answer not in ("", routes.NO_ROUTE) and route.service_id in self._worked:
                self._worked[route.service_id].setdefault(route.name, route.is_working)

    def _update_baseline(self, view: View, service: Service) -> None:
        known = self._unsaved.get(service.id, baselines.stored_answers(view, service.id))
        if not (known or is_exposed(service)):
            return
        now = self._clock.now()
        seen = {name: now for name, is_open in self._open_ports(view, service).items() if is_open}
        names = [route.name for route in status.sample_routes(service_routes(service))]
        names += (page.name for page in self._web_ports(view, [service]))
        for result in filter(None, map(self.pages.results.get, names)):
            if result.value.service_id == service.id:
                seen |= dict.fromkeys(result.value.good_answers(), self.date(result.sent_at))
        answers = baselines.updated_answers(view, service, known, seen)
        if answers != known:
            self._unsaved[service.id] = answers
            self._has_unsaved.set()

    async def _save_baselines(self) -> None:
        while True:
            await self._has_unsaved.wait()
            saved = await self._store.update(self._write_baselines)
            for id, answers in saved.items():
                if self._unsaved[id] is answers:
                    del self._unsaved[id]
            if not self._unsaved:
                self._has_unsaved.clear()

    def _write_baselines(self, tx: Tx) -> dict[str, baselines.Answers]:
        saved = {}
        for id, answers in self._unsaved.items():
            if tx.is_full:
                break
            if answers:
                tx.put(ServiceBaseline(id=id, answers=dict(answers)))
            elif tx.get(ServiceBaseline, id) is not None:
                tx.delete(ServiceBaseline, id)
            saved[id] = answers
        return saved


def _publishes_ports(view: View, service_ids: Iterable[str]) -> bool:
    services = (view.get(Service, id) for id in service_ids)
    return any(service.endpoint.ports for service in services if service is not None)


def _watched_pages(view: View, service_ids: Iterable[str], own_id: str) -> list[RouteStatus]:
    services = [service for id in service_ids if (service := view.get(Service, id))]
    return status.sample_services(view, services) + _port_pages(view, services, own_id)


def _port_pages(view: View, services: Iterable[Service], own_id: str) -> list[RouteStatus]:
    return [page for each in services for page in port_pages.watched(view, each, own_id)]


def _is_failure(route: RouteStatus) -> bool:
    return bool(route.answer) and not route.is_working


def _pause_s(result: Result[RouteStatus]) -> float:
    """Each request may add a stack trace to the program's log, so they get rarer."""
    if result.failures < FAILURES_MIN:
        return RETRY_S
    return min(max((result.ended_at - result.failing_since) / 10, _PAUSE_MIN_S), _PAUSE_MAX_S)


def _scope(view: View, event: Event) -> list[Service]:
    """Return the services whose answers may depend on the object of `event`."""
    match event.object:
        case Deployment(stack=stack):
            return view.find(Service, stack=stack)
        case Service() as service if stack := service.spec.labels.get(STACK, ""):
            return view.find(Service, stack=stack)
    return list(filter(None, [view.get(Service, event.object.id)]))


def _changes_routes(event: Event) -> bool:
    new = event.object
    old = event.old
    if not (isinstance(new, Service) and isinstance(old, Service)):
        return False
    changed = new.spec.labels.items() ^ old.spec.labels.items()
    return any(name.startswith(ROUTE) for name, _ in changed)


def _may_replace_tasks(event: Event) -> bool:
    new = event.object
    old = event.old
    if isinstance(new, Service) and isinstance(old, Service):
        return replace(new.spec, labels=old.spec.labels) != old.spec
    return True


def _begins_or_ends(event: Event) -> bool:
    new = event.object
    old = event.old
    if event.action == "remove":
        return False
    return isinstance(new, Deployment) and not (
        isinstance(old, Deployment) and (old.state, old.no_compare) == (new.state, new.no_compare)
    )


def _begins_change(view: View, event: Event) -> bool:
    """Whether `event` begins a deployment, or changes a service outside of one."""
    new = event.object
    old = event.old
    if isinstance(new, Deployment):
        return event.action == "create"
    if not isinstance(new, Service) or (isinstance(old, Service) and old.spec == new.spec):
        return False
    return baselines.running_deployment(view, new) is None
