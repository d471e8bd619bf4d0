"""Finds problems in the cluster, with their start, their reasons and a remedy."""

import datetime as dt
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec

from common.model.base import Model
from common.model.node import Node, NodeState, Role
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import VolumeHome
from manager.api.manager_status import ManagerInfo
from manager.api.services import ServiceStatus, status_of
from manager.control.chunked import by_age
from manager.diagnosis import path_problems, volume_problems
from manager.diagnosis.remedies import remedy
from manager.history.timeline import TimelineEntry
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, has_exited, key_of
from manager.orchestrator.restart import may_restart
from manager.specs.local_volumes import has_local_data
from manager.store.view import View

REASONS_MAX = 5  # maximum number of reasons shown for one problem
_SEVERITIES = ("error", "warning")
_FAILED = (TaskState.FAILED, TaskState.REJECTED)


class Problem(Model, frozen=True, kw_only=True):
    """A problem in the cluster. `kind` says what it concerns: cluster, node or service."""

    severity: str  # error or warning
    kind: str
    id: str = msgspec.field(default_factory=str)
    name: str
    text: str
    since: dt.datetime | None = None
    reasons: tuple[str, ...] = msgspec.field(default_factory=lambda: ())
    # What the cluster has already done about the problem
    tried: str = msgspec.field(default_factory=str)
    remedy: str = msgspec.field(default_factory=str)


def all_problems(
    view: View, managers: Sequence[ManagerInfo], history: Iterable[TimelineEntry]
) -> list[Problem]:
    """Return the problems of the whole cluster, the worst first."""
    nodes = view.find(Node)
    found = [*manager_problems(managers, nodes), *between_nodes(view, nodes)]
    for node in nodes:
        found += node_problems(view, node)
    happened, names = list(history), names_of(nodes)
    down = {node.id for node in nodes if node.status.state is NodeState.DOWN}
    for service in view.find(Service):
        tasks = view.find(Task, service_id=service.id)
        status = status_of(service, tasks, down)
        found += service_problems(view, service, tasks, status, names, happened)
    return sorted(found, key=lambda problem: _SEVERITIES.index(problem.severity))


def manager_problems(managers: Sequence[ManagerInfo], nodes: Iterable[Node]) -> Iterator[Problem]:
    """Yield a problem if no manager leads, or if some managers with a vote are unreachable.

    Its severity is "error" if the cluster cannot be changed now, or could not be changed after the
    loss of one more manager.

    Only the leader knows which managers are reachable. So if `managers` comes from another manager,
    unreachable ones are not found.
    """
    voters = [one for one in managers if one.votes]
    names = names_of(nodes)
    lost = [
        names.get(one.node_id, one.node_id) for one in voters if one.reachability == "unreachable"
    ]
    quorum = len(voters) // 2 + 1
    if voters and not any(one.leader for one in managers):
        yield Problem(
            severity="error",
            kind="cluster",
            name="managers",
            text="there is no leader; nothing in the cluster can be changed",
            reasons=(f"a leader needs {quorum} of the {len(voters)} managers",),
            remedy="start the other managers. If they are lost for good, see what one of the "
            "remaining managers has: shoal swarm init --force-new-cluster --dry-run",
        )
        return
    if not lost:
        return
    spare = len(voters) - len(lost) - quorum
    effect = "" if spare > 0 else "; if one more is lost, nothing in the cluster can be changed"
    if spare < 0:
        effect = "; nothing in the cluster can be changed"
    yield Problem(
        severity="warning" if spare > 0 else "error",
        kind="cluster",
        name="managers",
        text=f"{len(voters) - len(lost)} of {len(voters)} managers can be reached{effect}",
        reasons=(f"no contact with {', '.join(lost)}",),
        remedy="repair them, or replace each: shoal node demote NODE, then promote another node",
    )


def between_nodes(view: View, nodes: Sequence[Node]) -> Iterator[Problem]:
    """Yield the problems of `path_problems.py`."""
    for severity, name, text, reasons, advice in path_problems.findings(view, nodes):
        yield Problem(
            severity=severity,
            kind="cluster",
            name=name,
            text=text,
            reasons=tuple(reasons),
            remedy=advice,
        )


def node_problems(view: View, node: Node) -> Iterator[Problem]:
    """Yield a problem if the node is down, or if it has reported warnings."""
    name = _name(node)
    demote = f"shoal node demote {name}; " if node.role is Role.MANAGER else ""
    if node.status.state is NodeState.DOWN:
        kept = sorted({home.volume for home in view.all(VolumeHome) if home.node_id == node.id})
        more = f" and {len(kept) - REASONS_MAX} more" if len(kept) > REASONS_MAX else ""
        volumes = f"it has the only files of {', '.join(kept[:REASONS_MAX])}{more}" if kept else ""
        yield Problem(
            severity="error",
            kind="node",
            id=node.id,
            name=name,
            text="is down",
            since=node.status.down_since or node.updated_at,
            reasons=tuple(filter(None, (node.status.message, volumes))),
            tried="its tasks run on other nodes, where the services allow that",
            remedy=f"on that machine, see: systemctl status shoald; journalctl -u shoald. If it is "
            f"gone for good: {demote}shoal node rm --force {name}",
        )
    elif node.description.warnings:
        yield Problem(
            severity="warning",
            kind="node",
            id=node.id,
            name=name,
            text="reports what does not work there",
            reasons=node.description.warnings[:REASONS_MAX],
            remedy="run on that machine: shoal check",
        )


def names_of(nodes: Iterable[Node]) -> dict[str, str]:
    """Return the names of nodes by their ids."""
    return {node.id: _name(node) for node in nodes}


def service_problems(
    view: View,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    nodes: Mapping[str, str],
    history: Sequence[TimelineEntry],
) -> Iterator[Problem]:
    """Yield a problem if an update or rollback is paused, or if too few tasks are running.

    Tasks that wait for their files, or run without them, are a problem of their own.

    Jobs need no running tasks. `nodes` are the names of all nodes, by their ids.
    """
    if service.pending_delete:
        return
    name, state = service.spec.name, service.update_status
    if state is not None and state.state in ("paused", "rollback_paused"):
        yield Problem(
            severity="error",
            kind="service",
            id=service.id,
            name=name,
            text=f"its {'update' if state.state == 'paused' else 'rollback'} is paused",
            since=state.started_at,
            reasons=(state.message,) if state.message else (),
            remedy=f"correct the cause and update again, or go back: shoal service rollback {name}",
        )
    explained = 0
    if has_local_data(service.spec.task_template):
        waiting: dict[volume_problems.Finding, dt.datetime] = {}
        for task in filter(_waits, tasks):
            if finding := volume_problems.waiting(view, service, task):
                waiting.setdefault(finding, task.created_at)
                explained += 1
        for finding, since in list(waiting.items())[:REASONS_MAX]:
            yield _of_volumes(service, finding, since)
        for finding in volume_problems.left_behind(view, service, tasks):
            yield _of_volumes(service, finding)
        if finding := volume_problems.without_backups(service):
            yield _of_volumes(service, finding)
    if not service.spec.mode.is_job and status.running_tasks + explained < status.desired_tasks:
        yield _too_few(service, tasks, nodes, status.running_tasks, status.desired_tasks, history)


def _of_volumes(
    service: Service, finding: volume_problems.Finding, since: dt.datetime | None = None
) -> Problem:
    return Problem(
        severity="error",
        kind="service",
        id=service.id,
        name=service.spec.name,
        text=finding.text,
        since=since,
        reasons=finding.reasons,
        remedy=finding.remedy,
    )


def _too_few(
    service: Service,
    tasks: Sequence[Task],
    nodes: Mapping[str, str],
    running: int,
    wanted: int,
    history: Sequence[TimelineEntry],
) -> Problem:
    """Return a problem that explains why fewer tasks run than the service should have."""
    name = service.spec.name
    waiting = [task for task in tasks if _waits(task)]
    reasons, main_error = _reasons(tasks, waiting, nodes)
    failures = [one for one in history if one.id == service.id and one.node_id]
    times = [one.first_at for one in failures] or [task.created_at for task in waiting]
    count = sum(one.count for one in failures)
    return Problem(
        severity="error" if running == 0 or main_error else "warning",
        kind="service",
        id=service.id,
        name=name,
        text=f"{running} of {_count(wanted, 'task')} run",
        since=min(times, default=None),
        reasons=tuple(reasons[:REASONS_MAX]),
        tried=f"{_count(count, 'failure')} in the last hour{_after_failures(service, tasks)}"
        if count
        else "",
        remedy=remedy(main_error, name)
        if main_error
        else f"wait a moment, or watch them: shoal service ps {name}",
    )


def _after_failures(service: Service, tasks: Iterable[Task]) -> str:
    """Return what follows the failures of `tasks`, as the end of a sentence."""
    slots = [slot for slot in TaskPlan(tasks).slots().values() if has_exited(slot.latest)]
    allowed = set()
    for slot in slots:
        last = slot.latest
        context = ServiceContext(service, lambda _: None, now=last.updated_at, new_id=str)
        allowed.add(may_restart(context, slot, last, last.updated_at))
    if False in allowed:
        return "; the restart policy allows no new task"
    return "; a new task is due" if allowed else ", each followed by a new task"


def _reasons(
    tasks: Sequence[Task], waiting: Sequence[Task], nodes: Mapping[str, str]
) -> tuple[list[str], str]:
    """Return the reasons why the tasks `waiting` do not run yet, and their most frequent error.

    If they have no error, return that of the last failed task that has no running successor, or "".
    """
    errors = Counter(task.status.err for task in waiting if task.status.err)
    if errors:
        reasons = [f"{error} ({_count(count, 'task')})" for error, count in errors.most_common()]
        return reasons, errors.most_common(1)[0][0]
    newest = {key_of(task): task for task in sorted(tasks, key=by_age) if not _waits(task)}
    failed = [task for task in newest.values() if task.status.state in _FAILED]
    if last := max(failed, key=lambda task: task.status.timestamp, default=None):
        place = nodes.get(last.node_id, "a removed node")
        error = last.status.err or last.status.message or "no reason was reported"
        return [f"the last task that failed, on {place}: {error}"], error
    states = Counter(task.status.state.value for task in waiting)
    return [f"{_count(count, 'task')} {state}" for state, count in states.items()], ""


def _waits(task: Task) -> bool:
    """Whether `task` should run, but does not run yet."""
    return task.desired_state.to_run and task.status.state < TaskState.RUNNING


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def _name(node: Node) -> str:
    return node.description.hostname or node.id
