"""Finds problems in the cluster, with their start, their reasons and a remedy."""

import datetime as dt
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

import msgspec

from common.model.base import Model
from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Part, Words, command, parts_of
from common.model.service import Service
from common.model.stack_run import is_run
from common.model.task import Task, TaskState
from common.problem_order import causes_first
from common.reasons import Reason
from manager.api.manager_status import ManagerInfo
from manager.api.services import ServiceStatus, status_of
from manager.diagnosis import (
    job_advice,
    label_advice,
    outage,
    path_problems,
    redundancy,
    update_advice,
    volume_problems,
)
from manager.diagnosis.advice import Advice, counted, listed, start
from manager.diagnosis.placement_advice import nowhere
from manager.diagnosis.survey import Survey
from manager.diagnosis.task_advice import advice_for, waits
from manager.history.timeline import TimelineEntry
from manager.orchestrator import dependencies
from manager.orchestrator.global_services import takes_new
from manager.orchestrator.reconcile_state import ServiceContext, TaskPlan, has_exited
from manager.orchestrator.restart import may_restart
from manager.queries.nodes import successor, to_type
from manager.specs import unnamed_volumes
from manager.specs.local_volumes import has_local_data
from manager.specs.servers import is_server
from manager.store.view import View
from manager.verdicts import progress
from manager.volume_rules import hazards, homes

REASONS_MAX = 5  # maximum number of reasons shown for one problem
CLOCKS_APART = dt.timedelta(seconds=5)  # tasks have the times of nodes, events those of the leader
_HOMES = command("volume", "homes")
_KEEP = "do not remove it before its files are rescued or restored; see: " + _HOMES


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
    # A `Remedy` becomes prose here. Clients find its commands only in `remedy_parts`.
    remedy: Words = msgspec.field(default_factory=str)
    remedy_parts: tuple[Part, ...] = ()
    waits_for: tuple[str, ...] = ()  # names of the services for which this service waits
    reason_code: str = ""  # only where a decision depends on it

    def __post_init__(self) -> None:
        if not self.remedy_parts:
            msgspec.structs.force_setattr(self, "remedy_parts", parts_of(self.remedy))
            msgspec.structs.force_setattr(self, "remedy", str(self.remedy))


def all_problems(
    view: View,
    managers: Sequence[ManagerInfo],
    history: Iterable[TimelineEntry],
    only: Service | None = None,
) -> list[Problem]:
    """Return the problems of the cluster, the worst first. `only` leaves out other services."""
    nodes = view.find(Node)
    found = [*manager_problems(managers, nodes), *between_nodes(view, nodes)]
    for node in nodes:
        found += node_problems(view, node)
    happened, survey = list(history), Survey(view)
    down = {node.id for node in nodes if node.status.state is NodeState.DOWN}
    for service in view.find(Service) if only is None else [only]:
        tasks = view.find(Task, service_id=service.id)
        status = status_of(service, tasks, down)
        found += service_problems(survey, service, tasks, status, happened)
    return in_order(found)


def in_order(problems: Sequence[Problem]) -> list[Problem]:
    """Return errors before warnings, and each cause before the services that wait for it."""
    return causes_first(problems, lambda one: (one.severity, one.name, one.waits_for))


def manager_problems(managers: Sequence[ManagerInfo], nodes: Iterable[Node]) -> Iterator[Problem]:
    """Yield a problem if no manager leads, some with a vote are unreachable, or they are too few.

    Its severity is "error" if the cluster cannot be changed now, or could not be changed after the
    loss of one more manager.

    Only the leader knows which managers are reachable. So if `managers` comes from another manager,
    unreachable ones are not found.
    """
    voters = [one for one in managers if one.votes]
    known = list(nodes)
    names = names_of(known)
    lost_ids = [one.node_id for one in voters if one.reachability == "unreachable"]
    lost = [names.get(id, id) for id in lost_ids]
    quorum = len(voters) // 2 + 1
    if voters and not any(one.leader for one in managers):
        # Without a leader, a manager cannot report its pause. But it has warned before.
        full = [_name(node) for node in known if node.role is Role.MANAGER and _of_full_disk(node)]
        free = f"free space on {listed(full)}, whose disk was full" + OR if full else ""
        yield Problem(
            severity="error",
            kind="cluster",
            name="managers",
            text="there is no leader; nothing in the cluster can be changed",
            reasons=(f"a leader needs {quorum} of the {len(voters)} managers",),
            remedy=free
            + "start the other managers. If they are permanently lost, see what one of the "
            "remaining managers has: "
            + command("swarm", "init", "--force-new-cluster", "--dry-run"),
        )
        return
    if not lost:
        if found := redundancy.too_few_managers(len(managers), known):
            text, advice = found
            yield Problem(
                severity="warning",
                kind="cluster",
                name="managers",
                text=text,
                reasons=advice.reasons,
                remedy=advice.remedy,
            )
        return
    spare = len(voters) - len(lost) - quorum
    effect = "" if spare > 0 else "; if one more is lost, nothing in the cluster can be changed"
    if spare < 0:
        effect = "; nothing in the cluster can be changed"
    full = [_name(node) for node in known if _name(node) in lost and _is_paused(node)]
    hung = [names.get(one.node_id, one.node_id) for one in voters if one.disk_hangs]
    silent = [name for name in lost if name not in (*full, *hung)]
    reasons = [f"{name} has no space for its Raft log" for name in full]
    ways = [f"free space on {listed(full)}"] if full else []
    if hung:
        reasons += (f"{name} answers, but its disk hangs or is too slow" for name in hung)
        ways.append(f"check the disk and the kernel's log of {listed(hung)}")
    if silent:
        reasons.append(f"no contact with {', '.join(silent)}")
        ways.append(f"start {listed(silent)}")
    counts = Counter(names.values())  # a machine that has joined again has two entries
    typed = [name if counts[name] < 2 else id for id, name in zip(lost_ids, lost, strict=True)]
    yield Problem(
        severity="warning" if spare > 0 else "error",
        kind="cluster",
        name="managers",
        text=f"{len(voters) - len(lost)} of {len(voters)} managers can be reached{effect}",
        reasons=tuple(reasons),
        remedy=", and ".join(ways)
        + OR
        + "promote other nodes in their place, after: "
        + command("node", "demote", *typed),
    )


def _of_full_disk(node: Node) -> list[str]:
    """Return the node's warnings that say that its disk is full."""
    return node.description.warnings_of(Reason.DISK_FULL, Reason.MANAGER_PAUSED)


def _is_paused(node: Node) -> bool:
    """Whether the node runs, but its manager waits for space on the disk."""
    is_paused = bool(node.description.warnings_of(Reason.MANAGER_PAUSED))
    return is_paused and node.status.state is not NodeState.DOWN


def between_nodes(view: View, nodes: Sequence[Node]) -> Iterator[Problem]:
    """Yield host names that ready nodes share, and the problems of `path_problems.py`."""
    names = Counter(_name(node) for node in nodes if node.status.state is NodeState.READY)
    for name in sorted(name for name, count in names.items() if count > 1):
        yield Problem(
            severity="warning",
            kind="cluster",
            name="host names",
            text=f"{names[name]} nodes are called {name}, so commands need their ids",
            remedy="give each machine a host name of its own, and restart shoald there",
        )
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
    """Yield a problem if the node is down, has reported warnings, or has mistyped labels."""
    name = _name(node)
    full = _of_full_disk(node)
    others = [one for one in node.description.warnings if one not in full]
    if found := label_advice.slips_of(view, node):
        yield Problem(
            severity="warning",
            kind="node",
            id=node.id,
            name=name,
            text="has a label that looks mistyped",
            reasons=tuple(slip.text for slip in found[:REASONS_MAX]),
            remedy=label_advice.correction(view, node, found),
        )
    if node.status.state is NodeState.DOWN:
        kept = listed(homes.only_on(view, node), REASONS_MAX)
        volumes = f"it has the only files of {kept}" if kept else ""
        again = successor(view, node.id, name)
        if not kept and again is not None and again.status.addr == node.status.addr:
            yield Problem(
                severity="warning",
                kind="node",
                id=node.id,
                name=name,
                text="has joined again, and its earlier entry is left",
                since=node.status.down_since or node.updated_at,
                remedy=_removal(view, node),
            )
            return
        yield Problem(
            severity="error",
            kind="node",
            id=node.id,
            name=name,
            text="is down",
            since=node.status.down_since or node.updated_at,
            reasons=(
                *filter(None, (node.status.message, volumes)),
                *(f"its last warning: {one}" for one in (*full, *others)[:REASONS_MAX]),
            ),
            tried="its tasks move to other nodes, as soon as their services allow that",
            remedy=start(node)
            + ". If it is permanently gone: "
            + (_KEEP if kept else _removal(view, node)),
        )
        return
    if full:
        yield Problem(
            severity="error",
            kind="node",
            id=node.id,
            name=name,
            text="has a full disk",
            reason_code=Reason.DISK_FULL.value,
            reasons=tuple(full[:REASONS_MAX]),
            remedy="free space on that machine; nothing has to be restarted. To see what uses it, "
            "run there: " + command("system", "df", "--verbose"),
        )
    if others:
        warnings = tuple(others[:REASONS_MAX])
        has_copy = bool(node.description.warnings_of(Reason.NODE_CLONED))
        yield Problem(
            severity="warning",
            kind="node",
            id=node.id,
            name=name,
            text="has a copy" if has_copy else "reports what does not work there",
            reasons=warnings,
            remedy=f"run on the copy, not on {node.status.addr}: "
            + command("swarm", "leave", "--force")
            if has_copy
            else "run on that machine: " + command("check"),
        )


def _removal(view: View, node: Node) -> Words:
    name = to_type(view, node.id)
    demote = command("node", "demote", name) + "; " if node.role is Role.MANAGER else ""
    return demote + command("node", "rm", "--force", name)


def names_of(nodes: Iterable[Node]) -> dict[str, str]:
    """Return the names of nodes by their ids."""
    return {node.id: _name(node) for node in nodes}


def service_problems(
    survey: Survey,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Iterator[Problem]:
    """Yield a problem if an update or rollback is paused or stuck, or if too few tasks are running.

    Tasks that wait for their files, or run without them, are a problem of their own. Jobs need no
    running tasks; `job_advice.py` has their problems.
    """
    if service.pending_delete or is_run(service):  # the client of a run hears of its problems
        return
    for problem in _of_service(survey, service, tasks, status, history):
        unmet = dependencies.unmet(survey.view, service)
        names = tuple(other.spec.name for _, other in unmet if other is not None)
        yield msgspec.structs.replace(problem, waits_for=names)


def _of_service(
    survey: Survey,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Iterator[Problem]:
    view, state = survey.view, service.update_status
    if state is not None and state.state in ("paused", "rollback_paused"):
        text = f"its {'update' if state.state == 'paused' else 'rollback'} is paused"
        yield _advised(
            service, text, update_advice.paused(survey, service, tasks), state.started_at
        )
    explained = 0
    if has_local_data(service.spec.task_template):
        waiting: dict[hazards.Finding, dt.datetime] = {}
        for task in filter(waits, tasks):
            if finding := volume_problems.waiting(view, service, task):
                waiting.setdefault(finding, task.created_at)
                explained += 1
        for finding, since in list(waiting.items())[:REASONS_MAX]:
            yield _of_volumes(service, finding, since)
        for finding in islice(hazards.lasting(view, service), REASONS_MAX):
            yield _of_volumes(service, finding)
        if finding := volume_problems.without_backups(service):
            yield _of_volumes(service, finding)
    if finding := volume_problems.without_backup_job(view, service):
        yield _of_volumes(service, finding)
    for loss in unnamed_volumes.of_tasks(service.spec, tasks):
        yield _advised(service, loss.text, Advice((loss.reason,), (loss.remedy,)), None, "warning")
    if service.spec.mode.global_ is not None and status.desired_tasks:
        desired = status.desired_tasks + _abandoned(view, service, tasks)
        status = msgspec.structs.replace(status, desired_tasks=desired)
    running, wanted = status.running_tasks, status.desired_tasks
    if service.spec.mode.is_job:
        for found in job_advice.findings(survey, service, tasks, explained):
            yield _advised(service, *found)
    elif running + explained < wanted:
        problem = _too_few(survey, service, tasks, status, history)
        # The judge excuses replicas whose node is away, and commands that are meant to end.
        is_ready = progress.of_service(view, service, None).is_ready
        yield msgspec.structs.replace(problem, severity="warning") if is_ready else problem
    elif not wanted and service.spec.mode.global_ is not None:
        if not (advice := nowhere(survey, service)).passes:
            severity = "error" if is_server(service) else "warning"
            yield _advised(service, "runs on no node", advice, severity=severity)
        elif not (advice := advice_for(survey, service, tasks)).passes:
            yield _advised(service, "runs on no node", advice)
    elif state and not explained and (stuck := update_advice.stuck(survey, service, tasks)):
        what = "rollback" if state.state == "rollback_started" else "update"
        yield _advised(service, f"its {what} waits", stuck, state.started_at)
    elif crowded := redundancy.replicas_on_one_node(survey, service, tasks):
        yield _advised(service, *crowded, severity="warning")


def _abandoned(view: View, service: Service, tasks: Sequence[Task]) -> int:
    """Count the nodes whose failed task of a global service is not replaced.

    As in Docker, the service's status leaves them out of the desired tasks.
    """
    return sum(
        takes_new(service.spec, node)
        for slot in TaskPlan(tasks).slots().values()
        if not slot.active and has_exited(slot.latest)
        if slot.latest.status.state is not TaskState.COMPLETE or is_server(service)
        if (node := view.get(Node, slot.latest.node_id)) is not None
    )


def _advised(
    service: Service,
    text: str,
    advice: Advice,
    since: dt.datetime | None = None,
    severity: str = "error",
) -> Problem:
    return Problem(
        severity="warning" if advice.passes else severity,
        kind="service",
        id=service.id,
        name=service.spec.name,
        text=text,
        since=since,
        reasons=advice.reasons[:REASONS_MAX],
        remedy=advice.remedy,
    )


def _of_volumes(
    service: Service, finding: hazards.Finding, since: dt.datetime | None = None
) -> Problem:
    return Problem(
        severity=finding.severity,
        kind="service",
        id=service.id,
        name=service.spec.name,
        text=finding.text,
        since=since,
        reasons=finding.reasons,
        remedy=finding.remedy,
    )


def _too_few(
    survey: Survey,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Problem:
    """Return a problem that explains why fewer tasks run than the service should have."""
    failures = [one for one in history if one.id == service.id and one.node_id]
    since = outage.start(survey.view, service, tasks, failures)
    text = f"{status.running_tasks} of {counted(status.desired_tasks, 'task')} running"
    found = _advised(service, text, advice_for(survey, service, tasks), since)
    count = sum(one.count for one in failures)
    if not count or (since is not None and all(one.at < since - CLOCKS_APART for one in failures)):
        return found  # earlier failures have nothing to do with this problem
    tried = f"{counted(count, 'failure')} in the last hour{_after_failures(service, tasks)}"
    return msgspec.structs.replace(found, tried=tried)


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


def _name(node: Node) -> str:
    return node.description.hostname or node.id
