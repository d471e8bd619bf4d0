"""Finds services that lack tasks, whose update is stuck, or whose files are in danger."""

import datetime as dt
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from common.model.node import Node, NodeState
from common.model.remedy import command
from common.model.service import Service
from common.model.stack_run import is_one_off_run
from common.model.task import Task, TaskState
from common.problem_order import sort_causes_first
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.api.services import ServiceStatus, count_service_tasks
from manager.diagnosis import job_problems, outage_timing, update_advice, volume_problems
from manager.diagnosis.advice import REASONS_MAX, format_count, format_names
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.placement_advice import explain_no_eligible_node
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.diagnosis.task_advice import (
    explain_failing_check,
    explain_missing_tasks,
    is_waiting_to_run,
)
from manager.history.timeline import TimelineEntry
from manager.orchestrator import dependencies, rebalance
from manager.orchestrator.global_services import accepts_new_task
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    TaskPlan,
    has_exited,
    node_is_down,
    node_is_drained,
)
from manager.orchestrator.restart import may_restart
from manager.queries import ephemeral_data, group_majority
from manager.queries.group_majority import GroupState, Presence
from manager.queries.nodes import hostname_or_id, placement_blocker, unique_name_or_id
from manager.specs import constraint, extensions
from manager.specs.local_volumes import effective_template, has_local_data
from manager.specs.long_running_services import must_keep_running
from manager.specs.outdated_tasks import constraints
from manager.specs.replication_groups import Member
from manager.store.view import View
from manager.verdicts import progress
from manager.volume_rules import data_risks, homes, member_volumes, sharing

MAX_CLOCK_SKEW = dt.timedelta(
    seconds=5
)  # tasks have the times of nodes, events those of the leader


def service_problems(snapshot: ClusterSnapshot) -> list[Problem]:
    view, survey, found = (
        snapshot.view,
        PlacementAnalyzer(snapshot.view, snapshot.resources),
        list[Problem](),
    )
    down = {node.id for node in snapshot.nodes if node.status.state is NodeState.DOWN}
    for service in snapshot.focus or view.derive(_services_to_check):
        tasks = view.find(Task, service_id=service.id)
        status = count_service_tasks(service, tasks, down)
        found += check_service(survey, service, tasks, status, snapshot.history)
        found += update_advice.held_scaling_problems(snapshot, service)
    return sort_problems(found)


def _services_to_check(view: View) -> list[Service]:
    """Return all services but those that get no problem until the store changes."""
    survey = PlacementAnalyzer(view)
    down = {node.id for node in view.all(Node) if node.status.state is NodeState.DOWN}

    def is_sound(service: Service) -> bool:
        tasks = view.find(Task, service_id=service.id)
        status = count_service_tasks(service, tasks, down)
        if not _is_settled(service, tasks, status):
            return False
        return next(check_service(survey, service, tasks, status, ()), None) is None

    return [service for service in view.find(Service) if not is_sound(service)]


def _is_settled(service: Service, tasks: Sequence[Task], status: ServiceStatus) -> bool:
    """Whether the problems of `service` depend on no time, history or report of a node."""
    if service.spec.mode.replicated is None or rebalance.has_unfinished_update(service):
        return False
    places = [task.node_id for task in tasks if task.desired_state.to_run]
    if not len(places) == status.running_tasks == status.desired_tasks:
        return False
    # For replicas on one node, the warning depends on the free resources of the others.
    return len(places) < 2 or len(set(places)) > 1


def sort_problems(problems: Sequence[Problem]) -> list[Problem]:
    """Return errors before warnings, and each cause before the services that wait for it."""
    return sort_causes_first(problems, lambda one: (one.severity, one.name, one.waits_for))


def with_task_errors(view: View, problem: Problem) -> Problem:
    """List the errors of tasks that `problem` quotes, so that a client can show each only once."""
    if problem.kind != "service":
        return problem
    errors = view.derive(_task_errors, problem.id)
    text = "\n".join(problem.reasons)
    return replace(problem, task_errors=tuple(sorted(error for error in errors if error in text)))


def _task_errors(view: View, service_id: str) -> set[str]:
    return {task.status.plain_error for task in view.find(Task, service_id=service_id)} - {""}


def check_service(
    survey: PlacementAnalyzer,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Iterator[Problem]:
    """Yield a problem if an update or rollback is paused or stuck, or if too few tasks are running.

    Tasks that wait for their files, or run without them, are a problem of their own. Jobs need no
    running tasks; `job_problems.py` has their problems.
    """
    # The client of a run hears of its problems.
    if service.pending_delete or is_one_off_run(service):
        return
    if service.stopped_at is not None:  # `stopped_stacks.py` has one entry for its stack
        return
    for problem in _of_service(survey, service, tasks, status, history):
        unmet = dependencies.find_unmet(survey.view, service)
        names = tuple(other.spec.name for _, other in unmet if other is not None)
        nodes = problem.nodes or _troubled_nodes(survey.view, service, tasks)
        yield replace(problem, waits_for=names, nodes=nodes)


def _troubled_nodes(view: View, service: Service, tasks: Sequence[Task]) -> tuple[str, ...]:
    """Return the nodes at which a replica that does not run is waiting, or has last failed."""
    ids: set[str] = set()
    for slot in TaskPlan(tasks).slots().values():
        last = slot.latest_task
        if last.status.is_up and not node_is_down(view.get(Node, last.node_id)):
            continue
        ids.update(task.node_id for task in slot.tasks[-2:] if task.node_id)
        if not last.node_id:
            ids.update(at.node_id for at in homes.locate_all(view, service, last.slot, last.spec))
    return tuple(sorted(ids - {""}))


def _of_service(
    survey: PlacementAnalyzer,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Iterator[Problem]:
    view, state = survey.view, service.update_status
    if state is not None and state.state in ("paused", "rollback_paused"):
        text = f"its {'update' if state.state == 'paused' else 'rollback'} is paused"
        advice = update_advice.explain_paused_update(survey, service, tasks)
        yield advice.to_problem(service, text, _paused_at(service, state.message, tasks))
    if failing := [task for task in tasks if _fails_check(task)]:
        text = f"{format_count(len(failing), 'task')} unhealthy"
        advice = explain_failing_check(service, failing[0])
        yield advice.to_problem(service, text, failing[0].status.timestamp)
    yield from update_advice.node_wait_problems(service)
    group = group_majority.read_state(view, service)
    if group is not None:
        yield from _lost_majority(group, service)
        yield from _majority_on_one_node(view, group, service)
        yield from update_advice.group_wait_problems(view, service, tasks)
    explained = 0  # number of tasks that wait for their volumes
    if has_local_data(effective_template(service)):
        waiting: dict[Problem, dt.datetime] = {}
        for task in filter(is_waiting_to_run, tasks):
            if problem := volume_problems.check_waiting_task(view, service, task):
                waiting.setdefault(problem, task.created_at)
                explained += 1
        for problem, since in islice(waiting.items(), REASONS_MAX):
            yield _as_lost_member(group, replace(problem, since=since))
        yield from islice(data_risks.find_volume_hazards(view, service), REASONS_MAX)
        if problem := volume_problems.check_backup_coverage(service):
            yield problem
    if problem := volume_problems.check_backup_job(view, service):
        yield problem
    yield from ephemeral_data.task_data_loss_risks(service, tasks)
    if service.spec.mode.global_ is not None and status.desired_tasks:
        desired = status.desired_tasks + _count_abandoned_nodes(view, service, tasks)
        status = replace(status, desired_tasks=desired)
    running, wanted = status.running_tasks, status.desired_tasks
    if service.spec.mode.is_job:
        yield from job_problems.check_job(survey, service, tasks, explained)
    elif running + explained < wanted:
        problem = _missing_tasks_problem(survey, service, tasks, status, history)
        if group is not None and _lacks_only_nodes(group, service):
            problem = _as_lost_member(group, problem)
        # The verdict excuses replicas whose node is away, and commands that are meant to end.
        is_ready = progress.evaluate_service(view, service, None).is_ready
        yield replace(problem, severity="warning") if is_ready else problem
    elif not wanted and service.spec.mode.global_ is not None:
        if not (advice := explain_no_eligible_node(survey, service)).passes:
            severity = "error" if must_keep_running(service) else "warning"
            yield advice.to_problem(service, "runs on no node", severity=severity)
        elif not (advice := explain_missing_tasks(survey, service, tasks)).passes:
            yield advice.to_problem(service, "runs on no node")
    elif (
        state
        and not explained
        and (stuck := update_advice.explain_stuck_update(survey, service, tasks))
    ):
        what = "rollback" if state.state == "rollback_started" else "update"
        yield stuck.to_problem(service, f"its {what} waits", state.started_at)
    elif crowded := _replicas_on_one_node(survey, service, tasks):
        places = {task.node_id for task in tasks if task.desired_state is TaskState.RUNNING}
        yield replace(crowded, nodes=tuple(places))


def _paused_at(service: Service, message: str, tasks: Sequence[Task]) -> dt.datetime:
    """The pause has written the service, but so has any scaling since."""
    # matches text: only the message says which task has paused the update
    closed = (t.updated_at for t in tasks if t.id in message and not t.desired_state.to_run)
    return min([service.updated_at, *closed])


def _lost_majority(state: GroupState, service: Service) -> Iterator[Problem]:
    """Yield an error if the group lacks a majority, and members of `service` are to blame."""
    group = state.group
    missing = [other.member for other in state.members if other.presence is Presence.MISSING]
    if group.size < 2 or group.size - len(missing) >= group.majority:
        return
    if any(member.service.id == service.id for member in missing):
        names = format_names(member.name for member in missing)
        reason = f"it needs {group.majority} of its {group.size} members, and lacks {names}"
        remedy = "bring these members back; for their state, see: " + command(
            "service", "ps", service.spec.name
        )
        yield Problem.for_service(service, f"group {group.name} has no majority", remedy, (reason,))


def _majority_on_one_node(view: View, state: GroupState, service: Service) -> Iterator[Problem]:
    """Yield a warning if the group depends on one node, although another one has no member.

    `node recover` leads to this in a small cluster, and a member with a volume never moves itself.
    """
    group = state.group
    members: dict[str, list[Member]] = {}
    for other in state.members:
        if other.presence is not Presence.UP:
            return
        task = next(task for task in other.tasks if task.status.is_up and task.desired_state.to_run)
        members.setdefault(task.node_id, []).append(other.member)
    if group.size < 3 or not members:
        return
    node_id = max(members, key=lambda id: len(members[id]))
    last = members[node_id][-1]
    if group.size - len(members[node_id]) >= group.majority or last.service.id != service.id:
        return
    spec = service.spec.task_template
    unused = [node.id for node in view.all(Node) if node.id not in members]
    free = [id for id in unused if not placement_blocker(view, id, spec)]
    volumes = [
        volume.name
        for replicated in member_volumes.of_group(view, group)
        for volume in replicated.volumes
        if volume.member.name == last.name
    ]
    if free and volumes:
        name = unique_name_or_id(view, node_id)
        text = f"group {group.name} loses its majority if {name} fails"
        reason = f"{name} has {len(members[node_id])} of its {group.size} members"
        move = command("volume", "move", volumes[0], unique_name_or_id(view, min(free)))
        yield Problem.for_service(service, text, "move a member: " + move, (reason,), "warning")


def _as_lost_member(state: GroupState | None, problem: Problem) -> Problem:
    """Return `problem` as a warning that alerts report, if the service's group still works."""
    if state is None or not state.has_majority:
        return problem
    group = state.group
    reason = f"group {group.name} works with {len(state.serving())} of its {group.size} members"
    return replace(
        problem,
        severity="warning",
        reasons=(reason, *problem.reasons),
        reason_code=Reason.MEMBER_LOST.value,
        caused_by="",  # a summary would list the service as waiting, although it works
        volumes=(),
    )


def _lacks_only_nodes(state: GroupState, service: Service) -> bool:
    """Whether the members of `service` that do not serve have all lost their nodes."""
    last_nodes = [
        next((task.node_id for task in reversed(other.tasks) if task.node_id), "")
        for other in state.members
        if other.member.service.id == service.id and other.presence is not Presence.UP
    ]
    return bool(last_nodes) and all(id and node_is_drained(state.node(id)) for id in last_nodes)


def _fails_check(task: Task) -> bool:
    return task.desired_state.to_run and task.status.reason is Reason.FAILING_CHECK


def _count_abandoned_nodes(view: View, service: Service, tasks: Sequence[Task]) -> int:
    """Count the nodes whose failed task of a global service is not replaced.

    As in Docker, the service's status leaves them out of the desired tasks.
    """
    return sum(
        accepts_new_task(service.spec, node)
        for slot in TaskPlan(tasks).slots().values()
        if not slot.active and has_exited(slot.latest_task)
        if slot.latest_task.status.state is not TaskState.COMPLETE or must_keep_running(service)
        if (node := view.get(Node, slot.latest_task.node_id)) is not None
    )


def _missing_tasks_problem(
    survey: PlacementAnalyzer,
    service: Service,
    tasks: Sequence[Task],
    status: ServiceStatus,
    history: Sequence[TimelineEntry],
) -> Problem:
    """Return a problem that explains why fewer tasks run than the service should have."""
    failures = [one for one in history if one.id == service.id and one.node_id]
    since = outage_timing.outage_start(survey.view, service, tasks, failures)
    text = f"{status.running_tasks} of {format_count(status.desired_tasks, 'task')} running"
    found = explain_missing_tasks(survey, service, tasks).to_problem(service, text, since)
    found = _with_awaited(survey.view, found, tasks)
    count = sum(one.count for one in failures)
    if not count or (
        since is not None and all(one.at < since - MAX_CLOCK_SKEW for one in failures)
    ):
        return found  # earlier failures have nothing to do with this problem
    tried = f"{format_count(count, 'failure')} in the last hour{_after_failures(service, tasks)}"
    return replace(found, tried=tried)


def _with_awaited(view: View, problem: Problem, tasks: Sequence[Task]) -> Problem:
    """Note it if the tasks wait for other services, or for the only node that they may use."""
    waiting = list(filter(is_waiting_to_run, tasks))
    if not waiting:
        return problem
    if all(task.status.reason is Reason.DEPENDENCY for task in waiting):
        return replace(problem, reason_code=Reason.DEPENDENCY.value)
    # Few nodes are down, so most clusters need no search among all nodes.
    rules = constraints(waiting[-1].spec)
    earlier = filter(None, (view.get(Node, task.node_id) for task in tasks))
    if not rules or not any(map(node_is_down, earlier)):
        return problem
    fitting = [node for node in view.all(Node) if constraint.are_satisfied(rules, node)]
    if len(fitting) == 1 and node_is_down(fitting[0]):
        return replace(problem, caused_by=fitting[0].id, reason_code=Reason.NODE_DOWN.value)
    return problem


def _after_failures(service: Service, tasks: Iterable[Task]) -> str:
    """Return what follows the failures of `tasks`, as the end of a sentence."""
    slots = [slot for slot in TaskPlan(tasks).slots().values() if has_exited(slot.latest_task)]
    allowed = set()
    for slot in slots:
        last = slot.latest_task
        context = ServiceContext(service, lambda _: None, now=last.updated_at, new_id=str)
        allowed.add(may_restart(context, slot, last, last.updated_at))
    if False in allowed:
        return "; the restart policy allows no new task"
    return "; a new task is due" if allowed else ", each followed by a new task"


def _replicas_on_one_node(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Problem | None:
    """Return a warning if all replicas share a node, and one could move."""
    view = survey.view
    places = [task.node_id for task in tasks if task.desired_state is TaskState.RUNNING]
    if (
        len(places) < 2
        or len(set(places)) > 1
        or survey.is_work_limit_reached
        or rebalance.has_unfinished_update(service)
    ):
        return None
    needs_force = not rebalance.is_movable(service)
    if (needs_force and not _may_force(service)) or sharing.is_pinned_to_home(view, service):
        return None
    node = view.get(Node, places[0])
    if node is None or not survey.can_rebalance(rebalance.movable_tasks(view, service)):
        return None
    way = "spread them" + ", if the other nodes have the files that it mounts" * needs_force
    spread = command("service", "rebalance", *["--force"] * needs_force, service.spec.name)
    reason = "if that node fails, the service is down until new tasks have started"
    text = f"all its replicas run on {hostname_or_id(node)}"
    return Problem.for_service(service, text, f"{way}: " + spread, (reason,), "warning")


def _may_force(service: Service) -> bool:
    """Whether only read-only mounts keep the service's tasks from moving."""
    settings, spec = (
        extensions.parse_stored(service.spec),
        service.spec.task_template.container_spec,
    )
    writes = spec is not None and any(not m.read_only and m.type != "tmpfs" for m in spec.mounts)
    return not (writes or settings.pack or settings.rebalance is False)
