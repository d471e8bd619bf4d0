"""Finds the volumes that backups cover, and the data that they do not cover. Does no I/O."""

import datetime as dt
from collections.abc import Collection, Iterable, Iterator, Sequence

import msgspec

from common.errors import Conflict, NotFound
from common.model.backups import (
    CLUSTER,
    PAUSE_S,
    REPOSITORY,
    BackupOverview,
    BackupStatus,
    Covered,
    Uncovered,
)
from common.model.base import ZERO_TIME
from common.model.caller import restricted_caller
from common.model.service import Service
from common.model.task import ContainerSpec, Task
from common.model.volume import CopyState, VolumeCopy, VolumeRecord, origin_of
from common.volumes import databases
from manager.backups import layer_data, schedule
from manager.backups.repository import plan_of
from manager.specs import backup_labels, cluster_volumes, extensions, local_volumes, unnamed_volumes
from manager.specs.local_volumes import Scope
from manager.store.view import View
from manager.volume_rules import records, sharing, users
from manager.volume_rules.nodes import names_of


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that is backed up at its home."""

    record: VolumeRecord
    stack: str
    services: tuple[Service, ...]

    @property
    def name(self) -> str:
        return self.record.id

    @property
    def writers(self) -> list[Service]:
        return [service for service in self.services if users.written(service, self.name)]

    @property
    def obstacle(self) -> str:
        """Return why the files at the home must not become the newest backup, or ""."""
        copy = self.record.on(self.record.home)
        if self.record.is_outdated:
            return "another node has newer files; see: shoal why"
        if copy is None or copy.is_lost:
            return "its files are lost; see: shoal why"
        return ""


def is_left_out(view: View, volume: str) -> bool:
    """Whether all that write to a volume say that it needs no backup. Else its readers decide."""
    mounts = [
        mount
        for service in users.services_of(view, volume)
        for slot in [local_volumes.slot_with(service, volume) or 0]
        for mount in local_volumes.mounts_of(service, volume, slot)
    ]
    deciding = [mount for mount in mounts if not mount.read_only] or mounts
    own = _own_label(view, records.get(view, volume))
    if not deciding:
        return backup_labels.is_off(own)
    return all(backup_labels.is_left_out(mount, own) for mount in deciding)


def _own_label(view: View, record: VolumeRecord) -> str:
    """Return the label shoal.backup from `volume create`, for mounts that have none.

    A volume also keeps the labels of the mount that has created it, which may have changed since.
    So the label does not count in a stack's volume, and it ends no backups that have begun.
    """
    copy = record.on(record.home) or next(iter(record.copies), None)
    status = view.get(BackupStatus, record.id)
    has_begun = status is not None and status.updated_at >= record.created_at
    return "" if copy is None or copy.stack or has_begun else copy.backup


def targets(view: View) -> list[Target]:
    """Return the volumes to back up, sorted by name."""
    return [found for record in records.every(view) if (found := _target(view, record))]


def target_of(view: View, volume: str) -> Target | None:
    return _target(view, records.get(view, volume))


def _target(view: View, record: VolumeRecord) -> Target | None:
    home, services = _home_with_files(record), users.services_of(view, record.id)
    if home is None or is_left_out(view, record.id):
        return None
    # The label that has left a volume out goes with its last service.
    if not services and (home.is_lost or view.get(BackupStatus, record.id) is None):
        return None
    return Target(record=record, stack=users.stack_with(view, record), services=tuple(services))


def _home_with_files(record: VolumeRecord) -> VolumeCopy | None:
    """Return the copy at the home, if tasks have used it. Its files may be lost by now."""
    home = record.on(record.home)
    if record.is_path or home is None or home.state is not CopyState.USED:
        return None
    return None if home.is_missing and not home.is_lost else home


def may_return(view: View, volume: str) -> bool:
    """Whether `volume` is backed up, or will be as soon as it has files again."""
    is_known = records.get(view, volume).copies or users.services_of(view, volume)
    return bool(is_known) and not is_left_out(view, volume)


def groups(found: Iterable[Target]) -> list[list[Target]]:
    """Return `found` in groups that need one pause, because a service writes to several of them."""
    of_writer: dict[tuple[str, str], list[Target]] = {}
    joined: dict[int, list[Target]] = {}
    for target in found:
        keys = [(target.record.home, writer.id) for writer in target.writers]
        earlier = {id(group): group for key in keys if (group := of_writer.get(key))}
        group = [*(one for key in earlier for one in joined.pop(key)), target]
        joined[id(group)] = group
        of_writer |= {(one.record.home, w.id): group for one in group for w in one.writers}
    return [sorted(group, key=lambda one: one.name) for group in joined.values()]


def writers_of(group: Iterable[Target]) -> list[Service]:
    return list({writer.id: writer for target in group for writer in target.writers}.values())


def pause_s(group: Iterable[Target]) -> float:
    """Return the shortest limit in the writers' labels. There is no pause only if all say so."""
    wishes = (extensions.parse_stored(one.spec) for one in writers_of(group))
    # A service with a job of its own writes its dump only for that job, so it needs the pause.
    given = [(w.backup_pause or None) if w.backup else w.backup_pause for w in wishes]
    default = PAUSE_S if None in given or not given else 0.0
    return min((limit.total_seconds() for limit in given if limit), default=default)


def newest_since(found: Iterable[Target]) -> dt.datetime:
    """Return when the newest volume was created. Only a later cluster's backup knows all."""
    return max((target.record.created_at for target in found), default=ZERO_TIME)


def named(view: View, name: str, volumes: Collection[str]) -> list[str]:
    """Return those of `volumes` that `name` means: a volume, a service or a stack.

    Raises NotFound, and Conflict if it has no volume with a backup.
    """
    if name in volumes:
        return [name]
    services = view.find(Service, name=name.lower())
    services = services or [s for s in view.all(Service) if users.stack_of(s.spec) == name]
    own = {volume for service in services for volume in local_volumes.names_of(service)}
    # Slots that are empty now keep their volumes.
    own |= {v for s in services for v in volumes if local_volumes.scope_of(s, v) is Scope.SLOT}
    if found := sorted(own.intersection(volumes)):
        return found
    names = {service.spec.name for service in services}
    for one in uncovered(view):
        if one.name == name or not names.isdisjoint(one.services):
            raise Conflict(f"{one.name} has no backups: {one.reason}")
    if services:
        raise Conflict(f"{name} has no volume with a backup; see: shoal backup ls")
    raise NotFound(f"no volume, service or stack {name[:80]!r} has backups; see: shoal backup ls")


def uncovered(view: View) -> list[Uncovered]:
    """Return the places with data that enabled backups would not cover."""
    found: dict[str, Uncovered] = {}
    for service in view.all(Service):
        if service.pending_delete or users.is_visitor(service.spec):
            continue
        for name, reason, is_wanted in _gaps(view, service):
            earlier = found.get(name, Uncovered(name=name, services=(), reason=reason))
            found[name] = Uncovered(
                name=name,
                services=tuple(sorted({*earlier.services, service.spec.name})),
                reason=earlier.reason,
                is_wanted=earlier.is_wanted or is_wanted,
            )
    for record in records.every(view):
        home = _home_with_files(record)
        is_new = home and not home.is_lost and view.get(BackupStatus, record.id) is None
        if is_new and not users.services_of(view, record.id) and not is_left_out(view, record.id):
            reason = "no service uses it any more; mount it in one, or remove it"
            found[record.id] = Uncovered(name=record.id, services=(), reason=reason)
        if record.id not in found and (gap := _other_copies(view, record)):
            found[record.id] = gap
    return [found[name] for name in sorted(found)]


def _other_copies(view: View, record: VolumeRecord) -> Uncovered | None:
    """Describe the files that nodes have under a volume's name, besides those that are saved."""
    saved = record.home if _target(view, record) else ""
    copies = [copy for copy in records.existing(record) if copy.node_id != saved]
    if record.is_path or not copies:
        return None
    if (caller := restricted_caller()) and not caller.has_stack(users.stack_with(view, record)):
        return None  # the inventories of nodes name the volumes of all stacks
    services, where = users.services_of(view, record.id), names_of(copies)
    # Without backups, `why` speaks only of what enabling them would cover, and of services' data.
    is_wanted = plan_of(view) is None or _has_job(services)
    if is_left_out(view, record.id):
        reason, is_wanted = "it has the label shoal.backup=off", True
    elif origin_of(record.id) or all(copy.state is CopyState.OLD for copy in copies):
        reason, is_wanted = f"the files on {where} are an old copy", True
    elif saved:
        reason = f"only its home is backed up, not the files on {where}"
    elif services:
        reason = f"it has files on {where}, but no home"
    else:
        reason = f"it is on {where}, and no service uses it; mount it in one, or remove it"
    names = tuple(sorted(service.spec.name for service in services))
    return Uncovered(name=record.id, services=names, reason=reason, is_wanted=is_wanted)


def _unnamed(view: View, service: Service) -> Iterator[tuple[str, str, bool]]:
    container = service.spec.task_template.container_spec or ContainerSpec()
    declared = unnamed_volumes.reported(view.find(Task, service_id=service.id), container.image)
    if is_job := service.spec.mode.is_job:
        declared = None  # a job mostly runs a server's image as a client, with an empty VOLUME
    # Global services mostly run a server's image as an agent.
    is_agent = service.spec.mode.global_ is not None and not databases.served_by(container)
    is_scratch = is_job or is_agent or sharing.label_of(service) == local_volumes.ANYWHERE
    for path, reason in unnamed_volumes.lost_paths(container, declared).items():
        remedy = "copy the files out, and mount a named volume at this path"
        yield f"{service.spec.name}:{path}", f"{reason}; {remedy}", is_scratch
    for path in layer_data.paths_of(view, service):
        reason = "it is in no volume, and ends with its task; copy it out, and use a named volume"
        yield f"{service.spec.name}:{path}", reason, is_scratch


def _gaps(view: View, service: Service) -> Iterator[tuple[str, str, bool]]:
    """Yield each place of `service` without a backup, the reason, and whether the user wants it."""
    binds = local_volumes.data_binds(service.spec.task_template)
    for path in dict.fromkeys(mount.source.rstrip("/") for mount in binds):
        yield path, "it is a bind mount; use a named volume", False
    yield from _unnamed(view, service)
    for mount in cluster_volumes.mounts(service.spec.task_template):
        if not mount.read_only:
            yield mount.source, "it is a cluster volume; back it up in its storage system", False
    has_job = _has_job([service])
    for volume in local_volumes.volumes_of(service, local_volumes.slots_of(service)[0]):
        name, record = volume.name, records.get(view, volume.name)
        mounts = local_volumes.mounts_of(service, name, local_volumes.slots_of(service)[0])
        if all(mount.read_only for mount in mounts) or volume.scope is Scope.TASK:
            continue
        away = [copy for copy in records.in_use(view, record) if copy.node_id != record.home]
        is_each = sharing.of(view, service, record) is sharing.Sharing.EACH
        if is_left_out(view, name) or (is_each and all(map(backup_labels.is_left_out, mounts))):
            yield name, "it has the label shoal.backup=off", True
        elif not volume.is_plain or records.is_elsewhere(record):
            yield name, "it has options or a driver", has_job
        elif record.home and away:
            yield name, f"only its home is backed up, not the files on {names_of(away)}", has_job
        elif is_each:
            first = "only its home is backed up" if record.home else "it has no home"
            yield name, f"{first}: each node has files of its own", has_job


def overview(view: View, now: dt.datetime) -> BackupOverview:
    plan, found, gaps = plan_of(view), targets(view), uncovered(view)
    lacking = [one.name for one in gaps if not one.is_wanted]
    if plan is None:
        lacking += (
            target.name for target in found if target.writers and not _has_job(target.services)
        )
        note = f"no backup of {_some(lacking)}; see: shoal backup enable --help"
        return BackupOverview(uncovered=tuple(gaps), note=note if lacking else "")
    covered = [
        Covered(
            name=target.name,
            node=home.hostname if (home := target.record.on(target.record.home)) else "",
            stack=target.stack,
            services=tuple(sorted(service.spec.name for service in target.services)),
            status=view.get(BackupStatus, target.name),
        )
        for target in found
    ]
    covered.append(Covered(name=CLUSTER, status=view.get(BackupStatus, CLUSTER)))
    if (status := view.get(BackupStatus, REPOSITORY)) and (status.error or status.check_error):
        covered.append(Covered(name=REPOSITORY, status=status))
    return BackupOverview(
        address=plan.kit.repository.address,
        schedule=plan.schedule,
        keep=plan.keep,
        next_at=None if plan.is_drill else schedule.next_after(plan, now),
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
