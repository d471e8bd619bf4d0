"""Tries the routes of services whose tasks all run, and compares with the time before the change.

What a route answered before is only in the leader's memory. For a new leader, a service's own
route has to work, and another failing route of its stack leaves the change unverified.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from common.clock import Clock
from common.model import routes
from common.model.deployment import RUNNING, Deployment
from common.model.extension_labels import ROUTE, ROUTE_CHECK, STACK
from common.model.node import Node
from common.model.service import Service
from common.protocol.usage_history import RouteTraffic
from common.readiness_verdict import Verdict, VerdictState
from manager.routes import traffic_history
from manager.routes.listing import ServiceRoute, all_routes
from manager.routes.status import (
    RouteStatus,
    probe_routes,
    proxy_nodes,
    route_statuses,
    sample_routes,
)
from manager.specs import defaults
from manager.store.store import Event, Store, View
from manager.store.watch import WatchLagged

WAIT_S = 60.0  # a program may need this long to listen, to warm up, or to reach its database
SHORT_WAIT_S = 20.0  # for results that are unlikely to change
PAUSE_S = 0.25
SETTLE_S = 5.0  # for so long after a change of a route's labels, a proxy may use the old ones
_READY = Verdict(VerdictState.READY, "")

ReadCounters = Callable[[list[Node]], Awaitable[Mapping[str, Sequence[RouteTraffic]]]]


class RouteChecks:
    """Sends requests to routes for the leader's loops, which cannot wait for them."""

    def __init__(self, store: Store, own_id: str) -> None:
        self.traffic = traffic_history.TrafficHistory()
        self._store = store
        self._own_id = own_id
        self._asked: dict[str, Collection[str]] = {}  # key -> ids of services; not started yet
        self._verdicts: dict[str, Verdict] = {}
        self._checks: dict[str, asyncio.Task[None]] = {}
        self._worked: dict[str, bool] = {}  # by route: before the last change of its stack
        self._settled_at: dict[str, float] = {}  # by service id; see `SETTLE_S`
        self._news = asyncio.Event()

    def verdict(self, key: str, service_ids: Collection[str]) -> Verdict:
        """Judge the routes of these services. The first call with `key` starts the requests."""
        if key not in self._verdicts:
            if not self._affected_routes(self._store.view(), service_ids):
                return _READY
            self._verdicts[key] = Verdict(VerdictState.WAITING, "trying its routes")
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
            group.create_task(self._follow_changes(group))
            while True:
                await self._news.wait()
                self._news.clear()
                while self._asked:
                    key, ids = self._asked.popitem()
                    self._checks[key] = group.create_task(self._check(key, ids))

    async def count_requests(self, read: ReadCounters, clock: Clock) -> None:
        """Fill `traffic_history` until cancelled."""
        while True:
            view = self._store.view()
            names = {route.name for route in all_routes(view)}
            self.traffic.record(await read(proxy_nodes(view)) if names else {}, names, clock.now())
            await asyncio.sleep(traffic_history.STEP.total_seconds())

    async def _follow_changes(self, group: asyncio.TaskGroup) -> None:
        """Try a stack's routes as soon as a change is stored, while the old tasks still answer."""
        probes: dict[str, asyncio.Task[None]] = {}
        with self._store.watch(kinds=frozenset({Deployment, Service})) as watcher:
            while await watcher.wait():
                view, events = self._store.view(), list[Event]()
                with contextlib.suppress(WatchLagged):
                    events = watcher.take_events()
                now = asyncio.get_running_loop().time()
                self._settled_at = {id: at for id, at in self._settled_at.items() if at > now}
                for event in filter(_changes_routes, events):
                    self._settled_at[event.object.id] = now + SETTLE_S
                changed = {_changed_scope(view, event) for event in events} - {""}
                probes = {scope: task for scope, task in probes.items() if not task.done()}
                for scope in sorted(changed):
                    if scope in probes:
                        probes[scope].cancel()
                    probes[scope] = group.create_task(self._record_baseline(view, scope))

    async def _record_baseline(self, view: View, scope: str) -> None:
        own = route_statuses(
            view, (one for one in all_routes(view) if _scope(one.service) == scope)
        )
        if not own:
            return
        found = await probe_routes(view, sample_routes(own), self._own_id)
        others = {one.name for one in all_routes(self._store.view())} - {one.name for one in own}
        self._worked = {name: did for name, did in self._worked.items() if name in others}
        for one in found:
            if one.answer not in ("", routes.NO_ROUTE):
                self._worked[one.name] = one.is_working

    def _affected_routes(self, view: View, ids: Collection[str]) -> list[ServiceRoute]:
        """Return the services' own routes, and those of their stacks, which may depend on them."""
        services = filter(None, (view.get(Service, id) for id in ids))
        scopes = {
            _scope(one)
            for one in services
            if one.spec.mode.replicated is None or defaults.replicas(one.spec)
        }
        return [
            one
            for one in all_routes(view)
            if one.service.id in ids or _scope(one.service) in scopes
        ]

    def _judge(self, route: RouteStatus, ids: Collection[str], waited_s: float) -> Verdict:
        worked = self._worked.get(route.name)
        found = route_verdict(route, worked, waited_s)
        if found.state is VerdictState.FAILED and not worked and route.service_id not in ids:
            return found._replace(state=VerdictState.UNVERIFIED)
        return found

    async def _check(self, key: str, ids: Collection[str]) -> None:
        clock = asyncio.get_running_loop().time
        settled_at = max((self._settled_at.get(id, 0.0) for id in ids), default=0.0)
        await asyncio.sleep(max(settled_at - clock(), 0))
        start, answers = clock(), dict[str, RouteStatus]()  # by the route's name
        while True:
            view = self._store.view()
            own = route_statuses(view, self._affected_routes(view, ids))
            if left := _unproven(own, answers):
                found = await probe_routes(view, left, self._own_id)
                answers |= {one.name: one for one in found if one.answer}
            left = [answers.get(one.name, one) for one in _unproven(own, answers)]
            verdicts = [self._judge(one, ids, clock() - start) for one in left]
            order = (VerdictState.FAILED, VerdictState.WAITING, VerdictState.UNVERIFIED)
            worst = min(verdicts, key=lambda one: order.index(one.state), default=_READY)
            self._verdicts[key] = worst
            if worst.state is not VerdictState.WAITING:
                break
            await asyncio.sleep(max(PAUSE_S, (clock() - start) / 20))
        for one in own if worst.state is VerdictState.READY else ():
            self._worked[one.name] = True
            self.traffic.mark_verified(one.name)


def _scope(service: Service) -> str:
    return service.spec.labels.get(STACK) or service.id


def _changes_routes(event: Event) -> bool:
    new, old = event.object, event.old
    if not (isinstance(new, Service) and isinstance(old, Service)):
        return False
    return any(
        name.startswith(ROUTE) for name, _ in new.spec.labels.items() ^ old.spec.labels.items()
    )


def _changed_scope(view: View, event: Event) -> str:
    """Return the stack, or the id of a service without one, whose change begins with `event`."""
    new, old = event.object, event.old
    if isinstance(new, Deployment):
        return new.stack if event.action == "create" else ""
    if not isinstance(new, Service) or (isinstance(old, Service) and old.spec == new.spec):
        return ""
    is_step = any(one.state == RUNNING for one in view.find(Deployment, stack=_scope(new)))
    return "" if is_step else _scope(new)


def _unproven(own: list[RouteStatus], answers: Mapping[str, RouteStatus]) -> list[RouteStatus]:
    """Return the routes with tasks that are not known to work. The proxy has to know each name."""
    judged = {one.name for one in sample_routes(own)}
    proven = {
        name
        for name, one in answers.items()
        if (one.is_working if name in judged else one.answer != routes.NO_ROUTE)
    }
    return [one for one in own if one.tasks and one.name not in proven]


def route_verdict(route: RouteStatus, worked: bool | None, waited_s: float) -> Verdict:
    """Judge a route that does not work yet. `worked`: whether it did before, if that is known."""
    state, limit_s, about, hint = VerdictState.FAILED, WAIT_S, route.service, ""
    if not route.proxies:
        text, about = "does not answer: no proxy runs", routes.PROXY
    elif not route.answer:
        state, limit_s = VerdictState.UNVERIFIED, SHORT_WAIT_S
        text = "could not be tried: the leader reaches no proxy"
    elif route.answer == routes.NO_ROUTE:
        text = "does not answer: the proxy has not loaded it"
    elif route.answer == routes.NO_TASK:
        text = f"does not answer: the proxy cannot connect to port {route.port} of the tasks"
    else:
        text = f"fails: {route.result_text}"
        hint = f"; if that is intended, set the label {ROUTE_CHECK} to another path or to off"
        if worked is False:
            state, limit_s = VerdictState.UNVERIFIED, SHORT_WAIT_S
            text += ", and it failed before this change, too"
        elif worked and route.status == 500:
            limit_s = SHORT_WAIT_S
    if waited_s < limit_s:
        return Verdict(VerdictState.WAITING, f"route {route.name} {text}")
    return Verdict(state, f"route {route.name} {text}{hint}; see: shoal why {about}")
