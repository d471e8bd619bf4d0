"""Extends a restore to all members of a replication group. Does no I/O.

If one member kept its files, the others would catch up from it. So all members stop, and each gets
the same backup. A member whose node is away loses the use of its files, and later starts empty.
"""

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.node import Node
from common.model.service import Service
from common.model.volume import CopyState
from manager.api.nodes import find_node
from manager.backups import coverage
from manager.backups.restore.request import NodeRestorePlan, RestoreRequest
from manager.queries import group_majority, nodes
from manager.specs.replication_groups import Group
from manager.store.view import View
from manager.volume_operations import move_plan
from manager.volume_rules import member_volumes, records
from manager.volume_rules.member_volumes import MemberVolume


def with_all_members(
    view: View, request: RestoreRequest, volumes: Mapping[str, Service]
) -> dict[str, Service]:
    """Return `volumes`, and those of all other members of their groups. Raises Conflict."""
    for name, service in volumes.items():
        _check_not_per_node(view, name, service)
    complete = dict(volumes)
    for group in _groups(view, volumes):
        if request.path:
            raise Conflict(
                f"the members of {group.name} copy each other, so a restore replaces all their "
                "files; leave out --path, or get single files with: shoal backup cp --help"
            )
        members = {volume.member.name for volume in _volumes(view, group)}
        # The loss of a node must not take the other members back in time.
        if request.volumes and len(members) > 1:
            raise Conflict(
                f"the other members of {group.name} may have newer files; to take all of them back "
                f"to their backup: shoal backup restore {group.services[0].spec.name}"
            )
        for volume in _volumes(view, group):
            complete[volume.name] = volume.member.service
    return complete


def place_members(
    view: View, request: RestoreRequest, volumes: Mapping[str, Service]
) -> dict[str, tuple[Node, Node] | None]:
    """Return the old and the new node for each member's volume, or None if it gets no files.

    Raises Conflict, Invalid and NotFound.
    """
    places: dict[str, tuple[Node, Node] | None] = {}
    is_to_used = False
    for group in _groups(view, volumes):
        by_member: dict[str, list[str]] = {}
        for volume in _volumes(view, group):
            by_member.setdefault(volume.member.name, []).append(volume.name)
        for names in by_member.values():
            places |= _in_place(view, names)
        # Nobody could copy from a slot that scaling has left empty.
        wanted = {member.name for member in group.members}
        sources = [names for member, names in by_member.items() if member in wanted]
        sources = sources or list(by_member.values())
        if not any(places[name] for names in sources for name in names):
            places |= _elsewhere(view, request, group, sources[0])
            is_to_used = True
    if request.to and not is_to_used and volumes.keys() <= places.keys():
        raise Invalid(
            "each member is restored on its own node, and one that is away copies from the others "
            "later; leave out --to"
        )
    return places


def hold_all_members(view: View, parts: Sequence[NodeRestorePlan]) -> list[NodeRestorePlan]:
    """Return `parts`, of which one stops each group and gives up its other volumes.

    Raises Conflict if a member gets only some of its volumes.
    """
    restored = {name for part in parts for name in part.volumes}
    waiting = _groups(view, restored)
    extended = []
    for part in parts:
        for group in _groups(view, part.volumes):
            if group in waiting:
                waiting.remove(group)
                part = _holding(view, part, group, restored)
        extended.append(part)
    return extended


def check_no_job(view: View, services: Iterable[Service]) -> None:
    """Raise Conflict if a job would restore only one of the members of a group."""
    for service in services:
        group = group_majority.find_group(view, service)
        if group is not None and len(group.services) > 1:
            raise Conflict(
                f"a job cannot restore {service.spec.name} alone, because it would catch up from "
                f"the other members of {group.name}; see: shoal backup restore --help"
            )


def _holding(
    view: View, part: NodeRestorePlan, group: Group, restored: set[str]
) -> NodeRestorePlan:
    volumes = _volumes(view, group)
    filled = {volume.member.name for volume in volumes if volume.name in restored}
    others = [volume for volume in volumes if volume.name not in restored]
    notes = []
    for volume in others:
        if volume.member.name in filled:
            raise Conflict(
                f"volume {volume.name} cannot be restored with the other volumes of {group.name}, "
                f"and would keep newer files; see: shoal backup ls {volume.name}"
            )
        record = records.get(view, volume.name)
        if home := record.find_copy(record.home):
            notes.append(
                f"{volume.member.name} will start empty, and copy from the others, because "
                f"{home.hostname} is away; its files there are kept, but not used again"
            )
    if len(filled) > 1:
        notes.append(
            f"to undo this, first scale {', '.join(s.spec.name for s in group.services)} to 0, "
            "and then undo it for every member"
        )
    return replace(
        part,
        members=(*part.members, *group.services),
        given_up=(*part.given_up, *(volume.name for volume in others)),
        notes=(*part.notes, *notes),
    )


def _groups(view: View, names: Iterable[str]) -> list[Group]:
    replicated = filter(None, (member_volumes.find(view, name) for name in names))
    return list({volume.group.key: volume.group for volume in replicated}.values())


def _volumes(view: View, group: Group) -> list[MemberVolume]:
    return [
        volume
        for replicated in member_volumes.of_group(view, group)
        if not all(coverage.is_excluded(view, volume.name) for volume in replicated.volumes)
        for volume in replicated.volumes
    ]


def _in_place(view: View, names: Sequence[str]) -> dict[str, tuple[Node, Node] | None]:
    """Return the places for the volumes of one member. A drained node can take files, too."""
    homes = {name: records.get(view, name).home for name in names}
    known = [home for home in homes.values() if home]
    if not known or not all(nodes.is_ready(view, home) for home in known):
        return dict.fromkeys(names)
    places: dict[str, tuple[Node, Node] | None] = {}
    for name, home in homes.items():
        node = move_plan.source_node(view, home or known[0])
        places[name] = node, node
    return places


def _elsewhere(
    view: View, request: RestoreRequest, group: Group, names: Sequence[str]
) -> dict[str, tuple[Node, Node]]:
    """Return the places for the volumes of the one member from which all others will copy."""
    if not request.to:
        raise Conflict(
            f"no member of {group.name} has its volume on a node that is ready; choose a node for "
            f"the first one: {replace(request, to='NODE').advised_command}"
        )
    node = find_node(view, request.to)
    move_plan.check_node_usable(node, is_new=True)
    return {
        name: (move_plan.source_node(view, records.get(view, name).home or node.id), node)
        for name in names
    }


def _check_not_per_node(view: View, name: str, service: Service) -> None:
    copies = records.get(view, name).copies_in_state(CopyState.USED, CopyState.FOUND)
    group = group_majority.find_group(view, service)
    if group is not None and len(copies) > 1 and not member_volumes.find(view, name):
        raise Conflict(
            f"several nodes have a volume {name}, and the members of {group.name} would catch up "
            "from those that are not restored; give each its own name, with {{.Task.Slot}}"
        )
