"""Explains why tasks have no node: what the nodes that come closest lack, and how to mend that."""

import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence

from common.model.caller_context import non_admin_caller
from common.model.node import Availability, Node, NodeState
from common.model.remedy import (
    Remedy,
    Words,
    command,
    join_remedies,
    split_alternatives,
)
from common.model.service import Service
from common.model.task import Task, TaskState, TaskStatus
from common.model.volume import is_bind_record_name
from common.reason_codes import WAITS_FOR_ROOM, Reason
from manager.diagnosis import (
    cluster_volume_advice,
    constraint_advice,
    machine_advice,
    resource_advice,
    sidecar_advice,
    volume_problems,
)
from manager.diagnosis.advice import (
    Advice,
    combine_advice,
    format_names,
    scale_down_remedies,
    service_update_command,
    start_node_remedy,
)
from manager.diagnosis.placement_analyzer import NodeRejection, PlacementAnalyzer, PlacementFailure
from manager.orchestrator.reconcile_state import slot_key
from manager.orchestrator.tight_updates import STOPS_FIRST
from manager.orchestrator.update import is_in_progress, is_start_first
from manager.queries.nodes import (
    constraints_allow,
    hostname_or_id,
    placement_blocker,
    replacement_node,
    unique_name_or_id,
    unmet_constraints,
    was_ever_placed,
)
from manager.scheduler.filters import FilterKind, NodeFilter
from manager.scheduler.task_resources import required_resources
from manager.scheduler.unreached_nodes import uses_overlay
from manager.specs import extensions
from manager.specs.local_volumes import has_local_data
from manager.store.view import View
from manager.volume_rules import homes

GROUPS_MAX = 2  # advice is given for so many groups of nodes that lack the same


def explain_unscheduled(
    survey: PlacementAnalyzer, service: Service, tasks: Sequence[Task]
) -> Advice:
    """Return the advice for `tasks`, which have the same spec and wait for the scheduler."""
    view, task = survey.view, tasks[0]
    if survey.is_work_limit_reached:
        return Advice((), ("see what the nodes lack: " + command("why", service.spec.name),))
    if task.id and (problem := volume_problems.check_waiting_task(view, service, task)):
        return Advice(problem.reasons, split_alternatives(Remedy(problem.remedy_parts)))
    beside = sidecar_advice.owner_node(view, task)
    if beside and (advice := sidecar_advice.explain_separation(view, service, task, beside)):
        return advice
    located = homes.locate_all(view, service, task.slot, task.spec)
    home = next((location for location in located if location.node_id), None)
    if (
        home is not None
        and is_bind_record_name(home.volume)
        and not constraints_allow(view, home.node_id, task.spec)
    ):
        home = None
    files_on = view.get(Node, home.node_id) if home else _node_with_files(view, task)
    among = [t.node_id for t in tasks if t.node_id] or ([files_on.id] if files_on else [])
    refusals = survey.evaluate_nodes(task, [beside.id] if beside else among)
    # Nobody can start a node whose machine has joined again.
    present = [r for r in refusals if not replacement_node(view, r.node.id, hostname_or_id(r.node))]
    refusals = present or refusals
    own = _blocked_by_own_task(survey, service, task)
    if not (own and own.passes) and _is_cause_hidden(task, refusals):
        reason = "tasks outside of your stacks may have what it needs"
        return Advice((reason,), ("ask an admin to run: " + command("why", service.spec.name),))
    if own:
        return own
    if not refusals:
        return Advice(("the cluster has no node for it",), ("add a node",))
    refusals = [refusal for refusal in refusals if refusal.failed or not task.node_id]
    fitting = [refusal.node for refusal in refusals if not refusal.failed]
    if fitting and uses_overlay(task) and all(node.is_unreached for node in fitting):
        names = format_names(map(hostname_or_id, fitting))
        return Advice(
            (f"there is room on {names}, but overlay traffic has never got there",),
            ("see what blocks it: " + command("why"),),
        )
    if not refusals or not refusals[0].failed:
        return Advice((), ("wait: a node can take it now",), passes=True)
    # If some node meets the constraints, it is not they that have to change.
    refusals = [r for r in refusals if r.distance_from_fit[0] == refusals[0].distance_from_fit[0]]
    groups: dict[object, list[NodeRejection]] = {}
    for refusal in refusals:
        state = refusal.node.status.state, refusal.node.spec.availability
        groups.setdefault((state, *map(id, refusal.failed)), []).append(refusal)
    found = []
    for group in itertools.islice(
        groups.values(), 1 if refusals[0].distance_from_fit[0] else GROUPS_MAX
    ):
        cases = (
            PlacementFailure(view, service, tasks, group, f, not files_on) for f in group[0].failed
        )
        found.append(combine_advice([ADVISERS[case.filter.need](case) for case in cases]))
    reasons = [reason for each in found for reason in each.reasons]
    if files_on is not None:
        reasons.append(f"its files are on {hostname_or_id(files_on)}")
    ways = dict.fromkeys(way for each in found for way in each.ways)
    if home is not None and not is_bind_record_name(home.volume) and not found[0].passes:
        ways["move the files: " + command("volume", "move", home.volume, "NODE")] = None
    return Advice(tuple(dict.fromkeys(reasons)), tuple(ways), found[0].passes)


def explain_no_eligible_node(survey: PlacementAnalyzer, service: Service) -> Advice:
    """Return the advice for a global service that has no task, because no node is meant for it."""
    task = Task(
        id="",
        service_id=service.id,
        spec=service.spec.task_template,
        status=TaskStatus(state=TaskState.PENDING),
        desired_state=TaskState.RUNNING,
    )
    return explain_unscheduled(survey, service, [task])


def _is_cause_hidden(task: Task, refusals: Sequence[NodeRejection]) -> bool:
    """Whether a node that the scheduler has refused seems to fit, as the caller sees the tasks."""
    caller = non_admin_caller()
    if caller is None or caller.can_access_stack("") or not task.status.err:
        return False
    return any(not refusal.failed for refusal in refusals)


def _node_with_files(view: View, task: Task) -> Node | None:
    """Return the node on which the last task of the slot may have left files."""
    if not has_local_data(task.spec):
        return None
    slot = view.find(Task, slot=(task.service_id, slot_key(task)))
    # `explain_no_eligible_node` asks for a global service as a whole.
    tasks = slot if task.id else view.find(Task, service_id=task.service_id)
    earlier = filter(was_ever_placed, reversed(tasks))
    node = next((view.get(Node, other.node_id) for other in earlier), None)
    node = node and (replacement_node(view, node.id, hostname_or_id(node)) or node)
    if (
        node
        and unmet_constraints(node, task.spec)
        and any(not unmet_constraints(n, task.spec) for n in view.all(Node))
    ):
        return None  # the user has sent it elsewhere
    return node


def _blocked_by_own_task(survey: PlacementAnalyzer, service: Service, task: Task) -> Advice | None:
    """Return the advice if only the task that `task` replaces is in its way."""
    for old in survey.view.find(Task, slot=(service.id, slot_key(task))):
        if not old.status.state.on_node or task.node_id not in ("", old.node_id):
            continue
        node = survey.view.get(Node, old.node_id)
        if node is None or not survey.fits_in_place_of(task, old):
            continue
        if not old.desired_state.to_run:
            reason = f"the earlier task on {hostname_or_id(node)} is stopping, and then makes room"
            return Advice((reason,), ("wait: it stops by itself",), passes=True)
        if is_in_progress(service) and task.status.reason in WAITS_FOR_ROOM:
            reasons = (STOPS_FIRST,) if task.status.reason is Reason.NO_ROOM_FOR_TWO else ()
            return Advice(reasons, ("wait: the update continues by itself",), passes=True)
        if task.status.reason in WAITS_FOR_ROOM:
            order = service_update_command(service, "--update-order", "stop-first")
            return Advice((), ("let the old task stop first: " + order,))
        if is_in_progress(service) and is_start_first(service):
            is_back = service.update_status and service.update_status.state == "rollback_started"
            order = service_update_command(
                service, f"--{'rollback' if is_back else 'update'}-order", "stop-first"
            )
            reason = (
                f"the old task on {hostname_or_id(node)} has what the new one needs, and stops last"
            )
            return Advice((reason,), ("let the old task stop first: " + order,))
    return None


def _not_ready(case: PlacementFailure) -> Advice:
    node = case.nodes[0]
    name, state = hostname_or_id(node), node.status.state
    what = placement_blocker(case.view, node.id, case.task.spec)
    steps: list[Words] = []
    if state is not NodeState.READY:
        steps.append(
            start_node_remedy(node)
            if state is NodeState.DOWN
            else f"wait until {name} has connected"
        )
    if node.spec.availability is not Availability.ACTIVE:
        activate = command("node", "activate", unique_name_or_id(case.view, node.id))
        steps.append(f"let {name} take tasks: " + activate)
    but = " would fit, but" if len(case.refusals[0].failed) == 1 else ""
    others = format_names(map(hostname_or_id, case.nodes[1:]))
    return Advice(
        (f"{name}{but} {what}" + (f" (also {others})" if others else ""),),
        (join_remedies("; then ", steps),),
        passes=state is NodeState.UNKNOWN and len(steps) == 1,
    )


def _constraints(case: PlacementFailure) -> Advice:
    return constraint_advice.explain_unmet_constraints(
        case.view, case.service, case.task, case.nodes, may_move=case.may_move
    )


def _plugins(case: PlacementFailure) -> Advice:
    spec, node = case.task.spec, case.nodes[0]
    has = [plugin.name.removesuffix(":latest") for plugin in node.description.engine.plugins]
    drivers = spec.container_spec.volume_drivers if spec.container_spec is not None else frozenset()
    if missing := format_names(sorted(drivers.difference(has))):
        reason = f"the volume plugin {missing} is missing on {case.node_names}"
        return Advice((reason,), (f"start the plugin {missing} on {hostname_or_id(node)}",))
    logs = [p.name for p in node.description.engine.plugins if p.type.lower() == "log"]
    wanted = spec.log_driver.name if spec.log_driver is not None else ""
    return Advice(
        (f"{hostname_or_id(node)} has no log driver {wanted}, only {format_names(logs, 10)}",),
        ("use another one: " + service_update_command(case.service, "--log-driver", "json-file"),),
    )


def _rights(case: PlacementFailure) -> Advice:
    container, node = case.task.spec.container_spec, case.nodes[0]
    wanted = container.required_privileges if container is not None else frozenset()
    rights = ", ".join(
        f'"{right}"' for right in sorted({*wanted, *node.description.service_rights})
    )
    return Advice(
        (f"it needs {' and '.join(sorted(wanted))}, which is not allowed on {case.node_names}",),
        (machine_advice.change_setting(hostname_or_id(node), f"service_rights = [{rights}]"),),
    )


def _network_configs(case: PlacementFailure) -> Advice:
    node = case.nodes[0]
    wanted = {item.config for item in case.task.networks_attachments if item.config}
    missing = sorted(wanted.difference(node.description.network_configs))
    create = (
        command("network", "create", "--config-only", "--subnet", "SUBNET", m) for m in missing
    )
    return Advice(
        (f"the network configuration {format_names(missing)} is missing on {case.node_names}",),
        (
            f"create it on {hostname_or_id(node)}, with that node's settings: "
            + join_remedies(
                "; ", (machine_advice.on_machine(hostname_or_id(node), c) for c in create)
            ),
        ),
    )


def _platform(case: PlacementFailure) -> Advice:
    placement = case.task.spec.placement
    wanted = (f"{p.os}/{p.architecture}" for p in (placement.platforms if placement else ()))
    has = ((node.description.platform, hostname_or_id(node)) for node in case.nodes)
    nodes = format_names(f"{name} is {p.os}/{p.architecture}" for p, name in has)
    return Advice(
        (f"its image is for {format_names(wanted)}; {nodes}",),
        (
            "use an image for these nodes: "
            + service_update_command(case.service, "--image", "IMAGE"),
            "add a node that fits the image",
        ),
    )


def _encryption(case: PlacementFailure) -> Advice:
    networks = format_names(a.network_name for a in case.task.networks_attachments if a.encrypted)
    return Advice(
        (f"the network {networks} is encrypted, and WireGuard is missing on {case.node_names}",),
        (machine_advice.load_module(hostname_or_id(case.nodes[0]), "wireguard"),),
    )


def _host_ports(case: PlacementFailure) -> Advice:
    wanted = set(required_resources(case.task).ports)
    users = [
        (port, other, node)
        for node in case.nodes
        for other in case.view.find(Task, node_id=node.id)
        if other.status.state.on_node
        for port in sorted(wanted.intersection(required_resources(other).ports))
    ]
    taken = format_names(
        f"{number}/{protocol} on {hostname_or_id(node)} by {other.service_annotations.name}"
        for (protocol, number), other, node in users
    )
    reasons = (f"its host-mode port is in use: {taken}",)
    if not any(other.desired_state.to_run for _, other, _ in users):
        return Advice(reasons, ("wait: the task that has the port is stopping",), passes=True)
    ways = (
        dynamic_ports_remedy(case.service, case.task, {port for port, _, _ in users}),
        *case.add_node_remedies,
    )
    return Advice(reasons, (*ways, *scale_down_remedies(case.service, len(case.tasks))))


def dynamic_ports_remedy(service: Service, task: Task, taken: set[tuple[str, int]]) -> Words:
    """Return the way to replace the host-mode ports `taken` (protocol, number) of `task`."""
    flags: list[str] = []
    for port in task.ports:
        if (port.protocol, port.published_port) in taken:
            flags += ["--publish-rm", f"{port.target_port}/{port.protocol}", "--publish-add"]
            flags.append(f"mode=host,target={port.target_port},protocol={port.protocol}")
    return "let each node choose a free port: " + service_update_command(service, *flags)


def _max_replicas(case: PlacementFailure) -> Advice:
    placement = case.task.spec.placement
    most = placement.max_replicas if placement is not None else 0
    fullest = max(refusal.info.active_of.get(case.service.id, 0) for refusal in case.refusals)
    limit = fullest + -(-len(case.tasks) // len(case.refusals))
    return Advice(
        (f"its limit of {most} per node is reached on {case.node_names}",),
        (
            "raise the limit: "
            + service_update_command(case.service, "--replicas-max-per-node", limit),
            *case.add_node_remedies,
            *scale_down_remedies(case.service, len(case.tasks)),
        ),
    )


def _affinity(case: PlacementFailure) -> Advice:
    rule, view = case.filter.rule, case.view
    assert rule is not None
    there = (t for t in view.find(Task, service_id=rule.service_id) if t.status.state.on_node)
    nodes = (view.get(Node, task.node_id) for task in there if task.desired_state.to_run)
    where = format_names(hostname_or_id(node) for node in nodes if node is not None)
    state = f"runs on {where}" if where else "has no task on a node"
    zone = f" by {rule.label}" if rule.label else ""
    reason = (
        f"it has to be {'apart from' if rule.apart else 'near'} service {rule.name}{zone}, which "
        f"{state if rule.service_id else 'does not exist'}"
    )
    other = view.get(Service, rule.service_id)
    # A rule to stay apart also binds the service that it names.
    pairs = [(case.service, other)]
    pairs += [(other, case.service)] if rule.apart and other and other.id != case.service.id else []
    changes = join_remedies(
        "; ",
        (c for owner, named in pairs for c in _relax_affinity_commands(owner, named, case.filter)),
    )
    ways: list[Words] = ["make the rule a preference: " + changes]
    if rule.apart:
        ways += [*case.add_node_remedies, *scale_down_remedies(case.service, len(case.tasks))]
    elif other is not None and not where:
        ways.insert(0, f"get {rule.name} running; see: " + command("why", other.spec.name))
    return Advice((reason,), tuple(ways))


def _relax_affinity_commands(
    owner: Service, named: Service | None, filter: NodeFilter
) -> Iterator[Words]:
    """Yield the command that turns the rules of `owner` about `named` into preferences."""
    assert filter.rule is not None
    found, word = extensions.parse_stored(owner.spec), "apart" if filter.rule.apart else "near"
    must, should = (
        (found.apart, found.apart_preferred)
        if word == "apart"
        else (found.near, found.near_preferred)
    )
    name = (named.spec.name if named is not None else filter.rule.name).lower()
    soft = [
        rule for rule in must if name in extensions.candidate_service_names(owner.spec, rule.name)
    ]

    def flag(option: str, rules: Sequence[extensions.ServiceAffinity]) -> tuple[str, str]:
        return option, ",".join(f"{r.name}:{r.label}".removesuffix(":") for r in rules)

    if soft:
        kept = flag(f"--{word}", [rule for rule in must if rule not in soft])
        yield service_update_command(owner, *kept, *flag(f"--prefer-{word}", [*soft, *should]))


ADVISERS: Mapping[FilterKind, Callable[[PlacementFailure], Advice]] = {
    FilterKind.READY: _not_ready,
    FilterKind.RESOURCES: resource_advice.explain_resource_shortage,
    FilterKind.PLUGINS: _plugins,
    FilterKind.RIGHTS: _rights,
    FilterKind.NETWORK_CONFIGS: _network_configs,
    FilterKind.CONSTRAINTS: _constraints,
    FilterKind.PLATFORM: _platform,
    FilterKind.ENCRYPTION: _encryption,
    FilterKind.HOST_PORTS: _host_ports,
    FilterKind.MAX_REPLICAS: _max_replicas,
    FilterKind.VOLUMES: cluster_volume_advice.explain_unusable_volumes,
    FilterKind.AFFINITY: _affinity,
}
