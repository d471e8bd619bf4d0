"""Explains what the homes of local volumes mean for a service, with remedies that lose no data."""

import contextlib

from msgspec.structs import replace

from common.errors import Conflict
from common.model import extension_labels
from common.model.caller_context import non_admin_caller
from common.model.node import Availability, Node, NodeState
from common.model.remedy import OR, Remedy, Words, command, join_remedies
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.model.volume import VolumeCopy, is_bind_record_name
from common.protocol.local_volumes import LocalVolume
from common.protocol.problem import Problem
from common.reason_codes import Reason
from manager.backups.jobs.backup_jobs import find_system_job, is_job_outdated
from manager.backups.restore import recovery_groups
from manager.diagnosis import machine_advice
from manager.diagnosis.advice import service_update_command, start_node_remedy
from manager.queries import nodes
from manager.queries.backup_job_template import find_backup_template
from manager.queries.nodes import hostname_or_id, placement_blocker
from manager.specs import constraint, extensions, local_volumes
from manager.specs.backup_job_names import backup_job_name
from manager.specs.local_volumes import VolumeScope
from manager.specs.outdated_tasks import constraints
from manager.store.view import View
from manager.volume_rules import (
    consumers,
    homes,
    records,
    remedies,
    sharing,
    spare_volumes,
    stack_boundaries,
)
from manager.volume_rules.homes import VolumeLocation
from manager.volume_rules.nodes_with_copies import is_moved_by_constraints, node_name_for_copy
from manager.volume_rules.remedies import SHOWN_MAX
from manager.volume_rules.retained_copies import RetainedCopies


def check_waiting_task(view: View, service: Service, task: Task) -> Problem | None:
    """Return why `task` gets no node, if that has to do with the files of its volumes."""
    if task.status.state.has_node or not task.status.err:
        return None
    if task.waits_for:  # a lost node is worth knowing of before its dependency is back
        located = homes.locate_all(view, service, task.slot, task.spec)
        if all(nodes.is_ready(view, at.node_id) for at in located if at.node_id):
            return None
    if service.volume_move is not None and task.status.reason is Reason.VOLUME_MOVING:
        return None
    for foreign in stack_boundaries.foreign_volumes(view, service, task):
        return Problem.for_service(service, foreign.waiting_reason, stack_boundaries.REMEDY)
    remote = filter(None, [homes.remote_writer(view, service, task)])
    for other, volume in (*remote, *homes.writer_conflicts(view, service, task).values()):
        if task.status.blocking_resource == volume and task.status.reason is not Reason.VOLUME_HOME:
            reason = homes.writer_conflict_reason(other, volume)
            return Problem.for_service(
                service, reason, remedies.second_writer_remedy(service, other)
            )
    found = homes.locate_all(view, service, task.slot, task.spec)
    known = [location for location in found if location.node_id]
    text = homes.waiting_reason(view, found, task.spec) or task.status.err
    for record, is_bound in sharing.volume_records_for_slot(view, service, task.slot, task.spec):
        # Its loss keeps the task from a node, or has to be dealt with before another choice.
        home = record.find_copy(record.home)
        is_cause = task.status.blocking_resource == record.id and home is not None and home.is_lost
        if not is_bound and (is_cause or any(location.copies for location in found)):
            at = homes.locate(view, service, task.slot, record, task.spec)
            found += [at] if at is not None and at.doubt else []
    for location in sorted(found, key=lambda location: not location.doubt):
        in_the_way = [c for c in location.copies if not known or c.node_id == known[0].node_id]
        in_the_way = [
            copy for copy in in_the_way if not placement_blocker(view, copy.node_id, task.spec)
        ]
        if location.doubt or in_the_way:
            sizes = map(remedies.describe_copy, location.copies[:SHOWN_MAX])
            return Problem.for_service(
                service, text, _choose(view, service, location, in_the_way), tuple(sizes)
            )
    if len({location.node_id for location in known}) > 1:
        return Problem.for_service(service, text, _bring_together(view, service, known))
    if (
        known
        and is_bind_record_name(known[0].volume)
        and is_moved_by_constraints(view, known[0].node_id, task)
    ):
        return None  # a new constraint has sent it elsewhere
    if known and not placement_blocker(view, known[0].node_id, task.spec):
        # If the home lacks something else, `placement_advice.py` finds that.
        return _taken_by_replica(view, service, task, known[0])
    if known:
        problem = Problem.for_service(service, text, _reach_home(view, service, known))
        return replace(
            problem,
            reason_code=Reason.VOLUME_HOME.value,
            caused_by=known[0].node_id,
            volumes=tuple(location.volume for location in known),
        )
    return _pinned_by_constraints(view, service, task)


def _taken_by_replica(
    view: View, service: Service, task: Task, at: VolumeLocation
) -> Problem | None:
    """Explain a first replica that cannot join another one, which runs at the home."""
    setting = sharing.colocation_blocker(view, service, ())
    kind = sharing.sharing_mode(view, service, records.get(view, at.volume))
    tasks = filter(nodes.is_placed, view.find(Task, service_id=service.id))
    there = {one.slot for one in tasks if one.node_id == at.node_id}
    if not setting or kind is not sharing.SharingMode.UNSAID or not there or task.slot in there:
        return None
    return Problem.for_service(
        service,
        f"waits for {at.hostname}, which has its volume {at.volume} and runs another replica",
        "if each node may have its own files: "
        + remedies.set_policy_remedy(service, local_volumes.PER_NODE),
        (f"the first replica runs at the home, and {setting} keeps the replicas apart",),
    )


def _choose(
    view: View, service: Service, location: VolumeLocation, in_the_way: list[VolumeCopy]
) -> Words:
    volume, record = location.volume, records.get(view, location.volume)
    # What is on the node of a lost copy is a new, empty volume.
    copies = [copy for copy in location.copies if not copy.is_lost]
    present = (c for c in copies if not nodes.replacement_node(view, c.node_id, c.hostname))
    ids = [copy.node_id for copy in present if remedies.can_be_home(view, volume, copy.node_id)]
    ways = [remedies.set_home_commands(view, volume, id) for id in ids[:SHOWN_MAX]]
    use = "use the files of one node: " + join_remedies(OR, ways) + OR if ways else ""
    if not location.doubt:
        node = node_name_for_copy(view, in_the_way[0])
        return use + "delete them: " + command("volume", "rm", "--node", node, volume)
    use += join_remedies("", (way + OR for way in _undo_remedies(view, volume)))
    is_unseen = record.is_outdated and all(copy.generation < record.latest for copy in copies)
    if is_unseen and not all(nodes.is_ready(view, node.id) for node in view.all(Node)):
        use = machine_advice.start_machines("the other nodes") + OR + use
    start_empty = "start empty: "
    if spare_volumes.is_spare(view, volume):  # a restore would take its whole group back in time
        start_empty = f"{spare_volumes.COPY_FROM_OTHERS}: "
    elif remedies.can_restore(view, service, volume):
        use += remedies.restore_remedy(view, service, volume) + OR
    services = consumers.services_mounting(view, volume)
    tasks = (task for one in services for task in consumers.tasks_mounting(view, one, volume))
    forget = command("volume", "forget", volume)
    if placed := [task for task in tasks if nodes.is_placed(task)]:  # `forget` would refuse
        if remedies.can_be_home(view, volume, node_id := placed[0].node_id):
            return (
                use + "keep the present files: " + remedies.set_home_commands(view, volume, node_id)
            )
        running = [one for one in services if any(task.service_id == one.id for task in placed)]
        return use + start_empty + remedies.with_services_stopped(running, forget)
    return use + start_empty + forget


def _bring_together(view: View, service: Service, known: list[VolumeLocation]) -> Words:
    """Return how to get one of the volumes `known` to the node of another one."""

    def cost(at: VolumeLocation, to: VolumeLocation) -> tuple[bool, ...]:
        return (
            bool(placement_blocker(view, to.node_id, service.spec.task_template)),
            local_volumes.volume_scope(service, at.volume)
            is not VolumeScope.SLOT,  # other slots need it
            # A move would take this copy along, and find its name taken.
            records.get(view, to.volume).find_copy(at.node_id) is not None
            and records.get(view, at.volume).find_copy(to.node_id) is None,
            records.get(view, at.volume).find_copy(to.node_id) is not None,
        )

    for at in known:
        copy = records.get(view, at.volume).find_copy(at.node_id)
        if copy is not None and copy.is_missing and nodes.is_ready(view, at.node_id):
            return f"{at.hostname} has no files of it: " + command("volume", "forget", at.volume)
    pairs = ((at, to) for to in known for at in known if at.node_id != to.node_id)
    at, to = min(pairs, key=lambda pair: cost(*pair))
    if not nodes.is_ready(view, at.node_id):
        return _reach_home(view, service, [at])
    is_unfit, *_, has_copy = cost(at, to)
    if is_unfit:
        return _reach_home(view, service, [to])
    node = nodes.unique_name_or_id(view, to.node_id)
    move = command(
        "volume", "move", "--from", nodes.unique_name_or_id(view, at.node_id), at.volume, node
    )
    if service.update_status is not None and "completed" not in service.update_status.state:
        # A move does not interrupt an update.
        move = remedies.with_services_stopped([service], move)
    if not has_copy:
        return move
    return (
        f"use the other files of {at.volume} that {to.hostname} has: "
        + remedies.set_home_commands(view, at.volume, to.node_id)
        + OR
        + "replace them: "
        + command("volume", "rm", "--node", node, at.volume)
        + "; "
        + move
    )


def _undo_remedies(view: View, volume: str) -> list[Remedy]:
    """Return the ways back to copies that moves and restores have set aside, if these are whole."""
    if len(records.copies_in_use(view, records.get(view, volume))) > 1:
        return []
    needed = [
        at.volume
        for one in consumers.services_mounting(view, volume)
        for at in homes.locate_all(view, one, local_volumes.first_slot_mounting(one, volume) or 1)
        if not is_bind_record_name(at.volume)
    ]

    def copies_on(node_id: str, name: str) -> list[str]:
        found = (records.get(view, name), *records.list_retained_copies(view, name))
        return [
            one.id for one in found for c in records.existing_copies(one) if c.node_id == node_id
        ]

    def way(old: str, at: VolumeCopy) -> Remedy:
        volumes, named = list(dict.fromkeys((volume, *needed))), [old]
        there = (LocalVolume(name=n) for name in volumes for n in copies_on(at.node_id, name))
        with contextlib.suppress(Conflict):  # set-home lists the choices
            chosen = RetainedCopies(at.hostname, there).choose_copies(volumes, named)
            named = [copy for name, copy in chosen.items() if copy and copy != name]
        go_back = remedies.set_home_commands(view, volume, at.node_id, *named)
        use = f"use the earlier files in {', '.join(named)} on {at.hostname}: "
        return use + remedies.with_blockers_stopped(view, volume, go_back)

    return [
        way(old.id, copy)
        for old in reversed(records.list_retained_copies(view, volume))
        for copy in (records.existing_copies(old) if ".restored-" not in old.id else ())
        if not placement_blocker(view, copy.node_id, TaskSpec())
        if all(copies_on(copy.node_id, name) for name in needed)
    ][:SHOWN_MAX]


def _reach_home(view: View, service: Service, known: list[VolumeLocation]) -> Words:
    home, volume = known[0].hostname, known[0].volume
    node, record = view.get(Node, known[0].node_id), records.get(view, volume)
    move = "move the files: " + command("volume", "move", volume, "NODE")
    if record.is_bind_mount:
        move = "if another node has the files: " + command("volume", "set-home", volume, "NODE")
    if node is not None and node.status.state is NodeState.UNKNOWN:
        return f"wait until {home} has connected to the new leader"
    if node is not None and node.status.state is NodeState.READY:
        if node.spec.availability is not Availability.ACTIVE:
            return command("node", "activate", nodes.unique_name_or_id(view, node.id)) + OR + move
        unmet = nodes.unmet_constraints(node, service.spec.task_template)
        flags = (word for text in unmet for word in ("--constraint-rm", text))
        drop = OR + "drop it: " + service_update_command(service, *flags) if unmet else ""
        return f"let {home} meet the constraint again" + drop + OR + move
    if node is not None and node.description.warnings_with_reason(
        Reason.DISK_FULL, Reason.MANAGER_PAUSED
    ):
        return f"free space on the disk of {home}, and start it"
    if node is not None and node.status.reached_by:
        return start_node_remedy(node)  # the files are in use, so every other way would lose writes
    others = [
        copy for copy in records.existing_copies(record) if nodes.is_ready(view, copy.node_id)
    ]
    again = nodes.replacement_node(view, known[0].node_id, home)
    has_left = node is None or node.status.reason is Reason.NODE_LEFT
    start = machine_advice.start_machines(home, home)
    ways: list[Words] = [f"let {home} join again with its disk" if has_left else start]
    if record.is_bind_mount and machine_advice.is_trial():
        elsewhere = command("volume", "set-home", volume, "NODE")
        return ways[0] + OR + "use the same directory from another machine: " + elsewhere
    # Directories, and the volumes of release 0.3.0, have no marks that would show it.
    if again is not None and (record.is_bind_mount or any(c.node_id == again.id for c in others)):
        use = remedies.set_home_commands(view, volume, again.id)
        ways, others = [f"{home} has joined again; use its files: " + use], []
    elif again is not None:
        ways = []
    if all(spare_volumes.is_spare(view, at.volume) for at in known):
        name = nodes.unique_name_or_id(view, node.id) if node is not None else home
        ways.append(f"{spare_volumes.COPY_FROM_OTHERS}: " + command("node", "recover", name))
        return join_remedies(OR, ways)
    restore = _restore_elsewhere(view, service, known)
    ways += [restore] if restore else []
    if others := [copy for copy in others if remedies.can_be_home(view, volume, copy.node_id)]:
        ways.append(
            f"use the copy on {others[0].hostname}, which may be older: "
            + remedies.set_home_commands(view, volume, others[0].node_id)
        )
    ways += [move] if record.is_bind_mount else _undo_remedies(view, volume)
    start_empty = "do without the backup, too, and start empty: " if restore else "start empty: "
    ways.append(start_empty + command("volume", "forget", *(k.volume for k in known)))
    return join_remedies(OR, ways)


def _restore_elsewhere(view: View, service: Service, known: list[VolumeLocation]) -> Words:
    """Return the advice for restoring the volumes in `known` on another node, or ""."""
    node_id, names = known[0].node_id, [at.volume for at in known]
    for name in names:
        if spare_volumes.find_owner(view, name) and remedies.can_restore(view, service, name):
            return spare_volumes.group_restore_remedy(service)
    return recovery_groups.recovery_remedy(view, node_id, names) or ""


def _pinned_by_constraints(view: View, service: Service, task: Task) -> Problem | None:
    """Explain a task whose files have no home, but whose constraints keep it where they are.

    Removing the constraint, the usual remedy, would start it without them.
    """
    if not task.slot or not constraints(task.spec) or not local_volumes.has_local_data(task.spec):
        return None
    fitting = [
        node for node in view.find(Node) if constraint.are_satisfied(constraints(task.spec), node)
    ]
    if not fitting or not all(placement_blocker(view, node.id, task.spec) for node in fitting):
        return None
    node = nodes.replacement_node(view, fitting[0].id, hostname_or_id(fitting[0])) or fitting[0]
    name, why, typed = (
        hostname_or_id(node),
        placement_blocker(view, node.id, task.spec),
        nodes.unique_name_or_id(view, node.id),
    )
    is_up = node.status.state is NodeState.READY
    if is_up and node.spec.availability is Availability.ACTIVE:
        return None  # the constraint has the id that the machine had before it joined again
    remedy = (
        command("node", "activate", typed) if is_up else machine_advice.start_machines(name, name)
    )
    plain = [v.name for v in local_volumes.task_volumes(service, task.slot) if v.is_plain]
    if is_up and plain:
        remedy += (
            OR + "move the files: " + command("volume", "move", "--from", typed, plain[0], "NODE")
        )
    problem = Problem.for_service(
        service, f"waits for {name}, which {why}; on another node it would lack its files", remedy
    )
    if is_up:
        return problem
    return replace(problem, caused_by=node.id, reason_code=Reason.NODE_DOWN.value)


def check_backup_coverage(service: Service) -> Problem | None:
    """Return which volumes of a service with backups are not in them."""
    if extension_labels.BACKUP not in service.spec.labels:
        return None
    scratch = {
        v.name for v in local_volumes.task_volumes(service, 1) if v.scope is VolumeScope.TASK
    }
    left_out = local_volumes.excluded_from_backups(service)
    if not local_volumes.backup_blocker(service):
        left_out = {name: why for name, why in left_out.items() if name not in scratch}
    if not left_out:
        return None
    text = f"gets no backups of {', '.join(left_out)}"
    return Problem.for_service(service, text, "change the service", tuple(left_out.values()))


def check_backup_job(view: View, service: Service) -> Problem | None:
    """Return why the job that the label shoal.backup asks for is missing or outdated."""
    backup = extensions.parse_stored(service.spec).backup
    if backup is None or local_volumes.backup_blocker(service):
        return None
    name, template = backup_job_name(service.spec.name), find_backup_template(view, service)
    is_of_stack = template and consumers.service_stack(template.spec) == consumers.service_stack(
        service.spec
    )
    if not is_of_stack and (caller := non_admin_caller()) and not caller.can_access_stack(""):
        return None  # both jobs may exist where the caller cannot see them
    job = find_system_job(view, service.spec.name, name)
    text = "has no backup job" if job is None else "has an outdated backup job"
    if template is None:
        remedy = "create it, or name another one: " + service_update_command(
            service, "--backup-by", "JOB"
        )
        return Problem.for_service(service, text, remedy, (f"the job {backup.by} does not exist",))
    if not any(local_volumes.volume_mounts(local_volumes.effective_template(service))):
        remedy = f"keep its files in a named volume, or remove its label {extension_labels.BACKUP}"
        return Problem.for_service(
            service, "gets no backups", remedy, ("a backup job gets only named volumes",)
        )
    if not is_job_outdated(view, service, template, job):
        return None
    if job is None and any(not one.pending_delete for one in view.find(Service, name=name.lower())):
        reason = f"another service has the name {name}"
        return Problem.for_service(service, text, "give that service another name", (reason,))
    return Problem.for_service(
        service,
        text,
        'correct what the leader has logged after "cannot back up service"',
        (f"the cluster cannot make {name} from {template.spec.name}",),
    )
