"""Finds what endangers the files of a service. Commands warn of it, and `shoal why` reports it."""

import datetime as dt
import re
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from common.byte_count import byte_count
from common.model import extension_labels
from common.model.backups import BackupStatus
from common.model.node import Node
from common.model.remedy import OR, Remedy, Words, command, joined
from common.model.service import Service
from common.model.task import Task, TaskSpec, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, is_path
from manager.queries import nodes
from manager.specs import defaults, local_volumes
from manager.specs.local_volumes import ANYWHERE, HOME, PER_NODE, SHARED, Scope
from manager.store.view import View
from manager.volume_rules import earlier_homes, homes, records, sharing, users
from manager.volume_rules.nodes import names_of
from manager.volume_rules.sharing import Sharing
from manager.volume_rules.users import Rivalry

SHOWN_MAX = 5  # copies, and volumes of slots, that one message names
_PIN = re.compile(r"\s*node\.(id|hostname)\s*==", re.IGNORECASE)
_FINISH = command("swarm", "update", "--upgrade", "finish")
_SEVERAL_WRITERS = "has several replicas that all write to the files of volume "


class Finding(msgspec.Struct, frozen=True):
    """What is wrong with a service's volumes, and what to do. `text` follows the service's name."""

    text: str
    remedy: Words
    reasons: tuple[str, ...] = ()
    severity: str = "error"


def lasting(view: View, service: Service) -> Iterator[Finding]:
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


def warnings(view: View, service: Service) -> list[str]:
    """Return the warnings for the user who has just created or changed `service`."""
    if users.is_visitor(service.spec):  # the cluster puts it next to the files
        return []
    found = [*lasting(view, service), *_of_change(view, service)][: 2 * SHOWN_MAX]
    return [f"{service.spec.name} {one.text}; {one.remedy!s}" for one in found]


def label(service: Service, value: str) -> Words:
    """Return how to give `service` the label shoal.volumes."""
    name = extension_labels.VOLUMES
    if users.stack_of(service.spec):
        return f"write {name}: {value} under deploy: labels:"
    return command("service", "update", "--label-add", f"{name}={value}", service.spec.name)


def described(copy: VolumeCopy) -> str:
    """Return a text such as "m2: 41 MB, last changed 2026-01-31 08:15 UTC"."""
    facts = [byte_count(copy.size)] if copy.size >= 0 else ["not measured yet"]
    if copy.changed_at:
        moment = dt.datetime.fromtimestamp(copy.changed_at, dt.UTC)
        facts.append(f"last changed {moment:%Y-%m-%d %H:%M} UTC")
    if copy.users:
        facts.append(f"used by {', '.join(copy.users)}")
    return f"{copy.hostname}: {', '.join(facts)}"


def while_stopped(services: list[Service], step: Words) -> Remedy:
    """Return the commands that stop `services`, run `step`, and start them again."""
    counts = {s.spec.name: defaults.replicas(s.spec) for s in services if s.spec.mode.replicated}
    before = (command("service", "scale", f"{name}=0") for name in counts)
    after = (command("service", "scale", f"{name}={count}") for name, count in counts.items())
    return joined("; ", (*before, step, *after))


def unhindered(view: View, volume: str, step: Words) -> Remedy:
    """Return `step`, a restore or its undoing, with the stops that it needs."""
    home, stopped = records.get(view, volume).home, []
    for one in users.services_of(view, volume):
        places = {t.node_id for t in users.tasks_with(view, one, volume) if t.desired_state.to_run}
        is_updating = one.update_status is not None and "completed" not in one.update_status.state
        may_spread = "" in places and not sharing.stays(view, one)
        if users.is_active(one) and (places - {home, ""} or is_updating or may_spread):
            stopped.append(one)
    return while_stopped(stopped, step)


def can_restore(view: View, service: Service, volume: str = "") -> bool:
    """Whether `volume`, or any of `service`, has backups, and no global service is in the way."""
    all_ = (
        one for name in local_volumes.names_of(service) for one in users.services_of(view, name)
    )
    has_global = any(one.spec.mode.global_ is not None for one in all_)
    has_job = extension_labels.BACKUP_BY in service.spec.labels
    names = [volume] if volume else local_volumes.names_of(service)
    return (has_job or _is_in_repository(view, names)) and not has_global


def _is_in_repository(view: View, volumes: list[str]) -> bool:
    return any((status := view.get(BackupStatus, name)) and status.made_at for name in volumes)


def from_backup(view: View, service: Service, volume: str, *, needs_node: bool = True) -> Remedy:
    group = "backup" if _is_in_repository(view, local_volumes.names_of(service)) else "volume"
    to = ("--to", "NODE") if needs_node else ()
    restore = command(group, "restore", service.spec.name, *to)
    return "from a backup: " + unhindered(view, volume, restore)


def can_be_home(view: View, volume: str, node_id: str) -> bool:
    """Whether set-home takes a node: it has to have the other volumes of the services, too."""
    record = records.get(view, volume)
    needed = (
        records.get(view, at.volume)
        for one in users.services_of(view, volume)
        if sharing.of(view, one, record) is not Sharing.EACH
        for at in homes.locate_all(view, one, local_volumes.slot_with(one, volume) or 1)
        if at.volume != volume and (at.doubt or at.node_id not in ("", node_id))
    )
    return view.get(Node, node_id) is not None and all(
        other.is_path or other.on(node_id) in records.existing(other) for other in needed
    )


def set_home(view: View, volume: str, node_id: str, *copies: str) -> Remedy:
    """Return the commands that give `volume` the files on a node, or its `copies` there."""
    steps, record = [] if earlier_homes.are_stored(view) else [_FINISH], records.get(view, volume)
    node = view.get(Node, node_id)
    for service in users.services_of(view, volume):
        unmet = nodes.unmet(node, service.spec.task_template) if node is not None else []
        if copies:  # the undo of a move changes a constraint that followed it
            unmet = [text for text in unmet if not _PIN.match(text)]
        if unmet and sharing.of(view, service, record) is not Sharing.EACH:
            flags = (word for text in unmet for word in ("--constraint-rm", text))
            steps.append(command("service", "update", "--detach", *flags, service.spec.name))
    named = [word for copy in copies for word in ("--copy", copy)]
    to = nodes.to_type(view, node_id)
    return joined("; ", (*steps, command("volume", "set-home", *named, volume, to)))


def _of_files(view: View, service: Service, record: VolumeRecord) -> Iterator[Finding]:
    """Yield a finding if the files are lost, older, left behind or split."""
    is_each = sharing.of(view, service, record) is Sharing.EACH
    if is_each and (record.is_path or _has_own_files(service)):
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
        yield Finding(text, way, reasons)
        return
    orphans = [c for c in used if not any(view.has(Service, name=user) for user in c.users)]
    for copy in (copy for copy in used if copy in own or copy in orphans):
        if copy.is_lost and not is_each and not (is_told and copy is own[0]):
            yield _lost(view, service, record, copy, starts=may_leave)
    is_alone = is_each and len(users.services_of(view, volume)) == 1
    # Different programs often mount one path only for its settings.
    others = (one for one in users.services_of(view, volume) if one.id != service.id)
    is_common = record.is_path and not all(users.are_twins(volume, service, o) for o in others)
    is_meant = is_common or is_alone or _has_own_files(service)
    left = [copy for copy in record.having(CopyState.LEFT) if not copy.is_missing]
    if left and own and not record.is_outdated:
        yield _left(view, volume, own[0], left, may_leave=may_leave)
    elif not is_meant and len(split := _split(view, record)) > 1:
        yield _split_finding(view, service, record, split)


def _has_own_files(service: Service) -> bool:
    """Whether the user has said that `service` may have other files on each node."""
    label = sharing.label_of(service)
    return label == PER_NODE or (label == ANYWHERE and local_volumes.most_tasks(service) > 1)


def _has_several_writers(service: Service, volume: str) -> bool:
    """Whether several replicas of `service` write to `volume`, and no label says that they may."""
    return (
        local_volumes.most_tasks(service) > 1
        and not sharing.label_of(service)
        and local_volumes.scope_of(service, volume) is Scope.SERVICE
        and bool(users.written(service, volume))
    )


def _split(view: View, record: VolumeRecord) -> list[VolumeCopy]:
    """Return the copies that tasks use, except those that are separate on purpose."""
    services = users.services_of(view, record.id)
    unsaid = [service for service in services if not _has_own_files(service)]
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


def _split_finding(
    view: View, service: Service, record: VolumeRecord, copies: list[VolumeCopy]
) -> Finding:
    users_ = users.services_of(view, record.id)
    can_meet = not any(
        sharing.spread_by(view, one, [other for other in users_ if other is not one])
        for one in users_
        if not _has_own_files(one)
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
        if not records.are_stored(view) and _FINISH.parts[0] not in choose.parts:
            choose = _FINISH + "; " + choose  # homes cannot hold the choice for several replicas
        ways.append("copy what you need to one node, and use only its files: " + choose)
    ways.append("if each node may have its own files: " + label(service, PER_NODE))
    text = f"has different files in its volume {record.id} on {names_of(copies[:SHOWN_MAX])}"
    reasons = tuple(map(described, copies[:SHOWN_MAX]))
    for at in homes.locate_all(view, service, 1):
        if extension_labels.BACKUP in service.spec.labels and at.volume == record.id and at.node_id:
            reasons += (f"its backups have only the files on {at.hostname}",)
    if len(ways) > 1 and _has_several_writers(service, record.id):
        reasons += ("after set-home, all replicas write to one directory: scale a database to 1",)
    return Finding(text, joined(OR, ways), reasons, "warning")


def _lost(
    view: View, service: Service, record: VolumeRecord, copy: VolumeCopy, *, starts: bool
) -> Finding:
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
    return Finding(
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
    view: View, volume: str, now: VolumeCopy, left: list[VolumeCopy], *, may_leave: bool
) -> Finding:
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
    return Finding(
        text=f"runs on {now.hostname}, but the earlier files of its volume {volume} are on "
        f"{names_of(left[:SHOWN_MAX])}",
        reasons=(why, *map(described, (now, *left)[:SHOWN_MAX])),
        remedy=joined(OR, ways if may_leave else reversed(ways)) + (wait if may_leave else ""),
        severity="error" if may_leave else "warning",
    )


def _of_spec(view: View, service: Service, record: VolumeRecord) -> Iterator[Finding]:
    """Yield a finding if the spec leaves open who may write to the files, or where they are."""
    volume = record.id
    kind = Sharing.EACH if records.is_elsewhere(record) else sharing.of(view, service, record)
    if kind is Sharing.UNSAID and len(_split(view, record)) <= 1 and not _has_own_files(service):
        one, each = label(service, HOME), label(service, PER_NODE)
        own = "if each node may have its own files: " + each
        yield Finding(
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
    if is_alone and _has_several_writers(service, volume):
        yield Finding(
            _SEVERAL_WRITERS + volume,
            "if they can share them: "
            + label(service, HOME)
            + OR
            + "run a database with one replica",
            severity="warning",
        )


def _of_options(view: View, service: Service) -> Iterator[Finding]:
    """Yield a finding if a node ignores the options of a volume, because it has a plain one."""
    spec = service.spec.task_template
    for volume in local_volumes.volumes_of(service, local_volumes.slots_of(service)[0]):
        copies = [] if volume.is_plain else records.existing(records.get(view, volume.name))
        known = (copy for copy in copies if view.get(Node, copy.node_id) is not None)
        if plain := [copy for copy in known if nodes.fits(view, copy.node_id, spec)][:SHOWN_MAX]:
            yield Finding(
                f"has options or a driver for volume {volume.name}, but it exists without them on "
                + names_of(plain),
                "give the volume a new name, and copy the files that you need"
                + OR
                + "remove the options",
                ("options count only for a new volume, and tasks do not stay with these files",),
                "warning",
            )


def _of_writers(view: View, service: Service, record: VolumeRecord) -> Iterator[Finding]:
    """Yield a finding if another service writes to the files, and neither of them waits."""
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


def _of_mounted_databases(view: View, service: Service) -> Iterator[Finding]:
    """Yield a finding if two database servers have one volume with options or a driver.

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


def _two_writers(service: Service, other: Service, volume: str, *, is_same: bool) -> Finding:
    return Finding(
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
        return not _places(view, service).isdisjoint(_places(view, other))
    if records.is_elsewhere(record) or sharing.of(view, service, record) is Sharing.EACH:
        return False
    names = {users.name_of(service), users.name_of(other)}
    have_started = all(any(name in copy.users for copy in record.copies) for name in names)
    return not have_started or any(names <= set(copy.users) for copy in record.copies)


def _places(view: View, service: Service) -> set[str]:
    """Return the nodes that have tasks of `service`, or else those that its constraints allow."""
    placed = {t.node_id for t in view.find(Task, service_id=service.id) if nodes.is_placed(t)}
    spec = service.spec.task_template
    return placed or {node.id for node in view.all(Node) if nodes.fits(view, node.id, spec)}


def allow_twin(service: Service, other: Service) -> Remedy:
    """Return the remedy for a task of `service` that waits for `other` to stop."""
    return (
        f"if {service.spec.name} replaces it: "
        + command("service", "rm", other.spec.name)
        + "; or, if both can write to the same files: "
        + label(service, SHARED)
    )


def _of_change(view: View, service: Service) -> Iterator[Finding]:
    """Yield what the next tasks of `service` will lack, or wait for."""
    if not users.is_active(service) and not service.spec.mode.is_job:
        return
    spec = service.spec.task_template
    for record in records.of_service(view, service):
        volume, others = record.id, users.services_of(view, record.id)
        near = (o for o in others if users.is_active(o) and not sharing.are_apart(view, spec, o))
        for twin in users.twins_of(volume, service, near)[:1]:
            is_first = any(users.name_of(service) in copy.users for copy in record.copies)
            is_second = any(users.name_of(twin) in copy.users for copy in record.copies)
            if not users.may_write_together(record, service, twin) and (is_second or not is_first):
                yield Finding(homes.second_writer_reason(twin, volume), allow_twin(service, twin))
        yield from _of_sharing(view, service, record, [o for o in others if o.id != service.id])
        files = [c for c in records.existing(record) if c.state is not CopyState.OLD]
        own = [copy for copy in files if users.name_of(service) in copy.users]
        home = [copy for copy in own or files if copy.node_id == record.home]
        is_each = sharing.of(view, service, record) is Sharing.EACH
        files = (own if is_each else home) or own or home or files
        is_bound = sharing.of(view, service, record) is not Sharing.EACH
        # A global service, too, may be a database that a constraint keeps on one node.
        before = service.previous_spec.task_template if service.previous_spec else spec
        is_bound |= any(nodes.fits(view, c.node_id, before) for c in files)
        is_out_of_reach = files and not any(nodes.fits(view, c.node_id, spec) for c in files)
        if (
            is_bound
            and is_out_of_reach
            and not (record.is_path and homes.is_of_others(view, service, record))
        ):
            yield Finding(
                f"starts without the files of volume {volume}, because its constraints exclude "
                + names_of(files[:SHOWN_MAX]),
                "if it needs them, change the constraints",
            )
    yield from _of_first_start(view, service)
    yield from _of_new_names(view, service)
    yield from _of_directories(view, service)
    yield from _of_other_owners(view, service)


def _of_first_start(view: View, service: Service) -> Iterator[Finding]:
    """Yield which part of a split volume the first replica will lack, unless it runs already."""
    tasks = list(filter(nodes.was_on_node, view.find(Task, slot=(service.id, 1))))
    for at in homes.locate_all(view, service, 1):
        record = records.get(view, at.volume)
        marked = [copy for copy in record.having(CopyState.FOUND) if copy.generation]
        split = (_split(view, record) or marked) if at.node_id else []
        rest = [copy for copy in split if copy.node_id != at.node_id and not copy.is_missing]
        has_run = any(
            t.node_id == at.node_id and t.status.state >= TaskState.RUNNING for t in tasks
        )
        is_common = is_path(at.volume) and len(users.services_of(view, at.volume)) > 1
        if rest and len(split) > 1 and not has_run and not is_common:
            yield Finding(
                f"starts without the files of volume {at.volume} on {names_of(rest[:SHOWN_MAX])}, "
                f"and with those on {at.hostname}",
                "if it needs the others: " + set_home(view, at.volume, rest[0].node_id),
            )


def _of_other_owners(view: View, service: Service) -> Iterator[Finding]:
    """Yield a finding if another stack or service has files in a directory of `service`."""
    for name in local_volumes.paths_of(service):
        record, spec = records.get(view, name), service.spec.task_template
        twins = dict(homes.in_the_way(view, service, record))
        twins = {id: twin for id, twin in twins.items() if users.named_by(twin, name) != name}
        if twins and (places := _places(view, service)) and places <= twins.keys():
            twin = twins[min(places)]
            yield Finding(homes.second_writer_reason(twin, name), allow_twin(service, twin))
            continue
        if records.existing(record) or homes.inherited(view, record, spec):
            continue
        for other in records.of_other_owners(view, record)[:1]:
            owner, _, path = other.id.partition(":")
            is_used = bool(users.services_of(view, other.id, removed=True))
            # The scheduler may have placed its first task by now.
            if is_used or other.home != record.home:
                yield Finding(
                    f"mounts {path}, where {owner} has files on {names_of(records.existing(other))}"
                    ": on another node it starts without them"
                    + (", and there it waits" if twins else ", and there it is a second writer")
                    * is_used,
                    f"if it needs them, {f'remove {owner} first, or ' * is_used}constrain it to "
                    "that node",
                )


def _of_directories(view: View, service: Service) -> Iterator[Finding]:
    """Yield a finding if tasks of a stack write to one path, but may run on different nodes.

    It does not last, because many such mounts have settings, and only lack `:ro`.
    """
    if not users.stack_of(service.spec) or _has_own_files(service):
        return
    bound = sharing.with_homes(view, service, local_volumes.slots_of(service)[-1])
    if any(
        not is_path(name) and not records.is_elsewhere(records.get(view, name)) for name in bound
    ):
        bound = []  # its volumes decide
    for name in local_volumes.paths_of(service):
        all_ = users.services_of(view, name)
        if name in bound or sharing.of(view, service, records.get(view, name)) is Sharing.UNSAID:
            continue  # `_of_spec` speaks of the second
        if len(all_) < 2 and local_volumes.most_tasks(service) <= 1:
            continue
        specs = [one.spec.task_template for one in all_]
        if sum(any(nodes.fits(view, n.id, spec) for spec in specs) for n in view.all(Node)) > 1:
            others = sorted(one.spec.name for one in all_ if one.id != service.id)
            yield Finding(
                f"writes to the directory {name.partition(':')[2]}, which is another one on each "
                f"node, so it may not share the files with {(*others, 'its other replicas')[0]}",
                "to share them, use a named volume; or, if it only reads them, add :ro; or, if "
                "each node may have its own files: " + label(service, PER_NODE),
            )
            return


def _of_sharing(
    view: View, service: Service, record: VolumeRecord, others: list[Service]
) -> Iterator[Finding]:
    kind, volume = sharing.of(view, service, record), record.id
    if sharing.label_of(service) or record.is_path or len(_split(view, record)) > 1:
        return
    if records.is_elsewhere(record) or not (others or records.in_use(view, record)):
        return
    if kind is Sharing.EACH or any(
        sharing.are_apart(view, service.spec.task_template, o) for o in others
    ):
        why = sharing.spread_by(view, service, others) or "its replicas"
        whose = f" with {others[0].spec.name}" if others else ""
        yield Finding(
            f"does not share the files of volume {volume}{whose}: because of {why}, it runs on "
            "nodes that have a volume of their own",
            "if that is meant: " + label(service, PER_NODE),
        )
    elif kind is Sharing.ONE and sharing.sharers(view, service, volume):
        before = service.previous_spec
        was_one = before is None or local_volumes.most_tasks(Service(id="", spec=before)) <= 1
        if was_one and _has_several_writers(service, volume) and records.existing(record):
            yield Finding(_SEVERAL_WRITERS + volume, "run a database with one replica")


def _of_new_names(view: View, service: Service) -> Iterator[Finding]:
    """Yield a finding for each path at which the spec before had another volume."""
    if service.previous_spec is None:
        return
    before = Service(id=service.id, spec=service.previous_spec)
    now = local_volumes.by_target(service)
    for target, name in local_volumes.by_target(before).items():
        old, new = records.get(view, name), now.get(target, "")
        own = [c for c in records.existing(old) if users.name_of(service) in c.users]
        if own and name not in now.values() and new:
            yield Finding(
                f"gets volume {new} at {target}, without the files of {name}, which stay on "
                f"{names_of(own[:SHOWN_MAX])}",
                "if it needs them, use the old name",
            )
