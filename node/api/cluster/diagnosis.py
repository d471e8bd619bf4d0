"""Routes that show the cluster's problems and incidents, and its recent events and usage."""

import asyncio
import dataclasses
import datetime as dt
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

from aiohttp import web

from common.clock import Clock
from common.model.alert import Incident
from common.model.base import Model
from common.model.caller_context import acting_as, non_admin_caller
from common.model.node import Node
from common.model.service import Service
from common.protocol.usage_history import OF_DAY, UsageSeries
from node.api.cluster.leader_routing import while_leading
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from node.api.server.streaming import JSON_LINES, stream_json_objects

_DAY_S = 86400
PAUSE_S = 0.25  # shortest time between two messages to a client of `stream_overview`, in seconds
LOOK_S = 5.0  # after this many seconds without a change in the store, look for new problems

if TYPE_CHECKING:
    from common.protocol.problem import Problem
    from manager.api.diagnosis_subject import Subject
    from manager.diagnosis.cluster_snapshot import ClusterSnapshot
    from manager.history.timeline import TimelineEntry
    from manager.manager import Manager
    from manager.routes.monitor import RouteMonitor
    from manager.store.change import Event


class VerdictRequest(Model, frozen=True, kw_only=True):
    services: tuple[str, ...]  # names or ids; too many for a URL


class DiagnosisRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/shoal/problems", self.list_problems, on_leader=True, stale=True),
            Route(
                "GET", "/shoal/diagnosis/{name}", self.diagnose_subject, on_leader=True, stale=True
            ),
            Route("GET", "/shoal/history", self.event_history, on_leader=True, stale=True),
            Route("GET", "/shoal/incidents", self.list_incidents, on_leader=True, stale=True),
            Route("GET", "/shoal/usage-history", self.usage_history, on_leader=True),
            Route("GET", "/shoal/node-resources", self.node_resources, on_leader=True),
            Route("POST", "/shoal/verdict", self.stream_verdict, on_leader=True, endless=True),
            Route("GET", "/shoal/watch", self.stream_overview, on_leader=True, endless=True),
        ]

    async def list_problems(self, request: web.Request) -> web.StreamResponse:
        """List the problems of the cluster, or only those of `service`, the worst first."""
        # Imported on first use, because only managers need it.
        from manager.api.diagnosis_subject import Subject

        service = request.query.get("service", "")
        if not service:
            return json_response(await self._problems(None))
        wanted = leading_manager(self._daemon).api.services.get(service)
        return json_response(await self._problems(Subject((wanted,))))

    async def diagnose_subject(self, request: web.Request) -> web.StreamResponse:
        """Return the problems, incidents and events of the service, stack or node `name`."""
        # Imported on first use, because only managers need it.
        from manager.api.diagnosis_subject import find_subject

        manager = leading_manager(self._daemon)
        subject = find_subject(manager.store.view(), request.match_info["name"])
        ids = subject.ids
        incidents = self._incidents(self._daemon.clock.now().timestamp() - _DAY_S)
        return json_response(
            {
                "Stack": subject.stack,
                "Problems": await self._problems(subject),
                "Incidents": [
                    incident
                    for incident in incidents
                    if not ids.isdisjoint((incident["SubjectID"], *incident["RelatedIDs"]))
                ],
                "Events": [
                    entry
                    for entry in _timeline(manager)
                    if not ids.isdisjoint((entry.id, entry.node_id))
                    or (entry.kind, entry.name) == ("stack", subject.stack)
                ],
            }
        )

    async def _problems(self, subject: "Subject | None") -> "list[Problem]":
        # Imported on first use, because only managers need it.
        from manager.diagnosis.checks import diagnose

        manager = leading_manager(self._daemon)
        snapshot = _snapshot(manager, self._daemon.clock)
        with acting_as(None):  # the proxy belongs to no stack
            whole = manager.store.view()
        async with route_monitor(self._daemon) as monitor:
            return await diagnose(snapshot, whole, monitor, subject)

    async def event_history(self, request: web.Request) -> web.StreamResponse:
        """List the events of the last hour, or only those of `service`, oldest first."""
        manager = leading_manager(self._daemon)
        service = request.query.get("service", "")
        wanted = manager.api.services.get(service).id if service else ""
        timeline = _timeline(manager)
        return json_response([entry for entry in timeline if wanted in ("", entry.id)])

    async def list_incidents(self, request: web.Request) -> web.StreamResponse:
        """List the incidents of the last week that had not ended by `since`, oldest first."""
        return json_response(self._incidents(params.time_ns(request, "since") / 1e9))

    def _incidents(self, since_s: float) -> list[dict[str, Any]]:
        # Imported on first use, because only managers need it.
        from manager.history import incidents

        now = self._daemon.clock.now()
        view = leading_manager(self._daemon).store.view()
        found = incidents.without_duplicates(view.find(Incident))
        return [
            {
                "Kind": incidents.public_kind(one),
                "SubjectID": one.subject,
                "RelatedIDs": incidents.related_ids(one),
                "Name": one.name,
                "Stack": one.stack,
                "Start": one.start,
                "End": one.end,
                "Count": one.count,
                "Seconds": incidents.duration_s(one, now),
                "Text": incidents.describe(one, now),
            }
            for one in sorted(found, key=lambda one: (one.start, one.stack is not None))
            if incidents.is_recent(one, now) and (one.end or now).timestamp() >= since_s
        ]

    async def usage_history(self, request: web.Request) -> web.StreamResponse:
        """Return the CPUs and memory in use in the last hour, one value for every 15 seconds.

        With `service`, the values are sums over the tasks of that service. Otherwise, return one
        series of values for each node, by node id. Nodes that do not answer are left out. With
        `day`, the values are the peaks of every 6 minutes in the last day.
        """
        # Imported on first use, because only managers need it.
        from manager.history.resource_usage import sum_usage

        manager = leading_manager(self._daemon)
        view, service = manager.store.view(), request.query.get("service", "")
        span = OF_DAY if params.flag(request, "day") else ""
        if not service:
            found = await manager.resource_usage(view.find(Node), span)
            return json_response({id: _usage_json(series) for id, series in found.items()})
        wanted = manager.api.services.get(service)
        # Any node may have run tasks that are deleted by now.
        found = await manager.resource_usage(view.find(Node), span + wanted.id)
        return json_response(_usage_json(sum_usage([*found.values()])))

    async def node_resources(self, request: web.Request) -> web.StreamResponse:
        """Return the memory and disk space that tasks can still get, by node id.

        Nodes that are not connected are left out.
        """
        reports = leading_manager(self._daemon).resource_reports
        return json_response(
            {
                id: {"FreeMemoryBytes": left.memory_available, "FreeDiskBytes": left.disk_available}
                for id, left in reports.items()
            }
        )

    async def stream_verdict(self, request: web.Request) -> web.StreamResponse:
        """Send the progress of services that were just changed, one JSON object in each line.

        The last one has the verdict, unless this manager has stopped leading before.
        """
        # Imported on first use, because only managers need it.
        from manager.verdicts.rollout_reports import stream_reports

        manager, asked = (
            leading_manager(self._daemon),
            await params.read_body(request, VerdictRequest),
        )
        await manager.catch_up()
        services = [*map(manager.api.services.get, dict.fromkeys(asked.services))]
        reports = stream_reports(
            manager.store,
            self._daemon.clock,
            manager.leader_components.routes,
            services,
            rollback=params.strict_flag(request, "rollback"),
            forced=params.strict_flag(request, "forced"),
            revision=params.number(request, "revision"),
            silent_nodes=lambda: manager.silent_nodes,
        )
        return await stream_json_objects(request, while_leading(manager, reports), JSON_LINES)

    async def stream_overview(self, request: web.Request) -> web.StreamResponse:
        """Send an overview of services, nodes and problems, and then its changes.

        Each line is one JSON object. The stream ends when this manager no longer leads.
        """
        manager = leading_manager(self._daemon)
        changes = _changes(manager, self._daemon.clock)
        return await stream_json_objects(request, changes, JSON_LINES)


@asynccontextmanager
async def route_monitor(daemon: Backend) -> AsyncIterator["RouteMonitor"]:
    """Yield the leader's monitor. Without a leader, a manager has one for this request only."""
    # Imported on first use, because only managers need it.
    from manager.routes.monitor import RouteMonitor

    manager = leading_manager(daemon)
    if manager.route_monitor is not None and manager.route_monitor.is_probing:
        yield manager.route_monitor
        return
    monitor = RouteMonitor(manager.store, daemon.clock, daemon.swarm.node_id)
    async with monitor.probing():
        yield monitor


async def _changes(manager: "Manager", clock: Clock) -> AsyncGenerator[object, None]:
    """Yield an overview of the cluster, and then each change, while `manager` leads."""
    # Imported on first use, because only managers need them.
    from manager.diagnosis.console_overview import KINDS, ConsoleOverview
    from manager.diagnosis.route_probes import probe_if_due
    from manager.routes.listing import exposed_services
    from manager.routes.readings import read_routes
    from manager.store.watch import WatchLagged

    opened_at = asyncio.get_running_loop().time()
    with manager.store.watch(kinds=KINDS) as watcher:
        overview = ConsoleOverview(manager.store.view())
        while manager.is_leader and (monitor := manager.route_monitor):
            snapshot = _snapshot(manager, clock)
            with acting_as(None):  # the proxy belongs to no stack
                whole = manager.store.view()
            routed = exposed_services(snapshot.view)
            is_trying = probe_if_due(monitor, whole, routed, opened_at)
            snapshot = dataclasses.replace(snapshot, routes=read_routes(monitor, whole, routed))
            changes = await overview.collect_changes(snapshot, trying_routes=is_trying)
            if changes.has_changes:
                yield changes
            await asyncio.sleep(PAUSE_S)
            await watcher.wait(PAUSE_S if is_trying else LOOK_S)
            try:
                overview.on_events(_visible(manager, watcher.take_events()))
            except WatchLagged:
                overview = ConsoleOverview(manager.store.view())


def _snapshot(manager: "Manager", clock: Clock) -> "ClusterSnapshot":
    # Imported on first use, because only managers need them.
    from common.protocol.dispatcher import ManagerAddress
    from manager.api.manager_status import list_managers
    from manager.diagnosis.cluster_snapshot import ClusterSnapshot

    managers = list_managers(manager.raft.status)
    return ClusterSnapshot(
        manager.store.view(),
        clock.now(),
        managers,
        _timeline(manager),
        manager.port_faults,
        manager.resource_reports,
        manager.node_pressure,
        own=ManagerAddress(node_id=manager.node_id, address=manager.address),
        silent_nodes=manager.silent_nodes,
    )


def _timeline(manager: "Manager") -> "list[TimelineEntry]":
    """Return the entries about nodes, and about the services and stacks that the caller sees."""
    manager.history.catch_up()
    caller, view = non_admin_caller(), manager.store.view()
    return [
        entry
        for entry in manager.history.timeline
        if caller is None
        or caller.can_access_stack(entry.name if entry.kind == "stack" else "")
        or entry.kind == "node"
        or view.get(Service, entry.id) is not None
    ]


def _visible(manager: "Manager", events: "list[Event]") -> "list[Event]":
    # Imported on first use, because only managers need it.
    from manager.access.scoped_view import ScopedView

    view = manager.store.view()
    if not isinstance(view, ScopedView):
        return events
    return [event for event in events if view.redact(event.old or event.object) is not None]


def _usage_json(series: UsageSeries) -> dict[str, object]:
    end = dt.datetime.fromtimestamp(series.last * series.step_s, dt.UTC)
    return {
        "End": end,
        "StepSeconds": series.step_s,
        "DiskBytes": series.disk,
        "CPUs": series.cpus,
        "MemoryBytes": series.memory,
    }
