"""Decides on which node a task finds the files of its volumes, and why it has to wait.

The scheduler, plans, moves, backups and `shoal why` all ask `locate`. With the policy `home`, a
task runs only there. With `anywhere`, it leaves if that node cannot take it.
"""

from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from common.errors import Conflict
from common.model.caller_context import non_admin_caller
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.queries import nodes
from manager.queries.nodes import placement_blocker
from manager.specs import constraint, local_volumes
from manager.specs.local_volumes import HOME, VolumeScope
from manager.specs.outdated_tasks import constraints
from manager.store.view import View
from manager.volume_rules import consumers, records, sharing, unwritten_volumes
from manager.volume_rules.nodes_with_copies import format_node_names
from manager.volume_rules.sharing import SharingMode


class VolumeLocation(msgspec.Struct, frozen=True, kw_only=True):
    """Where the files of one volume are.

    With `node_id`, they are on that node. With `doubt`, only the user can say which of `copies` has
    them. With neither, there are no files yet, and `copies` has files that the user has given up.
    """

    volume: str
    node_id: str = ""
    hostname: str = ""
    doubt: str = ""
    copies: tuple[VolumeCopy, ...] = ()


def locate_all(
    view: View, service: Service, slot: int, spec: TaskSpec | None = None
) -> list[VolumeLocation]:
    """Return the locations of those volumes at whose home the task in `slot` has to run."""
    spec, found = spec or service.spec.task_template, []
    for record, is_bound in sharing.volume_records_for_slot(view, service, slot, spec):
        # Other slots wait for a choice, too, if their new files would take its place.
        if is_bound or record.is_outdated or not records.copies_in_use(view, record):
            at = locate(view, service, slot, record, spec)
            found += [(record, at)] if at is not None and (is_bound or at.doubt) else []
    # No command moves a directory. So those of bind mounts count only if no volume decides, and not
    # if other services use them elsewhere.
    volumes = [(record, at) for record, at in found if not record.is_bind_mount]
    if len(volumes) == len(found) or any(at.node_id or at.doubt for _, at in volumes):
        # A volume that only other slots have used does not keep slot 1 from its own files.
        homes = {at.node_id for record, at in volumes if record.home} - {""}
        return [
            VolumeLocation(volume=at.volume)
            if homes and not record.home and record.copies_in_state(CopyState.USED) and not at.doubt
            else at
            for record, at in volumes
        ]
    name = consumers.consumer_name(service)
    # If the service has named volumes, ignore bind mounts that only other services use.
    if volumes:
        found = [
            (r, at)
            for r, at in found
            if not (r.is_bind_mount and is_used_only_by_others(view, service, r))
        ]
    found.sort(key=lambda pair: not any(name in copy.users for copy in pair[0].copies))
    first = next((location.node_id for _, location in found if location.node_id), "")
    return [
        at if at.node_id in ("", first) else VolumeLocation(volume=at.volume) for _, at in found
    ]


def is_used_only_by_others(view: View, service: Service, record: VolumeRecord) -> bool:
    """Whether only other services use `record`, and `service` is none of them by a new name."""
    names = {user for copy in record.copies for user in copy.users}
    others = [
        one
        for one in consumers.services_mounting(view, record.id)
        if consumers.consumer_name(one) in names
    ]
    return bool(others) and not any(
        one.id == service.id or consumers.are_duplicate_services(record.id, service, one)
        for one in others
    )


def locate(
    view: View, service: Service, slot: int, record: VolumeRecord, spec: TaskSpec
) -> VolumeLocation | None:
    """Return where the task in `slot` with `spec` finds the volume of `record`.

    Return None if somebody has created the volume with options or a driver, such as for NFS.
    """
    volume, existing = record.id, tuple(records.existing_copies(record))
    if record.is_outdated:
        newest = [copy for copy in existing if copy.generation == record.latest]
        where = format_node_names(newest) or "a node that has not connected yet, or has lost them,"
        doubt = f"has newer files on {where} than the cluster's backup knew"
        by_age = sorted(existing, key=lambda copy: -copy.generation)
        return VolumeLocation(volume=volume, doubt=doubt, copies=tuple(by_age))
    if (copy := _copy_for(view, service, slot, record, spec)) is not None:
        if copy.is_lost and sharing.service_policy(view, service) == HOME:
            return VolumeLocation(
                volume=volume, doubt=f"is gone from {copy.hostname}", copies=existing
            )
        return VolumeLocation(volume=volume, node_id=copy.node_id, hostname=copy.hostname)
    if record.is_bind_mount:
        heir = adoptable_bind_dir(view, record, spec)
        node_id, hostname = (heir.node_id, heir.hostname) if heir is not None else ("", "")
        return VolumeLocation(volume=volume, node_id=node_id, hostname=hostname)
    copies = tuple(copy for copy in existing if nodes.constraints_allow(view, copy.node_id, spec))
    mounted = [
        c
        for c in record.copies_in_state(CopyState.MOUNTED)
        if nodes.constraints_allow(view, c.node_id, spec)
    ]
    deleted = [
        c
        for c in record.copies_in_state(CopyState.USED)
        if records.has_no_needed_data(view, record, c)
    ]
    found = [copy for copy in copies if copy.state is CopyState.FOUND]
    marked = [copy for copy in found if copy.generation]  # a restored cluster does not know these
    if mounted and not copies:
        return None
    if deleted and copies:
        doubt = (
            f"is gone from {deleted[0].hostname}, and may be older on {format_node_names(copies)}"
        )
    elif not found:
        return VolumeLocation(volume=volume, copies=copies)
    elif mounted:
        doubt = (
            f"is on {format_node_names(copies)}, and has options or a driver on "
            f"{format_node_names(mounted)}"
        )
    elif (
        len(found) == 1 or sharing.sharing_mode(view, service, record, spec) is not SharingMode.ONE
    ):
        # Replicas have left such copies, perhaps in an earlier cluster. The user is warned.
        first = (marked or found)[0]
        return VolumeLocation(volume=volume, node_id=first.node_id, hostname=first.hostname)
    else:
        doubt = f"is on {format_node_names(found)}"
    return VolumeLocation(volume=volume, doubt=doubt, copies=copies)


def adoptable_bind_dir(view: View, record: VolumeRecord, spec: TaskSpec) -> VolumeCopy | None:
    """Return the directory that a stack or service has left, such as one with an earlier name."""
    others = [] if record.key else records.list_for_other_owners(view, record)
    if any(consumers.services_mounting(view, other.id, removed=True) for other in others):
        return None
    for other in sorted(others, key=lambda one: one.created_at)[-1:]:
        if (copy := other.find_copy(other.home)) is not None and not placement_blocker(
            view, copy.node_id, spec
        ):
            return copy
    return None


def is_sole_consumer(view: View, service: Service, record: VolumeRecord, copy: VolumeCopy) -> bool:
    """Whether no service but `service` uses `copy`, or would get it for lack of another one."""
    elsewhere = {user for one in record.copies for user in one.users} - set(copy.users)
    others = (one for one in consumers.services_mounting(view, record.id) if one.id != service.id)
    return all(consumers.consumer_name(one) in elsewhere for one in others)


def _copy_for(
    view: View, service: Service, slot: int, record: VolumeRecord, spec: TaskSpec
) -> VolumeCopy | None:
    """Return the copy to which the task in `slot` belongs, even if a constraint excludes it."""
    copies = _candidates(view, service, record, spec)
    home = [
        c
        for c in copies
        if c.node_id == record.home and consumers.consumer_name(service) in c.users
    ]
    home = home or [
        c for c in copies if c.node_id == record.home and is_sole_consumer(view, service, record, c)
    ]
    # Another node may have got a task, but no files yet.
    copies = [c for c in copies if c in home or c.is_lost or not c.is_missing] or copies
    copies = [
        c for c in copies if c in home or nodes.constraints_allow(view, c.node_id, spec)
    ] or copies
    if len(copies) > 1:  # the volume is split, and nothing moves by itself
        earlier = filter(nodes.was_ever_placed, reversed(view.find(Task, slot=(service.id, slot))))
        last = next(
            (t.node_id for t in earlier if consumers.task_mounts_volume(service, t, record.id)), ""
        )
        copies.sort(key=lambda copy: copy.node_id != last)
    return next(iter(copies), None)


def _candidates(
    view: View, service: Service, record: VolumeRecord, spec: TaskSpec
) -> list[VolumeCopy]:
    """Return the copies that `service` uses, or else those that it would share, the home first.

    Services that are constrained to different nodes are meant to have a copy each.
    """
    used = records.copies_in_use(view, record)
    if own := [copy for copy in used if consumers.consumer_name(service) in copy.users]:
        # It may have had another name meanwhile.
        home = [
            c
            for c in used[:1]
            if c.node_id == record.home and is_sole_consumer(view, service, record, c)
        ]
        return [*home, *(copy for copy in own if copy not in home)]

    def is_apart(copy: VolumeCopy) -> bool:
        others = (one for user in copy.users for one in view.find(Service, name=user))
        return not nodes.constraints_allow(view, copy.node_id, spec) and (
            record.is_bind_mount
            or any(
                not o.pending_delete and sharing.have_disjoint_constraints(view, spec, o)
                for o in others
            )
        )

    return [copy for copy in used if not is_apart(copy)]


def is_at_home(view: View, service: Service, task: Task) -> bool:
    """Whether `task` has the files that a new task in its slot would get."""
    found = locate_all(view, service, task.slot, task.spec)
    return all(not at.doubt and at.node_id in ("", task.node_id) for at in found)


def waiting_reason(view: View, found: list[VolumeLocation], spec: TaskSpec) -> str:
    """Return why a task with `spec` cannot run at the home of its volumes, or ""."""
    for location in found:
        if location.doubt:
            return f"waits for a choice: its volume {location.volume} {location.doubt}"
    known = [location for location in found if location.node_id]
    if len({location.node_id for location in known}) > 1:
        places = ", ".join(f"{location.volume} is on {location.hostname}" for location in known)
        return f"waits for its volumes to be on one node: {places}"
    if known and (why := placement_blocker(view, known[0].node_id, spec)):
        return (
            f"waits for {known[0].hostname}, which {why} and has its {format_volume_names(known)}"
        )
    return ""


def format_volume_names(found: list[VolumeLocation]) -> str:
    """Return a text such as "volume a" or "volumes a, b"."""
    return f"volume{'s' * (len(found) > 1)} {', '.join(location.volume for location in found)}"


def writer_conflicts(view: View, service: Service, task: Task) -> dict[str, tuple[Service, str]]:
    """Return node id -> service and volume, where `task` would be a second writer."""
    service = replace(service, spec=replace(service.spec, task_template=task.spec))
    return {
        node_id: (other, name)
        for name in _names(service, task)
        for node_id, other in conflicting_writers(view, service, records.get(view, name))
    }


def conflicting_writers(
    view: View, service: Service, record: VolumeRecord
) -> Iterator[tuple[str, Service]]:
    """Yield the nodes on which a task of `service` would be a second writer, with the first one."""
    # A service whose spec has lost the volume may still have a task with it.
    copies = (
        c for one in (record, *records.list_for_other_owners(view, record)) for c in one.copies
    )
    earlier = (s for copy in copies for user in copy.users for s in view.find(Service, name=user))
    others = {
        one.id: one
        for one in (*consumers.all_services_mounting(view, record.id, removed=True), *earlier)
    }
    own = {copy.node_id for copy in record.copies if consumers.consumer_name(service) in copy.users}
    for other in () if consumers.is_helper_job(service.spec) else others.values():
        if other.id == service.id or consumers.may_write_together(record, service, other):
            continue
        for task in view.find(Task, service_id=other.id):
            # The node holds a task back until a stopping one has left its volume, but not its path.
            stays = task.desired_state.to_run and not other.pending_delete
            is_stopping = record.is_bind_mount and nodes.is_ready(view, task.node_id)
            is_there = task.status.state.on_node and (stays or is_stopping)
            if is_there and consumers.are_duplicate_services(record.id, service, other, task):
                yield task.node_id, other
        # The first one keeps its place between two of its tasks.
        is_meant_to_run = consumers.is_always_on(other) and not other.pending_delete
        if is_meant_to_run and consumers.are_duplicate_services(record.id, service, other):
            for copy in records.get(view, consumers.volume_record_name(other, record.id)).copies:
                if consumers.consumer_name(other) in copy.users and copy.node_id not in own:
                    yield copy.node_id, other


def remote_writer(view: View, service: Service, task: Task) -> tuple[Service, str] | None:
    """Return the database server that runs on a volume of `task` that has no home, and the volume.

    The files may be the same on all nodes. A service that has had a task with them goes on.
    """
    for volume in local_volumes.task_volumes(service, task.slot, task.spec):
        name = volume.name
        is_local = volume.is_plain and not records.is_remote_storage(records.get(view, name))
        if is_local or volume.scope in (VolumeScope.NODE, VolumeScope.TASK):
            continue
        if not consumers.has_database_on_volume(service, name):
            continue
        if consumers.is_in_memory(service, name):
            continue
        if any(map(nodes.was_ever_placed, consumers.tasks_mounting(view, service, name))):
            continue
        others = filter(consumers.is_always_on, consumers.services_mounting(view, name))
        for other in consumers.duplicate_services(name, service, others):
            has_started = any(map(nodes.was_ever_placed, view.find(Task, service_id=other.id)))
            if has_started and not sharing.have_disjoint_constraints(view, task.spec, other):
                return other, name
    return None


def has_duplicate_service(view: View, service: Service, task: Task) -> bool:
    """Whether another service would run the program of `task` on its files, if they met."""
    names = _names(service, task)
    return any(
        consumers.duplicate_services(name, service, consumers.all_services_mounting(view, name))
        for name in names
    )


def _names(service: Service, task: Task) -> list[str]:
    volumes = local_volumes.task_volumes(service, task.slot, task.spec)
    return [
        *(v.name for v in volumes if v.is_plain),
        *local_volumes.bind_record_names(service, task.spec),
    ]


def writer_conflict_reason(other: Service, volume: str) -> str:
    return (
        f"waits for service {other.spec.name} to stop, which runs the same program on "
        f"its volume {volume}"
    )


def volumes_only_on(view: View, node: Node) -> list[str]:
    """Return the volumes whose files the cluster would lose with `node`."""
    return [
        record.id
        for record in records.list_on_node(view, node.id)
        if (copy := record.find_copy(node.id)) is not None and not copy.is_lost
        if copy.state in (CopyState.USED, CopyState.LEFT)
        or (copy.state is CopyState.FOUND and consumers.services_mounting(view, record.id, node))
        if node.id != record.home or not unwritten_volumes.is_unwritten(view, record.id)
    ]


def check_constraints(view: View, service: Service) -> None:
    """Raise Conflict if a constraint of `service` keeps its tasks away from their files.

    With the policy `anywhere`, this is refused only after a move, whose old constraint is still in
    the user's compose file.
    """
    spec, replicated = service.spec.task_template, service.spec.mode.replicated
    if not constraints(spec) or (replicated is not None and replicated.replicas == 0):
        return
    caller = non_admin_caller()
    for record, copy in excluded_by_constraints(view, service):
        node = view.get(Node, copy.node_id)
        is_stale = any(
            nodes.constraints_allow(view, id, spec)
            for id in record.moved_from
            if view.get(Node, id)
        )
        # The sender must not learn where the volume of another stack is.
        is_hidden = (
            caller is not None and copy.stack != "" and not caller.can_access_stack(copy.stack)
        )
        if node is None or record.is_bind_mount or is_hidden:
            continue
        if is_stale or sharing.service_policy(view, service) == HOME:
            text = next(t for t in constraints(spec) if not constraint.are_satisfied((t,), node))
            is_unsaid = sharing.sharing_mode(view, service, record) is SharingMode.UNSAID
            raise Conflict(
                f"service {service.spec.name}: its volume {record.id} is on {copy.hostname}, which "
                f"does not meet the constraint {text}; change the constraint, or move the files "
                f"first: shoal volume move {record.id} NODE; or start empty: shoal volume forget "
                f"{record.id}"
                + "; or, if each node has its own files, set shoal.volumes=per-node"
                * is_unsaid
            )


def excluded_by_constraints(
    view: View, service: Service
) -> Iterator[tuple[VolumeRecord, VolumeCopy]]:
    """Yield the volumes of `service` whose files its constraints exclude, each with their copy."""
    spec = service.spec.task_template
    by_slot = any(v.scope is VolumeScope.SLOT for v in local_volumes.task_volumes(service, 1))
    for slot in local_volumes.initial_slots(service)[: None if by_slot else 1]:
        for record, is_bound in sharing.volume_records_for_slot(view, service, slot):
            # A stateful task may save its data only when it stops.
            is_unwritten = unwritten_volumes.is_unwritten(view, record.id)
            if is_unwritten and not local_volumes.is_stateful(service):
                continue
            copies = list(filter(None, [_copy_for(view, service, slot, record, spec)]))
            if not record.home and record.moved_from:  # moved by a release that stored no homes
                copies = [c for c in records.existing_copies(record) if c.state is CopyState.FOUND]
            if (
                is_bound
                and copies
                and not any(nodes.constraints_allow(view, c.node_id, spec) for c in copies)
            ):
                yield record, copies[0]
