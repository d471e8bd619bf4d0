"""Plays a case, and measures what visitors and files would have met."""

import asyncio
import dataclasses

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from tests.support.cluster import visitors
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.finders.cluster_finder.wake_ups import watch_for_missed_wake_ups
from tests.support.simulation.virtual_time import VirtualTimeLoop
from tests.support.timed_faults.case import FAULTS, OPERATIONS, SHAPES, Case, Fault

_SAMPLE_S = 0.25


@dataclasses.dataclass
class Outcome:
    """Times are seconds, and moments are counted from the operation."""

    outage_s: float = 0  # without a serving replica
    two_writers_s: float = 0
    missed_wake_ups: dict[str, float] = dataclasses.field(default_factory=dict)
    has_settled: bool = False
    ends_in_outage: bool = False
    timeline: list[tuple[float, str]] = dataclasses.field(default_factory=list)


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
    await cluster.shoal(f"service create --name web --publish 8080:80 {options} web:1")
    wanted = cluster[case.leader]
    if wanted is not cluster.leader:
        await cluster.manager.raft.transfer_leadership(wanted.manager.raft.member_id)
        await asyncio.sleep(3)


async def _operate(cluster: SimulatedCluster, case: Case, after_s: float) -> None:
    """Type the command. Like a person, repeat it if no leader has taken it."""
    await asyncio.sleep(after_s)
    line = OPERATIONS[case.operation]
    for _ in range(5):
        await cluster.until(lambda: _has_quorum(cluster) and cluster.find_leader())
        if not line or (result := await cluster.attempt(line)).exit_code == 0:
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
