"""Finds what endangers the files of a service. Commands warn of it, and `shoal why` reports it."""

from collections.abc import Iterator

from msgspec.structs import replace

from common.model import extension_labels
from common.model.node import Node
from common.model.remedy import OR, Words, command, joined
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.problem import Problem
from manager.queries import nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import ANYWHERE, HOME, PER_NODE, SHARED, Scope
from manager.store.view import View
from manager.volume_rules import homes, records, sharing, users
from manager.volume_rules.nodes import names_of
from manager.volume_rules.remedies import (
    FINISH_UPGRADE,
    SHOWN_MAX,
    can_be_home,
    can_restore,
    described,
    from_backup,
    label,
    set_home,
)
from manager.volume_rules.sharing import Sharing
from manager.volume_rules.users import Rivalry

SEVERAL_WRITERS = "has several replicas that all write to the files of volume "


def lasting(view: View, service: Service) -> Iterator[Problem]:
    """Yield what stays true of the volumes of `service` until the user acts."""
    for record in () if users.is_visitor(service.spec) else records.of_service(view, service):
        yield from _of_files(view, service, record)
        yield from _of_spec(view, service, record)
        yield from _of_writers(view, service, record)
    yield from () if users.is_visitor(service.spec) else _of_options(view, service)
    yield from _of_mounted_databases(view, service)
    # While an update waits, tasks go on with volumes that the spec no longer has.
    known = set(local_volumes.names_of(service))
    for task in view.find(Task, service_id=service.id) if service.previous_spec else ():
        spec = task.spec
        if spec.container_spec == service.spec.task_template.container_spec:
            continue
        before = replace(service, spec=replace(service.spec, task_template=spec))
        is_there = nodes.is_placed(task) and not users.is_visitor(service.spec)
        for record in records.of_service(view, before) if is_there else ():
            if record.id not in known:
                known.add(record.id)
                yield from _of_files(view, before, record)


def _of_files(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if the files are lost, older, left behind or split."""
    is_each = sharing.of(view, service, record) is Sharing.EACH
    if is_each and (record.is_path or has_own_files(service)):
        return
    used, volume = records.in_use(view, record), record.id
    own = [copy for copy in used if users.name_of(service) in copy.users] or used
    may_leave = sharing.policy(view, service) != HOME
    tasks = () if may_leave or is_each else users.tasks_with(view, service, volume)
    is_told = any(  # by a task that waits
        task.desired_state.to_run and not task.node_id and task.status.subject == volume
        for task in tasks
    )
    if record.is_outdated and not is_told:
        known = (c for c in records.existing(record) if view.get(Node, c.node_id) is not None)
        newest = max(known, key=lambda copy: copy.generation, default=None)
        way = "start empty: " + command("volume", "forget", volume)
        way = "choose the files: " + set_home(view, volume, newest.node_id) if newest else way
        reasons = tuple(map(described, records.existing(record)[:SHOWN_MAX]))
        text = f"has newer files in its volume {volume} than the cluster's backup knew"
        yield Problem.for_service(service, text, way, reasons)
        return
    orphans = [c for c in used if not any(view.has(Service, name=user) for user in c.users)]
    for copy in (copy for copy in used if copy in own or copy in orphans):
        if copy.is_lost and not is_each and not (is_told and copy is own[0]):
            yield _lost(view, service, record, copy, starts=may_leave)
    is_alone = is_each and len(users.services_of(view, volume)) == 1
    # Different programs often mount one path only for its settings.
    others = (one for one in users.services_of(view, volume) if one.id != service.id)
    is_common = record.is_path and not all(users.are_twins(volume, service, o) for o in others)
    is_meant = is_common or is_alone or has_own_files(service)
    left = [copy for copy in record.having(CopyState.LEFT) if not copy.is_missing]
    if left and own and not record.is_outdated:
        yield _left(view, service, volume, own[0], left, may_leave=may_leave)
    elif not is_meant and len(split := split_copies(view, record)) > 1:
        yield _split_problem(view, service, record, split)


def has_own_files(service: Service) -> bool:
    """Whether the user has said that `service` may have other files on each node."""
    label = sharing.label_of(service)
    return label == PER_NODE or (label == ANYWHERE and local_volumes.most_tasks(service) > 1)


def has_several_writers(service: Service, volume: str) -> bool:
    """Whether several replicas of `service` write to `volume`, and no label says that they may."""
    return (
        local_volumes.most_tasks(service) > 1
        and not sharing.label_of(service)
        and local_volumes.scope_of(service, volume) is Scope.SERVICE
        and bool(users.written(service, volume))
    )


def split_copies(view: View, record: VolumeRecord) -> list[VolumeCopy]:
    """Return the copies that tasks use, except those that are separate on purpose."""
    services = users.services_of(view, record.id)
    unsaid = [service for service in services if not has_own_files(service)]
    separate = {users.name_of(service) for service in services if service not in unsaid}
    found = [
        copy
        for copy in records.in_use(view, record)
        if not copy.is_lost and not (copy.users and separate.issuperset(copy.users))
    ]
    spread = [s for s in unsaid if sharing.of(view, s, record) is Sharing.EACH]
    if spread and any(s.spec.mode.name == "replicated" or s not in spread for s in unsaid):
        places = {t.node_id for s in spread for t in users.tasks_with(view, s, record.id)}
        found += [c for c in records.existing(record) if c not in found and c.node_id in places]
    return found


def _split_problem(
    view: View, service: Service, record: VolumeRecord, copies: list[VolumeCopy]
) -> Problem:
    users_ = users.services_of(view, record.id)
    can_meet = not any(
        sharing.spread_by(view, one, [other for other in users_ if other is not one])
        for one in users_
        if not has_own_files(one)
    )
    allowed = [
        copy
        for copy in copies
        if all(nodes.fits(view, copy.node_id, s.spec.task_template) for s in users_)
        and can_be_home(view, record.id, copy.node_id)
    ]
    allowed.sort(key=lambda copy: bool(nodes.obstacle(view, copy.node_id, TaskSpec())))
    ways: list[Words] = []
    if can_meet and allowed:
        choose = set_home(view, record.id, allowed[0].node_id)
        if not records.are_stored(view) and FINISH_UPGRADE.parts[0] not in choose.parts:
            choose = (
                FINISH_UPGRADE + "; " + choose
            )  # homes cannot hold the choice for several replicas
        ways.append("copy what you need to one node, and use only its files: " + choose)
    ways.append("if each node may have its own files: " + label(service, PER_NODE))
    text = f"has different files in its volume {record.id} on {names_of(copies[:SHOWN_MAX])}"
    reasons = tuple(map(described, copies[:SHOWN_MAX]))
    for at in homes.locate_all(view, service, 1):
        if extension_labels.BACKUP in service.spec.labels and at.volume == record.id and at.node_id:
            reasons += (f"its backups have only the files on {at.hostname}",)
    if len(ways) > 1 and has_several_writers(service, record.id):
        reasons += ("after set-home, all replicas write to one directory: scale a database to 1",)
    return Problem.for_service(service, text, joined(OR, ways), reasons, "warning")


def _lost(
    view: View, service: Service, record: VolumeRecord, copy: VolumeCopy, *, starts: bool
) -> Problem:
    has_another = any(users.name_of(service) in c.users for c in record.copies if c != copy)
    is_own = users.name_of(service) in copy.users or not has_another
    has_backups = is_own and can_restore(view, service, record.id)
    is_barred = bool(nodes.obstacle(view, copy.node_id, service.spec.task_template))
    restore = (
        from_backup(view, service, record.id, needs_node=is_barred) + OR if has_backups else ""
    )
    whole = (one for one in records.in_use(view, record) if not one.is_lost)
    other = next((one for one in whole if can_be_home(view, record.id, one.node_id)), None)
    if other is not None or not copy.is_missing:
        keep = "keep the present files: " + set_home(view, record.id, (other or copy).node_id)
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


def _left(
    view: View,
    service: Service,
    volume: str,
    now: VolumeCopy,
    left: list[VolumeCopy],
    *,
    may_leave: bool,
) -> Problem:
    why = (
        "their node could not take the task, and the policy for volumes is anywhere"
        if may_leave
        else "they may have writes that the present files lack"
    )
    ready = (copy for copy in left if not nodes.obstacle(view, copy.node_id, TaskSpec()))
    back = next((copy for copy in ready if can_be_home(view, volume, copy.node_id)), None)
    ways = ["go back to them: " + set_home(view, volume, back.node_id)] if back is not None else []
    if view.get(Node, now.node_id) is not None and not now.is_missing:
        ways.append("keep the present ones: " + set_home(view, volume, now.node_id))
    ways = ways or ["start empty: " + command("volume", "forget", volume)]
    policy = command("swarm", "update", "--volumes", "home")
    wait = ". To let tasks wait for their files from now on: " + policy
    return Problem.for_service(
        service,
        text=f"runs on {now.hostname}, but the earlier files of its volume {volume} are on "
        f"{names_of(left[:SHOWN_MAX])}",
        reasons=(why, *map(described, (now, *left)[:SHOWN_MAX])),
        remedy=joined(OR, ways if may_leave else reversed(ways)) + (wait if may_leave else ""),
        severity="error" if may_leave else "warning",
    )


def _of_spec(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if the spec leaves open who may write to the files, or where they are."""
    volume = record.id
    kind = Sharing.EACH if records.is_elsewhere(record) else sharing.of(view, service, record)
    if (
        kind is Sharing.UNSAID
        and len(split_copies(view, record)) <= 1
        and not has_own_files(service)
    ):
        one, each = label(service, HOME), label(service, PER_NODE)
        own = "if each node may have its own files: " + each
        yield Problem.for_service(
            service,
            f"has several replicas with volume {volume}: on different nodes they do not share its "
            "files, and on one node they all write to them",
            own
            if record.is_path or sharing.spread_by(view, service, ())
            else "to keep them in one directory on one node: "
            + one
            + OR
            + own
            + OR
            + "run a database with one replica",
            severity="warning",
        )
    if not users.is_active(service) or not users.written(service, volume) or record.is_path:
        return
    # A move, a restore, set-home or a removed service has left one directory for all replicas.
    is_alone = kind is Sharing.ONE and not sharing.sharers(view, service, volume)
    if is_alone and has_several_writers(service, volume):
        yield Problem.for_service(
            service,
            SEVERAL_WRITERS + volume,
            "if they can share them: "
            + label(service, HOME)
            + OR
            + "run a database with one replica",
            severity="warning",
        )


def _of_options(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if a node ignores the options of a volume, because it has a plain one."""
    spec = service.spec.task_template
    for volume in local_volumes.volumes_of(service, local_volumes.slots_of(service)[0]):
        copies = [] if volume.is_plain else records.existing(records.get(view, volume.name))
        known = (copy for copy in copies if view.get(Node, copy.node_id) is not None)
        if plain := [copy for copy in known if nodes.fits(view, copy.node_id, spec)][:SHOWN_MAX]:
            yield Problem.for_service(
                service,
                f"has options or a driver for volume {volume.name}, but it exists without them on "
                + names_of(plain),
                "give the volume a new name, and copy the files that you need"
                + OR
                + "remove the options",
                ("options count only for a new volume, and tasks do not stay with these files",),
                "warning",
            )


def _of_writers(view: View, service: Service, record: VolumeRecord) -> Iterator[Problem]:
    """Yield a problem if another service writes to the files, and neither of them waits."""
    volume, stack = record.id, users.stack_of(service.spec)
    if not users.is_active(service) or not users.written(service, volume):
        return
    for other in filter(users.is_active, users.of_any_owner(view, volume)):
        if other.id == service.id or users.is_allowed(service, other):
            continue
        rivalry = users.rivalry(volume, service, other)
        if rivalry is Rivalry.TWINS and not users.may_write_together(record, service, other):
            continue  # one of them waits, and says why
        is_foreign = not stack or stack != users.stack_of(other.spec)
        if is_foreign and record.is_path:  # stacks often share a directory on purpose
            is_foreign = any(users.has_database_in(one, volume) for one in (service, other))
        is_risky = is_foreign or rivalry is not Rivalry.NONE
        if is_risky and _writes_beside(view, service, record, other):
            yield _two_writers(service, other, volume, is_same=rivalry is not Rivalry.NONE)
            return


def _of_mounted_databases(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if two database servers have one volume with options or a driver.

    It has no home at which the second would wait, and its files may be the same on all nodes.
    """
    for volume in local_volumes.volumes_of(service, 1) if users.is_active(service) else ():
        name = volume.name
        if volume.scope in (Scope.NODE, Scope.TASK) or not users.has_database_in(service, name):
            continue
        if not volume.is_plain or records.is_elsewhere(records.get(view, name)):
            others = filter(users.is_active, users.services_of(view, name))
            for twin in users.twins_of(name, service, others)[:1]:
                yield _two_writers(service, twin, name, is_same=True)


def _two_writers(service: Service, other: Service, volume: str, *, is_same: bool) -> Problem:
    return Problem.for_service(
        service,
        f"writes to volume {volume}, and so does service {other.spec.name}"
        + ", with the same program" * is_same,
        "if they can share the files: "
        + label(service, SHARED)
        + "; or, if one only reads them, add :ro"
        + OR
        + "remove one of them",
        ("two servers on the same files destroy a database",),
        "warning",
    )


def _writes_beside(view: View, service: Service, record: VolumeRecord, other: Service) -> bool:
    """Whether `other` writes to the same copy as `service`, or may once both have started."""
    if not users.written(other, users.named_by(other, record.id)):
        return False
    if record.is_path:
        return not likely_nodes(view, service).isdisjoint(likely_nodes(view, other))
    if records.is_elsewhere(record) or sharing.of(view, service, record) is Sharing.EACH:
        return False
    names = {users.name_of(service), users.name_of(other)}
    have_started = all(any(name in copy.users for copy in record.copies) for name in names)
    return not have_started or any(names <= set(copy.users) for copy in record.copies)


def likely_nodes(view: View, service: Service) -> set[str]:
    """Return the nodes that have tasks of `service`, or else those that its constraints allow."""
    placed = {t.node_id for t in view.find(Task, service_id=service.id) if nodes.is_placed(t)}
    spec = service.spec.task_template
    return placed or {node.id for node in view.all(Node) if nodes.fits(view, node.id, spec)}
