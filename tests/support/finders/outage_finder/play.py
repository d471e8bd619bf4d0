"""Plays a case, and measures what visitors and files would have met."""

import asyncio
import dataclasses
import functools

from common.model.cluster import Cluster
from common.model.extension_labels import NETWORK_OF, STACK
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from tests.support.cluster import visitors
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.cluster.sidecars import escapes
from tests.support.finders.outage_finder.case import FAULTS, OPERATIONS, SHAPES, Case, Fault
from tests.support.finders.cluster_finder.wake_ups import watch_for_missed_wake_ups
from tests.support.simulation.virtual_time import VirtualTimeLoop

_SAMPLE_S = 0.25


@dataclasses.dataclass
class Outcome:
    """Times are seconds, and moments are counted from the operation."""

    outage_s: float = 0  # without a serving replica
    two_writers_s: float = 0
    no_quorum_s: float = 0
    # By machine: the first moment at which it had all of several replicas
    sole_hosts: dict[str, float] = dataclasses.field(default_factory=dict)
    stop_orders: dict[str, float] = dataclasses.field(default_factory=dict)  # by task id
    missed_wake_ups: dict[str, float] = dataclasses.field(default_factory=dict)
    escapes: list[str] = dataclasses.field(default_factory=list)  # of a sidecar
    has_settled: bool = False
    ends_in_outage: bool = False
    timeline: list[tuple[float, str]] = dataclasses.field(default_factory=list)


@functools.lru_cache(maxsize=2048)  # many cases have the same parts
def play(case: Case) -> Outcome:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(_play(case))


async def _play(case: Case) -> Outcome:
    outcome = Outcome()
    async with simulated_cluster(managers=3) as cluster:
        await _prepare(cluster, case)
        lead_s = 1 - min([0, *(fault.at_s for fault in case.faults)])
        async with asyncio.TaskGroup() as group:
            watchers = [
                group.create_task(_measure(cluster, outcome, -lead_s)),
                group.create_task(watch_for_missed_wake_ups(cluster, outcome.missed_wake_ups)),
            ]
            faults = [_cause(cluster, fault, lead_s) for fault in case.faults]
            await asyncio.gather(_operate(cluster, case, lead_s), *faults)
            quiet_s = SHAPES[case.shape].boot_s + SHAPES[case.shape].stop_s + 5
            outcome.has_settled = await cluster.settle(quiet_s, deadline_s=150)
            outcome.ends_in_outage = not _serving(cluster)
            if SHAPES[case.shape].owner is not None:
                outcome.escapes += escapes(cluster, "web", "s_vpn")
            for watcher in watchers:
                watcher.cancel()
    return outcome


async def _prepare(cluster: SimulatedCluster, case: Case) -> None:
    shape = SHAPES[case.shape]
    program = Program(boot_s=shape.boot_s, stop_s=shape.stop_s)
    for image in ("web:1", "web:2"):
        cluster.registry.push(image, program, Healthcheck={"Test": ["CMD", "check"]})
    options = shape.options.format(shared=cluster.shared)
    if shape.loss_grace_s:
        options += f" --loss-grace {shape.loss_grace_s}s"
    network = "--publish 8080:80"
    if shape.owner is not None:
        stack = f"--label {STACK}=s"
        cluster.registry.push("vpn:1", Program(ports=()))
        await cluster.shoal(f"service create -d --name s_vpn {stack} {network} {shape.owner} vpn:1")
        network = f"{stack} --label {NETWORK_OF}=vpn"
    await cluster.shoal(f"service create --name web {network} {options} web:1")
    if case.operation == "rollback":
        await cluster.shoal("service update --env-add A=0 web")
    wanted = cluster[case.leader]
    if wanted is not cluster.leader:
        await cluster.manager.raft.transfer_leadership(wanted.manager.raft.member_id)
        await asyncio.sleep(3)


async def _operate(cluster: SimulatedCluster, case: Case, after_s: float) -> None:
    """Type the command. Like a person, repeat it if no leader has taken it."""
    operation = case.operation
    await asyncio.sleep(after_s)
    if operation == "join":
        await cluster.add_machine("w1")
    for _ in range(5):
        await cluster.until(lambda: _has_quorum(cluster) and cluster.find_leader())
        if not (line := OPERATIONS[operation]):
            return
        if operation == "join":
            token = cluster.view().find(Cluster)[0].root_ca.join_token_worker
            line += f" --token {token} {cluster.leader.address}"
        result = await cluster.attempt(line, on="w1" if operation == "join" else "")
        is_refused_rightly = operation == "move" and SHAPES[case.shape].is_pinned
        if result.exit_code == 0 or is_refused_rightly:
            return
        await asyncio.sleep(2)
    raise AssertionError(f"shoal {line}: {result.output}")


async def _cause(cluster: SimulatedCluster, fault: Fault, lead_s: float) -> None:
    kind = FAULTS[fault.kind]
    for pause_s, method in ((lead_s + fault.at_s, kind.begin), (kind.lasts_s, kind.end)):
        await asyncio.sleep(pause_s)
        if work := getattr(cluster[fault.machine], method)():
            await work


def _serving(cluster: SimulatedCluster) -> list[Process]:
    return [process for process in visitors.serving(cluster) if process.service == "web"]


def _has_quorum(cluster: SimulatedCluster) -> bool:
    return sum(bool(machine.is_responsive and machine.manager) for machine in cluster.machines) > 1


async def _measure(cluster: SimulatedCluster, outcome: Outcome, now_s: float) -> None:
    while True:
        serving = _serving(cluster)
        running = cluster.running("web")
        slots = [process.name for process in running]
        if not serving:
            outcome.outage_s += _SAMPLE_S
        if len(set(slots)) < len(slots):
            outcome.two_writers_s += _SAMPLE_S
        if len(set(slots)) > 1 and len(hosts := {one.machine.name for one in running}) == 1:
            outcome.sole_hosts.setdefault(hosts.pop(), now_s)
        if not _has_quorum(cluster):
            outcome.no_quorum_s += _SAMPLE_S
        for task in cluster.view().all(Task):
            if task.status.state is TaskState.RUNNING and not task.desired_state.to_run:
                outcome.stop_orders.setdefault(task.id, now_s)
        state = f"{len(serving)} of {len(slots)} serve; {_describe_store(cluster)}"
        if not outcome.timeline or outcome.timeline[-1][1] != state:
            outcome.timeline.append((now_s, state))
        await asyncio.sleep(_SAMPLE_S)
        now_s += _SAMPLE_S


def _describe_store(cluster: SimulatedCluster) -> str:
    view = cluster.view()
    names = {node.id: node.description.hostname for node in view.all(Node)}
    nodes = " ".join(node.status.state.value for node in view.find(Node))
    tasks = ", ".join(
        f"{task.slot}@{names.get(task.node_id)} {task.status.state.name}>{task.desired_state.name}"
        for task in view.find(Task)
        if not task.status.state.has_ended
    )
    update = view.find(Service, name="web")[0].update_status
    return f"{nodes}; {tasks.lower()}; {update.message if update else ''}"
