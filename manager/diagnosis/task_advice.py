"""Finds the step at which the tasks of a service are held up, and returns the advice for it.

The steps are: dependencies, addresses, a node, the end of the earlier task and of the restart
delay, the pull, and the health check.
"""

import datetime as dt
import shlex
from collections import Counter, deque
from collections.abc import Iterator, Sequence

from common.health import health_rules
from common.model import extension_labels, route_label
from common.model.extension_labels import STACK
from common.model.network import Network
from common.model.node import Node, NodeState
from common.model.remedy import OR, Words, command, guess, join_remedies
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import START_OVERDUE, Reason
from manager.control.chunked_iteration import by_age
from manager.diagnosis import failure_advice, placement_advice, ways_back
from manager.diagnosis.advice import (
    Advice,
    format_count,
    format_names,
    scale_down_remedies,
    service_update_command,
    start_node_remedy,
)
from manager.diagnosis.placement_analyzer import PlacementAnalyzer
from manager.diagnosis.sidecar_advice import unplaced_sidecar
from manager.diagnosis.volume_change_problems import stalled_change_remedy
from manager.orchestrator import dependencies, unavailable_nodes
from manager.orchestrator.reconcile_state import (
    ServiceContext,
    TaskPlan,
    has_completed,
    has_exited,
    slot_key,
)
from manager.orchestrator.restart import has_exhausted_restarts, stop_timeout
from manager.queries.nodes import hostname_or_id
from manager.specs import defaults, extensions
from manager.specs.backup_job_names import restore_job_name
from manager.specs.extensions import Dependency
from manager.specs.local_volumes import effective_template, has_local_data
from manager.specs.long_running_services import must_keep_running
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.view import View
from manager.verdicts.task_waits import stopping_predecessor
from manager.volume_operations import change_types

CHAIN_MAX = 50  # maximum number of services through which dependencies are followed
LONG_DELAY = dt.timedelta(seconds=30)  # a shorter restart delay is not worth a command
_LISTEN = (
    f"let the program listen at 0.0.0.0, and name its port in the label {extension_labels.ROUTE}",
    "if it needs more time to start, give the service a health check",
)


def is_waiting_to_run(task: Task) -> bool:
    """Whether `task` should run, but does not run yet."""
    return task.desired_state.to_run and task.status.state < TaskState.RUNNING


def explain_missing_tasks(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Advice:
    """Return why `tasks`, which are all tasks of `service`, do not all run, and what to do."""
    found = [*_causes(survey, service, tasks)]
    found = [cause for cause in found if not cause.passes] or found
    if not found:
        return Advice((), (_watch(service),), passes=True)
    reasons = dict.fromkeys(reason for cause in found for reason in cause.reasons)
    return Advice(tuple(reasons), found[0].ways, found[0].passes)


def _causes(survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]) -> Iterator[Advice]:
    view = survey.view
    waiting = [task for task in tasks if is_waiting_to_run(task)]
    held: dict[tuple[object, ...], list[Task]] = {}
    for task in waiting:
        if task.status.err and not task.status.state.has_node:
            step = task.status.state, bool(task.waits_for), task.spec_version, task.status.err
            held.setdefault(step, []).append(task)
    for group in sorted(held.values(), key=len, reverse=True)[:2]:
        found = _before_node(survey, service, group)
        said = f"{group[0].status.err} ({format_count(len(group), 'task')})"
        yield Advice((said, *found.reasons), found.ways, found.passes)
    yield from _on_lost_nodes(view, service, tasks)
    if (ended := last_exited_task(view, service, tasks)) is not None:
        yield explain_task_exit(view, service, tasks, ended)
    if stuck := [t for t in tasks if t.desired_state.to_run and _is_never_healthy(t)]:
        yield _explain_never_healthy(service, stuck)
    if closed := [task for task in waiting if task.status.reason is Reason.NOT_LISTENING]:
        said = f"{closed[0].status.plain_error} ({format_count(len(closed), 'task')})"
        if sidecar := unplaced_sidecar(view, service):
            way = f"fix {sidecar} first; see: " + command("why", sidecar)
            yield Advice((said, f"its sidecar {sidecar} does not run"), (way,))
        else:
            yield Advice((said,), tuple(map(guess, _LISTEN)))
    if failing := [task for task in waiting if task.status.reason is Reason.BAD_RESPONSE]:
        said = f"{failing[0].status.plain_error} ({format_count(len(failing), 'task')})"
        yield Advice((said,), ("see its log: " + command("service", "logs", service.spec.name),))
    coming = [task for task in waiting if task.status.state.has_node or not task.status.err]
    if coming:
        steps = Counter(_step(view, task) for task in coming)
        reasons = (f"{format_count(count, 'task')} {step}" for step, count in steps.most_common())
        yield Advice(tuple(reasons), (_watch(service),), passes=True)


def _before_node(survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]) -> Advice:
    task, move = tasks[0], service.volume_move
    if move is not None and task.status.reason is Reason.VOLUME_MOVING:
        if move.error:
            return Advice((), (stalled_change_remedy(survey.view, change_types.from_stored(move)),))
        follow = command("volume", "wait", move.volume_names[0])
        return Advice(
            (), ("wait: the tasks start when the volume is ready; see: " + follow,), passes=True
        )
    if task.waits_for:
        return explain_dependencies(survey, service)
    if task.status.state is TaskState.NEW:
        return _without_addresses(survey.view, service, tasks)
    return placement_advice.explain_unscheduled(survey, service, tasks)


def explain_dependencies(survey: PlacementAnalyzer, service: Service) -> Advice:
    """Return the advice for a service whose tasks or update wait for other services."""
    settings = extensions.parse_stored(service.spec)
    if (
        settings.backup_of
        and settings.before_backup
        and not dependencies.has_backup_hook_succeeded(service)
    ):
        if service.prepared_run is None or not service.prepared_run.error:
            return Advice((), ("wait: the backup starts when the command has ended",), passes=True)
        return Advice((), (f"correct the command --backup-before of service {settings.backup_of}",))
    unmet = dict(survey.ask_once(_list_unmet, service))
    kept = ",".join(f"{d.name}:{d.condition}" for d in settings.depends_on if d not in unmet)
    without = "do not wait for it: " + service_update_command(service, "--depends-on", kept)
    if any(dep.is_owner for dep in unmet):  # a sidecar cannot do without its owner
        name = service.spec.name
        without = f"do without {name}: " + command("service", "scale", f"{name}=0")
    if missing := format_names(
        shlex.quote(dep.name) for dep, found in unmet.items() if found is None
    ):
        return Advice((), (f"create the service {missing}", without))
    for owner in (found for dep, found in unmet.items() if dep.is_owner and found):
        reasons = (f"it uses the network of {owner.spec.name}, which does not run",)
        if owner.stopped_at is not None:
            start = command("stack", "start", owner.spec.labels[STACK], settings.network_of)
            return Advice(reasons, ("start that: " + start,))
        if not defaults.replicas(owner.spec):
            scale = command("service", "scale", f"{owner.spec.name}=1")
            return Advice(reasons, ("start that: " + scale,))
    queue, seen = deque(filter(None, unmet.values())), {service.id}
    while queue and len(seen) <= CHAIN_MAX:
        other = queue.popleft()
        if other.id in seen:
            continue
        seen.add(other.id)
        if other.stopped_at is not None:
            start = command("stack", "start", other.spec.labels[STACK], other.spec.name)
            return Advice((f"{other.spec.name} is stopped",), ("start that: " + start,))
        further = [found for _, found in survey.ask_once(_list_unmet, other)]
        if None in further or survey.ask_once(_is_stuck, other):
            name = other.spec.name
            way = f"fix {name} first; see: " + command("why", name)
            # Without its migration, new code would run against the old data.
            is_needed = any(dep.condition == "completed" for dep in unmet)
            ways = (way,) if is_needed else (way, without)
            return Advice((f"{name} will not become ready by itself",), ways)
        if survey.ask_once(_is_slow_to_start, other):
            name = other.spec.name
            way = f"wait if {name} is still at work; see: " + command("why", name)
            return Advice((f"{name} is not healthy yet, and takes longer than expected",), (way,))
        queue += filter(None, further)
    names = format_names(found.spec.name for found in unmet.values() if found is not None)
    return Advice((), (f"wait until {names or 'the other service'} is ready",), passes=True)


def _is_never_healthy(task: Task) -> bool:
    return task.status.reason is Reason.NEVER_HEALTHY


def _list_unmet(view: View, service: Service) -> list[tuple[Dependency, Service | None]]:
    return list(dependencies.find_unmet(view, service))


def _is_slow_to_start(view: View, service: Service) -> bool:
    tasks = view.find(Task, service_id=service.id)
    return any(is_waiting_to_run(task) and _is_never_healthy(task) for task in tasks)


def _explain_never_healthy(service: Service, tasks: Sequence[Task]) -> Advice:
    said = f"{tasks[0].status.err} ({format_count(len(tasks), 'task')})"
    logs = command("service", "logs", "--tail", 50, service.spec.name)
    wait = "if it is still at work, wait, since a change of the service stops it; see: " + logs
    return Advice((said,), (wait, *map(guess, health_rules.compose_remedies(tasks[0]))))


def explain_failing_check(service: Service, task: Task) -> Advice:
    """Return the advice for a stateful task that gets time to become healthy again."""
    logs = command("service", "logs", "--tail", 50, service.spec.name)
    replace_now = service_update_command(service, "--force")
    ways = "see whether it recovers: " + logs, guess("if it hangs, replace it now: " + replace_now)
    return Advice((task.status.err,), ways)


def _is_stuck(view: View, service: Service) -> bool:
    """Whether `service` has no task left, or tasks that fail, do not listen, or have no place."""
    tasks = view.find(Task, service_id=service.id)
    is_coming = service.volume_move or extensions.parse_stored(service.spec).schedule
    if not is_coming and all(
        not task.desired_state.to_run or task.status.state.has_ended for task in tasks
    ):
        return True
    return last_exited_task(view, service, tasks) is not None or any(
        task.status.reason in START_OVERDUE or not task.status.state.has_node
        for task in tasks
        if is_waiting_to_run(task) and task.status.err and not task.waits_for
    )


def _without_addresses(view: View, service: Service, tasks: Sequence[Task]) -> Advice:
    """Return the advice for tasks to which the allocator cannot give addresses or ports."""
    task = tasks[0]
    attachments = task.spec.networks or service.spec.networks
    networks = [
        (attachment, network)
        for attachment in attachments
        if (network := view.get(Network, attachment.target))
    ]
    for attachment, network in networks:
        name = network.spec.name
        if network.allocation_error or task.status.blocking_resource == name:
            new = f"{name}-2"
            aliases = "".join(f",alias={alias}" for alias in attachment.aliases)
            added = f"name={new}{aliases}" if aliases else new
            steps = (
                command("network", "create", "--driver", "overlay", *_flags_of(network), new),
                service_update_command(service, "--network-rm", name, "--network-add", added),
            )
            way = "move it, and the services that it talks to, to a new network: " + join_remedies(
                "; ", steps
            )
            if network.allocation_error:
                return Advice((), (f"remove the network that is in the way of {name}", way))
            return Advice((), (way, *scale_down_remedies(service, len(tasks))))
    ports = service.spec.endpoint_spec.ports if service.spec.endpoint_spec is not None else ()
    used = {
        (port.protocol, port.published_port)
        for other in (view.all(Service) if ports else ())
        if other.id != service.id
        for port in other.endpoint.ports
    }
    for port in ports:
        if port.publish_mode != "host" and (port.protocol, port.published_port) in used:
            target = f"{port.target_port}/{port.protocol}"
            change = service_update_command(
                service, "--publish-rm", target, "--publish-add", target
            )
            return Advice((), ("let the cluster choose a free port: " + change,))
    return Advice((), ("free what is named, or change the service's networks or ports",))


def _flags_of(network: Network) -> list[str]:
    """Return the flags that create a network like `network`, but without its subnets."""
    spec = network.spec
    wanted = {
        "--internal": spec.internal,
        "--attachable": spec.attachable,
        "--ipv6": spec.enable_ipv6,
    }
    flags = [flag for flag, is_on in wanted.items() if is_on]
    return [*flags, "--opt", "encrypted"] if spec.is_encrypted else flags


def _on_lost_nodes(view: View, service: Service, tasks: Sequence[Task]) -> Iterator[Advice]:
    """Yield the advice for tasks that stay on a node that is down, for their `loss_grace`."""
    ids = {t.node_id for t in tasks if t.desired_state.to_run and t.status.state.on_node}
    ids |= {node.id for node in unavailable_nodes.held_by_loss_grace(view, service).values()}
    nodes = (view.get(Node, id) for id in sorted(ids))
    if down := [n for n in nodes if n is not None and n.status.state is NodeState.DOWN]:
        ways = [start_node_remedy(down[0])]
        if service.spec.mode.replicated and not has_local_data(effective_template(service)):
            ways.append(
                "replace them without waiting: "
                + service_update_command(service, "--loss-grace", "0s")
            )
        names = format_names(map(hostname_or_id, down))
        yield Advice((f"it has tasks on a node that is down: {names}",), tuple(ways))


def last_exited_task(view: View, service: Service, tasks: Sequence[Task]) -> Task | None:
    """Return the last task that ended by itself, and that no task has followed that ran.

    If the service has been changed since, and a new task is on its way, the end does not count.
    Failures come first, because an end with exit code 0 may be intended.
    """
    newest = {
        slot_key(task): task for task in sorted(tasks, key=by_age) if not is_waiting_to_run(task)
    }
    coming = {slot_key(task) for task in tasks if is_waiting_to_run(task)}
    run = service.job_status.job_iteration if service.job_status is not None else None
    ended = [
        task
        for key, task in newest.items()
        if has_exited(task) and not has_completed(task) and task.job_iteration == run
        if task.desired_state is not TaskState.REMOVE
        if key not in coming or not is_task_outdated(service, task, view.get(Node, task.node_id))
    ]
    failed = [task for task in ended if task.status.state is not TaskState.COMPLETE]
    return max(failed or ended, key=lambda task: task.status.timestamp, default=None)


def restart_remedy(service: Service) -> Words:
    """Return how to start a service or job that has given up."""
    of = extensions.parse_stored(service.spec).backup_of
    if of and service.spec.name == restore_job_name(of):  # by itself, it would replace no volume
        remove = command("service", "rm", service.spec.name)
        return (
            f"if the cause is gone, repeat the restore of {of}" + OR + "leave it at that: " + remove
        )
    return "if the cause is gone, start it again: " + service_update_command(service, "--force")


def explain_task_exit(view: View, service: Service, tasks: Sequence[Task], ended: Task) -> Advice:
    """Return the advice for the task `ended`, and for the restart that follows it, or does not."""
    node = view.get(Node, ended.node_id)
    place = hostname_or_id(node) if node is not None else "a removed node"
    is_done = ended.status.state is TaskState.COMPLETE
    error = ended.status.plain_error or ended.status.message or "no reason was reported"
    reasons = [
        f"the last task ended with exit code 0, on {place}"
        if is_done
        else f"the last task that failed, on {place}: {error}"
    ]
    ways = failure_advice.failure_remedies(service, ended, node)
    slot = TaskPlan(task for task in tasks if slot_key(task) == slot_key(ended)).slots()[
        slot_key(ended)
    ]
    context = ServiceContext(
        service, lambda id: view.get(Node, id), now=ended.updated_at, new_id=str
    )
    again = service_update_command(service, "--force")
    delays = [
        t.start_after - t.created_at for t in slot.active if t.start_after and is_waiting_to_run(t)
    ]
    if has_exhausted_restarts(context, slot):
        if is_done and must_keep_running(service):
            always = service_update_command(service, "--restart-condition", "any", "--force")
            return Advice(tuple(reasons), ("start it now, and whenever it ends: " + always,))
        if is_done:  # as its restart policy wants it
            return Advice(tuple(reasons), ("to run it again: " + again,), passes=True)
        ways += (restart_remedy(service),)
    elif delays and delays[0] >= LONG_DELAY and slot.latest_task.desired_state is TaskState.READY:
        reasons.append(f"the next task waits for the restart delay of {_seconds(delays[0])}")
        ways += ("if the cause is gone, start it now: " + again,)
    return Advice(tuple(reasons), (*ways, *ways_back.of_finished_update(view, service, ended)))


def _step(view: View, task: Task) -> str:
    """Return what a task that is on its way does now, as the end of a sentence."""
    state, node = task.status.state, view.get(Node, task.node_id)
    if node is None or not state.has_node:
        return state.value
    where = f"on {hostname_or_id(node)}"
    if task.status.reason is Reason.VOLUME_IN_USE:
        return f"{where}: {task.status.err}"
    if state is TaskState.PREPARING:
        return f"preparing {where}: the image is pulled, and the container created"
    if task.status.reason in (Reason.AWAITING_RESPONSE, Reason.BAD_RESPONSE):
        return f"starting {where}: it counts as running when it answers with a status below 500"
    if task.status.reason is Reason.AWAITING_PORT:
        routed = route_label.target_ports(task.service_annotations.labels)
        ports = format_names(map(str, sorted(routed or task.awaited_ports)))
        return f"starting {where}: it counts as running when its program listens at port {ports}"
    if state is TaskState.STARTING:
        return f"starting {where}: it counts as running when its health check has passed"
    if state is TaskState.READY and (old := stopping_predecessor(view, task)):
        return f"ready {where}: the earlier task stops first, within {_seconds(stop_timeout(old))}"
    return f"{state.value} {where}"


def _watch(service: Service) -> Words:
    return "wait a moment, or watch them: " + command("service", "ps", service.spec.name)


def _seconds(time: dt.timedelta) -> str:
    return f"{time.total_seconds():.0f} s"
