"""Finds nodes and services that lack memory or disk space, and puts that above its symptoms."""

import datetime as dt
from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from common.model.alert import Consumer, Incident, Shortage, ShortageKind
from common.model.node import Node, NodeState
from common.model.remedy import OR, Remedy, Words, command, join_remedies, split_alternatives
from common.model.service import Service
from common.model.task import Task, TaskSpec, TaskState
from common.problem_order import SHORTAGES
from common.protocol.node_resources import ResourceReport
from common.protocol.problem import Problem
from common.protocol.shortages import Growth
from common.reason_codes import Reason
from common.volumes.service_kind import classify_service
from manager.diagnosis import machine_advice, ways_back
from manager.diagnosis.advice import (
    NAMES_MAX,
    REASONS_MAX,
    format_count,
    format_names,
    service_update_command,
)
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.failure_advice import delete_files_remedies, raised_limit, stop_first_remedy
from manager.diagnosis.node_problems import full_disk_warnings
from manager.history.shortage_texts import MIB, format_memory, grower_text, headline, victim_text
from manager.history.shortages import is_exhausted
from manager.orchestrator.tight_updates import KILLED_BESIDE, running_predecessor
from manager.queries.nodes import hostname_or_id
from manager.queries.visibility import stack_of_service
from manager.specs.outdated_tasks import is_task_outdated
from manager.specs.revisions import current_revision
from manager.store.view import View
from manager.verdicts import progress

ERROR_FOR = dt.timedelta(minutes=10)  # after the last kill; then it is a warning
WARNING_FOR = dt.timedelta(hours=1)
LOW_FOR = dt.timedelta(minutes=1)
FORECAST_FACTOR = 4  # growth is expected to go on at most so many times as long as it has lasted
FORECAST_MAX_S = 24 * 3600
_LIMIT_STEP = 16 * MIB
_LIMIT_SHARE = 0.6  # of what a task had when its node ran out of memory

_Event = tuple[Incident, Shortage]


def shortage_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    groups: dict[tuple[ShortageKind, str], list[_Event]] = {}
    for incident, shortage in _unresolved(view, now):
        is_own_limit = shortage.kind is ShortageKind.TASK_MEMORY
        subject = incident.subject if is_own_limit else incident.node_id
        groups.setdefault((shortage.kind, subject), []).append((incident, shortage))
    for (kind, id), events in groups.items():
        if kind is ShortageKind.TASK_MEMORY and (service := view.get(Service, id)):
            yield from _limit_problems(view, service, events, now)
        elif kind is not ShortageKind.TASK_MEMORY and (node := view.get(Node, id)):
            yield _node_problem(snapshot, node, events)
    for node_id, pressure in snapshot.pressure.items():
        node, resources = view.get(Node, node_id), snapshot.resources.get(node_id)
        if node is None or resources is None or node.status.state is not NodeState.READY:
            continue
        if pressure.low_since is not None and now - pressure.low_since >= LOW_FOR:
            yield _low_memory_problem(view, node, resources, pressure.low_since)
        yield from _leak_problems(view, node, resources, pressure.growth)


def _unresolved(view: View, now: dt.datetime) -> list[_Event]:
    """Return the recent kills whose culprit has not been changed since, the latest first."""
    events = []
    for incident in view.all(Incident):
        shortage = incident.shortage
        if shortage is None or shortage.kind is ShortageKind.DISK_RECLAIMED:
            continue
        if now - shortage.at < WARNING_FOR and not _is_culprit_changed(view, shortage):
            events.append((incident, shortage))
    return sorted(events, key=lambda event: (event[1].at, event[0].id), reverse=True)


def _is_culprit_changed(view: View, shortage: Shortage) -> bool:
    culprit = shortage.grower if shortage.kind is ShortageKind.NODE_MEMORY else shortage.victim
    service = _service_of(view, culprit)
    if culprit is None or service is None:
        return False
    changed_at = current_revision(service).at
    # The kills go on after a change, until the task from before it has been stopped.
    task = view.get(Task, culprit.task_id)
    is_replaced = (
        task is not None
        and is_task_outdated(service, task, view.get(Node, task.node_id))
        and not task.desired_state.to_run
    )
    return is_replaced or changed_at > shortage.at


def _service_of(view: View, consumer: Consumer | None) -> Service | None:
    return view.get(Service, consumer.service_id) if consumer else None


def _victim_reasons(events: Sequence[_Event], now: dt.datetime) -> list[str]:
    reasons = []
    for incident, shortage in events[: REASONS_MAX - 1]:
        minutes = int((now - shortage.at).total_seconds() // 60)
        ago = f"{format_count(minutes, 'minute')} ago" if minutes > 0 else "just now"
        when = f"{incident.count} times, last {ago}" if incident.count > 1 else ago
        reasons.append(f"{victim_text(shortage) or 'a process was killed'} ({when})")
    return list(dict.fromkeys(reasons))


def _limit_problems(
    view: View, service: Service, events: Sequence[_Event], now: dt.datetime
) -> Iterator[Problem]:
    if not (limit := _memory_limit(service.spec.task_template)):
        return
    node = view.get(Node, events[0][0].node_id)
    ways: list[Words] = [_see_logs(service)]
    if raised := raised_limit(limit, node):
        ways.insert(0, _set_limit("raise its limit", service, raised))
    elif node is not None:
        ways.append(_more_memory(node) + ", and then raise the limit")
    if not _has_raised_limit(service):  # going back would lower it again
        first_kill = min(incident.start for incident, _ in events)
        # No limit is sure to be enough.
        ways = [*ways_back.of_failed_change(view, service, first_kill), *ways]
    problem = Problem.for_service(
        service,
        f"ran out of memory at its limit of {format_memory(limit)}",
        join_remedies(OR, ways),
        _victim_reasons(events, now),
        "error" if now - events[0][1].at < ERROR_FOR else "warning",
    )
    yield replace(problem, reason_code=Reason.OUT_OF_MEMORY.value)


def _node_problem(snapshot: ClusterSnapshot, node: Node, events: Sequence[_Event]) -> Problem:
    view, now = snapshot.view, snapshot.now
    latest = events[0][1]
    # Whoever has started a build or a standalone container sees it fail, so that is no alarm.
    is_acute = any(
        now - shortage.at < ERROR_FOR and _service_of(view, shortage.victim)
        for _, shortage in events
    )
    cause = grower_text(latest)
    if latest.kind is ShortageKind.NODE_MEMORY:
        ways = _memory_remedies(view, node, latest.grower)
        reason = Reason.OUT_OF_MEMORY
        service = _service_of(view, latest.grower)
        if service and (old := _crowding_task(view, service, node)):
            # The new task has grown because it was starting, and a limit would kill it, too.
            cause = _two_copies_text(service, old, snapshot.resources.get(node.id))
            ways = [stop_first_remedy(service), _see_logs(service), _more_memory(node)]
    else:
        has_room = _has_disk_room(node, snapshot.resources.get(node.id))
        is_acute = is_acute and (not has_room or _is_down(view, latest.victim))
        ways = _disk_remedies(view, node, latest, has_room=has_room)
        reason = Reason.DISK_FULL
    return Problem(
        severity="error" if is_acute else "warning",
        kind="node",
        id=node.id,
        name=hostname_or_id(node),
        text=headline(latest),
        reasons=tuple(filter(None, (*_victim_reasons(events, now), cause))),
        remedy=join_remedies(OR, ways),
        reason_code=reason.value,
    )


def _crowding_task(view: View, service: Service, node: Node) -> Task | None:
    """Return an old task that still runs, while a new one has been killed beside it."""
    tasks = _tasks_on(view, service.id, node.id)
    new = (task for task in tasks if not is_task_outdated(service, task, node))
    return next(filter(None, (running_predecessor(task, tasks) for task in new)), None)


def _two_copies_text(service: Service, old: Task, resources: ResourceReport | None) -> str:
    text = f"{service.spec.name}: {KILLED_BESIDE}"
    for memory in resources.tasks if resources else ():
        if memory.task_id == old.id:
            return f"{text} and holds {format_memory(memory.used)}"
    return text


def _memory_remedies(view: View, node: Node, grower: Consumer | None) -> list[Words]:
    service = _service_of(view, grower)
    if grower is None or service is None:
        return [_more_memory(node), "see what uses it: " + command("top")]
    name = service.spec.name
    if classify_service(service).is_stateful:
        # A limit would only get it killed sooner.
        return [_more_memory(node), f"lower the caches or connections in the settings of {name}"]
    tasks = [task for task in _tasks_on(view, service.id, node.id) if task.desired_state.to_run]
    sharers = 1 if grower.task_id else max(len(tasks), 1)
    # The sizes include swap, but a limit counts only memory.
    now = min(grower.now, node.description.resources.memory_bytes or grower.now)
    limit = _fitting_limit(service, grower.before // sharers, now // sharers)
    ways: list[Words] = [_set_limit(f"limit {name}", service, limit)] if limit else []
    return [*ways, _see_logs(service), _more_memory(node)]


def _fitting_limit(service: Service, before: int, now: int) -> int:
    """Return a limit between what a task needed `before` and what was too much `now`, or 0."""
    resources = service.spec.task_template.resources
    reserved = resources.reservations.memory_bytes if resources and resources.reservations else 0
    wanted = max(int(_LIMIT_SHARE * now), before + before // 4, reserved)
    limit = -(-wanted // _LIMIT_STEP) * _LIMIT_STEP
    present = _memory_limit(service.spec.task_template) or now
    return limit if limit < min(now, present) else 0


def _is_down(view: View, victim: Consumer | None) -> bool:
    service = _service_of(view, victim)
    return service is not None and not progress.evaluate_service(view, service, None).is_ready


def _has_disk_room(node: Node, resources: ResourceReport | None) -> bool:
    """A node keeps its warning for as long as the runaway may not write."""
    return resources is not None and resources.disk_available > 0 and not full_disk_warnings(node)


def _disk_remedies(view: View, node: Node, shortage: Shortage, *, has_room: bool) -> list[Words]:
    larger = f"give {hostname_or_id(node)} a larger disk"
    usage = f"see on {hostname_or_id(node)} what takes the space: " + machine_advice.on_machine(
        hostname_or_id(node), command("system", "df", "--verbose")
    )
    if (service := _service_of(view, shortage.victim)) is None:
        return [usage, larger]
    name = service.spec.name
    ways = [] if has_room else delete_files_remedies(view, _tasks_on(view, service.id, node.id))
    ways.append(f"make {name} write less; " + _see_logs(service))
    if service.previous_spec is not None:
        ways.append("if its last change is the cause: " + command("service", "rollback", name))
    return [*ways, usage, larger]


def _low_memory_problem(
    view: View, node: Node, resources: ResourceReport, since: dt.datetime
) -> Problem:
    used = Counter[str]()
    for task in resources.tasks:
        if service := view.get(Service, task.service_id):
            used[service.spec.name] += task.used
    largest = [f"{name} {format_memory(size)}" for name, size in used.most_common(NAMES_MAX)]
    left = format_memory(resources.memory_available)
    reasons = [f"{left} of {format_memory(resources.memory_total)} are left for tasks"]
    if largest:
        reasons.append(f"the largest services there: {format_names(largest)}")
    return Problem(
        severity="error" if is_exhausted(resources) else "warning",
        kind="node",
        id=node.id,
        name=hostname_or_id(node),
        text="has hardly any memory left",
        since=since,
        reasons=tuple(reasons),
        remedy=_more_memory(node) + OR + "run less there; see: " + command("top"),
        reason_code=Reason.OUT_OF_MEMORY.value,
    )


def _leak_problems(
    view: View, node: Node, resources: ResourceReport, growing: Sequence[Growth]
) -> Iterator[Problem]:
    """Yield a warning for each service whose growth will soon exhaust its limit or the node."""
    running = [
        (growth, task)
        for growth in growing
        if (task := view.get(Task, growth.task_id)) and task.status.state is TaskState.RUNNING
    ]
    warned = set()
    for growth, task in running:
        service = view.get(Service, task.service_id)
        if service is None or service.id in warned:
            continue
        rate = sum(_rate(other) for other, peer in running if peer.service_id == service.id)
        left_s = resources.memory_available / rate
        end = f"{hostname_or_id(node)} runs out of memory"
        limit = _memory_limit(task.spec)
        if limit and (to_limit_s := (limit - growth.now) / _rate(growth)) < left_s:
            left_s = to_limit_s
            end = f"it reaches its limit of {format_memory(limit)}"
        if left_s <= min(FORECAST_FACTOR * growth.span_s, FORECAST_MAX_S):
            warned.add(service.id)
            yield _leak_problem(service, node, growth, f"{end} in about {_span(left_s)}")


def _leak_problem(service: Service, node: Node, growth: Growth, forecast: str) -> Problem:
    sizes = f"from {format_memory(growth.before)} to {format_memory(growth.now)}"
    grown = f"a task on {hostname_or_id(node)} grew {sizes} in {_span(growth.span_s)}"
    restart = "if it leaks, gain time with new tasks: " + service_update_command(service, "--force")
    remedy = restart + OR + "if it is a cache, limit its size in the program's settings"
    reasons = (grown, f"at this rate, {forecast}")
    problem = Problem.for_service(service, "its memory keeps growing", remedy, reasons, "warning")
    return replace(problem, reason_code=Reason.MEMORY_LEAK.value)


def _rate(growth: Growth) -> float:
    return (growth.now - growth.before) / growth.span_s


def _span(seconds: float) -> str:
    if seconds < 90 * 60:
        return format_count(max(round(seconds / 60), 1), "minute")
    return format_count(round(seconds / 3600), "hour")


def _memory_limit(spec: TaskSpec) -> int:
    return spec.resources.limits.memory_bytes if spec.resources and spec.resources.limits else 0


def _has_raised_limit(service: Service) -> bool:
    before = _memory_limit((service.previous_spec or service.spec).task_template)
    return 0 < before < _memory_limit(service.spec.task_template)


def _set_limit(action: str, service: Service, size: int) -> Words:
    value = f"{-(-size // MIB)}M"
    if stack_of_service(service.spec):  # the next deployment would undo the command
        action += " (to keep that, also set deploy.resources.limits.memory in its compose file)"
    return f"{action}: " + service_update_command(service, "--limit-memory", value)


def _see_logs(service: Service) -> Remedy:
    return "see what it was doing: " + command("service", "logs", "--tail", 50, service.spec.name)


def _more_memory(node: Node) -> str:
    return f"give {hostname_or_id(node)} more memory"


def _tasks_on(view: View, service_id: str, node_id: str) -> list[Task]:
    return [task for task in view.find(Task, service_id=service_id) if task.node_id == node_id]


def is_shortage_of(view: View, problem: Problem, service_id: str, now: dt.datetime) -> bool:
    """Whether `problem` is a shortage of the service, or of a node where it runs or has failed."""
    if problem.reason_code not in SHORTAGES:
        return False
    return problem.id == service_id or any(
        task.desired_state.to_run
        or (task.status.state is TaskState.FAILED and now - task.updated_at < ERROR_FOR)
        for task in _tasks_on(view, service_id, problem.id)
    )


def put_shortages_first(view: View, problems: Sequence[Problem], now: dt.datetime) -> list[Problem]:
    """Return sorted `problems` with the shortages on top. Their symptoms lose their guesses."""
    acute = [p for p in problems if p.severity == "error" and p.reason_code in SHORTAGES]
    # A rollback or update needs disk space, so a full disk comes first.
    acute.sort(key=lambda problem: problem.reason_code != Reason.DISK_FULL)
    others = []
    for problem in (other for other in problems if other not in acute):
        is_symptom = any(part.is_guess for part in problem.remedy_parts)
        cause = _likely_cause(view, problem.id, acute, now) if is_symptom else None
        others.append(_as_symptom(problem, cause) if cause else problem)
    return [*acute, *others]


def _likely_cause(
    view: View, service_id: str, shortages: Sequence[Problem], now: dt.datetime
) -> Problem | None:
    """Prefer the service's own limit to its node, and blame no disk for a kill."""
    causes = [cause for cause in shortages if is_shortage_of(view, cause, service_id, now)]
    if any(
        task.status.reason is Reason.OUT_OF_MEMORY and now - task.updated_at < ERROR_FOR
        for task in view.find(Task, service_id=service_id)
    ):
        causes = [cause for cause in causes if cause.reason_code == Reason.OUT_OF_MEMORY]
    return min(causes, key=lambda cause: cause.id != service_id, default=None)


def _as_symptom(problem: Problem, cause: Problem) -> Problem:
    ways = split_alternatives(Remedy(problem.remedy_parts))
    certain = [way for way in ways if not any(part.is_guess for part in way.parts)]
    first_way = split_alternatives(Remedy(cause.remedy_parts))[0]
    certain = [way for way in certain if way.parts != first_way.parts]
    return replace(
        problem,
        reasons=(f"probably because {cause.name} {cause.text}", *problem.reasons),
        remedy=join_remedies(OR, (first_way, *certain)),
        remedy_parts=(),
    )
