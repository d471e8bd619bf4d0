"""Judges the routes and published ports of services whose tasks all run, by the monitor's results.

What worked right before a change is only in the leader's memory. For a new leader, a service's own
route has to work, and another failing route of its stack leaves the change unverified.
"""

import asyncio
import datetime as dt
from collections.abc import Collection, Iterator, Sequence

from common.clock import Clock
from common.health.listening_ports import DEBUGGER_PORTS
from common.model import proxy_network, routes
from common.model.deployment import Deployment
from common.model.extension_labels import ROUTE, STACK
from common.model.service import Service
from common.model.task import Task
from common.probes import http_probe
from common.readiness_verdict import Verdict, VerdictState
from manager.routes import baselines, port_status
from manager.routes.listing import service_routes
from manager.routes.monitor import RouteMonitor
from manager.routes.port_status import PortStatus, is_lost
from manager.routes.probes import loop_time
from manager.routes.status import RouteStatus, route_statuses, sample_routes
from manager.specs import defaults
from manager.store.store import Store, View

PAUSE_S = 0.25
PROOFS = 4  # good answers in a row after a bad one: behind nginx, only some replicas may fail
REPLICA_PROOFS = 8  # the same if there are replicas, of which a virtual IP chooses one at random
CLOSED_S = 10.0  # a busy program can miss a single connection
_READY = Verdict(VerdictState.READY, "")
_NODES_LAG = Verdict(
    VerdictState.UNVERIFIED,
    "some nodes may still send visitors to the earlier release; see: shoal why",
)
_WORST_FIRST = (
    VerdictState.FAILED,
    VerdictState.WAITING,
    VerdictState.UNVERIFIED,
    VerdictState.READY,
)


class RouteChecks:
    """Waits for the monitor on behalf of the leader's loops, which cannot wait."""

    def __init__(self, store: Store, clock: Clock, monitor: RouteMonitor) -> None:
        self.monitor = monitor
        self._store = store
        self._clock = clock
        self._asked: dict[str, Collection[str]] = {}  # key -> ids of services; not started yet
        self._verdicts: dict[str, Verdict] = {}
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._news = asyncio.Event()

    def verdict(self, key: str, service_ids: Collection[str]) -> Verdict:
        """Judge the answers of these services. The first call with `key` starts the requests."""
        if key not in self._verdicts:
            view = self._store.view()
            services = _affected(view, service_ids)
            has_pages = any(map(service_routes, services)) or self.monitor.port_pages(
                view, services
            )
            if not has_pages and not self._judged_ports(view, service_ids):
                return _READY
            self._verdicts[key] = Verdict(VerdictState.WAITING, "trying its routes and ports")
            self._asked[key] = service_ids
            self._news.set()
        return self._verdicts[key]

    def forget(self, key: str) -> None:
        self._verdicts.pop(key, None)
        self._asked.pop(key, None)
        if check := self._checks.pop(key, None):
            check.cancel()

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self.monitor.run())
            while True:
                await self._news.wait()
                self._news.clear()
                while self._asked:
                    key, ids = self._asked.popitem()
                    self._checks[key] = group.create_task(self._check(key, ids))

    async def _check(self, key: str, ids: Collection[str]) -> None:
        exposed = _exposed_tasks(self._store.view(), ids)
        try:
            async with asyncio.timeout(http_probe.WARM_UP_S):
                await self.monitor.wait_for_switch(ids)
        except TimeoutError:
            self._verdicts[key] = _NODES_LAG
            return
        start = loop_time()
        proofs = _Proofs(REPLICA_PROOFS if _has_replicas(self._store.view(), ids) else 1)
        while True:
            view = self._store.view()
            services = _affected(view, ids)
            listed = route_statuses(view, (r for each in services for r in service_routes(each)))
            listed += self.monitor.port_pages(view, services)
            # Ports first: a program that has just begun to listen has to give its page, too.
            await self.monitor.probe_ports(port for _, port in self._judged_ports(view, ids))
            port_verdicts = list(self._judge_ports(self._store.view(), ids, start, proofs))
            answers = await self.monitor.probe(view, proofs.unproven(listed), start)
            proofs.record(answers)
            view = self._store.view()
            unproven = proofs.unproven(listed)
            verdicts = [
                self._judge_route(view, route, ids, proofs.asked_since(route, start))
                for route in unproven
                if not self._lacks_connection(route)
            ]
            # The verdict on a port says best why there is no connection.
            verdicts += port_verdicts or [
                _unconnected_verdict(route, proofs.unconnected_s(route))
                for route in unproven
                if self._lacks_connection(route) and route.service_id in ids
            ]
            worst = min(verdicts, key=lambda each: _WORST_FIRST.index(each.state), default=_READY)
            if worst.state is VerdictState.READY and exposed - _exposed_tasks(view, ids):
                # What has no task was not tried. The caller asks again when all tasks run.
                del self._verdicts[key]
                return
            self._verdicts[key] = worst
            if worst.state is VerdictState.READY:
                self.monitor.mark_verified(view, _affected(view, ids))
            if worst.state is not VerdictState.WAITING:
                return
            if not proofs.is_recovering:
                await asyncio.sleep(max(PAUSE_S, (loop_time() - start) / 20))

    def _lacks_connection(self, route: RouteStatus) -> bool:
        """Whether `route` is a published page whose last probe could not connect."""
        result = self.monitor.pages.results.get(route.name)
        return bool(route.published) and (result is None or not result.value.answer)

    def _judge_route(
        self, view: View, route: RouteStatus, ids: Collection[str], start: float
    ) -> Verdict:
        if route.is_working:
            return Verdict(VerdictState.WAITING, f"{_title(route)} answers again")
        worked = self.monitor.has_worked(route.service_id, route.name)
        service = view.get(Service, route.service_id)
        has_stack = service is not None and STACK in service.spec.labels
        has_answered = route.page_url in baselines.stored_answers(view, route.service_id)
        verdict = route_verdict(
            route, worked, loop_time() - start, has_stack=has_stack, has_answered=has_answered
        )
        if verdict.state is VerdictState.FAILED and not worked and route.service_id not in ids:
            return verdict._replace(state=VerdictState.UNVERIFIED)
        return verdict

    def _judged_ports(self, view: View, ids: Collection[str]) -> list[tuple[Service, PortStatus]]:
        """Return the ports that have answered before, and all those of a new service."""
        judged = []
        for service in filter(None, (view.get(Service, id) for id in ids)):
            answers = baselines.stored_answers(view, service.id)
            ports = self.monitor.port_statuses(view, service)
            if answers or not _is_first_release(view, service):
                ports = [port for port in ports if port.name in answers]
            judged += [(service, port) for port in ports if not is_lost(view, port.task)]
        return judged

    def _judge_ports(
        self, view: View, ids: Collection[str], start: float, proofs: "_Proofs"
    ) -> Iterator[Verdict]:
        judged = self._judged_ports(view, ids)
        serving = {service.id for service, port in judged if port.is_open}
        for service, port in judged:
            age = self._clock.now() - port.task.updated_at
            if proofs.closed_s(port) < CLOSED_S:
                age = dt.timedelta()  # however old its task is
            is_expected = port.name in baselines.stored_answers(view, service.id)
            if port.is_open is None or port.reported_at < start:
                if is_expected:
                    yield _untried_port_verdict(service, port, loop_time() - start)
            elif is_expected and not port.is_open:
                worked = self.monitor.has_worked(service.id, port.name)
                yield closed_port_verdict(service, port, worked, age)
            elif service.id not in serving and _listens_elsewhere(port):
                yield new_port_verdict(service, port, age)


class _Proofs:
    """The answers of routes and ports during one check."""

    def __init__(self, needed: int) -> None:
        self._needed = needed  # good answers of a route that has given no bad one
        self._answers: dict[str, RouteStatus] = {}
        self._lacking: dict[str, int] = {}  # how many good answers each route has yet to give
        self._answered_at: dict[str, float] = {}  # for the first time
        self._closed_at: dict[tuple[str, int], float] = {}  # by task and target port
        self._unconnected_at: dict[str, float] = {}
        self.is_recovering = False  # whether the next requests need no pause

    def record(self, answers: Sequence[RouteStatus]) -> None:
        for route in answers:
            self._lacking.setdefault(route.name, self._needed)
            if route.answer:
                self._answers[route.name] = route
                self._answered_at.setdefault(route.name, loop_time())
                self._unconnected_at.pop(route.name, None)
            if route.is_working:
                self._lacking[route.name] -= 1
            elif route.answer not in ("", routes.NO_ROUTE, routes.NO_TASK):
                self._lacking[route.name] = max(PROOFS, self._needed)
        self.is_recovering = bool(answers) and all(route.is_working for route in answers)

    def asked_since(self, route: RouteStatus, start: float) -> float:
        """The time for a published page begins when its program has begun to listen."""
        return self._answered_at.get(route.name, loop_time()) if route.published else start

    def unconnected_s(self, route: RouteStatus) -> float:
        """Take note that `route` takes no connection, and return for how long it has not."""
        return loop_time() - self._unconnected_at.setdefault(route.name, loop_time())

    def closed_s(self, port: PortStatus) -> float:
        """Take note of the result for `port`, and return for how long it has been closed."""
        place = port.task.id, port.target
        if port.is_open is not False:
            self._closed_at.pop(place, None)
            return 0
        return loop_time() - self._closed_at.setdefault(place, loop_time())

    def unproven(self, listed: Sequence[RouteStatus]) -> list[RouteStatus]:
        """Return the routes with tasks that are not known to work. The proxy has to know each."""
        judged = {route.name for route in sample_routes(listed)}

        def is_proven(route: RouteStatus) -> bool:
            if route.name in judged:
                return route.is_working and self._lacking.get(route.name, 0) <= 0
            return route.answer not in ("", routes.NO_ROUTE)

        answered = (route.with_answer(self._answers.get(route.name)) for route in listed)
        return [route for route in answered if route.tasks and not is_proven(route)]


def _affected(view: View, ids: Collection[str]) -> list[Service]:
    """Return the services, and the others of their stacks, whose routes may depend on them."""
    services = {id: service for id in ids if (service := view.get(Service, id))}
    stacks = {
        service.spec.labels.get(STACK, "")
        for service in services.values()
        if service.spec.mode.replicated is None or defaults.replicas(service.spec)
    }
    for stack in sorted(stacks):
        services |= {other.id: other for other in view.find(Service, stack=stack)}
    return list(services.values())


def _exposed_tasks(view: View, ids: Collection[str]) -> set[str]:
    """Return the ids of the running tasks behind the routes and ports that a check tries."""
    return {
        task.id
        for service in _affected(view, ids)
        if ROUTE in service.spec.labels or service.endpoint.ports
        for task in view.find(Task, service_id=service.id)
        if task.status.is_up and task.desired_state.to_run and not is_lost(view, task)
    }


def _has_replicas(view: View, ids: Collection[str]) -> bool:
    """Whether one of these services has several tasks, between which requests alternate."""
    for id in ids:
        tasks = view.find(Task, service_id=id)
        if sum(task.status.is_up and task.desired_state.to_run for task in tasks) > 1:
            return True
    return False


def _is_first_release(view: View, service: Service) -> bool:
    """Whether a deployment adds `service`, and visitors have no other way to it than its ports."""
    ports = service.endpoint.ports
    if not ports or ROUTE in service.spec.labels or any(port.protocol != "tcp" for port in ports):
        return False
    running = baselines.running_deployment(view, service)
    if running is None or running.no_compare:
        return False
    return not any(
        step.service_id == service.id
        for deployment in view.find(Deployment, stack=running.stack)
        if deployment.verdict is VerdictState.READY
        for step in deployment.steps
    )


def _listens_elsewhere(port: PortStatus) -> bool:
    return bool(port.listeners) and port.target not in DEBUGGER_PORTS


def route_verdict(
    route: RouteStatus, worked: bool | None, waited_s: float, *, has_stack: bool, has_answered: bool
) -> Verdict:
    """Judge a route that does not work yet.

    `worked` is whether it did right before the change, if that is known; `has_answered` whether it
    ever did.
    """
    state = VerdictState.FAILED
    limit_s = http_probe.WARM_UP_S
    about = route.service
    hint = ""
    if not (route.proxies or route.published):
        text = "does not answer: no proxy runs"
        about = proxy_network.PROXY
    elif not route.answer:
        state = VerdictState.UNVERIFIED
        text = "could not be tried: the leader reaches no proxy"
    elif route.answer == routes.NO_ROUTE:
        text = "does not answer: the proxy has not loaded it"
    elif route.answer == routes.NO_TASK:
        text = f"does not answer: the proxy cannot connect to port {route.port} of the tasks"
    else:
        text = f"fails: {route.result_text}"
        hint = f"; {route.if_intended(has_stack=has_stack)}"
        if worked is False:
            state = VerdictState.UNVERIFIED
            text += ", and it failed before this change, too"
        elif worked or has_answered:
            limit_s = http_probe.grace_s(route.status)
    if state is VerdictState.UNVERIFIED:
        limit_s = http_probe.ERROR_S
    if waited_s < limit_s:
        return Verdict(VerdictState.WAITING, f"{_title(route)} {text}")
    return Verdict(state, f"{_title(route)} {text}{hint}; see: shoal why {about}")


def _unconnected_verdict(page: RouteStatus, waited_s: float) -> Verdict:
    """Judge a published page that has answered before, and whose tasks listen."""
    text = f"{_title(page)} could not be tried: the leader gets no connection at {page.host}"
    if waited_s < http_probe.ERROR_S:
        return Verdict(VerdictState.WAITING, text)
    return Verdict(VerdictState.UNVERIFIED, f"{text}; see: shoal why {page.service}")


def _title(route: RouteStatus) -> str:
    if route.published:
        return f"published port {route.published} of {route.service}"
    return f"route {route.name}"


def closed_port_verdict(
    service: Service, port: PortStatus, worked: bool | None, age: dt.timedelta
) -> Verdict:
    """Judge a port that has answered in an earlier release. `age` is that of the task."""
    state = VerdictState.FAILED
    text = f"no longer answers: {_port_cause(port)}"
    if worked is False:
        state = VerdictState.UNVERIFIED
        text += ", and it failed before this change, too"
    if age < port_status.start_limit(port.target, port.listeners):
        state = VerdictState.WAITING
    return _port_verdict(service, port, state, text)


def new_port_verdict(service: Service, port: PortStatus, age: dt.timedelta) -> Verdict:
    """Judge a port of a new service whose program listens, but at none of its published ports.

    At another port, it may only be starting, as a program is that opens its metrics first.
    """
    state = VerdictState.UNVERIFIED
    if port_status.is_bound(port.target, port.listeners):
        state = VerdictState.FAILED
    if age < port_status.START_IF_LISTENING:
        state = VerdictState.WAITING
    return _port_verdict(service, port, state, f"does not answer: {_port_cause(port)}")


def _untried_port_verdict(service: Service, port: PortStatus, waited_s: float) -> Verdict:
    state = VerdictState.WAITING if waited_s < http_probe.ERROR_S else VerdictState.UNVERIFIED
    return _port_verdict(service, port, state, "could not be tried: its node gives no result")


def _port_cause(port: PortStatus) -> str:
    if {f"0.0.0.0:{port.target}", f"[::]:{port.target}"}.isdisjoint(port.listeners):
        return port_status.describe_closed(port.target, port.listeners)
    return f"its program takes no connections at port {port.target}"


def _port_verdict(service: Service, port: PortStatus, state: VerdictState, text: str) -> Verdict:
    text = f"published port {port.published} of {service.spec.name} {text}"
    if state is VerdictState.WAITING:
        return Verdict(state, text)
    way = "stop publishing it"
    if STACK in service.spec.labels:
        way = f"deploy once with --no-compare, or {way}"
    return Verdict(state, f"{text}; if that is intended, {way}; see: shoal why {service.spec.name}")
