"""Calculates how a change would affect the tasks of the cluster. Nothing is changed.

docs/reference/services.md, "Dry runs", describes such dry runs for users.
"""

import asyncio
import contextvars
import random
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.ids import IdGenerator
from common.model.base import Model
from common.model.caller_context import acting_as
from common.model.node import Availability, Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import CopyState
from manager.control.chunked_iteration import by_age
from manager.dry_run.simulation import Simulation
from manager.orchestrator import dependencies, tight_updates
from manager.orchestrator.reconcile_state import SlotKey, should_run, slot_key
from manager.queries import group_majority, plain_paths
from manager.routes import protection_warnings
from manager.scheduler.resource_reports import ResourceReports
from manager.specs import defaults
from manager.specs.local_volumes import HOME, has_local_data, may_be_cache, task_volumes
from manager.specs.long_running_services import must_keep_running
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.change import Event
from manager.store.store import Store, Tx, View
from manager.volume_rules import consumers, records, sharing

ACTIONS = ("create", "replace", "move", "stop", "wait")
Warnings = Callable[[View, Service], Iterable[str]]


class SlotChange(Model, frozen=True, kw_only=True):
    """A planned change of one slot of a service.

    `action` is one of: create (the slot had no task on a node), replace (on the same node), move
    (to another node), stop, or wait (the task has no node yet; `reason` says why). `from_node` and
    `to_node` are hostnames, or ids if there is no hostname, or "" if there is no node.
    """

    action: str
    service: str
    slot: int = msgspec.field(default_factory=int)  # 0 for global services
    from_node: str = msgspec.field(default_factory=str)
    to_node: str = msgspec.field(default_factory=str)
    reason: str = ""
    reason_code: str = ""  # of a task that waits
    leaves_volumes: tuple[str, ...] = ()  # local volumes whose files the new task will not have


class DryRunPlan(Model, frozen=True, kw_only=True):
    """The result of a dry run. `counts` maps each action to its number of steps."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    steps: tuple[SlotChange, ...]
    counts: dict[str, int]
    warnings: tuple[str, ...] = ()  # those that the real change would give


class Planner:
    """Calculates dry runs, one at a time."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        warnings: Warnings = lambda *_: (),
        reports: ResourceReports | None = None,
    ) -> None:
        """`warnings` returns what a real change says of a service."""
        self._warnings = warnings
        self._reports = reports or ResourceReports()
        self._store = store
        self._clock = clock
        self._alone = asyncio.Lock()

    async def plan(
        self, change: Callable[[Tx], object], warnings: Warnings | None = None
    ) -> DryRunPlan:
        """Return the effect of the transaction `change` on tasks, if all tasks start successfully.

        `warnings` replaces the planner's own function for that.
        Raises the errors of `change`, and Unavailable if the calculation takes too long.
        """
        stop = threading.Event()
        async with self._alone:
            with acting_as(None):  # the tasks of all stacks take room on the nodes
                view = self._store.view()
            loop, run = asyncio.get_running_loop(), contextvars.copy_context().run
            warn = warnings or self._warnings
            reports = self._reports.copy()
            work = loop.run_in_executor(
                None, run, self._calculate, view, reports, change, stop, warn
            )
            try:
                return await asyncio.shield(work)
            finally:
                # If the caller was cancelled, the thread still runs. It has to end before the next
                # dry run begins.
                stop.set()
                await asyncio.wait([work])

    def _calculate(
        self,
        view: View,
        reports: ResourceReports,
        change: Callable[[Tx], object],
        stop: threading.Event,
        warn: Warnings,
    ) -> DryRunPlan:
        ids = IdGenerator(random.Random(view.version))
        simulation = Simulation(
            view=view, ids=ids, now=self._clock.now(), stop=stop, reports=reports
        )
        written = simulation.preview_change(lambda tx: self._store.run_authorized(change, tx))
        # First start the tasks that already wait for a node: `change` does not cause their start.
        simulation.run()
        before = simulation.view
        simulation.services.clear()
        simulation.apply_change(lambda tx: _repeat(tx, written))
        changed = _changed(before, simulation.view)
        shown = self._store.visible_view
        wanted = shown(simulation.view)
        services = list(filter(None, (wanted.get(Service, id) for id in changed)))
        warnings = list(dict.fromkeys(text for one in services for text in warn(wanted, one)))
        warnings += protection_warnings.warnings(shown(before), wanted, services)
        warnings += plain_paths.warnings(wanted, services)
        simulation.speed_up_updates(changed)
        # A drain stops a service's last running replica only after its other replicas have
        # started. No real node starts them here, so the plan would leave the service out.
        simulation.finish_starts({service.id for service, _ in _on_drained_nodes(before, written)})
        simulation.run()
        plan = diff_tasks(shown(before), shown(simulation.view), {*simulation.services, *changed})
        warnings += _unfinished_jobs(shown(simulation.view), written)
        warnings += _held_members(shown(simulation.view), written)
        warnings += _avoidable_gaps(shown(before), written)
        return replace(plan, warnings=tuple(warnings))


def diff_tasks(before: View, after: View, service_ids: Iterable[str]) -> DryRunPlan:
    """Return how the tasks of these services differ between two states of the cluster."""
    steps: list[SlotChange] = []
    for id in service_ids:
        old, new = _filled(before, id), {**_completed(before, after, id), **_filled(after, id)}
        made = (_step(before, after, old.get(key), new.get(key)) for key in {**old, **new})
        steps += [step for step in made if step is not None]
    steps.sort(key=lambda step: (step.service, step.slot, step.to_node, step.from_node))
    counts = Counter(step.action for step in steps)
    return DryRunPlan(steps=tuple(steps), counts={name: counts[name] for name in ACTIONS})


def _unfinished_jobs(view: View, written: Iterable[Event]) -> list[str]:
    """Name the jobs that keep running on a node that the change drains."""
    found = {
        f"{service.spec.name} stays on {_host(view, task)} until its run has ended"
        for service, task in _on_drained_nodes(view, written)
        if dependencies.runs_to_completion(view, service)
    }
    return sorted(found)


def _held_members(view: View, written: Iterable[Event]) -> list[str]:
    """Return a warning for each replica that a drain cannot stop yet, to keep its quorum."""
    node_ids = {task.node_id for _, task in _on_drained_nodes(view, written)}
    return [text for id in sorted(node_ids) for text in group_majority.drain_waits(view, id)]


def _avoidable_gaps(view: View, written: Iterable[Event]) -> list[str]:
    """Name the servers that a drain interrupts only for their order, which may be a default."""
    found = {
        f"{service.spec.name} stops before it starts on another node, because its update order is "
        "stop-first; if it may run twice, choose start-first"
        for service, task in _on_drained_nodes(view, written)
        if (config := service.spec.update_config) is not None and config.order == "stop-first"
        if task.slot and defaults.replicas(service.spec) == 1 and must_keep_running(service)
        if (container := task.spec.container_spec) is not None
        if all(mount.read_only or not mount.source for mount in container.mounts)
    }
    return sorted(found)


def _on_drained_nodes(view: View, written: Iterable[Event]) -> list[tuple[Service, Task]]:
    return [
        (service, task)
        for event in written
        if isinstance(node := event.object, Node) and node.spec.availability is Availability.DRAIN
        for task in view.find(Task, node_id=node.id)
        if should_run(task) and task.status.state.on_node
        if (service := view.get(Service, task.service_id)) is not None
    ]


def _changed(before: View, after: View) -> list[str]:
    return [
        service.id
        for service in after.find(Service)
        if (old := before.get(Service, service.id)) is None or old.spec != service.spec
    ]


def _repeat(tx: Tx, events: Iterable[Event]) -> None:
    """Apply the changes in `events`, which an earlier transaction made, to the current state."""
    for event in events:
        if event.action == "remove":
            tx.delete(type(event.object), event.object.id)
        else:
            tx.put(event.object)


def _filled(view: View, service_id: str) -> Mapping[SlotKey, Task]:
    """Return, for each slot, the newest task that should run or has completed."""
    tasks = sorted(view.find(Task, service_id=service_id), key=by_age)
    return {slot_key(task): task for task in tasks if should_run(task)}


def _completed(before: View, after: View, service_id: str) -> Mapping[SlotKey, Task]:
    """Return the new tasks that have run to their end, by slot."""
    tasks = after.find(Task, service_id=service_id)
    done = (task for task in tasks if task.status.state is TaskState.COMPLETE)
    return {slot_key(task): task for task in done if before.get(Task, task.id) is None}


def _held_back(view: View, task: Task) -> SlotChange | None:
    """Return the step for a task that stays only because the update of its service waits."""
    service = view.get(Service, task.service_id)
    if service is None or service.spec.mode.is_job or not task.status.state.on_node:
        return None
    if not is_task_outdated(service, task, view.get(Node, task.node_id)):
        return None
    why = dependencies.wait_reasons(view, service).update
    return _made("wait", task, _host(view, task), "", f"its update {why}") if why else None


def _step(before: View, after: View, old: Task | None, new: Task | None) -> SlotChange | None:
    if new is None:
        if old is None or old.status.state.has_ended:
            return None  # there was no task to stop
        return _made("stop", old, _host(before, old), "")
    placed = new.status.state.has_node
    runs = old is not None and old.status.state.on_node
    if old is not None and old.id == new.id and (runs or not placed or _ended(old)):
        return _held_back(after, new)
    here, there = _host(before, old) if old is not None and runs else "", _host(after, new)
    if not placed:
        waits = f"it waits for service {new.waits_for}" if new.waits_for else "it is not placed"
        step = _made("wait", new, here, "", new.status.err or waits)
        return msgspec.structs.replace(step, reason_code=new.status.reason.value)
    if old is None or not runs:
        return _with_volumes(before, after, None, new, _made("create", new, "", there))
    action = "replace" if old.node_id == new.node_id else "move"
    if new.stops_first and action == "replace":
        return _made(action, new, here, there, tight_updates.STOPS_FIRST)
    return _with_volumes(before, after, old, new, _made(action, new, here, there))


def _with_volumes(
    before: View, after: View, old: Task | None, new: Task, step: SlotChange
) -> SlotChange:
    """Return `step` with a warning if `new` lacks the files of its volumes, or shares them."""
    service = after.get(Service, new.service_id)
    if service is None or not has_local_data(new.spec):
        return step
    names = [v.name for v in task_volumes(service, new.slot, new.spec) if v.is_plain]
    kept = [
        name
        for name in names
        if old is not None and consumers.task_mounts_volume(service, old, name)
    ]
    left = dict.fromkeys(kept, step.from_node) if step.action == "move" else {}
    # Redis may write its first dump only when it stops, and never returns to an older one.
    is_cache = may_be_cache(service.spec) and sharing.service_policy(after, service) != HOME
    dumps = {volume.name for volume in service.anonymous_volumes if is_cache}
    older = []
    for name in sharing.pinned_volumes(after, service, new.slot, new.spec):
        if name not in dumps or records.get(before, name).home == new.node_id:
            left.pop(name, None)
        was = {copy.node_id for copy in records.get(before, name).copies_in_state(CopyState.LEFT)}
        for copy in records.get(after, name).copies_in_state(CopyState.LEFT):
            if copy.node_id not in was:
                left[name] = copy.hostname
        if new.node_id in was and name not in dumps:
            older.append(name)
    reasons = []
    if left:
        places = ", ".join(f"volume {name} stays on {node}" for name, node in left.items())
        reasons.append(f"starts without its files: {places}")
    if older and step.action == "move":
        reasons.append(f"returns to the older files of {', '.join(older)} on {step.to_node}")
    if reasons:
        return replace(step, reason="; it ".join(reasons), leaves_volumes=tuple(left))
    if step.action == "replace" and (shared := sharing.shared_during_update(after, service)):
        return replace(step, reason=f"start-first: old and new task both use volume {shared[0]}")
    return step


def _ended(task: Task) -> bool:
    return task.status.state.has_ended


def _made(action: str, task: Task, here: str, there: str, reason: str = "") -> SlotChange:
    return SlotChange(
        action=action,
        service=task.service_annotations.name,
        slot=task.slot,
        from_node=here,
        to_node=there,
        reason=reason,
    )


def _host(view: View, task: Task) -> str:
    node = view.get(Node, task.node_id) if task.node_id else None
    return (node.description.hostname if node is not None else "") or task.node_id
