"""Restores all volumes for which services wait on a lost node, and chooses their new homes.

The member of a group is not restored, because the other members have newer files than any backup.
"""

import collections
from collections.abc import AsyncGenerator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound, describe_error
from common.model.node import Node
from common.model.remedy import command
from common.model.task import Task, TaskSpec
from common.model.volume import CopyState, VolumeRecord, is_bind_record_name
from manager.api.nodes import find_node
from manager.backups import coverage
from manager.backups.restore import recovery_groups, silent_homes
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.backups.restore.from_repository import SnapshotLists
from manager.backups.restore.recovery_groups import RecoveryGroup
from manager.backups.restore.request import RestoreRequest
from manager.backups.restore.silent_homes import SilentHome, WaitingVolume
from manager.queries import nodes
from manager.store.store import Store, Tx
from manager.store.view import View
from manager.volume_operations import move_checks, move_plan
from manager.volume_operations.prepared_change import PreparedChange, Progress
from manager.volume_rules import record_updates, remedies, spare_volumes

NODES_TRIED_MAX = 3  # for each group, since each try asks a node, and is a dry run
ANY_NODE = "any node"  # the scheduler chooses it, if nothing is restored


class NodeRecovery:
    """Serves one request. Raises Conflict, Invalid, NotFound or Unavailable, with the remedy."""

    def __init__(
        self,
        store: Store,
        restores: RestoreCoordinator,
        node: str,
        *,
        may_be_empty: Sequence[str] = (),
        old_home_flags: Sequence[str] = (),
    ) -> None:
        """`may_be_empty`: the volumes that the user lets start empty if they have no backup."""
        self._store = store
        self._view = view = store.view()
        self._restores = restores
        self._lists = SnapshotLists()
        self._node = _find_lost_node(view, node)
        self._may_be_empty = may_be_empty
        self._old_home_flags = tuple(old_home_flags)
        self._waiting = recovery_groups.waiting_services(view, self._node.id)
        owners = {name: spare_volumes.find_owner(view, name) for name in sorted(self._waiting)}
        self._members = {name: owner for name, owner in owners.items() if owner is not None}

    async def plan(self) -> SilentHome:
        view, volumes = self._view, list[WaitingVolume]()
        load = collections.Counter(task.node_id for task in view.all(Task) if nodes.is_placed(task))
        reserved = collections.Counter[str]()
        for group in recovery_groups.find_groups(view, self._node.id):
            if group.blockers(self._may_be_empty):
                volumes += self._blocked(group)
            elif not group.saved:
                volumes += self._plan_without_restore(group)
            else:
                try:
                    changes = await self._choose_node(group, load, reserved)
                except (Conflict, Invalid, NotFound) as error:
                    volumes += self._failed(group, describe_error(error))
                    continue
                node_id = changes[0].destination.id
                volumes += silent_homes.restored_volumes(view, changes)
                volumes += self._emptied(group, nodes.unique_name_or_id(view, node_id))
                load[node_id] += len(group.services)
                reserved[node_id] += sum(prepared.room for prepared in changes)
        volumes += await self._plan_members()
        return silent_homes.describe_home(self._node, volumes)

    async def start(
        self, targets: Mapping[str, str], stopped_nodes: Sequence[str]
    ) -> AsyncGenerator[Progress, None]:
        """Carry out a plan, with the nodes in `targets`. It outlasts its client."""
        groups = [
            group
            for group in recovery_groups.find_groups(self._view, self._node.id)
            if targets.keys() >= {*group.volumes} and not group.blockers(self._may_be_empty)
        ]
        renewed = [name for name in self._members if name in targets]
        planned = [name for group in groups for name in group.volumes]
        if not targets or targets.keys() != {*renewed, *planned}:
            raise Conflict("other volumes wait for the node than in the plan; repeat the command")
        only_empty = [name for group in groups if not group.saved for name in group.volumes]
        if (renewed or only_empty) and self._node.id not in stopped_nodes:
            name = nodes.hostname_or_id(self._node)
            what = "members" if renewed else "tasks"
            raise Conflict(f"{name} may still run its {what}; stop them, and name it in `stopped`")
        restored = [group for group in groups if group.saved]
        requests = [self._request(group, targets[group.saved[0]]) for group in restored]
        changes = await self._restores.prepare(*requests) if requests else []
        if renewed:
            await self._restores.new_members.start(self._node.id, renewed)
        if only_empty:
            await self._store.update(partial(_start_empty, self._node, only_empty))
        if not changes:
            return _done()
        again = command("node", "recover", nodes.unique_name_or_id(self._view, self._node.id))
        changes = [replace(prepared, command=str(again)) for prepared in changes]
        return self._restores.start(changes, stopped_nodes, background=True)

    async def _plan_members(self) -> list[WaitingVolume]:
        spare = [name for name, owner in self._members.items() if owner.is_spare]
        places = await self._restores.new_members.find_nodes(self._node.id, spare) if spare else {}
        volumes = []
        for name, owner in self._members.items():
            group = owner.group.name
            if name in places:
                volumes.append(replace(self._stays(name, ""), to=places[name], group=group))
            elif owner.is_spare:
                obstacle = (
                    f"group {group} works without it, but no node can take a new member; add a "
                    "machine, and repeat this command"
                )
                volumes.append(replace(self._stays(name, obstacle), group=group))
            else:
                restore = spare_volumes.group_restore_remedy(owner.member.service)
                obstacle = f"group {group} has no majority; start its nodes, or {restore!s}"
                volumes.append(self._stays(name, obstacle))
        return volumes

    def _blocked(self, group: RecoveryGroup) -> list[WaitingVolume]:
        """Return the volumes of `group`, which are not restored because some have no backup."""
        blockers = group.blockers(self._may_be_empty)
        beside = f"its services also need {', '.join(blockers)}"
        return [
            replace(self._stays(name, _lack(self._view, name)), is_emptied=True)
            if name in blockers
            else self._stays(name, beside)
            for name in group.volumes
        ]

    def _failed(self, group: RecoveryGroup, error: str) -> list[WaitingVolume]:
        """Return the volumes of a group whose restore is refused, perhaps for lack of an option."""
        first, *others = group.volumes
        by_hand = replace(self._request(group, "NODE"), may_be_empty=()).advised_command
        obstacle = f"{error}. To choose the node or the version: {by_hand}"
        beside = (self._stays(name, f"its services also need {first}") for name in others)
        return [self._stays(first, obstacle), *beside]

    def _plan_without_restore(self, group: RecoveryGroup) -> list[WaitingVolume]:
        view = self._view
        for name, service in group.services.items():
            spec = service.spec.task_template
            if all(nodes.placement_blocker(view, node.id, spec) for node in view.all(Node)):
                obstacle = f"no other node may run {name}; see: shoal why {name}"
                return [self._stays(volume, obstacle) for volume in group.volumes]
        return self._emptied(group, ANY_NODE)

    def _emptied(self, group: RecoveryGroup, to: str) -> list[WaitingVolume]:
        return [
            replace(self._stays(name, _price(self._view, name, self._node)), to=to, is_emptied=True)
            for name in group.emptied
        ]

    async def _choose_node(
        self, group: RecoveryGroup, load: Mapping[str, int], reserved: Mapping[str, int]
    ) -> list[PreparedChange]:
        """Return the restore on the node with the fewest tasks that can run the services."""
        view = self._view
        usable = [n for n in view.all(Node) if not nodes.placement_blocker(view, n.id, TaskSpec())]
        usable.sort(key=lambda node: (self._is_excluded(group, node), load[node.id], node.id))
        errors = []
        for node in usable[:NODES_TRIED_MAX]:
            request = self._request(group, nodes.unique_name_or_id(view, node.id))
            try:
                return await self._restores.prepare(
                    request, reserved=reserved[node.id], lists=self._lists
                )
            except Conflict as error:
                errors.append(error)
        raise next(iter(errors), Conflict("no other node takes tasks; see: shoal node ls"))

    def _is_excluded(self, group: RecoveryGroup, node: Node) -> bool:
        try:
            for service in group.services.values():
                move_plan.check_constraints(service, self._node, node)
            move_checks.check_partners(self._view, list(group.services.values()), node)
        except Conflict:
            return True
        return False

    def _request(self, group: RecoveryGroup, to: str) -> RestoreRequest:
        view = self._view
        stored = [name for name in group.saved if remedies.is_in_repository(view, [name])]
        needs_job = any(n not in stored or coverage.is_excluded(view, n) for n in group.saved)
        # An empty snapshot is of a volume that was empty, and here it replaces no files. But a job
        # that restores nothing may be broken.
        trusted = () if needs_job else stored
        return RestoreRequest(
            name=min(service.spec.name for service in self._waiting[group.saved[0]]),
            volumes=group.saved,
            to=to,
            prefers_job=needs_job,
            may_be_empty=tuple(n for n in group.saved if n in (*trusted, *self._may_be_empty)),
            emptied=group.emptied,
            old_home_flags=self._old_home_flags,
        )

    def _stays(self, name: str, obstacle: str) -> WaitingVolume:
        services = tuple(sorted(service.spec.name for service in self._waiting[name]))
        return WaitingVolume(name=name, services=services, backup_at=None, to="", obstacle=obstacle)


async def _done() -> AsyncGenerator[Progress, None]:
    yield Progress(is_done=True)


def _price(view: View, volume: str, old: Node) -> str:
    """Return why `volume` starts empty, and what becomes of its files."""
    home = nodes.hostname_or_id(old)
    stay = f"It starts empty, and its files stay on {home}"
    if recovery_groups.is_disposable(view, volume):
        if not recovery_groups.has_backups_off(view, volume):
            return f"no task has written to it. {stay}"
        return f"it has the label shoal.backup=off. {stay}"
    if is_bind_record_name(volume):
        return f"{_lack(view, volume)}. {stay}"
    return f"{_lack(view, volume)}. {stay}; to go back to them when it returns, see: shoal why"


def _lack(view: View, volume: str) -> str:
    if recovery_groups.is_presumed_cache(view, volume):
        return "it has the label shoal.backup=off, but also the data of Redis, such as queued jobs"
    if is_bind_record_name(volume):
        return "it is a bind mount, which no backup covers"
    if recovery_groups.has_backups_off(view, volume):
        return "it has the label shoal.backup=off, but also the data of a database"
    return "it has no backup that can be restored"


def _start_empty(node: Node, volumes: Sequence[str], tx: Tx) -> None:
    if nodes.is_ready(tx, node.id):
        raise Conflict(f"{nodes.hostname_or_id(node)} is back, so its services go on there")
    emptied = {name: recovery_groups.is_disposable(tx, name) for name in volumes}
    record_updates.start_empty(tx, emptied, node.id)


def _find_lost_node(view: View, ref: str) -> Node:
    """Return the node `ref`. Only the records of its volumes may know it, after its removal."""
    copies = (copy for record in view.all(VolumeRecord) for copy in record.copies)
    homes = {
        copy.node_id
        for copy in copies
        if ref in (copy.node_id, copy.hostname) and copy.state is CopyState.USED
        if not nodes.is_ready(view, copy.node_id)
    }
    if len(homes) == 1:
        return move_plan.source_node(view, homes.pop())
    node = find_node(view, ref)
    if nodes.is_ready(view, node.id):
        raise Conflict(
            f"node {nodes.hostname_or_id(node)} is ready, so its files need no backup; to take "
            "them elsewhere: shoal volume move VOLUME NODE"
        )
    return node
