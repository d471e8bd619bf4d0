"""Finds the volumes that backups cover, and the data that they do not cover. Does no I/O."""

import datetime as dt
from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from common import trial_cluster
from common.errors import Conflict, NotFound
from common.model.backups import (
    CLUSTER,
    PAUSE_S,
    REPOSITORY,
    BackedUpVolume,
    BackupOverview,
    BackupStatus,
    MountWithoutBackup,
)
from common.model.base import ZERO_TIME
from common.model.caller_context import non_admin_caller
from common.model.node import Node
from common.model.service import Service
from common.model.task import ContainerSpec, Task
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, original_volume_name
from common.volumes import service_kind
from manager.backups import schedule, writable_layer_data
from manager.backups.repository import find_backup_plan
from manager.queries import cluster_volumes, ephemeral_data, group_majority, nodes
from manager.specs import backup_labels, extensions, local_volumes, replication_groups
from manager.specs.local_volumes import VolumeScope
from manager.store.view import View
from manager.volume_rules import consumers, member_volumes, records, sharing, unwritten_volumes
from manager.volume_rules.member_volumes import ReplicatedVolume
from manager.volume_rules.nodes_with_copies import format_node_names


class CoveredVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that is backed up at its home.

    With `replicated`, it is the volume of one member, and stands for those of all members.
    """

    record: VolumeRecord
    stack: str
    services: tuple[Service, ...]
    replicated: ReplicatedVolume | None = None
    oldest: VolumeRecord | None = None  # of the members' volumes
    member_task: Task | None = None  # the member's task, if it is running and healthy

    @property
    def name(self) -> str:
        """Return the name of its backups, and of their `BackupStatus`."""
        return self.replicated.name if self.replicated else self.volume

    @property
    def volume(self) -> str:
        return self.record.id

    @property
    def origin(self) -> VolumeRecord:
        """Return the record that says since when the data exists. Members come and go."""
        return self.oldest or self.record

    @property
    def writing_services(self) -> list[Service]:
        return [
            service for service in self.services if consumers.writable_mounts(service, self.volume)
        ]

    @property
    def blocked_reason(self) -> str:
        """Return why the files at the home must not become the newest backup, or ""."""
        copy = self.record.find_copy(self.record.home)
        if self.record.is_outdated:
            return "another node has newer files; see: shoal why"
        if copy is None or copy.is_lost:
            return "its files are lost; see: shoal why"
        if self.replicated is not None and self.member_task is None:
            return (
                f"no member of {self.replicated.group.name} is running and healthy, so none is "
                "known to have all the data; see: shoal why"
            )
        return ""


def is_excluded(view: View, volume: str) -> bool:
    """Whether all that write to a volume say that it needs no backup. Else its readers decide."""
    services = consumers.services_mounting(view, volume)
    if len(services) == 1 and _is_unlabelled_cache(services[0]):
        return True
    mounts = [
        mount
        for service in services
        for slot in [local_volumes.first_slot_mounting(service, volume) or 0]
        for mount in local_volumes.mounts_of_volume(service, volume, slot)
    ]
    deciding = [mount for mount in mounts if not mount.read_only] or mounts
    own = _own_label(view, records.get(view, volume))
    if not deciding:
        return backup_labels.is_off(own)
    return all(backup_labels.is_excluded(mount, own) for mount in deciding)


def _is_unlabelled_cache(service: Service) -> bool:
    """A restore or a copy of its stack would otherwise bring back jobs that are done."""
    return local_volumes.may_be_cache(service.spec) and not sharing.policy_label(service)


def _own_label(view: View, record: VolumeRecord) -> str:
    """Return the label shoal.backup from `volume create`, for mounts that have none.

    A volume also keeps the labels of the mount that has created it, which may have changed since.
    So the label does not count in a stack's volume, and it ends no backups that have begun.
    """
    copy = record.find_copy(record.home) or next(iter(record.copies), None)
    status = view.get(BackupStatus, record.id)
    has_begun = status is not None and status.updated_at >= record.created_at
    return "" if copy is None or copy.stack or has_begun else copy.backup


def covered_volumes(view: View) -> list[CoveredVolume]:
    """Return the volumes to back up, sorted by name."""
    return list(view.derive(_covered_volumes))


def _covered_volumes(view: View) -> list[CoveredVolume]:
    covered: list[CoveredVolume] = []
    of_members: set[str] = set()
    for group in replication_groups.find_groups(view.all(Service)):
        for replicated in member_volumes.of_group(view, group):
            of_members |= {volume.name for volume in replicated.volumes}
            covered += member_choices(view, replicated)[:1]
    for record in records.list_all(view):
        if record.id not in of_members and (target := view.derive(_target_named, record.id)):
            covered.append(target)
    return sorted(covered, key=lambda target: target.name)


def find_covered_volume(view: View, volume: str) -> CoveredVolume | None:
    """Return how `volume` is backed up. For a member of a group, another one may stand in."""
    if replicated := member_volumes.find(view, volume):
        return next(iter(member_choices(view, replicated)), None)
    return _target_named(view, volume)


def refresh(view: View, target: CoveredVolume) -> CoveredVolume | None:
    """Return the same volume as it is now, or None if it is not backed up any more."""
    replicated = member_volumes.find(view, target.volume)
    if replicated is None:
        return _target_named(view, target.volume)
    choices = member_choices(view, replicated)
    return next((choice for choice in choices if choice.volume == target.volume), None)


def member_choices(view: View, replicated: ReplicatedVolume) -> list[CoveredVolume]:
    """Return the members' volumes that could be backed up, the best one first.

    That is the one whose healthy task is the oldest, as a new member may still be copying.
    """
    stored = [records.get(view, volume.name) for volume in replicated.volumes]
    used = (record for record in stored if record.key)
    oldest = min(used, key=lambda record: record.created_at, default=None)
    choices = []
    for volume, record in zip(replicated.volumes, stored, strict=True):
        if target := _target(view, record):
            task = _healthy_task(view, volume.member, record.home)
            choices.append(replace(target, replicated=replicated, oldest=oldest, member_task=task))
    return sorted(
        choices,
        key=lambda choice: (
            bool(choice.blocked_reason),
            choice.member_task.created_at if choice.member_task else ZERO_TIME,
        ),
    )


def stand_ins(view: View, group: Sequence[CoveredVolume]) -> list[list[CoveredVolume]]:
    """Return the volumes of each other healthy member that has all the data of `group`."""
    by_task: dict[str, list[CoveredVolume]] = {}
    for target in group:
        for choice in member_choices(view, target.replicated) if target.replicated else ():
            if choice.member_task and not choice.blocked_reason and choice.volume != target.volume:
                by_task.setdefault(choice.member_task.id, []).append(choice)
    return [other for other in by_task.values() if len(other) == len(group)]


def _healthy_task(view: View, member: replication_groups.Member, home: str) -> Task | None:
    for task in view.find(Task, slot=(member.service.id, member.slot)):
        is_healthy = group_majority.is_serving(task, view.get(Node, task.node_id))
        if is_healthy and task.node_id == home and nodes.is_ready(view, home):
            return task
    return None


def _target_named(view: View, volume: str) -> CoveredVolume | None:
    return _target(view, records.get(view, volume))


def _target(view: View, record: VolumeRecord) -> CoveredVolume | None:
    home, services = _home_with_files(record), consumers.services_mounting(view, record.id)
    if home is None or is_excluded(view, record.id):
        return None
    # The label that has left a volume out goes with its last service.
    if not services and (home.is_lost or view.get(BackupStatus, record.id) is None):
        return None
    return CoveredVolume(
        record=record, stack=consumers.owning_stack(view, record), services=tuple(services)
    )


def _home_with_files(record: VolumeRecord) -> VolumeCopy | None:
    """Return the copy at the home, if tasks have used it. Its files may be lost by now."""
    home = record.find_copy(record.home)
    if record.is_bind_mount or home is None or home.state is not CopyState.USED:
        return None
    return None if home.is_missing and not home.is_lost else home


def will_be_backed_up(view: View, volume: str) -> bool:
    """Whether `volume` is backed up, or will be as soon as it has files again."""
    is_known = records.get(view, volume).copies or consumers.services_mounting(view, volume)
    has_own_name = member_volumes.backup_name(view, volume) == volume
    return bool(is_known) and has_own_name and not is_excluded(view, volume)


def group_by_writers(found: Iterable[CoveredVolume]) -> list[list[CoveredVolume]]:
    """Return `found` in groups that need one pause, because a service writes to several of them."""
    of_writer: dict[tuple[str, str], list[CoveredVolume]] = {}
    joined: dict[int, list[CoveredVolume]] = {}
    own_keys: dict[int, list[tuple[str, str]]] = {}
    for target in found:
        keys = [(target.record.home, writer.id) for writer in target.writing_services]
        earlier = {id(group): group for key in keys if (group := of_writer.get(key))}
        group = [*(one for key in earlier for one in joined.pop(key)), target]
        joined[id(group)] = group
        own_keys[id(target)] = keys
        of_writer |= {key: group for one in group for key in own_keys[id(one)]}
    return [sorted(group, key=lambda one: one.name) for group in joined.values()]


def writing_services(group: Iterable[CoveredVolume]) -> list[Service]:
    return list(
        {writer.id: writer for target in group for writer in target.writing_services}.values()
    )


def pause_limit_s(group: Iterable[CoveredVolume]) -> float:
    """Return the shortest limit in the writers' labels. There is no pause only if all say so."""
    settings = (extensions.parse_stored(one.spec) for one in writing_services(group))
    # A service with a job of its own writes its dump only for that job, so it needs the pause.
    given = [(w.backup_pause or None) if w.backup else w.backup_pause for w in settings]
    default = PAUSE_S if None in given or not given else 0.0
    return min((limit.total_seconds() for limit in given if limit), default=default)


def own_interval(group: Sequence[CoveredVolume]) -> dt.timedelta | None:
    """Return the shortest interval in the labels of the writers and their groups, or None."""
    services = writing_services(group)
    for target in group:
        services += target.replicated.group.services if target.replicated else ()
    given = (extensions.parse_stored(service.spec).backup_every for service in services)
    return min(filter(None, given), default=None)


def intervals(found: Iterable[CoveredVolume]) -> dict[str, dt.timedelta]:
    """Return the interval of each volume that has one. Volumes of one pause share theirs."""
    return {
        target.name: every
        for group in group_by_writers(found)
        if (every := own_interval(group))
        for target in group
    }


def newest_volume_created_at(found: Iterable[CoveredVolume]) -> dt.datetime:
    """Return when the newest volume was created. Only a later cluster's backup knows all."""
    return max((target.origin.created_at for target in found), default=ZERO_TIME)


def select_volumes(view: View, name: str, volumes: Collection[str]) -> list[str]:
    """Return those of `volumes` that `name` means: a volume, a service or a stack.

    Raises NotFound, and Conflict if it has no volume with a backup.
    """
    if (backup_name := member_volumes.backup_name(view, name)) in volumes:
        return [backup_name]
    services = view.find(Service, name=name.lower())
    services = services or [s for s in view.all(Service) if consumers.service_stack(s.spec) == name]
    own = {volume for service in services for volume in local_volumes.volume_record_names(service)}
    own = {member_volumes.backup_name(view, volume) for volume in own}
    # Slots that are empty now keep their volumes.
    own |= {
        v for s in services for v in volumes if local_volumes.volume_scope(s, v) is VolumeScope.SLOT
    }
    if found := sorted(own.intersection(volumes)):
        return found
    names = {service.spec.name for service in services}
    for one in find_uncovered_data(view):
        if one.name == name or not names.isdisjoint(one.services):
            raise Conflict(f"{one.name} has no backups: {one.reason}")
    if services:
        raise Conflict(f"{name} has no volume with a backup; see: shoal backup ls")
    raise NotFound(f"no volume, service or stack {name[:80]!r} has backups; see: shoal backup ls")


def find_uncovered_data(view: View) -> list[MountWithoutBackup]:
    """Return the places with data that enabled backups would not cover."""
    found: dict[str, MountWithoutBackup] = {}
    for service in view.all(Service):
        if service.pending_delete or consumers.is_helper_job(service.spec):
            continue
        for name, reason, is_wanted in _gaps(view, service):
            earlier = found.get(name, MountWithoutBackup(name=name, services=(), reason=reason))
            found[name] = MountWithoutBackup(
                name=name,
                services=tuple(sorted({*earlier.services, service.spec.name})),
                reason=earlier.reason,
                is_wanted=earlier.is_wanted or is_wanted,
            )
    for record in records.list_all(view):
        home = _home_with_files(record)
        is_new = home and not home.is_lost and view.get(BackupStatus, record.id) is None
        if (
            is_new
            and not consumers.services_mounting(view, record.id)
            and not is_excluded(view, record.id)
        ):
            reason = "no service uses it any more; mount it in one, or remove it"
            # An anonymous volume is left over when its path gets a named one, as we advise.
            found[record.id] = MountWithoutBackup(
                name=record.id, services=(), reason=reason, is_wanted=bool(record.anonymous_path)
            )
        if record.id not in found and (gap := _other_copies(view, record)):
            found[record.id] = gap
    return [found[name] for name in sorted(found)]


def _other_copies(view: View, record: VolumeRecord) -> MountWithoutBackup | None:
    """Describe the files that nodes have under a volume's name, besides those that are saved."""
    saved = record.home if view.derive(_target_named, record.id) else ""
    copies = [copy for copy in records.existing_copies(record) if copy.node_id != saved]
    if record.is_bind_mount or not copies:
        return None
    if (caller := non_admin_caller()) and not caller.can_access_stack(
        consumers.owning_stack(view, record)
    ):
        return None  # the inventories of nodes name the volumes of all stacks
    services, where = consumers.services_mounting(view, record.id), format_node_names(copies)
    # Without backups, `why` speaks only of what enabling them would cover, and of services' data.
    is_wanted = find_backup_plan(view) is None or _has_job(services)
    replaced = (CopyState.OLD, CopyState.AWAY, CopyState.LEFT)
    if is_excluded(view, record.id):
        reason, is_wanted = "it has the label shoal.backup=off", True
    elif original_volume_name(record.id) or all(copy.state in replaced for copy in copies):
        if saved:
            return None  # the files in use have their backup
        reason, is_wanted = f"the files on {where} are an old copy", True
    elif saved:
        reason = f"only its home is backed up, not the files on {where}"
    elif services:
        reason = f"it has files on {where}, but no home"
    else:
        reason = f"it is on {where}, and no service uses it; mount it in one, or remove it"
    names = tuple(sorted(service.spec.name for service in services))
    return MountWithoutBackup(name=record.id, services=names, reason=reason, is_wanted=is_wanted)


def _unnamed(view: View, service: Service) -> Iterator[tuple[str, str, bool]]:
    container = local_volumes.effective_template(service).container_spec or ContainerSpec()
    declared = ephemeral_data.image_settings(
        view.find(Task, service_id=service.id), container.image
    )
    if is_job := service.spec.mode.is_job:
        declared = None  # a job mostly runs a server's image as a client, with an empty VOLUME
    # Global services mostly run a server's image as an agent.
    is_server = service_kind.classify_service(service).is_database_server
    is_agent = service.spec.mode.global_ is not None and not is_server
    is_scratch = is_job or is_agent or sharing.policy_label(service) == local_volumes.ANYWHERE
    for path, reason in ephemeral_data.ephemeral_paths(
        service.spec.labels, container, declared
    ).items():
        remedy = "copy the files out, and mount a named volume at this path"
        yield f"{service.spec.name}:{path}", f"{reason}; {remedy}", is_scratch
    for path in writable_layer_data.data_outside_mounts(view, service):
        reason = "it is in no volume, and ends with its task; copy it out, and use a named volume"
        yield f"{service.spec.name}:{path}", reason, is_scratch


def _gaps(view: View, service: Service) -> Iterator[tuple[str, str, bool]]:
    """Yield each place of `service` without a backup, the reason, and whether the user wants it."""
    binds = local_volumes.data_bind_mounts(service.spec.task_template)
    is_own = bool(trial_cluster.own_directory())  # such as the user's source, on the computer
    for path in dict.fromkeys(mount.source.rstrip("/") for mount in binds):
        yield path, "it is a bind mount; use a named volume", is_own
    yield from _unnamed(view, service)
    for mount in cluster_volumes.cluster_mounts(service.spec.task_template):
        if not mount.read_only:
            yield mount.source, "it is a cluster volume; back it up in its storage system", False
    has_job = _has_job([service])
    for volume in local_volumes.task_volumes(service, local_volumes.initial_slots(service)[0]):
        name, record = volume.name, records.get(view, volume.name)
        mounts = local_volumes.mounts_of_volume(
            service, name, local_volumes.initial_slots(service)[0]
        )
        if all(mount.read_only for mount in mounts) or volume.scope is VolumeScope.TASK:
            continue
        away = [copy for copy in records.copies_in_use(view, record) if copy.node_id != record.home]
        is_each = sharing.sharing_mode(view, service, record) is sharing.SharingMode.EACH
        if _is_unlabelled_cache(service):
            reason = "Redis may be a cache; if its data matters, mount a named volume"
            yield name, reason, unwritten_volumes.is_unwritten(view, name)
        elif is_excluded(view, name) or (is_each and all(map(backup_labels.is_excluded, mounts))):
            yield name, "it has the label shoal.backup=off", True
        elif not volume.is_plain or records.is_remote_storage(record):
            yield name, "it has options or a driver", has_job
        elif record.home and away:
            yield (
                name,
                f"only its home is backed up, not the files on {format_node_names(away)}",
                has_job,
            )
        elif is_each:
            first = "only its home is backed up" if record.home else "it has no home"
            yield name, f"{first}: each node has files of its own", has_job


def overview(view: View, now: dt.datetime) -> BackupOverview:
    plan, found, gaps = find_backup_plan(view), covered_volumes(view), find_uncovered_data(view)
    lacking = [one.name for one in gaps if not one.is_wanted]
    if plan is None:
        lacking += (
            target.name
            for target in found
            if target.writing_services and not _has_job(target.services)
            if not unwritten_volumes.is_unwritten(view, target.volume)
        )
        note = f"no backup of {_some(lacking)}; see: shoal backup enable --help"
        return BackupOverview(uncovered=tuple(gaps), note=note if lacking else "")
    every = intervals(found)
    covered = [
        BackedUpVolume(
            name=target.name,
            node=home.hostname if (home := target.record.find_copy(target.record.home)) else "",
            stack=target.stack,
            services=tuple(sorted(service.spec.name for service in target.services)),
            status=view.get(BackupStatus, target.name),
            interval_seconds=int(every.get(target.name, dt.timedelta()).total_seconds()),
        )
        for target in found
    ]
    covered.append(BackedUpVolume(name=CLUSTER, status=view.get(BackupStatus, CLUSTER)))
    if (status := view.get(BackupStatus, REPOSITORY)) and (status.error or status.check_error):
        covered.append(BackedUpVolume(name=REPOSITORY, status=status))
    return BackupOverview(
        address=plan.kit.repository.address,
        schedule=plan.schedule,
        keep=plan.keep,
        next_at=None if plan.is_drill else schedule.next_run_after(plan, now),
        is_drill=plan.is_drill,
        is_recovering=plan.is_recovering,
        covered=tuple(covered),
        uncovered=tuple(gaps),
        note=f"no backup of {_some(lacking)}; see: shoal backup ls" if lacking else "",
    )


def _some(names: Iterable[str]) -> str:
    first, *more = sorted(set(names)) or [""]
    return f"{first} and {len(more)} more" if more else first


def _has_job(services: Sequence[Service]) -> bool:
    return any(extensions.parse_stored(service.spec).backup is not None for service in services)
