"""Warns of the files that a new or changed service will lack, or wait for."""

from collections.abc import Iterator

from common.model import project_mounts
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeRecord, is_bind_record_name
from common.protocol.problem import Problem
from manager.queries import nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import PER_NODE
from manager.store.view import View
from manager.volume_rules import consumers, data_risks, homes, records, sharing
from manager.volume_rules.nodes_with_copies import format_node_names
from manager.volume_rules.remedies import (
    SHOWN_MAX,
    second_writer_remedy,
    set_home_commands,
    set_policy_remedy,
)
from manager.volume_rules.sharing import SharingMode


def volume_warnings(view: View, service: Service, *, lists_losses: bool = False) -> list[str]:
    """Return the warnings for the user who has just created or changed `service`.

    `lists_losses`: the change has a list of losses, with the volumes that empty ones replace.
    """
    if consumers.is_helper_job(service.spec):  # the cluster puts it next to the files
        return []
    problems = [
        *data_risks.find_volume_hazards(view, service),
        *_check_change(view, service, lists_losses=lists_losses),
    ]
    texts = dict.fromkeys(_warning(view, service, problem) for problem in problems)
    return list(texts)[: 2 * SHOWN_MAX]


def _warning(view: View, service: Service, problem: Problem) -> str:
    if problem.caused_by:
        return data_risks.newer_files_warning(view, service, problem)
    return f"{service.spec.name} {problem.text}; {problem.remedy!s}"


def _check_change(view: View, service: Service, *, lists_losses: bool) -> Iterator[Problem]:
    """Yield what the next tasks of `service` will lack, or wait for."""
    if not consumers.is_always_on(service) and not service.spec.mode.is_job:
        return
    spec = service.spec.task_template
    for record in records.list_for_service(view, service):
        volume, others = record.id, consumers.services_mounting(view, record.id)
        near = (
            o
            for o in others
            if consumers.is_always_on(o) and not sharing.have_disjoint_constraints(view, spec, o)
        )
        for twin in consumers.duplicate_services(volume, service, near)[:1]:
            is_first = any(consumers.consumer_name(service) in copy.users for copy in record.copies)
            is_second = any(consumers.consumer_name(twin) in copy.users for copy in record.copies)
            if not consumers.may_write_together(record, service, twin) and (
                is_second or not is_first
            ):
                yield Problem.for_service(
                    service,
                    homes.writer_conflict_reason(twin, volume),
                    second_writer_remedy(service, twin),
                )
        yield from _check_sharing(view, service, record, [o for o in others if o.id != service.id])
        files = [c for c in records.existing_copies(record) if c.state is not CopyState.OLD]
        own = [copy for copy in files if consumers.consumer_name(service) in copy.users]
        home = [copy for copy in own or files if copy.node_id == record.home]
        is_each = sharing.sharing_mode(view, service, record) is SharingMode.EACH
        files = (own if is_each else home) or own or home or files
        is_bound = sharing.sharing_mode(view, service, record) is not SharingMode.EACH
        # A global service, too, may be a database that a constraint keeps on one node.
        before = service.previous_spec.task_template if service.previous_spec else spec
        is_bound |= any(nodes.constraints_allow(view, c.node_id, before) for c in files)
        is_out_of_reach = files and not any(
            nodes.constraints_allow(view, c.node_id, spec) for c in files
        )
        if (
            is_bound
            and is_out_of_reach
            and volume not in local_volumes.unwritten_names(service)
            and not (record.is_bind_mount and homes.is_used_only_by_others(view, service, record))
        ):
            yield Problem.for_service(
                service,
                f"starts without the files of volume {volume}, because its constraints exclude "
                + format_node_names(files[:SHOWN_MAX]),
                "if it needs them, change the constraints",
            )
    yield from _check_first_start(view, service)
    yield from _check_renamed_volumes(view, service, lists_losses=lists_losses)
    yield from _check_left_anonymous_volumes(view, service)
    yield from _check_paths_outside(view, service)
    yield from _check_bind_mounts(view, service)
    yield from _check_scaled_bind_mounts(view, service)
    yield from _check_gathered_replicas(view, service)
    yield from _check_other_owners(view, service)


def _check_first_start(view: View, service: Service) -> Iterator[Problem]:
    """Yield which part of a split volume the first replica will lack, unless it runs already."""
    tasks = list(filter(nodes.was_ever_placed, view.find(Task, slot=(service.id, 1))))
    for at in homes.locate_all(view, service, 1):
        record = records.get(view, at.volume)
        marked = [copy for copy in record.copies_in_state(CopyState.FOUND) if copy.generation]
        split = (data_risks.split_copies(view, record) or marked) if at.node_id else []
        rest = [copy for copy in split if copy.node_id != at.node_id and not copy.is_missing]
        has_run = any(
            t.node_id == at.node_id and t.status.state >= TaskState.RUNNING for t in tasks
        )
        is_common = (
            is_bind_record_name(at.volume) and len(consumers.services_mounting(view, at.volume)) > 1
        )
        if rest and len(split) > 1 and not has_run and not is_common:
            yield Problem.for_service(
                service,
                f"starts without the files of volume {at.volume} on "
                f"{format_node_names(rest[:SHOWN_MAX])}, "
                f"and with those on {at.hostname}",
                "if it needs the others: " + set_home_commands(view, at.volume, rest[0].node_id),
            )


def _check_other_owners(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if another stack or service has files in a directory of `service`."""
    for name in local_volumes.bind_record_names(service):
        record, spec = records.get(view, name), service.spec.task_template
        twins = dict(homes.conflicting_writers(view, service, record))
        twins = {
            id: twin
            for id, twin in twins.items()
            if consumers.volume_record_name(twin, name) != name
        }
        if (
            twins
            and (places := data_risks.candidate_nodes(view, service))
            and places <= twins.keys()
        ):
            twin = twins[min(places)]
            yield Problem.for_service(
                service,
                homes.writer_conflict_reason(twin, name),
                second_writer_remedy(service, twin),
            )
            continue
        if records.existing_copies(record) or homes.adoptable_bind_dir(view, record, spec):
            continue
        for other in records.list_for_other_owners(view, record)[:1]:
            owner, _, path = other.id.partition(":")
            is_used = bool(consumers.services_mounting(view, other.id, removed=True))
            # The scheduler may have placed its first task by now.
            if is_used or other.home != record.home:
                yield Problem.for_service(
                    service,
                    f"mounts {path}, where {owner} has files on "
                    f"{format_node_names(records.existing_copies(other))}"
                    ": on another node it starts without them"
                    + (", and there it waits" if twins else ", and there it is a second writer")
                    * is_used,
                    f"if it needs them, {f'remove {owner} first, or ' * is_used}constrain it to "
                    "that node",
                )


def _check_bind_mounts(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if tasks of a stack write to one path, but may run on different nodes.

    It does not last, because many such mounts have settings, and only lack `:ro`.
    """
    if not consumers.service_stack(service.spec) or data_risks.allows_per_node_files(service):
        return
    bound = sharing.pinned_volumes(view, service, local_volumes.initial_slots(service)[-1])
    if any(
        not is_bind_record_name(name) and not records.is_remote_storage(records.get(view, name))
        for name in bound
    ):
        bound = []  # its volumes decide
    for name in local_volumes.bind_record_names(service):
        all_ = consumers.services_mounting(view, name)
        holding = [sharing.volumes_holding_all_tasks(view, user) for user in (service, *all_)]
        if set.intersection(*holding):
            continue  # a named volume keeps them all on one node
        if (
            name in bound
            or sharing.sharing_mode(view, service, records.get(view, name)) is SharingMode.UNSAID
        ):
            continue  # `data_risks.py` speaks of the second
        if len(all_) < 2 and local_volumes.max_concurrent_tasks(service) <= 1:
            continue
        specs = [one.spec.task_template for one in all_]
        if (
            sum(
                any(nodes.constraints_allow(view, n.id, spec) for spec in specs)
                for n in view.all(Node)
            )
            > 1
        ):
            others = sorted(one.spec.name for one in all_ if one.id != service.id)
            yield Problem.for_service(
                service,
                f"writes to the directory {name.partition(':')[2]}, which is another one on each "
                f"node, so it may not share the files with {(*others, 'its other replicas')[0]}",
                "to share them, use a named volume; or, if it only reads them, add :ro; or, if "
                "each node may have its own files: " + set_policy_remedy(service, PER_NODE),
            )
            return


def _check_scaled_bind_mounts(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if new replicas join the first one, as Shoal cannot see a file server."""
    before = Service(id="", spec=service.previous_spec or service.spec)
    if local_volumes.max_concurrent_tasks(before) > 1 or sharing.policy_label(service):
        return
    is_scaled = local_volumes.max_concurrent_tasks(service) > 1
    bound = sharing.pinned_volumes(view, service, 2) if is_scaled else []
    if bound and all(map(is_bind_record_name, bound)):
        yield Problem.for_service(
            service,
            f"runs all replicas on one node, where it writes to {bound[0].partition(':')[2]}",
            "if all nodes have these files, as from a file server: "
            + set_policy_remedy(service, PER_NODE),
        )


def _check_gathered_replicas(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem when a volume begins to keep replicas on one node, unasked."""
    is_spread = consumers.is_always_on(service) and local_volumes.max_concurrent_tasks(service) > 1
    if not is_spread or sharing.policy_label(service):
        return
    volumes = sorted(sharing.volumes_holding_all_tasks(view, service))
    if not any(consumers.writable_mounts(service, volume) for volume in volumes):
        return
    tasks = (task for name in volumes for task in consumers.tasks_mounting(view, service, name))
    slots = {task.slot for task in tasks if task.status.container_status}
    if len(slots) >= min(len(local_volumes.initial_slots(service)), 2):
        return
    spec = service.spec.task_template
    if sum(nodes.constraints_allow(view, node.id, spec) for node in view.all(Node)) > 1:
        yield Problem.for_service(
            service,
            f"has all replicas on the node of its volume {volumes[0]}, so they fail together",
            "if each node may have its own files: " + set_policy_remedy(service, PER_NODE),
        )


def _check_sharing(
    view: View, service: Service, record: VolumeRecord, others: list[Service]
) -> Iterator[Problem]:
    kind, volume = sharing.sharing_mode(view, service, record), record.id
    if (
        sharing.policy_label(service)
        or record.is_bind_mount
        or len(data_risks.split_copies(view, record)) > 1
    ):
        return
    if records.is_remote_storage(record) or not (others or records.copies_in_use(view, record)):
        return
    if kind is SharingMode.EACH or any(
        sharing.have_disjoint_constraints(view, service.spec.task_template, o) for o in others
    ):
        why = sharing.colocation_blocker(view, service, others) or "its replicas"
        whose = f" with {others[0].spec.name}" if others else ""
        yield Problem.for_service(
            service,
            f"does not share the files of volume {volume}{whose}: because of {why}, it runs on "
            "nodes that have a volume of their own",
            "if that is meant: " + set_policy_remedy(service, PER_NODE),
        )
    elif kind is SharingMode.ONE and sharing.services_sharing(view, service, volume):
        before = service.previous_spec
        was_one = (
            before is None or local_volumes.max_concurrent_tasks(Service(id="", spec=before)) <= 1
        )
        if (
            was_one
            and data_risks.has_several_writers(service, volume)
            and records.existing_copies(record)
            and not sharing.shares_by_default(view, service, record)
        ):
            yield Problem.for_service(
                service, data_risks.SEVERAL_WRITERS + volume, "run a database with one replica"
            )


def _check_renamed_volumes(
    view: View, service: Service, *, lists_losses: bool
) -> Iterator[Problem]:
    """Yield a problem for each path at which the service had another volume, under any name."""
    now = local_volumes.sources_by_mount_path(service)
    for before in _predecessors(view, service):
        user = consumers.consumer_name(before if before.id != service.id else service)
        for target, name in local_volumes.sources_by_mount_path(before).items():
            if target not in now or name in now.values():
                continue
            # Going back to a volume with files is no loss, but they may be older.
            if lists_losses and not records.existing_copies(records.get(view, now[target])):
                continue
            copies = records.existing_copies(records.get(view, name))
            if used := [copy for copy in copies if user in copy.users]:
                yield Problem.for_service(
                    service,
                    f"gets volume {now[target]} at {target}, without the files of {name}, which "
                    f"stay on {format_node_names(used[:SHOWN_MAX])}",
                    "if it needs them, use the old name",
                )


def _predecessors(view: View, service: Service) -> list[Service]:
    """Return `service` with its previous spec; for a new one, those that its stack is removing."""
    if service.previous_spec is not None:
        return [Service(id=service.id, spec=service.previous_spec)]
    stack = consumers.service_stack(service.spec)
    if not stack or not local_volumes.has_local_data(service.spec.task_template):
        return []
    removed = [
        other
        for other in view.all(Service)
        if other.pending_delete and consumers.service_stack(other.spec) == stack
    ]
    # After `down` and `up`, each service follows its namesake, and none was renamed.
    namesakes = [other for other in removed if other.spec.name == service.spec.name]
    return namesakes or [one for one in removed if not view.find(Service, name=one.spec.name)]


def _check_left_anonymous_volumes(view: View, service: Service) -> Iterator[Problem]:
    """Yield the anonymous volumes of a removed service whose name the new `service` has."""
    stack = consumers.service_stack(service.spec)
    if not stack or service.previous_spec is not None or view.find(Task, service_id=service.id):
        return
    named = local_volumes.sources_by_mount_path(service)
    left = view.find(VolumeRecord, anonymous_of=consumers.consumer_name(service))
    # `stack rm` deletes the older dumps of a plain Redis without asking.
    is_cache = local_volumes.may_be_cache(service.spec)
    limit = " (the next removal of the stack may delete it)" if is_cache else ""
    for record in sorted(left, key=lambda record: record.created_at, reverse=True):
        volume, path, copies = record.id, record.anonymous_path, records.existing_copies(record)
        if not copies or path in named or consumers.services_mounting(view, volume):
            continue
        written = path.replace("$", "$$")
        if consumers.owning_stack(view, record) in ("", stack):
            yield Problem.for_service(
                service,
                f"starts without the files that it had in {path} before its removal, which stay "
                f"in volume {volume} on {format_node_names(copies[:SHOWN_MAX])}{limit}",
                f'if it needs them, write "- {volume}:{written}" in the volumes of the service, '
                f'and "{volume}: {{external: true}}" in those of the file',
            )


def _check_paths_outside(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if a path such as ../media gets a new volume, and another stack has it, too.

    Under Compose, both projects would have the same directory.
    """
    stack = consumers.service_stack(service.spec)
    for path, volume in _volumes_outside(service).items():
        if records.existing_copies(records.get(view, volume)):
            continue
        for other in view.all(Service):
            other_stack = consumers.service_stack(other.spec)
            theirs = _volumes_outside(other).get(path, volume)
            if other_stack != stack and theirs != volume and not other.pending_delete:
                yield Problem.for_service(
                    service,
                    f"gets its own volume for {path}, without the files that stack {other_stack} "
                    f"has for that path in volume {theirs}",
                    f"to share them, mount {theirs} as an external volume",
                )
                break


def _volumes_outside(service: Service) -> dict[str, str]:
    """Return relative path -> volume, for the paths that leave the project's directory."""
    spec = service.spec.task_template
    sources = {
        project_mounts.normalize_target(mount.target): mount.source
        for mount in local_volumes.volume_mounts(spec)
    }
    return {
        entry.source: sources[target]
        for entry in project_mounts.from_spec(spec.container_spec)
        if entry.source.startswith(("..", "~"))
        if (target := project_mounts.normalize_target(entry.target)) in sources
    }
