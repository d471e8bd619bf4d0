"""Chooses the source of a restore, and checks all that can be known before a service stops."""

import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.clock import Clock
from common.disk.usage_breakdown import format_size
from common.errors import Conflict, Invalid, NotFound
from common.ids import IdGenerator
from common.model import extension_labels as labels
from common.model.node import Node, NodeState
from common.model.service import Service, VolumeSwap
from common.model.task import Task, TaskState
from common.protocol.exec import BackupDownload
from common.volumes import service_kind
from manager.backups.repository import RemoteRepository, find_backup_plan
from manager.backups.restore import (
    other_stack,
    passwords,
    recovery_groups,
    replicated_groups,
    silent_homes,
)
from manager.backups.restore.from_backup_job import JobRestoreSource, TaskLogReader
from manager.backups.restore.from_repository import RepositorySource, SnapshotLists
from manager.backups.restore.new_members import NewMembers
from manager.backups.restore.placement import (
    check_no_stranded_volumes,
    disposable_volumes,
    driver_volume_warnings,
    stranded_volume_warnings,
)
from manager.backups.restore.request import NodeRestorePlan, RestoreRequest
from manager.backups.restore.volume_selection import (
    RestoreSelection,
    resolve_selection,
    resolve_volume_path,
    select_volumes,
)
from manager.queries.ephemeral_data import ephemeral_database_path
from manager.queries.nodes import hostname_or_id, is_ready
from manager.specs import local_volumes
from manager.specs.local_volumes import VolumeScope
from manager.specs.replication_groups import group_key
from manager.store.node_version_checks import cluster_supports, node_supports
from manager.store.store import Store, View
from manager.volume_operations import change_state, move_plan, multi_node_changes
from manager.volume_operations.change_types import Restore, staging_volume_name
from manager.volume_operations.move_checks import constraint_warnings
from manager.volume_operations.prepared_change import PreparedChange, Progress, StopNeeded
from manager.volume_operations.volume_moves import VolumeMoves
from manager.volume_rules import member_volumes, records
from manager.volume_rules.consumers import is_always_on


class RestoreCoordinator:
    """Restores volumes from backups, while this manager leads.

    The methods raise Conflict, Invalid, NotFound or Unavailable, with the remedy.
    """

    def __init__(
        self,
        *,
        store: Store,
        moves: VolumeMoves,
        repository: Callable[[], RemoteRepository],
        clock: Clock,
        ids: IdGenerator,
        logs: TaskLogReader | None = None,
    ) -> None:
        self._store = store
        self._moves = moves
        self._repository = repository
        self._ids = ids
        self.new_members = NewMembers(store, moves.planner)
        self._jobs = JobRestoreSource(store=store, moves=moves, clock=clock, ids=ids, logs=logs)

    async def restore(
        self, request: RestoreRequest, *, background: bool = False
    ) -> AsyncGenerator[Progress, None]:
        """Return the progress of a new restore, or of the same one if it runs."""
        if running := self._moves.runner.reattach(request.cli_command):
            return running
        changes = await self.prepare(request)
        return self.start(changes, request.stopped_nodes, background=background)

    def start(
        self, changes: Sequence[PreparedChange], stopped_nodes: Sequence[str], *, background: bool
    ) -> AsyncGenerator[Progress, None]:
        """Start the results of `prepare`. For `stopped_nodes`, see `RestoreRequest`."""
        guarded = [silent_homes.guard(self._store, change, stopped_nodes) for change in changes]
        parts = multi_node_changes.with_commit_barrier(self._store, guarded)
        reports = self._moves.runner.start_change(*parts, background=background)
        return passwords.with_advice_in_error(reports, changes)

    async def find_silent_homes(self, request: RestoreRequest) -> list[silent_homes.SilentHome]:
        """Return the nodes that the client has to try before it asks for this restore."""
        if self._moves.runner.reattach(request.cli_command):
            return []
        view = self._store.view()
        may_leave_members = any(map(group_key, view.all(Service))) and any(
            not is_ready(view, record.home) for record in records.list_all(view) if record.home
        )
        if not request.to and not may_leave_members:
            return []  # that saves reading the repository twice
        changes = await self.prepare(request)
        return silent_homes.left_by(self._store.view(), changes)

    async def prepare(
        self, *requests: RestoreRequest, reserved: int = 0, lists: SnapshotLists | None = None
    ) -> list[PreparedChange]:
        """Return a change for each request, node and source. Others need `reserved` bytes there.

        Calls that share `lists` do not list the repository again.
        """
        lists = lists or SnapshotLists()
        asked = [(one, part) for one in requests for part in await self._parts(one, lists)]
        parts = [part for _, part in asked]
        ids = multi_node_changes.per_node_change_ids(self._ids.new(), len(parts))
        changes = [await self._plan(*pair, id) for pair, id in zip(asked, ids, strict=True)]
        changes = _hold_each_service_once(changes)
        for node in {part.node.id: part.node for part in parts}.values():
            there = [part for part in parts if part.node.id == node.id]
            await self._check_room(node, there, reserved)
        return changes

    async def prepare_download(self, request: RestoreRequest) -> tuple[str, BackupDownload]:
        """Return the id of a node, and what it has to send. The volume need not exist any more."""
        view, repository = self._store.view(), self._repository()
        volumes: Mapping[str, Service | None] = {request.name: None}
        with contextlib.suppress(NotFound):
            selection = resolve_selection(view, request.name)
            volumes = selection.volumes(view, selection.services) or volumes
        # The volumes of a group's members have one backup, so the user need not choose among them.
        volumes = dict(
            {member_volumes.backup_name(view, v): (v, s) for v, s in volumes.items()}.values()
        )
        volume, path = resolve_volume_path(volumes, request.path)
        home = records.get(view, volume).home
        ready = [node for node in view.all(Node) if is_ready(view, node.id)]
        if (node := max(ready, key=lambda one: one.id == home, default=None)) is None:
            raise Conflict("no node is ready; see: shoal why")
        source = RepositorySource(view, repository, self._moves.disks, request, SnapshotLists())
        snapshot = (await source.choose_snapshots(node.id, [volume]))[volume]
        return node.id, BackupDownload(repository.plan.kit.repository, snapshot, path)

    async def _parts(self, request: RestoreRequest, lists: SnapshotLists) -> list[NodeRestorePlan]:
        view, parts, excluded = self._store.view(), list[NodeRestorePlan](), dict[str, str]()
        if request.volumes:
            selection = select_volumes(view, request.volumes)
        else:
            selection = resolve_selection(view, request.name)
        queues = other_stack.queue_reasons(request, selection)

        def is_wanted(volume: str) -> bool:
            why = selection.stack and (
                selection.exclusion_reason(view, volume) or queues.get(volume)
            )
            if why:
                excluded[volume] = f"volume {volume} is not restored, because {why}"
                return False
            is_selected = volume in selection.only or not selection.only
            return is_selected and all(volume not in p.volumes for p in parts)

        by_job = [one for one in selection.services if _uses_job(view, request, selection, one)]
        replicated_groups.check_no_job(view, by_job)
        for service in by_job:
            parts += filter(None, [await self._jobs.plan_restore(request, service, is_wanted)])
        others = selection.volumes(view, (one for one in selection.services if one not in by_job))
        volumes = {name: service for name, service in others.items() if is_wanted(name)}
        if parts and find_backup_plan(view) is None:
            excluded |= {
                v: f"volume {v} is not restored, because it has no backup" for v in volumes
            }
        elif volumes:
            volumes = replicated_groups.with_all_members(view, request, volumes)
            source = RepositorySource(view, self._repository(), self._moves.disks, request, lists)
            planned = await source.plan_restores(volumes, is_stack=bool(selection.stack))
            parts += replicated_groups.hold_all_members(view, planned)
        if not parts:
            if selection.only:
                raise Conflict(f"volume {request.name} has no home, so it cannot be restored")
            why = "".join(f"; {note}" for note in excluded.values())
            raise Conflict(f"{request.name} has no volume with backups{why}; see: shoal backup ls")
        _check_may_be_empty(request, [name for part in parts for name in part.volumes])
        return [replace(parts[0], notes=(*parts[0].notes, *excluded.values())), *parts[1:]]

    async def _check_room(
        self, node: Node, parts: Sequence[NodeRestorePlan], reserved: int
    ) -> None:
        needed = sum(part.room for part in parts)
        free = max(await self._moves.disks.available_bytes(node.id) - reserved, 0)
        if needed <= free:
            return
        names = ", ".join(name for part in parts for name in part.volumes)
        way = "restore a part with --path"
        for service in (s for part in parts if part.is_estimate for s in part.volumes.values()):
            way = (
                "if the backup is smaller than the present files, first run: shoal service scale "
                f"{service.spec.name}=0"
            )
        raise Conflict(
            f"the restore of {names} needs {format_size(needed)}, but {hostname_or_id(node)} "
            "has room for "
            f"{format_size(free)}; nothing was stopped. Make room there, choose another node with "
            f"--to, or {way}"
        )

    async def _plan(
        self, request: RestoreRequest, part: NodeRestorePlan, id: str
    ) -> PreparedChange:
        """Check that the volumes of `part` can be replaced."""
        view, volumes, old, node = self._store.view(), [*part.volumes], part.old, part.node
        services = {one.id: one for one in part.volumes.values()}  # even if no task of it runs now
        for volume, service in part.volumes.items():
            users = {user.id: user for user in move_plan.services_using(view, volume, old)}
            users[service.id] = service
            move_plan.check_services_movable(view, users.values(), volume, old)
            services |= users | {
                s.id: s for s in move_plan.other_affected_services(view, volume, node, users)
            }
        # If the old node is lost, such a service waits until its other volumes are restored, too.
        if old.id != node.id and old.status.state is NodeState.READY:
            check_no_stranded_volumes(view, services.values(), volumes, old)
        for volume in volumes:
            found = await self._moves.disks.inspect_volume(node.id, volume)
            if found and (why := found.swap_obstacle):
                raise Conflict(f"cannot restore volume {volume} on {hostname_or_id(node)}: {why}")
        ending = "replaced-files" if part.path else "before-restore"
        swaps = [
            VolumeSwap(
                name=volume,
                new_name=staging_volume_name(volume, id),
                old_name=await self._moves.disks.unused_volume_name(node, f"{volume}.{ending}"),
                path=part.path,
            )
            for volume in volumes
        ]
        restore = Restore(id=id, source=old.id, destination=node.id, swaps=tuple(swaps))
        if len(volumes) == 1 and move_plan.find_move_group(view, volumes[0], old).is_of_one_slot:
            restore = replace(restore, is_of_one_slot=True)
        held = tuple(services.values())
        emptied = {}
        if old.id != node.id and old.status.state is not NodeState.READY:
            names = (*disposable_volumes(view, held, old), *request.emptied)
            lost = (name for name in names if name not in (*volumes, *part.given_up))
            emptied = {name: recovery_groups.is_disposable(view, name) for name in lost}
            services |= {one.id: one for one in recovery_groups.followers(view, old.id, emptied)}
            held = tuple(services.values())
        prepared = PreparedChange(
            change=restore,
            services=held,
            source=old,
            destination=node,
            work=partial(part.fill, restore),
            command=request.cli_command,
            backup_times=part.backup_times,
            given_up=part.given_up,
            emptied=emptied,
            room=part.room,
        )
        notes = [*part.notes, *passwords.notes(request, held if not part.path else ())]
        if old.id != node.id:
            notes += driver_volume_warnings(view, prepared)
            stay = f"its files stay on {hostname_or_id(old)}"
            notes += (f"volume {name} has no backup, and starts empty; {stay}" for name in emptied)
            await self._moves.check_placement(held, restore, old, node, emptied)
            notes += (
                *constraint_warnings(held, old, node),
                *stranded_volume_warnings(view, prepared, request),
            )
        if part.members:
            services |= {service.id: service for service in part.members}
            whole = replace(restore, is_of_one_slot=False)
            prepared = replace(prepared, change=whole, services=tuple(services.values()))
        stop_reason = _path_stop_reason(view, prepared) if part.path else ""
        if part.path and not stop_reason:
            online = replace(restore, is_online=True)
            work = partial(self._fill_online, part, online)
            return replace(prepared, change=online, work=work, notes=tuple(notes))
        _check_no_data_is_lost(view, prepared.services)
        return replace(prepared, notes=tuple(notes), stop_reason=stop_reason)

    async def _fill_online(
        self, part: NodeRestorePlan, restore: Restore
    ) -> AsyncGenerator[Progress, None]:
        """Fetch a path while its services run. Only its files show whether they have to stop."""
        try:
            async with contextlib.aclosing(part.fill(restore)) as reports:
                async for report in reports:
                    yield report
        except StopNeeded:
            view = self._store.view()
            held = change_state.suspended_services(view, restore.id)
            _check_no_data_is_lost(view, held)
            for user in move_plan.services_using(view, restore.volume_names[0], part.node):
                if user not in held:
                    raise Conflict(
                        f"service {user.spec.name} has mounted the volume meanwhile; try again"
                    ) from None
            raise


def _path_stop_reason(view: View, prepared: PreparedChange) -> str:
    """Return why the restore of a path stops its services whatever its files are, or ""."""
    for service in prepared.services:
        if reason := service_kind.classify_service(service).stateful_reason:
            return f"{service.spec.name} is stateful by {reason}"
    if not node_supports(prepared.destination, "online_restore"):
        return f"{hostname_or_id(prepared.destination)} has an older release"
    if not cluster_supports(view, "online_restore"):
        return "the cluster's upgrade is not finalized"
    return ""


def _hold_each_service_once(changes: Sequence[PreparedChange]) -> list[PreparedChange]:
    """Return `changes` so that no service is in two of them, as it can store only one.

    The first one stops all its replicas. The others hold back the tasks that mount their volumes.
    Raises Conflict if the volumes of one task would be in different changes.
    """
    holders: dict[str, PreparedChange] = {}
    shared: set[str] = set()
    for prepared in changes:
        for service in prepared.affected_services:
            first = holders.setdefault(service.id, prepared)
            if first is not prepared:
                _check_separate_replicas(service, first, prepared)
                shared.add(service.id)
    results = []
    for prepared in changes:
        if any(service.id in shared for service in prepared.services):
            change = replace(prepared.change, is_of_one_slot=False)
            held = tuple(s for s in prepared.services if holders[s.id] is prepared)
            held = held or (change_state.placeholder_service(change),)
            prepared = replace(prepared, change=change, services=held)
        results.append(prepared)
    return results


def _check_separate_replicas(
    service: Service, first: PreparedChange, other: PreparedChange
) -> None:
    has_slots = any(v.scope is VolumeScope.SLOT for v in local_volumes.task_volumes(service, 1))
    stays = all(prepared.source.id == prepared.destination.id for prepared in (first, other))
    if group_key(service) is None and not (has_slots and stays):
        raise Conflict(
            f"volumes {first.change.volume_names[0]} and {other.change.volume_names[0]} of "
            f"{service.spec.name} are on different nodes, or in different backups; restore each by "
            "its own name"
        )


def _check_may_be_empty(request: RestoreRequest, volumes: Sequence[str]) -> None:
    for unknown in sorted({*request.may_be_empty} - {*volumes}):
        raise Invalid(
            f"--allow-empty {unknown[:80]}: {request.name} has no such volume, only "
            f"{', '.join(volumes)}"
        )


def _uses_job(
    view: View, request: RestoreRequest, selection: RestoreSelection, service: Service
) -> bool:
    """Whether `service` is restored by its own job. Only the repository has --from and --path."""
    is_enabled = find_backup_plan(view) is not None
    if labels.BACKUP_BY not in service.spec.labels:
        # The job's error names both ways to get backups.
        return request.prefers_job and not (is_enabled or selection.stack or selection.only)
    is_covered = is_enabled and selection.volumes(view, [service])
    return not (request.source or request.path) and (request.prefers_job or not is_covered)


def _check_no_data_is_lost(view: View, services: Sequence[Service]) -> None:
    """Raise Conflict if stopping `services` would delete a database that no backup has."""
    for service in filter(is_always_on, services):
        name = service.spec.name
        for task in view.find(Task, service_id=service.id):
            if task.status.state is not TaskState.RUNNING or not is_ready(view, task.node_id):
                continue
            if path := ephemeral_database_path(service.spec.labels, task):
                raise Conflict(
                    f"the restore would stop {name}, and so delete its files in {path}, which no "
                    "named volume or backup has. Copy them out, and mount a named volume at that "
                    f"path; or to give them up, first run: shoal service scale {name}=0"
                )
