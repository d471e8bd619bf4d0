"""Decides what `node recover` does with each volume of a lost node. Does no I/O.

`shoal why` asks the same functions, so it advises only a command that can bring the service back.
"""

import datetime as dt
from collections.abc import Collection, Iterable
from typing import NamedTuple

from common.model.backups import BackupStatus
from common.model.base import ZERO_TIME
from common.model.remedy import Remedy
from common.model.service import Service
from common.model.volume import CopyState, VolumeRecord, is_bind_record_name
from common.volumes import service_kind
from common.volumes.database_table import REDIS, DatabaseKind
from manager.backups import coverage
from manager.queries import sidecars
from manager.queries.backup_job_template import find_backup_template
from manager.specs import local_volumes
from manager.specs.local_volumes import HOME, VolumeScope
from manager.store.view import View
from manager.volume_rules import (
    consumers,
    homes,
    member_volumes,
    records,
    remedies,
    sharing,
    spare_volumes,
)
from manager.volume_rules.sharing import SharingMode
from manager.volume_rules.unwritten_volumes import is_unwritten


class RecoveryGroup(NamedTuple):
    """Volumes that leave the node together or not at all, because they have services in common.

    If only some left, their services could not even start when the node returns.
    """

    saved: tuple[str, ...]  # they are restored
    disposable: tuple[str, ...]  # they need no backup, and start empty
    unsaved: tuple[str, ...]  # they start empty only if the user names them
    services: dict[str, Service]  # by name

    @property
    def volumes(self) -> tuple[str, ...]:
        return (*self.saved, *self.emptied)

    @property
    def emptied(self) -> tuple[str, ...]:
        return (*self.disposable, *self.unsaved)

    def blockers(self, may_be_empty: Collection[str]) -> list[str]:
        return [name for name in self.unsaved if name not in may_be_empty]


def is_disposable(view: View, volume: str) -> bool:
    """Whether `volume` may start empty without a question, and nothing guards its old files."""
    if is_unwritten(view, volume):
        users = consumers.services_mounting(view, volume)
        if not any(remedies.can_restore(view, service, volume) for service in users):
            return True
    return has_backups_off(view, volume) and not _databases(view, volume)


def is_presumed_cache(view: View, volume: str) -> bool:
    """Whether `volume` is that of a Redis without backups, which may also be a queue.

    So only `node recover`, which asks first, lets it start empty, and its old files stay guarded.
    """
    return has_backups_off(view, volume) and _databases(view, volume) == {REDIS}


def has_backups_off(view: View, volume: str) -> bool:
    """Whether the user has said that `volume` needs no backup, and no job makes one anyway."""
    if is_bind_record_name(volume) or not coverage.is_excluded(view, volume):
        return False
    users = consumers.services_mounting(view, volume)
    return not any(find_backup_template(view, service) for service in users)


def _databases(view: View, volume: str) -> set[DatabaseKind | None]:
    """Return the kinds of database that store data in `volume`. None is an unknown kind.

    Their backups may be off because of dumps elsewhere, which an empty one could even replace.
    """
    return {
        service_kind.classify_service(service).database
        for service in consumers.services_mounting(view, volume)
        if consumers.is_server_on_volume(service, volume)
    }


def waiting_services(view: View, node_id: str) -> dict[str, list[Service]]:
    """Return the services that run only with the files on a node, by volume."""
    names = (record.id for record in records.list_on_node(view, node_id))
    return {name: users for name in names if (users := _waiting_users(view, node_id, name))}


def find_groups(view: View, node_id: str) -> list[RecoveryGroup]:
    """Return the groups of all volumes that are waited for, except those of replicated members."""
    groups, seen = [], set[str]()
    for record in records.list_on_node(view, node_id):
        if record.id not in seen and (group := find_group(view, node_id, record.id)):
            groups.append(group)
            seen.update(group.volumes)
    return groups


def find_group(view: View, node_id: str, volume: str) -> RecoveryGroup | None:
    """Return the group of `volume`, or None if it is a member's, or no service waits for it."""
    if spare_volumes.find_owner(view, volume) or not _waiting_users(view, node_id, volume):
        return None
    names, services = [volume], dict[str, Service]()
    for name in names:
        for service in _waiting_users(view, node_id, name):
            # What a job links depends on the volume by which it is reached.
            if service.spec.name not in services or service.spec.mode.is_job:
                services[service.spec.name] = service
                linked = _linked_volumes(view, node_id, service, name)
                for partner in sidecars.partners(view, service.spec):
                    linked += _linked_volumes(view, node_id, partner, name)
                names += (other for other in linked if other not in names)
    names.sort()
    disposable = [
        name for name in names if is_disposable(view, name) or is_presumed_cache(view, name)
    ]
    saved = [name for name in names if _is_saved(view, node_id, name)]
    unsaved = [name for name in names if name not in (*saved, *disposable)]
    return RecoveryGroup(tuple(saved), tuple(disposable), tuple(unsaved), services)


def recovery_remedy(view: View, node_id: str, volumes: Iterable[str]) -> Remedy | None:
    """Return how the first group of `volumes` that has backups goes on from them, or None."""
    seen = set[str]()
    for volume in volumes:
        if volume not in seen and (group := find_group(view, node_id, volume)):
            if group.saved:
                return _group_remedy(view, node_id, group, volume)
            seen.update(group.volumes)
    return None


def _group_remedy(view: View, node_id: str, group: RecoveryGroup, volume: str) -> Remedy:
    for name in group.saved:
        if by_version := remedies.last_good_remedy(view, name):
            return by_version
    priced = volume if volume in group.saved else group.saved[0]
    disposable = dict.fromkeys((*group.disposable, *_presumed_caches_beside(view, node_id, group)))
    return remedies.recover_remedy(
        view, priced, node_id, disposable=[*disposable], unsaved=group.unsaved
    )


def joint_remedy(view: View, node_id: str, volumes: Collection[str]) -> Remedy | None:
    """Return one recovery for the groups of all `volumes`, at the price of the oldest backup."""
    groups = [group for group in find_groups(view, node_id) if {*group.saved} & {*volumes}]
    if not groups:
        return None

    def made_at(volume: str) -> dt.datetime:
        status = view.get(BackupStatus, volume)
        return status.made_at if status and status.made_at else ZERO_TIME

    oldest = min((name for group in groups for name in group.saved), key=made_at)
    unsaved = {name for group in groups for name in group.unsaved}
    disposable = {name for group in groups for name in group.disposable}
    for group in groups:
        disposable.update(_presumed_caches_beside(view, node_id, group))
    return remedies.recover_remedy(
        view, oldest, node_id, disposable=sorted(disposable), unsaved=sorted(unsaved)
    )


def _presumed_caches_beside(view: View, node_id: str, group: RecoveryGroup) -> list[str]:
    """Return those on the node in the stacks of `group`, as the same command empties them."""
    stacks = {consumers.service_stack(service.spec) for service in group.services.values()} - {""}
    return [
        name
        for stack in sorted(stacks)
        for service in view.find(Service, stack=stack)
        for name in local_volumes.volume_record_names(service)
        if is_presumed_cache(view, name)
        if (own := find_group(view, node_id, name)) is not None and not own.unsaved
    ]


def followers(view: View, node_id: str, emptied: Collection[str]) -> list[Service]:
    """Return the services that nothing but the volumes `emptied` keeps on the node.

    A restore has to hold them back, or they would give these volumes a home before it is done.
    """
    users = {one.id: one for name in emptied for one in _waiting_users(view, node_id, name)}
    return [
        service
        for service in users.values()
        if not service.spec.mode.is_job
        if {*_linked_volumes(view, node_id, service, "")} <= {*emptied}
    ]


def _waiting_users(view: View, node_id: str, volume: str) -> list[Service]:
    record = records.get(view, volume)
    users = consumers.services_mounting(view, volume)
    return [service for service in users if _waits(view, service, record, node_id)]


def _linked_volumes(view: View, node_id: str, service: Service, volume: str) -> list[str]:
    """Return the volumes on the node that have to go along with `volume`, for `service`."""
    names = local_volumes.volume_record_names(service)
    if any(one.scope is VolumeScope.SLOT for one in local_volumes.task_volumes(service, 1)):
        for slot in member_volumes.slots_with_volumes(view, service):  # it may be empty now
            names += (one.name for one in local_volumes.task_volumes(service, slot))
    names = [*dict.fromkeys(names)]
    waited = (name for name in names if _waits(view, service, records.get(view, name), node_id))
    linked = [name for name in waited if spare_volumes.find_owner(view, name) is None]
    if not service.spec.mode.is_job:
        return linked
    # A volume that only a job needs, and that has no backup, must not block the restore.
    saved = [name for name in linked if _is_saved(view, node_id, name)]
    return saved if volume in saved else []


def _waits(view: View, service: Service, record: VolumeRecord, node_id: str) -> bool:
    copy = record.find_copy(node_id)
    if copy is None or copy.state is not CopyState.USED:
        return False
    if record.home != node_id and consumers.consumer_name(service) not in copy.users:
        return False
    if sharing.sharing_mode(view, service, record) is SharingMode.EACH:
        return False
    if sharing.service_policy(view, service) != HOME:
        return False
    if record.home == node_id:
        return True
    # A further replica with files of its own has gone on elsewhere.
    slot = local_volumes.first_slot_mounting(service, record.id) or 1
    found = homes.locate_all(view, service, slot)
    return any((at.volume, at.node_id) == (record.id, node_id) for at in found)


def _is_saved(view: View, node_id: str, volume: str) -> bool:
    record = records.get(view, volume)
    if record.is_bind_mount or record.home != node_id or has_backups_off(view, volume):
        return False
    users = consumers.services_mounting(view, volume)
    return any(remedies.can_restore(view, service, volume) for service in users)
