"""Lets nodes check the published ports of their tasks, and keeps the results in memory.

The leader names the ports, because those in ingress mode can change while a task runs.
"""

import asyncio
import math
from collections.abc import Callable, Collection

from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.port_checks import PortCheck, PortFault, PortReport, TargetPorts, TriedPorts
from common.waiting import at_most
from manager.dispatcher.assignments.endpoint_entries import previous_ports
from manager.routes import baselines
from manager.routes.listing import exposed_services
from manager.routes.port_status import PortStatus
from manager.store.store import Store, View

CHECK_S = 5.0
FIRST_CHECK_S = 0.5  # a new leader knows no faults, so it asks often while the nodes reconnect
REPORT_S = 5.0  # a node needs 2 s for a port that stays silent
# Large clusters are checked less often. A task costs its node about 5 ms.
_TASKS_PER_S, _TASKS_PER_NODE_AND_S = 200, 5


def published_ports(task: Task, service: Service, protocol: str = "tcp") -> dict[int, int]:
    """Return target -> published port, for the ports at which `task` should answer now."""
    if not task.status.is_up or task.desired_state is not TaskState.RUNNING:
        return {}
    old = {p.published: p.target for p in previous_ports(task, service) if p.protocol == protocol}
    ingress = (one for one in service.endpoint.ports if one.publish_mode == "ingress")
    return {
        old.get(one.published_port, one.target_port): one.published_port
        for one in (*task.status.port_status.ports, *ingress)
        if one.protocol == protocol
    }


class PortChecks:
    def __init__(self, store: Store, send: Callable[[str, PortCheck], bool]) -> None:
        """`send` sends a message to a node, or returns False if it is not connected."""
        self._store = store
        self._send = send
        self._faults: dict[str, list[PortFault]] = {}  # by the ids of the nodes that were asked
        self._tried: dict[str, dict[str, TriedPorts]] = {}  # by the ids of node and task
        self._reported_at: dict[str, float] = {}  # by node id
        self._has_report = asyncio.Event()

    def faults(self) -> list[PortFault]:
        return [fault for own in self._faults.values() for fault in own]

    def statuses(self, view: View, service: Service) -> list[PortStatus]:
        """Return the last result for each published TCP port of each running task."""
        if not _is_checked(service):
            return []
        statuses = []
        for task in view.find(Task, service_id=service.id):
            unknown = TriedPorts(task_id=task.id, is_open={})
            tried = self._tried.get(task.node_id, {}).get(task.id, unknown)
            statuses += [
                PortStatus(
                    name=baselines.port_name(service, published, target),
                    published=published,
                    target=target,
                    task=task,
                    is_open=tried.is_open.get(target),
                    listeners=tried.listeners,
                    reported_at=self._reported_at.get(task.node_id, -math.inf),
                )
                for target, published in published_ports(task, service).items()
            ]
        return statuses

    async def check_now(self, node_ids: Collection[str]) -> None:
        """Ask these nodes out of turn, and wait for their reports, but at most `REPORT_S`."""
        checks = await self._plan_checks(node_ids)
        asked = [id for id, check in checks.items() if self._send(id, check)]
        before = {id: self._tried.get(id) for id in asked}
        async with at_most(REPORT_S):
            while any(self._tried.get(id) is tried for id, tried in before.items()):
                self._has_report.clear()
                await self._has_report.wait()

    def on_report(self, node_id: str, report: PortReport) -> None:
        """Keep what a node reports about its own tasks."""
        view = self._store.view()
        self._faults[node_id] = [
            fault
            for fault in report.faults
            if (task := view.get(Task, fault.task_id)) and task.node_id == node_id
        ]
        self._tried[node_id] = {tried.task_id: tried for tried in report.tried}
        self._reported_at[node_id] = asyncio.get_running_loop().time()
        self._has_report.set()

    async def run(self) -> None:
        pause_s = FIRST_CHECK_S
        while True:
            await asyncio.sleep(pause_s)
            checks = await self._plan_checks()
            asked = [id for id, check in checks.items() if self._send(id, check)]
            self._faults = {id: self._faults.get(id, []) for id in asked}
            for id in self._tried.keys() - checks.keys():
                del self._tried[id], self._reported_at[id]
            counts = [sum(len(ids) for _, ids in one.targets) for one in checks.values()]
            pause_s = max(
                min(2 * pause_s, CHECK_S),
                sum(counts) / _TASKS_PER_S,
                max(counts, default=0) / _TASKS_PER_NODE_AND_S,
            )

    async def _plan_checks(self, only: Collection[str] | None = None) -> dict[str, PortCheck]:
        view = self._store.view()
        by_node: dict[str, dict[TargetPorts, list[str]]] = {}
        for service in filter(_is_checked, exposed_services(view)):
            answers = baselines.stored_answers(view, service.id)
            for task in view.find(Task, service_id=service.id):
                if only is not None and task.node_id not in only:
                    continue
                if tcp := published_ports(task, service):
                    udp = frozenset(published_ports(task, service, "udp"))
                    expected = frozenset(
                        target
                        for target, published in tcp.items()
                        if baselines.port_name(service, published, target) in answers
                    )
                    ports = TargetPorts(frozenset(tcp), udp, expected)
                    by_node.setdefault(task.node_id, {}).setdefault(ports, []).append(task.id)
                    await asyncio.sleep(0)
        return {
            id: PortCheck(targets=tuple((ports, tuple(ids)) for ports, ids in targets.items()))
            for id, targets in by_node.items()
        }


def _is_checked(service: Service) -> bool:
    return bool(service.endpoint.ports) and not (service.spec.mode.is_job or service.pending_delete)
