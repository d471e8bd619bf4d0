"""Plays a scenario, lets the cluster come to rest, and records the history."""

import asyncio
import collections
import contextlib
from collections.abc import Iterator
from pathlib import Path

from common.model import node as nodes
from common.model.deployment import RUNNING, Deployment
from common.model.extension_labels import LOSS_GRACE, NETWORK_OF, ROUTE
from common.model.proxy_network import PROXY
from common.model.service import Service, UpdateConfig, UpdateStatus
from common.model.task import Task, TaskState
from manager.store.tables import KINDS
from manager.store.view import View
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.machine import GB, Machine
from tests.support.cluster.shim import Process
from tests.support.cluster.sidecars import escapes
from tests.support.finders.cluster_finder.history import (
    NEVER,
    Assignment,
    Census,
    Command,
    Fault,
    History,
    Node,
    Overlap,
    Run,
    Spec,
    StepEnd,
    Write,
)
from tests.support.finders.cluster_finder.requests import (
    read_request,
    read_services,
    with_dependencies,
)
from tests.support.finders.cluster_finder.shapes import STACK, TOO_MUCH_MEMORY
from tests.support.finders.cluster_finder.wake_ups import watch_for_missed_wake_ups
from tests.support.scenarios.observer import task_name
from tests.support.scenarios.player import Event, Player, open_player
from tests.support.scenarios.text_format import (
    COMMAND_VERBS,
    FAULTS,
    REPAIR_OF,
    Action,
    Scenario,
    Step,
)
from tests.support.simulation.virtual_time import VirtualTimeLoop

_OWN_FILE = "/notes"  # outside of volumes
_CENSUS_S = 10
_REST_S = 40
_MACHINE_MEMORY = 8 * GB


def record(scenario: Scenario, *, to_rest: bool = True) -> History:
    """Raises ScenarioError, and AssertionError if a daemon logs a traceback."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        return runner.run(_record(scenario, to_rest=to_rest))


async def _record(scenario: Scenario, *, to_rest: bool) -> History:
    async with open_player(scenario) as player:
        recorder = _Recorder(player, History(scenario))
        missed = recorder.history.missed_wake_ups
        watching = asyncio.ensure_future(watch_for_missed_wake_ups(player.cluster, missed))  # noqa: TID251 - it is awaited below
        try:
            for step in scenario.steps:
                await recorder.play_step(step)
            if to_rest:
                await recorder.come_to_rest()
        finally:
            watching.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await watching
        return recorder.finish()


class _Recorder:
    def __init__(self, player: Player, history: History) -> None:
        self.history = history
        self._player = player
        self._cluster = player.cluster
        self._now = asyncio.get_running_loop().time
        self._runs: dict[Process, Run] = {}
        self._open: dict[Process, Run] = {}  # those that have not been seen to end
        self._serving: set[Process] = set()
        self._specs: dict[str, Spec] = {}
        self._lost: set[tuple[str, str]] = set()
        self._version = -1
        player.observer.on_sample = self._sample
        player.on_write = self._note_write

    async def play_step(self, step: Step) -> None:
        await asyncio.sleep(0.01)  # so that each moment belongs to one step
        began_s = self._now()
        for process in self._open:
            if process.is_running and process.machine.is_on:
                process.write(_OWN_FILE, "")
        outcome = await self._player.play_step(step)
        own_files: dict[str, bool] = collections.defaultdict(lambda: True)
        for process in self._cluster.running():
            own_files[process.service] &= process.path(_OWN_FILE).exists()
        end = StepEnd(
            began_s=began_s,
            at_s=self._now(),
            outcome=outcome,
            is_deploying=_is_deploying(self._cluster),
            nodes=_nodes(self._cluster),
            needs=_needs(self._player.events[-1].compose_file),
            volumes={machine.name: _volumes(machine) for machine in self._cluster.machines},
            texts_on_disk=set(self._texts_on_disk()),
            own_files=dict(own_files),
        )
        self.history.ends.append(end)

    async def come_to_rest(self) -> None:
        """Add a step in which nobody does anything, and count what the cluster keeps."""
        started = len(self._cluster.started)
        await self.play_step(Step([Action(f"wait {_REST_S}s")]))
        if not self._cluster.find_leader():
            return
        self.history.why = (await self._cluster.attempt("why")).output
        if len(self._cluster.started) > started:  # or else nothing can pile up
            await self._player.play_step(Step([Action(f"wait {_REST_S}s")]))

    def finish(self) -> History:
        history = self.history
        events = self._player.events
        history.runs = list(self._runs.values())
        commands = (event for event in events if event.action.verb in COMMAND_VERBS)
        history.commands = [_command(event, events) for event in commands]
        history.faults = list(_faults(events))
        sidecars = {spec.service for spec in history.specs if spec.is_sidecar}
        for service in sorted(sidecars):
            history.escapes += escapes(self._cluster, service, f"{STACK}_vpn")
        return history

    def _sample(self, serving: list[Process]) -> None:
        now_s = self._now()
        self._note_starts()
        for process, run in list(self._open.items()):
            # It may have passed a health check between two samples.
            if (process.is_up or process.was_up_at_stop) and process.program.is_healthy:
                run.up_s = min(run.up_s, now_s)
            if process.signals:
                run.signal_s = min(run.signal_s, now_s, process.ended_s or NEVER)
            if process.ended_s is not None:
                run.ended_s = process.ended_s
                del self._open[process]
        for process in set(serving) - self._serving:
            self._runs[process].served.append([now_s, NEVER])
        for process in self._serving.difference(serving):
            self._runs[process].served[-1][1] = now_s
        self._serving = set(serving)
        self._note_specs()
        censuses = self.history.censuses
        if not censuses or now_s >= censuses[-1].at_s + _CENSUS_S:
            censuses.append(Census(now_s, _count(self._cluster)))

    def _note_starts(self) -> None:
        for process in self._cluster.started[len(self._runs) :]:
            run = _run(process)
            for other in self._open:
                overlaps = (other.ended_s or NEVER) > process.started_s
                if overlaps and other.name == process.name and _share_files(other, process):
                    self.history.overlaps.append(Overlap(self._runs[other], run, self._now()))
            self._runs[process] = self._open[process] = run

    def _note_specs(self) -> None:
        if not any(machine.manager for machine in self._cluster.machines):
            return
        view = self._cluster.view()
        if view.version <= self._version:  # a manager that restarts begins with an older state
            return
        self._version = view.version
        services = (service for service in view.all(Service) if service.spec.name != PROXY)
        # A removed service stays in the store, unseen, while a node that is down has a task of it.
        kept = (s for s in services if not s.pending_delete or self._cluster.running(s.spec.name))
        specs = {one.spec.name: _spec(one, self._now(), self._lost) for one in kept}
        self.history.specs += [
            spec for name, spec in specs.items() if spec != self._specs.get(name)
        ]
        self.history.removals += [(name, self._now()) for name in self._specs.keys() - specs.keys()]
        self._specs = specs
        self._lost = set(_lost_tasks(view))  # only now, since a new spec may be their cause
        self._note_assignments(view)

    def _note_assignments(self, view: View) -> None:
        for task in view.all(Task):
            if task.id in self.history.assignments:
                continue
            node, service = view.get(nodes.Node, task.node_id), view.get(Service, task.service_id)
            if node and service:
                assignment = Assignment(service.spec.name, node.description.hostname, self._now())
                self.history.assignments[task.id] = assignment

    def _note_write(self, process: Process, path: str, text: str) -> None:
        self._note_starts()
        self.history.writes.append(Write(self._runs[process], path, text, self._now()))

    def _texts_on_disk(self) -> Iterator[str]:
        machines = self._cluster.machines
        places = [self._cluster.shared, *(one.config.state_dir / "volumes" for one in machines)]
        for name in {Path(write.path).name for write in self.history.writes}:
            yield from (path.read_text() for place in places for path in place.rglob(name))


def _run(process: Process) -> Run:
    program = process.program
    return Run(
        service=process.service,
        slot=task_name(process),
        machine=process.machine.name,
        release=process.image,
        is_sound=program.is_healthy and program.exit_code == 0 and program.http_status < 500,
        boot_s=program.boot_s,
        stop_s=program.stop_s,
        started_s=process.started_s,
    )


def _share_files(first: Process, second: Process) -> bool:
    writable = (mount for mount in second.record.mounts if not mount.read_only)
    return any(first.path(one.destination) == second.path(one.destination) for one in writable)


def _spec(service: Service, now_s: float, lost: set[tuple[str, str]]) -> Spec:
    spec = service.spec
    template = spec.task_template
    container = template.container_spec
    assert container is not None
    update = spec.update_config or UpdateConfig()
    rollback = spec.rollback_config or UpdateConfig()
    status = service.update_status or UpdateStatus()
    constraints = template.placement.constraints if template.placement else ()
    reservations = template.resources and template.resources.reservations
    memory = reservations.memory_bytes if reservations else 0
    ports = spec.endpoint_spec.ports if spec.endpoint_spec else ()
    fills_node = memory > _MACHINE_MEMORY / 2
    limits = (
        template.placement and template.placement.max_replicas,
        fills_node,
        any(port.publish_mode == "host" for port in ports),
    )
    writable = [mount for mount in container.mounts if not mount.read_only]
    return Spec(
        service=spec.name,
        release=container.image.partition("@")[0],
        replicas=spec.mode.replicated.replicas if spec.mode.replicated else None,
        is_job=container.image.startswith("migrate:"),
        order=update.order,
        parallelism=1 if update.parallelism is None else update.parallelism,
        rollback_parallelism=1 if rollback.parallelism is None else rollback.parallelism,
        failure_action=update.failure_action,
        delay_s=update.delay / 1e9,
        constraints=tuple(constraints),
        is_one_per_node=any(limits),
        fills_node=fills_node,
        fits_nowhere=memory > _MACHINE_MEMORY or any("typo" in one for one in constraints),
        volumes=tuple(mount.source for mount in writable if mount.type == "volume"),
        has_shared_files=any(mount.type == "bind" for mount in writable),
        has_route=ROUTE in spec.labels,
        has_loss_grace=LOSS_GRACE in spec.labels,
        is_sidecar=NETWORK_OF in spec.labels,
        is_numbered=".Task.Slot" in container.hostname,
        status=status.state,
        message=status.message,
        since_s=now_s,
        lost_on=frozenset(machine for service_id, machine in lost if service_id == service.id),
    )


def _lost_tasks(view: View) -> Iterator[tuple[str, str]]:
    """Yield the service's ID and the machine of each task that is given up on a down node."""
    for node in view.all(nodes.Node):
        if node.status.state is nodes.NodeState.DOWN:
            for task in view.find(Task, node_id=node.id):
                if task.status.state <= TaskState.RUNNING < task.desired_state:
                    yield task.service_id, node.description.hostname


def _nodes(cluster: SimulatedCluster) -> dict[str, Node]:
    if not any(machine.manager for machine in cluster.machines):
        return {}
    return {
        node.description.hostname: Node(
            is_manager=node.spec.role is nodes.Role.MANAGER,
            is_active=node.spec.availability is nodes.Availability.ACTIVE,
            is_ready=node.status.state is nodes.NodeState.READY,
            labels=dict(node.spec.labels),
        )
        for node in cluster.view().all(nodes.Node)
    }


def _is_deploying(cluster: SimulatedCluster) -> bool:
    deployments = cluster.view().all(Deployment) if cluster.find_leader() else ()
    return any(deployment.state == RUNNING for deployment in deployments)


def _volumes(machine: Machine) -> set[str]:
    return {path.name for path in machine.config.state_dir.glob("volumes/*/")}


def _needs(compose_file: str) -> dict[str, set[str]]:
    entries = read_services(compose_file)
    return {
        f"{STACK}_{key}": {f"{STACK}_{one}" for one in with_dependencies(entries, [key]) - {key}}
        for key in entries
    }


def _count(cluster: SimulatedCluster) -> dict[str, int]:
    counts = collections.Counter[str]()
    if cluster.find_leader():
        view = cluster.view()
        counts.update({f"{kind.name} records": view.count(kind.type) for kind in KINDS})
    for machine in cluster.machines:
        for kind in ("volumes", "containers"):
            counts[kind] += len(list(machine.config.state_dir.glob(f"{kind}/*/")))
    return counts


def _command(event: Event, events: list[Event]) -> Command:
    line = event.action.arguments()[-1]
    assert event.exit_code is not None
    read_s = _last_reading_s(event, events)
    later = (one for one in events if event.began_s < one.began_s <= read_s)
    return Command(
        line=line,
        request=read_request(line, event.compose_file),
        later_requests=tuple(read_request(line, one.compose_file) for one in later),
        is_restricted=event.action.verb == "as",
        asks_too_much=any(one in line + event.compose_file for one in (TOO_MUCH_MEMORY, "typo")),
        began_s=event.began_s,
        ended_s=event.ended_s,
        exit_code=event.exit_code,
        output=event.output,
    )


def _last_reading_s(event: Event, events: list[Event]) -> float:
    """Return until when the command may read the checkout. It asks a manager first."""
    if "Note: waiting for deployment" in event.output:
        return event.ended_s
    hangs = (one for one in _faults(events) if one.verb == "freeze" and one.target.startswith("m"))
    thaws_s = [one.ended_s for one in hangs if one.touches(event.began_s, event.began_s)]
    return min(max(thaws_s, default=event.began_s), event.ended_s)


def _faults(events: list[Event]) -> Iterator[Fault]:
    for index, event in enumerate(events):
        verb, _, target = event.action.text.partition(" ")
        if verb == "crash" and event.exit_code is None:
            yield Fault(verb, target, event.began_s, event.began_s)
        elif verb in FAULTS:
            repair = f"{REPAIR_OF[verb]} {target}"
            ends = (later.ended_s for later in events[index:] if later.action.text == repair)
            yield Fault(verb, target, event.began_s, next(ends, NEVER))
