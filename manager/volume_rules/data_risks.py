"""Finds what endangers the files of a service. Commands warn of it, and `shoal why` reports it."""

from collections.abc import Iterator

from msgspec.structs import replace

from common.model import extension_labels
from common.model.node import Node
from common.model.remedy import OR, Words, command, join_remedies
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.problem import Problem
from manager.queries import nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import ANYWHERE, HOME, PER_NODE, SHARED, VolumeScope
from manager.store.view import View
from manager.volume_rules import consumers, homes, newer_copies, records, sharing
from manager.volume_rules.consumers import WriterConflict
from manager.volume_rules.nodes_with_copies import format_node_names
from manager.volume_rules.remedies import (
    SHOWN_MAX,
    can_be_home,
    can_restore,
    describe_copy,
    restore_remedy,
    set_home_commands,
    set_policy_remedy,
)
from manager.volume_rules.sharing import SharingMode

SEVERAL_WRITERS = "has several replicas that all write to the files of volume "
_GUIDE = "docs/guides/volumes.md"


def find_volume_hazards(view: View, service: Service) -> Iterator[Problem]:
    """Yield what stays true of the volumes of `service` until the user acts."""
    own = () if consumers.is_helper_job(service.spec) else records.list_for_service(view, service)
    for record in own:
        yield from _check_copies(view, service, record)
        yield from _check_replicas(view, service, record)
        yield from _check_writers(view, service, record)
    yield from () if consumers.is_helper_job(service.spec) else _check_options(view, service)
    yield from _check_mounted_databases(view, service)
    # While an update waits, tasks go on with volumes that the spec no longer has.
    known = {record.id for record in own}
    for task in view.find(Task, service_id=service.id) if service.previous_spec else ():
        spec = task.spec
        if spec.container_spec == service.spec.task_template.container_spec:
            continue
        before = replace(service, spec=replace(service.spec, task_template=spec))
        is_there = nodes.is_placed(task) and not consumers.is_helper_job(service.spec)
        for record in records.list_for_service(view, before) if is_there else ():
            if record.id not in known:
                known.add(record.id)
                yield from _check_copies(view, before, record)


def _check_copies(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if the files are lost, older, left behind or split."""
    is_whole = not record.is_outdated and not any(copy.is_lost for copy in record.copies)
    if is_whole and len(record.copies) < 2:
        return
    is_each = sharing.sharing_mode(view, service, record) is SharingMode.EACH
    if is_each and (record.is_bind_mount or allows_per_node_files(service)):
        return
    used, volume = records.copies_in_use(view, record), record.id
    own = [copy for copy in used if consumers.consumer_name(service) in copy.users] or used
    may_leave = sharing.service_policy(view, service) != HOME
    tasks = () if may_leave or is_each else consumers.tasks_mounting(view, service, volume)
    is_told = any(  # a pending task already reports that this volume blocks it
        task.desired_state.to_run and not task.node_id and task.status.blocking_resource == volume
        for task in tasks
    )
    if record.is_outdated and not is_told:
        known = (
            c for c in records.existing_copies(record) if view.get(Node, c.node_id) is not None
        )
        newest = max(known, key=lambda copy: copy.generation, default=None)
        way = "start empty: " + command("volume", "forget", volume)
        way = (
            "choose the files: " + set_home_commands(view, volume, newest.node_id)
            if newest
            else way
        )
        reasons = tuple(map(describe_copy, records.existing_copies(record)[:SHOWN_MAX]))
        text = f"has newer files in its volume {volume} than the cluster's backup knew"
        yield Problem.for_service(service, text, way, reasons)
        return
    orphans = [c for c in used if not any(view.has(Service, name=user) for user in c.users)]
    for copy in (copy for copy in used if copy in own or copy in orphans):
        if copy.is_lost and not is_each and not (is_told and copy is own[0]):
            yield _lost_files_problem(view, service, record, copy, starts=may_leave)
    is_alone = is_each and len(consumers.services_mounting(view, volume)) == 1
    # Different programs often mount one path only for its settings.
    others = (one for one in consumers.services_mounting(view, volume) if one.id != service.id)
    is_common = record.is_bind_mount and not all(
        consumers.are_duplicate_services(volume, service, o) for o in others
    )
    is_meant = is_common or is_alone or allows_per_node_files(service)
    is_meant = is_meant or sharing.has_scratch_per_node(view, service, record)
    left = [copy for copy in record.copies_in_state(CopyState.LEFT) if not copy.is_missing]
    left = [copy for copy in left if not newer_copies.is_unchanged(copy)]
    newer = [copy for copy in newer_copies.of_record(record) if not newer_copies.is_unchanged(copy)]
    if newer and own and not record.is_outdated:
        yield _newer_copy_problem(view, service, volume, own[0], newer[0])
    elif left and own and not record.is_outdated:
        yield _stale_copy_problem(view, service, volume, own[0], left, may_leave=may_leave)
    elif not is_meant and len(split := split_copies(view, record)) > 1:
        yield _split_problem(view, service, record, split)


def allows_per_node_files(service: Service) -> bool:
    """Whether the user has said that `service` may have other files on each node."""
    label = sharing.policy_label(service)
    return label == PER_NODE or (
        label == ANYWHERE and local_volumes.max_concurrent_tasks(service) > 1
    )


def has_several_writers(service: Service, volume: str) -> bool:
    """Whether several replicas of `service` write to `volume`, and no label says that they may."""
    return (
        local_volumes.max_concurrent_tasks(service) > 1
        and not sharing.policy_label(service)
        and local_volumes.volume_scope(service, volume) is VolumeScope.SERVICE
        and bool(consumers.writable_mounts(service, volume))
    )


def split_copies(view: View, record: VolumeRecord) -> list[VolumeCopy]:
    """Return the copies that tasks use, except those that are separate on purpose."""
    services = consumers.services_mounting(view, record.id)
    unsaid = [service for service in services if not allows_per_node_files(service)]
    separate = {consumers.consumer_name(service) for service in services if service not in unsaid}
    found = [
        copy
        for copy in records.copies_in_use(view, record)
        if not copy.is_lost and not (copy.users and separate.issuperset(copy.users))
    ]
    spread = [s for s in unsaid if sharing.sharing_mode(view, s, record) is SharingMode.EACH]
    if spread and any(s.spec.mode.name == "replicated" or s not in spread for s in unsaid):
        places = {t.node_id for s in spread for t in consumers.tasks_mounting(view, s, record.id)}
        found += [
            c for c in records.existing_copies(record) if c not in found and c.node_id in places
        ]
    return found


def _split_problem(
    view: View, service: Service, record: VolumeRecord, copies: list[VolumeCopy]
) -> Problem:
    users_ = consumers.services_mounting(view, record.id)
    can_meet = not any(
        sharing.colocation_blocker(view, one, [other for other in users_ if other is not one])
        for one in users_
        if not allows_per_node_files(one)
    )
    allowed = [
        copy
        for copy in copies
        if all(nodes.constraints_allow(view, copy.node_id, s.spec.task_template) for s in users_)
        and can_be_home(view, record.id, copy.node_id)
    ]
    allowed.sort(key=lambda copy: bool(nodes.placement_blocker(view, copy.node_id, TaskSpec())))
    ways: list[Words] = []
    if can_meet and allowed:
        choose = set_home_commands(view, record.id, allowed[0].node_id)
        ways.append("copy what you need to one node, and use only its files: " + choose)
    ways.append("if each node may have its own files: " + set_policy_remedy(service, PER_NODE))
    text = (
        f"has different files in its volume {record.id} on {format_node_names(copies[:SHOWN_MAX])}"
    )
    reasons = tuple(map(describe_copy, copies[:SHOWN_MAX]))
    for at in homes.locate_all(view, service, 1):
        if extension_labels.BACKUP in service.spec.labels and at.volume == record.id and at.node_id:
            reasons += (f"its backups have only the files on {at.hostname}",)
    is_meant = sharing.shares_by_default(view, service, record)
    if len(ways) > 1 and has_several_writers(service, record.id) and not is_meant:
        reasons += ("after set-home, all replicas write to one directory: scale a database to 1",)
    return Problem.for_service(service, text, join_remedies(OR, ways), reasons, "warning")


def _lost_files_problem(
    view: View, service: Service, record: VolumeRecord, copy: VolumeCopy, *, starts: bool
) -> Problem:
    has_another = any(
        consumers.consumer_name(service) in c.users for c in record.copies if c != copy
    )
    is_own = consumers.consumer_name(service) in copy.users or not has_another
    has_backups = is_own and can_restore(view, service, record.id)
    is_barred = bool(nodes.placement_blocker(view, copy.node_id, service.spec.task_template))
    restore = (
        restore_remedy(view, service, record.id, needs_node=is_barred) + OR if has_backups else ""
    )
    whole = (one for one in records.copies_in_use(view, record) if not one.is_lost)
    other = next((one for one in whole if can_be_home(view, record.id, one.node_id)), None)
    if other is not None or not copy.is_missing:
        keep = "keep the present files: " + set_home_commands(
            view, record.id, (other or copy).node_id
        )
    else:
        keep = "start empty: " + command("volume", "forget", record.id)
    return Problem.for_service(
        service,
        text=f"has lost the files of its volume {record.id}"
        + (", and starts with an empty one" if starts else f" on {copy.hostname}"),
        reasons=(
            "the volume has gone from its node"
            + ", and the policy for volumes is anywhere" * starts,
            *["it gets no backups meanwhile, because they would replace good ones"] * has_backups,
        ),
        remedy=restore + keep if other is None or copy.node_id == record.home else keep,
    )


def _newer_copy_problem(
    view: View, service: Service, volume: str, now: VolumeCopy, newer: VolumeCopy
) -> Problem:
    ways: list[Words] = [newer_copies.rescue_remedy(view, newer)]
    # A machine that does not come back takes the writes of the whole stack with it.
    others = _newer_beside(view, service, volume, newer) if newer.state is CopyState.AWAY else []
    give_up = (
        "give them up, and those of the stack's other volumes: " if others else "give them up: "
    )
    ways.append(give_up + newer_copies.forget_command(view, newer, volume, *others))
    is_usable = not nodes.placement_blocker(view, newer.node_id, TaskSpec())
    if is_usable and can_be_home(view, volume, newer.node_id):
        go_back = set_home_commands(view, volume, newer.node_id)
        ways.append("go back to them, without the writes since the restore: " + go_back)
    has = "may have" if newer.state is CopyState.AWAY else "has"
    problem = Problem.for_service(
        service,
        text=f"uses a restored backup of its volume {volume}, and {newer.hostname} {has} newer "
        "files",
        reasons=(newer_copies.describe(volume, newer), *map(describe_copy, (now, newer))),
        remedy=join_remedies(OR, ways),
        severity="warning",
    )
    return replace(problem, caused_by=newer.node_id, volumes=(volume,))


def newer_files_warning(view: View, service: Service, problem: Problem) -> str:
    """Return a problem about newer files in words that are the same for the whole stack."""
    copies = newer_copies.on_node(view, problem.caused_by)
    [volume] = problem.volumes
    names = sorted((volume, *_newer_beside(view, service, volume, copies[volume])))
    names = [name for name in names if not newer_copies.is_unchanged(copies[name])]
    copy = copies[names[0]]
    remedy = newer_copies.rescue_or_forget(view, copy, names)
    return f"{copy.hostname} {newer_copies.headline(copy, names)}; {remedy!s}"


def _newer_beside(view: View, service: Service, volume: str, newer: VolumeCopy) -> list[str]:
    """Return the other volumes of the service's stack that have newer files on the same node."""
    stack = consumers.service_stack(service.spec)
    names = {
        record.id
        for member in (view.find(Service, stack=stack) if stack else ())
        for record in records.list_for_service(view, member)
        if any(copy.node_id == newer.node_id for copy in newer_copies.of_record(record))
    }
    return sorted(names - {volume})


def _stale_copy_problem(
    view: View,
    service: Service,
    volume: str,
    now: VolumeCopy,
    left: list[VolumeCopy],
    *,
    may_leave: bool,
) -> Problem:
    is_unnamed = local_volumes.has_only_image_volumes(service)
    rule = "it has no named volume" if is_unnamed else "the policy for volumes is anywhere"
    why = (
        f"their node could not take the task, and {rule}"
        if may_leave
        else "they may have writes that the present files lack"
    )
    ready = (copy for copy in left if not nodes.placement_blocker(view, copy.node_id, TaskSpec()))
    back = next((copy for copy in ready if can_be_home(view, volume, copy.node_id)), None)
    ways = (
        ["go back to them: " + set_home_commands(view, volume, back.node_id)]
        if back is not None
        else []
    )
    if view.get(Node, now.node_id) is not None and not now.is_missing:
        ways.append("keep the present ones: " + set_home_commands(view, volume, now.node_id))
    ways = ways or ["start empty: " + command("volume", "forget", volume)]
    policy: Words = command("swarm", "update", "--volumes", "home")
    if is_unnamed or sharing.policy_label(service):  # the cluster's policy does not apply
        policy = set_policy_remedy(service, HOME)
    wait = ". To let tasks wait for their files from now on: " + policy
    is_loss = may_leave and not local_volumes.may_be_cache(service.spec)
    rescue = f". To list or copy them first, see {_GUIDE}"
    return Problem.for_service(
        service,
        text=f"runs on {now.hostname}, but the earlier files of its volume {volume} are on "
        f"{format_node_names(left[:SHOWN_MAX])}",
        reasons=(why, *map(describe_copy, (now, *left)[:SHOWN_MAX])),
        remedy=join_remedies(OR, ways if may_leave else reversed(ways))
        + (wait if may_leave else rescue),
        severity="error" if is_loss else "warning",
    )


def _check_replicas(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if the spec leaves open who may write to the files, or where they are."""
    if local_volumes.max_concurrent_tasks(service) <= 1:
        return
    if sharing.has_scratch_per_node(view, service, record):
        return
    volume = record.id
    kind = (
        SharingMode.EACH
        if records.is_remote_storage(record)
        else sharing.sharing_mode(view, service, record)
    )
    if (
        kind is SharingMode.UNSAID
        and len(split_copies(view, record)) <= 1
        and not allows_per_node_files(service)
        and not _shares_like_other_volumes(view, service, volume)
    ):
        one, each = set_policy_remedy(service, HOME), set_policy_remedy(service, PER_NODE)
        own = "if each node may have its own files: " + each
        yield Problem.for_service(
            service,
            f"has several replicas with volume {volume}: on different nodes they do not share its "
            "files, and on one node they all write to them",
            own
            if record.is_bind_mount or sharing.colocation_blocker(view, service, ())
            else "to keep them in one directory on one node: "
            + one
            + OR
            + own
            + OR
            + "run a database with one replica",
            severity="warning",
        )
    if (
        not consumers.is_always_on(service)
        or not consumers.writable_mounts(service, volume)
        or record.is_bind_mount
    ):
        return
    # A move, a restore, set-home or a removed service has left one directory for all replicas.
    is_alone = kind is SharingMode.ONE and not sharing.services_sharing(view, service, volume)
    is_meant = sharing.shares_by_default(view, service, record)
    if is_alone and has_several_writers(service, volume) and not is_meant:
        yield Problem.for_service(
            service,
            SEVERAL_WRITERS + volume,
            "if they can share them: "
            + set_policy_remedy(service, HOME)
            + OR
            + "run a database with one replica",
            severity="warning",
        )


def _shares_like_other_volumes(view: View, service: Service, volume: str) -> bool:
    """Whether the replicas share `volume`, no database's, since another keeps them on one node."""
    if consumers.has_database_on_volume(service, volume):
        return False
    return bool(sharing.volumes_holding_all_tasks(view, service))


def _check_options(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if a node ignores the options of a volume, because it has a plain one."""
    spec = service.spec.task_template
    for volume in local_volumes.task_volumes(service, local_volumes.initial_slots(service)[0]):
        copies = [] if volume.is_plain else records.existing_copies(records.get(view, volume.name))
        known = (copy for copy in copies if view.get(Node, copy.node_id) is not None)
        if plain := [copy for copy in known if nodes.constraints_allow(view, copy.node_id, spec)][
            :SHOWN_MAX
        ]:
            yield Problem.for_service(
                service,
                f"has options or a driver for volume {volume.name}, but it exists without them on "
                + format_node_names(plain),
                "give the volume a new name, and copy the files that you need"
                + OR
                + "remove the options",
                ("options count only for a new volume, and tasks do not stay with these files",),
                "warning",
            )


def _check_writers(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if another service writes to the files, and neither of them waits."""
    volume, stack = record.id, consumers.service_stack(service.spec)
    if not consumers.is_always_on(service) or not consumers.writable_mounts(service, volume):
        return
    if consumers.allows_multiple_writers(service):
        return
    for other in filter(consumers.is_always_on, consumers.all_services_mounting(view, volume)):
        if other.id == service.id or consumers.allows_multiple_writers(other):
            continue
        rivalry = consumers.classify_conflict(volume, service, other)
        if rivalry is WriterConflict.TWINS and not consumers.may_write_together(
            record, service, other
        ):
            continue  # one of them waits, and says why
        is_foreign = not stack or stack != consumers.service_stack(other.spec)
        if is_foreign and record.is_bind_mount:  # stacks often share a directory on purpose
            is_foreign = any(
                consumers.has_database_on_volume(one, volume) for one in (service, other)
            )
        is_risky = is_foreign or rivalry is not WriterConflict.NONE
        if is_risky and _writes_beside(view, service, record, other):
            yield _two_writers(service, other, volume, is_same=rivalry is not WriterConflict.NONE)
            return


def _check_mounted_databases(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if two database servers have one volume with options or a driver.

    It has no home at which the second would wait, and its files may be the same on all nodes.
    """
    for volume in local_volumes.task_volumes(service, 1) if consumers.is_always_on(service) else ():
        name = volume.name
        if volume.scope in (VolumeScope.NODE, VolumeScope.TASK):
            continue
        is_mounted = not volume.is_plain or records.is_remote_storage(records.get(view, name))
        if is_mounted and consumers.has_database_on_volume(service, name):
            others = filter(consumers.is_always_on, consumers.services_mounting(view, name))
            for twin in consumers.duplicate_services(name, service, others)[:1]:
                yield _two_writers(service, twin, name, is_same=True)


def _two_writers(service: Service, other: Service, volume: str, *, is_same: bool) -> Problem:
    return Problem.for_service(
        service,
        f"writes to volume {volume}, and so does service {other.spec.name}"
        + ", with the same program" * is_same,
        "if they can share the files: "
        + set_policy_remedy(service, SHARED)
        + "; or, if one only reads them, add :ro"
        + OR
        + "remove one of them",
        ("two servers on the same files destroy a database",),
        "warning",
    )


def _writes_beside(view: View, service: Service, record: VolumeRecord, other: Service) -> bool:
    """Whether `other` writes to the same copy as `service`, or may once both have started."""
    if not consumers.writable_mounts(other, consumers.volume_record_name(other, record.id)):
        return False
    if record.is_bind_mount:
        return not candidate_nodes(view, service).isdisjoint(candidate_nodes(view, other))
    if (
        records.is_remote_storage(record)
        or sharing.sharing_mode(view, service, record) is SharingMode.EACH
    ):
        return False
    names = {consumers.consumer_name(service), consumers.consumer_name(other)}
    have_started = all(any(name in copy.users for copy in record.copies) for name in names)
    return not have_started or any(names <= set(copy.users) for copy in record.copies)


def candidate_nodes(view: View, service: Service) -> set[str]:
    """Return the nodes that have tasks of `service`, or else those that its constraints allow."""
    placed = {t.node_id for t in view.find(Task, service_id=service.id) if nodes.is_placed(t)}
    spec = service.spec.task_template
    return placed or {
        node.id for node in view.all(Node) if nodes.constraints_allow(view, node.id, spec)
    }
