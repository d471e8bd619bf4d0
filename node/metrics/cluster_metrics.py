"""Metrics of the cluster's nodes, services and tasks. Some are only reported by the leader.

Metrics with the prefix `swarm_` have the same names as in Docker's managers, so dashboards for
Docker work here, too.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable

from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.node import Node, NodeState
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.task import SECOND, Task, TaskState
from manager.api.manager_status import list_managers
from manager.api.services import count_service_tasks
from manager.manager import Manager
from manager.orchestrator import update
from manager.store.view import View
from node.metrics.prometheus_text import Labels, Metric, counter, gauge

STEP = 200  # after this many objects, let other asyncio tasks run


async def cluster_metrics(manager: Manager) -> AsyncIterator[Metric]:
    """Yield the metrics of the cluster, from the data of `manager`."""
    view, status = manager.store.view(), manager.raft.status
    yield gauge(
        "swarm_manager_leader", "Whether this manager is the leader.", int(status.is_leader)
    )
    yield _nodes(view)
    for name, kind in (
        ("services", Service),
        ("networks", Network),
        ("secrets", Secret),
        ("configs", Config),
    ):
        yield gauge(f"swarm_manager_{name}_total", f"Number of {name}.", view.count(kind))
    if status.is_leader:  # only the leader knows which managers are reachable
        reach = Counter(one.reachability for one in list_managers(status))
        yield Metric(
            "shoal_managers",
            "Managers by reachability, as the leader sees them.",
            "gauge",
            [({"reachability": name}, reach[name]) for name in ("reachable", "unreachable")],
        )
    async for metric in _tasks(view):
        yield metric
    async for metric in _services(view):
        yield metric
    yield Metric(
        "swarm_raft_transaction_latency_seconds",
        "Time until a write was committed, in writes of this manager.",
        "histogram",
        [({}, manager.raft.write_latency)],
    )
    timeline = manager.history.timeline
    yield Metric(
        "swarm_dispatcher_scheduling_delay_seconds",
        "Time from the creation of a task until it ran.",
        "histogram",
        [({}, timeline.start_delay)],
    )
    # Begin at 0, because Prometheus does not count the first value of a series as an increase.
    failures = {one.spec.name: 0 for one in view.all(Service)} | dict(timeline.failures)
    yield Metric(
        "shoal_task_failures_total",
        "Tasks that failed or were rejected by their node since this manager started.",
        "counter",
        [({"service": name}, count) for name, count in sorted(failures.items())],
    )
    if status.is_leader:
        for metric in _dispatcher(manager):
            yield metric


def _nodes(view: View) -> Metric:
    states = Counter(node.status.state for node in view.all(Node))
    values: list[tuple[Labels, float]] = [
        ({"state": state.value}, states[state]) for state in NodeState
    ]
    return Metric("swarm_manager_nodes", "Number of nodes by state.", "gauge", values)


async def _tasks(view: View) -> AsyncIterator[Metric]:
    """Yield the number of tasks by state, and the total and reserved resources of each node."""
    states: Counter[TaskState] = Counter()
    cpus: Counter[str] = Counter()
    memory: Counter[str] = Counter()
    waiting = 0
    for number, task in enumerate(view.all(Task)):
        if number % STEP == 0:
            await asyncio.sleep(0)
        states[task.status.state] += 1
        waiting += task.desired_state.to_run and task.status.state is TaskState.PENDING
        needs = task.spec.resources.reservations if task.spec.resources else None
        if needs is not None and task.status.state.on_node:
            cpus[task.node_id] += needs.nano_cpus
            memory[task.node_id] += needs.memory_bytes
    yield Metric(
        "swarm_manager_tasks_total",
        "Number of tasks by state.",
        "gauge",
        [({"state": state.value}, states[state]) for state in TaskState],
    )
    yield gauge("shoal_tasks_without_node", "Tasks for which there is no suitable node.", waiting)
    nodes = view.find(Node)
    capacity = {node.id: node.description.resources for node in nodes}
    figures: tuple[tuple[str, str, Callable[[str], float]], ...] = (
        ("cpus", "CPUs that a node has.", lambda id: capacity[id].nano_cpus / SECOND),
        ("memory_bytes", "Memory that a node has.", lambda id: capacity[id].memory_bytes),
        ("reserved_cpus", "CPUs that tasks reserve on a node.", lambda id: cpus[id] / SECOND),
        ("reserved_memory_bytes", "Memory that tasks reserve on a node.", lambda id: memory[id]),
    )
    for name, help_text, value_of in figures:
        values: list[tuple[Labels, float]] = [
            ({"node": node.description.hostname, "node_id": node.id}, value_of(node.id))
            for node in nodes
        ]
        yield Metric(f"shoal_node_{name}", help_text, "gauge", values)


async def _services(view: View) -> AsyncIterator[Metric]:
    """Yield the wanted and running replicas of services, and the states of unfinished updates.

    The replicas of jobs are left out.
    """
    down = {node.id for node in view.all(Node) if node.status.state is NodeState.DOWN}
    wanted: list[tuple[Labels, float]] = []
    running: list[tuple[Labels, float]] = []
    updates: list[tuple[Labels, float]] = []
    for service in view.find(Service):
        await asyncio.sleep(0)
        if service.pending_delete:
            continue
        stack = service.spec.labels.get(STACK, "")
        labels = {"service": service.spec.name} | ({"stack": stack} if stack else {})
        if update.is_in_progress(service) or update.is_paused(service):
            updates.append(({**labels, "state": update.state_of(service)}, 1))
        if not service.spec.mode.is_job:
            status = count_service_tasks(service, view.find(Task, service_id=service.id), down)
            wanted.append((labels, status.desired_tasks))
            running.append((labels, status.running_tasks))
    yield Metric(
        "shoal_service_replicas_wanted", "Tasks that a service should have.", "gauge", wanted
    )
    yield Metric("shoal_service_replicas_running", "Tasks of a service that run.", "gauge", running)
    yield Metric("shoal_service_update", "1 while an update is in this state.", "gauge", updates)


def _dispatcher(manager: Manager) -> Iterable[Metric]:
    dispatcher = manager.dispatcher
    yield counter(
        "shoal_dispatcher_table_mismatches_total",
        "How often a node's endpoint table differed from the one that the leader sent.",
        dispatcher.sender.mismatches,
    )
    yield counter(
        "shoal_dispatcher_stops_unanswered_total",
        "How often a node did not confirm in time that it sends a stopping task no requests.",
        dispatcher.stops.unanswered,
    )
