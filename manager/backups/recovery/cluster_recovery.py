"""Gives new machines the place and the volumes of the nodes that a restored cluster has lost.

1. Each lost node gets a successor, which takes over its labels.
2. Constraints follow, and copies of volumes that do not come back are dropped.
3. The lost nodes are removed.
4. Each volume is restored on the successor of its home.
5. The plan stops being `is_recovering`, which lets tasks start (`loop_gate.py`).

The store has all that was decided, so a second call continues after any step.
"""

import asyncio
import contextlib
import shlex
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict, NotFound, ShoalError, Unavailable
from common.model.backups import (
    CLUSTER,
    BackupPlan,
    BackupStatus,
    ClusterRestoreState,
    RecoveryKit,
    Snapshot,
    backup_version,
)
from common.model.deployment import Deployment
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.backups import RESTORE, BackupVolume
from common.protocol.local_volumes import SET_ASIDE
from manager.api.nodes import Nodes
from manager.backups.recovery import lost_volumes, replacement_nodes, report
from manager.backups.recovery.lost_volumes import RequestedVersions, format_names, home_on_lost_node
from manager.backups.repository import RemoteRepository, find_backup_plan
from manager.backups.snapshot_selection import LATEST
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.queries import nodes
from manager.queries.nodes import hostname_or_id
from manager.specs.local_volumes import HOME, unwritten_names
from manager.specs.outdated_tasks import matches_spec
from manager.store.store import Store, Tx, View
from manager.verdicts.rollout_evaluator import RouteChecker
from manager.volume_operations.move_plan import source_node
from manager.volume_operations.node_volume_client import NodeVolumeClient
from manager.volume_rules import member_volumes, record_updates, records, sharing

CONNECT_S = 60.0  # a node that runs has this long to connect to the leader
_LOOK_S = 0.25

Say = Callable[[str], Awaitable[None]]


def require_recovery_state(view: View) -> tuple[BackupPlan, ClusterRestoreState]:
    """Raises Conflict if the cluster was not restored from a kit."""
    if (plan := find_backup_plan(view)) is None or plan.recovery is None:
        raise Conflict(
            "this cluster runs, and was not restored from a kit: give empty machines; or, to get "
            "volumes back, see: shoal backup restore --help"
        )
    return plan, plan.recovery


def check_kit_matches(view: View, kit: RecoveryKit) -> BackupPlan:
    """Raise Conflict unless the cluster was restored from `kit`."""
    plan, _ = require_recovery_state(view)
    if plan.kit.state_key != kit.state_key:
        raise Conflict("this cluster was restored from another kit: give empty machines")
    return plan


def _change(tx: Tx, **fields: object) -> None:
    plan, recovery = require_recovery_state(tx)
    tx.put(replace(plan, recovery=replace(recovery, **fields)))


class ClusterRecovery:
    """Only one may run at a time. `answers` says whether the machine of a node runs."""

    def __init__(
        self,
        *,
        store: Store,
        asks: VolumeRequests,
        nodes: Nodes,
        answers: Callable[[Node], Awaitable[bool]],
        clock: Clock,
        say: Say,
        routes: RouteChecker | None = None,
    ) -> None:
        self._store = store
        self._asks = asks
        self._disks = NodeVolumeClient(asks)
        self._nodes = nodes
        self._answers = answers
        self._clock = clock
        self._say = say
        self._routes = routes

    async def run(
        self, kit: RecoveryKit, new_ids: Sequence[str], wanted: RequestedVersions
    ) -> None:
        """Raises ShoalError unless all is back. `new_ids` are the nodes of the new machines."""
        if check_kit_matches(self._store.view(), kit).is_recovering:
            # The user may have corrected the credentials since the first attempt.
            await self._store.update(
                lambda tx: tx.put(replace(require_recovery_state(tx)[0], kit=kit))
            )
            await self._replace_nodes(await self._lost(new_ids), new_ids)
            await self._restore_volumes(new_ids[0], wanted)
            await self._store.update(_finish)
        await report.wait_and_summarize(self._store, self._clock, self._routes, self._say)

    async def _lost(self, new_ids: Sequence[str]) -> list[str]:
        """Return the nodes that do not run, as soon as all others are ready."""
        view = self._store.view()
        decided = require_recovery_state(view)[1].successors
        for id in new_ids:
            if id in decided or view.get(Node, id) is None:
                raise NotFound(f"node {id[:80]} is not one of the new machines of this cluster")
        earlier = [n for n in view.find(Node) if n.id not in decided and n.id not in new_ids]
        answers = await asyncio.gather(*map(self._answers, earlier))
        running = [*new_ids, *(n.id for n, runs in zip(earlier, answers, strict=True) if runs)]
        deadline = asyncio.get_running_loop().time() + CONNECT_S
        while absent := [id for id in running if not nodes.is_ready(self._store.view(), id)]:
            if asyncio.get_running_loop().time() > deadline:
                raise Unavailable(
                    f"{format_names([hostname_or_id(source_node(view, id)) for id in absent])} "
                    "runs, but does not "
                    "connect to the leader: open 2377/tcp for it; or switch it off, so that its "
                    "volumes come from the backups"
                )
            await asyncio.sleep(_LOOK_S)
        view = self._store.view()
        if alive := [hostname_or_id(node) for node in earlier if nodes.is_ready(view, node.id)]:
            await self._say(f"these nodes still run, and keep their volumes: {format_names(alive)}")
        return [node.id for node in earlier if not nodes.is_ready(view, node.id)]

    async def _replace_nodes(self, lost: Sequence[str], new_ids: Sequence[str]) -> None:
        await self._store.update(partial(_choose_successors, lost, new_ids))
        view = self._store.view()
        successors = require_recovery_state(view)[1].successors
        pairs, renaming = _pairs(view, successors)
        present = [(old, new) for old, new in pairs if view.get(Node, old.id) is not None]
        for old, new in present:
            await self._say(f"the new machine {hostname_or_id(new)} replaces {hostname_or_id(old)}")
        follow = partial(replacement_nodes.retarget_service, renaming=renaming, lost=successors)
        for service in view.find(Service):
            # First, while the tasks still match their specs and show which of them have run.
            await self._store.update(partial(_end_empty_update, service.id, successors))
            await self._store.update(partial(follow, id=service.id))
        for deployment in view.find(Deployment):
            step = partial(
                replacement_nodes.retarget_deployment, id=deployment.id, renaming=renaming
            )
            await self._store.update(step)
        for record in records.list_all(view):
            settle = partial(lost_volumes.drop_lost_copies, name=record.id, lost=successors)
            await self._store.update(settle)
        for old, _ in present:
            with contextlib.suppress(NotFound):  # the user has removed it
                await self._nodes.remove(old.id, force=True)

    async def _restore_volumes(self, reader: str, wanted: RequestedVersions) -> None:
        view = self._store.view()
        plan, recovery = require_recovery_state(view)
        repository = RemoteRepository(self._asks, plan, view)
        snapshots = await repository.snapshots(reader)
        view = self._store.view()
        by_node: dict[str, list[dict[str, Snapshot]]] = {}
        for group in lost_volumes.choose_volume_snapshots(view, plan, snapshots, wanted):
            if wanted.version_for([snapshot.name for snapshot in group.values()]) == LATEST:
                _check_not_outdated(view, group)
            home = records.get(view, min(group)).home
            by_node.setdefault(recovery.successors.get(home, reader), []).append(group)
        errors: list[str] = []

        async def restore_on(node: Node, groups: Sequence[dict[str, Snapshot]]) -> None:
            for group in groups:
                try:
                    await self._restore(repository, node, group, snapshots)
                except ShoalError as error:
                    errors.append(
                        f"cannot restore {format_names(group)} on {hostname_or_id(node)}: {error}"
                    )

        async with asyncio.TaskGroup() as tasks:
            for id, groups in by_node.items():
                tasks.create_task(restore_on(source_node(view, id), groups))
        if errors := errors or _would_start_empty(self._store.view()):
            raise Conflict("\n".join([*errors, "No service starts until that is settled."]))
        await self._store.update(partial(_note_unknown, snapshots))

    async def _restore(
        self,
        repository: RemoteRepository,
        node: Node,
        group: Mapping[str, Snapshot],
        snapshots: Sequence[Snapshot],
    ) -> None:
        first = group[min(group)]
        await self._say(
            f"{hostname_or_id(node)}: restoring {format_names(group)} from version "
            f"{backup_version(first.made_at)}"
        )
        absent = {n: s for n, s in group.items() if await self._is_absent(node, n, s)}
        await self._store.update(partial(_note_begun, group))
        volumes = tuple(
            BackupVolume(
                name=name,
                stack=snapshot.stack,
                snapshot=snapshot,
                restore_id=repository.plan.id
                if member_volumes.find(self._store.view(), name)
                else "",
            )
            for name, snapshot in absent.items()
        )
        try:
            if volumes:
                await repository.run_task(node.id, RESTORE, volumes=volumes)
        except Conflict as error:  # the node has kept none of them
            await self._store.update(partial(_note_failed, absent))
            raise Conflict(
                f"{error}\n  {lost_volumes.other_versions_hint(snapshots, first.name, first)}. To "
                f"start empty instead: shoal volume forget {' '.join(sorted(group))}"
            ) from error
        await self._store.update(partial(_adopt, node.id, group))

    async def _is_absent(self, node: Node, name: str, snapshot: Snapshot) -> bool:
        """Whether `snapshot` has to be restored. An earlier attempt may have done that."""
        typed = nodes.unique_name_or_id(self._store.view(), node.id)
        if await self._disks.inspect_volume(node.id, name) is None:
            return True
        begun = require_recovery_state(self._store.view())[1].volumes.get(name)
        if begun is None:
            raise Conflict(
                f"it has a volume {name} already. To use these files: shoal volume set-home {name} "
                f"{typed}; to delete them: shoal volume rm --node {typed} {name}"
            )
        if begun != snapshot.made_at:
            aside = await self._disks.unused_volume_name(node, f"{name}.before-restore")
            await self._disks.request(node.id, SET_ASIDE, name, new_name=aside)
            await self._say(
                f"{hostname_or_id(node)}: version {backup_version(begun)} is set aside as {aside}"
            )
        return begun != snapshot.made_at


def _pairs(
    view: View, successors: Mapping[str, str]
) -> tuple[list[tuple[Node, Node]], replacement_nodes.ConstraintRewriter]:
    pairs = [(source_node(view, old), source_node(view, new)) for old, new in successors.items()]
    pairs.sort(key=lambda pair: hostname_or_id(pair[0]))
    remaining = [node for node in view.all(Node) if node.id not in successors]
    return pairs, replacement_nodes.ConstraintRewriter(pairs, remaining)


def _choose_successors(lost: Sequence[str], new_ids: Sequence[str], tx: Tx) -> None:
    _, recovery = require_recovery_state(tx)
    # A volume may have been waiting for a removed node when the backup was made.
    homes = {record.home for record in records.list_all(tx) if home_on_lost_node(tx, record)}
    removed = {id for id in recovery.successors.values() if tx.get(Node, id) is None}
    ids = {*lost, *homes, *removed} - recovery.successors.keys()
    gone = [source_node(tx, id) for id in sorted(ids)]
    # The choice does not know what earlier attempts have given to a machine.
    free = [id for id in new_ids if id not in recovery.successors.values()]
    offered = free if len(free) >= len(gone) else new_ids
    chosen = replacement_nodes.choose_replacements(
        tx, gone, [source_node(tx, id) for id in offered]
    )
    for old, _ in sorted(
        _pairs(tx, chosen)[0], key=lambda p: hostname_or_id(p[0]) != hostname_or_id(p[1])
    ):
        if (new := tx.get(Node, chosen[old.id])) is not None:
            tx.put(replacement_nodes.inherit_labels(new, [old]))
    notes = (
        *recovery.notes,
        *replacement_nodes.placement_notes(tx, *_pairs(tx, chosen)),
        *(lost_volumes.unrestored_data_notes(tx, chosen) if chosen else ()),
    )
    # A successor may be lost, too, before the user tries again.
    earlier = {old: chosen.get(new, new) for old, new in recovery.successors.items()}
    _change(tx, successors=earlier | chosen, notes=tuple(dict.fromkeys(notes)))


def _check_not_outdated(view: View, group: Mapping[str, Snapshot]) -> None:
    """Raise Conflict if the restored state knows a later backup than the repository shows."""
    for _, one in sorted(group.items()):
        name = one.name
        status = view.get(BackupStatus, name)
        if status is not None and status.made_at is not None and status.made_at > one.made_at:
            raise Conflict(
                f"version {backup_version(status.made_at)} of {name} is missing from the "
                "repository, or "
                f"cannot be read. For the newest one there, add: {lost_volumes.OPTION} "
                f"{name}={backup_version(one.made_at)}"
            )


def _note_begun(group: Mapping[str, Snapshot], tx: Tx) -> None:
    begun = {name: snapshot.made_at for name, snapshot in group.items()}
    _change(tx, volumes=require_recovery_state(tx)[1].volumes | begun)


def _note_failed(names: Mapping[str, Snapshot], tx: Tx) -> None:
    _change(
        tx,
        volumes={
            n: at for n, at in require_recovery_state(tx)[1].volumes.items() if n not in names
        },
    )


def _adopt(node_id: str, group: Mapping[str, Snapshot], tx: Tx) -> None:
    """Make the node the home of its restored volumes."""
    if (node := tx.get(Node, node_id)) is None:
        raise Conflict("the node was removed")
    for name, snapshot in group.items():
        if (home := home_on_lost_node(tx, records.get(tx, name))) is None:
            raise Conflict(f"somebody has chosen other files for {name} meanwhile")
        record_updates.relocate(tx, name, node, key=snapshot.id, source=home.node_id, is_new=True)
        record_updates.prune_record(tx, name)
        _note_backup(tx, snapshot)


def _note_backup(tx: Tx, snapshot: Snapshot) -> None:
    """Store `snapshot` as the last good backup. The restored state was saved before it knew."""
    status = tx.get(BackupStatus, snapshot.name) or BackupStatus(id=snapshot.name)
    made = replace(status, made_at=snapshot.made_at, size=snapshot.size, failed_at=None, error="")
    tx.put(made)


def _would_start_empty(view: View) -> list[str]:
    """Return an error for each volume without a backup whose services would not wait for it."""
    found = []
    for name, services in lost_volumes.missing_volumes(view).items():
        if any(name in unwritten_names(service) for service in services):
            continue
        bound = lost_volumes.services_tied_to_volume(view, name)
        if hasty := [s for s in services if s in bound and sharing.service_policy(view, s) != HOME]:
            wait = f"shoal service update --detach --label-add shoal.volumes={HOME}"
            found.append(
                f"{name} has no backup, and the policy of {hasty[0].spec.name} for volumes is "
                f"anywhere. To let it start empty: shoal volume forget {shlex.quote(name)}; to "
                f"let it wait for its files: {wait} {hasty[0].spec.name}"
            )
    return found


def _note_unknown(snapshots: Sequence[Snapshot], tx: Tx) -> None:
    _, recovery = require_recovery_state(tx)
    later = {one.name for one in snapshots if one.made_at > recovery.snapshot.made_at} - {CLUSTER}
    if unknown := [name for name in later if not records.get(tx, name).key]:
        note = (
            "these volumes are newer than the restored state; deploy their stacks, and then run "
            f"`shoal backup restore`: {format_names(unknown)}"
        )
        _change(tx, notes=tuple(dict.fromkeys((*recovery.notes, note))))


def _end_empty_update(id: str, lost: Collection[str], tx: Tx) -> None:
    """End an update that has no task left to replace, if its spec has run.

    When all services start at once, a task may fail until its database runs. That is no reason for
    a rollback. But a spec that has never run must not get all replicas.
    """
    service = tx.get(Service, id)
    if service is None or service.update_status is None:
        return
    placed = list(filter(nodes.is_placed, tx.find(Task, service_id=id)))
    is_idle = all(task.node_id in lost for task in placed)
    running = (task for task in placed if task.status.state is TaskState.RUNNING)
    has_run = any(matches_spec(task, service, service.spec) for task in running)
    if is_idle and has_run and service.update_status.state == "updating":
        tx.put(replace(service, update_status=None))


def _finish(tx: Tx) -> None:
    plan, recovery = require_recovery_state(tx)
    _note_backup(tx, recovery.snapshot)
    homes = {
        n: at for n, at in recovery.volumes.items() if records.copies_in_use(tx, records.get(tx, n))
    }
    tx.put(replace(plan, is_recovering=False, recovery=replace(recovery, volumes=homes)))
