"""Finds the volumes in which the members of a replication group keep the same data. Does no I/O."""

import posixpath
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from common.model.service import Service
from common.model.task import Task
from common.model.volume import VolumeRecord
from manager.queries import group_majority
from manager.specs import defaults, local_volumes
from manager.specs.local_volumes import VolumeScope
from manager.specs.replication_groups import Group, Member
from manager.store.view import View
from manager.volume_rules import consumers


class MemberVolume(NamedTuple):
    name: str
    member: Member


class ReplicatedVolume(NamedTuple):
    """The volumes that the members of `group` mount at one path, each member its own."""

    group: Group
    volumes: tuple[MemberVolume, ...]

    @property
    def name(self) -> str:
        """Return the name of its backups, which is that of the first member's volume."""
        return self.volumes[0].name


def of_group(view: View, group: Group) -> list[ReplicatedVolume]:
    """Return the volumes of `group`, also those of slots that are empty now."""
    by_path: dict[str, list[MemberVolume]] = {}
    for service in group.services:
        for slot in slots_with_volumes(view, service):
            for path, volume in _own_volumes(Member(service, slot)):
                by_path.setdefault(path, []).append(volume)
    users = Counter(volume.name for volumes in by_path.values() for volume in volumes)
    replicated = []
    for volumes in by_path.values():
        unshared = tuple(volume for volume in volumes if users[volume.name] == 1)
        if unshared:
            replicated.append(ReplicatedVolume(group, unshared))
    return replicated


def find(view: View, name: str) -> ReplicatedVolume | None:
    """Return the replicated volume of which `name` is the volume of one member, or None."""
    for service in consumers.services_mounting(view, name):
        group = group_majority.find_group(view, service)
        for replicated in of_group(view, group) if group else ():
            if any(volume.name == name for volume in replicated.volumes):
                return replicated
    return None


def backup_name(view: View, name: str) -> str:
    """Return the name that the backups of the volume `name` have."""
    replicated = find(view, name)
    return replicated.name if replicated else name


def slots_with_volumes(view: View, service: Service) -> list[int]:
    """Return the slots that `service` fills, and those that have left a volume."""
    slots = {*local_volumes.initial_slots(service)}
    slots |= {task.slot for task in view.find(Task, service_id=service.id)}
    for record in view.all(VolumeRecord):
        if consumers.matches_template_prefix(service, record.id):
            slot = local_volumes.first_slot_mounting(service, record.id)
            if slot is not None:
                slots.add(slot)
    return sorted(slots)


def _own_volumes(member: Member) -> Iterator[tuple[str, MemberVolume]]:
    """Yield each volume to which no other replica of the service writes, with its path."""
    service = member.service
    is_only_replica = defaults.replicas(service.spec) <= 1 and member.slot == 1
    for volume in local_volumes.task_volumes(service, member.slot):
        is_own = volume.scope is VolumeScope.SLOT or (
            volume.scope is VolumeScope.SERVICE and is_only_replica
        )
        mounts = consumers.writable_mounts(service, volume.name, member.slot)
        if is_own and volume.is_plain and mounts:
            yield posixpath.normpath(mounts[0].target), MemberVolume(volume.name, member)
