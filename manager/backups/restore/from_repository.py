"""Fills new volumes from the snapshots in the repository."""

import asyncio
from collections.abc import AsyncGenerator, Container, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.audit_context import current_audit_context
from common.byte_sizes import format_bytes
from common.errors import Conflict, Invalid, NotFound
from common.model.backups import BackupStatus, Snapshot, backup_version
from common.model.node import Node
from common.model.service import Service
from common.protocol.backups import MEASURE, RESTORE, BackupVolume
from common.protocol.local_volumes import PROGRESS_S, VolumeReply
from manager.backups import coverage, snapshot_selection
from manager.backups.repository import RemoteRepository
from manager.backups.restore import anonymous_sources, empty_volume_guard, replicated_groups
from manager.backups.restore.placement import source_and_target_nodes
from manager.backups.restore.request import NodeRestorePlan, RestoreRequest
from manager.backups.restore.volume_selection import resolve_volume_path
from manager.store.store import View
from manager.volume_operations.change_types import Restore
from manager.volume_operations.multi_node_changes import parent_change_id
from manager.volume_operations.node_volume_client import NodeVolumeClient
from manager.volume_operations.prepared_change import Progress, StopNeeded
from manager.volume_rules import consumers, member_volumes, records


class SnapshotLists:
    """What each node has found in the repository, for all restores of one request.

    A listing starts restic, which takes seconds, or much longer if the repository does not answer.
    """

    def __init__(self) -> None:
        self._found: dict[str, list[Snapshot] | Conflict] = {}

    async def read(self, repository: RemoteRepository, node_id: str) -> list[Snapshot]:
        if node_id not in self._found:
            try:
                self._found[node_id] = await repository.snapshots(node_id)
            except Conflict as error:
                self._found[node_id] = error
        found = self._found[node_id]
        if isinstance(found, Conflict):
            raise found
        return found


class RepositorySource:
    """Serves one request."""

    def __init__(
        self,
        view: View,
        repository: RemoteRepository,
        disks: NodeVolumeClient,
        request: RestoreRequest,
        lists: SnapshotLists,
    ) -> None:
        self._lists = lists
        self._view = view
        self._repository = repository
        self._disks = disks
        self._request = request

    async def plan_restores(
        self, volumes: dict[str, Service], *, is_stack: bool
    ) -> list[NodeRestorePlan]:
        """Return the restore of `volumes`, node by node. In a stack, some may have no backups."""
        view, request, path = self._view, self._request, ""
        if self._repository.plan.is_recovering:
            raise Conflict("the cluster is still being restored; see: shoal why")
        if request.path:
            name, path = resolve_volume_path(volumes, request.path)
            volumes = {name: volumes[name]}
        home = {name: records.get(view, name).home for name in volumes}
        places, skipped = {}, {}
        members = replicated_groups.place_members(view, request, volumes)
        for name, service in volumes.items():
            if name in members:
                if place := members[name]:
                    places[name] = place
                continue
            if is_stack and not records.get(view, name).key:
                skipped[name] = "it has no home"
                continue
            beside = (home[other] for other, user in volumes.items() if user is service)
            old, node = source_and_target_nodes(view, service, request, home[name] or max(beside))
            places[name] = old, node
        for name, (old, _) in list(places.items()):
            # A restored volume is a directory of the node, which must not replace a file server.
            if records.has_driver_or_options(view, name, old.id):
                skipped[name] = "it has options or a driver"
                del places[name]
        chosen = {}
        if places:
            reader = next(iter(places.values()))[1]
            chosen = await self.choose_snapshots(reader.id, [*places], may_lack=is_stack)
        skipped |= {name: "it has no backup" for name in places if name not in chosen}
        notes = [f"volume {name} is not restored, because {why}" for name, why in skipped.items()]
        if not chosen:
            raise Conflict(notes[0])
        if not path:
            await self._check_not_empty({name: places[name][0] for name in chosen}, chosen)
        parts = []
        by_way: dict[tuple[str, str], dict[str, Snapshot]] = {}
        for name, snapshot in chosen.items():
            old, node = places[name]
            by_way.setdefault((old.id, node.id), {})[name] = snapshot
        for own in by_way.values():
            old, node = places[next(iter(own))]
            if path and old.id != node.id:
                raise Invalid("--path leaves the other files where they are; leave out --to")
            room = await self._room(node, own, path)
            stacks = {name: consumers.owning_stack(view, records.get(view, name)) for name in own}
            fill = partial(_fill, self._repository, own, stacks, members, room)
            of_node = {name: volumes[name] for name in own}
            parts.append(
                NodeRestorePlan(
                    volumes=of_node,
                    old=old,
                    node=node,
                    fill=fill,
                    room=room,
                    path=path,
                    backup_times={name: snapshot.made_at for name, snapshot in own.items()},
                )
            )
        return [replace(parts[0], notes=tuple(notes)), *parts[1:]]

    async def choose_snapshots(
        self, reader: str, volumes: Sequence[str], *, may_lack: bool = False
    ) -> dict[str, Snapshot]:
        """Return the snapshots for `volumes`, as of one version. `reader` is the id of a node."""
        view, request = self._view, self._request
        snapshots = await self._lists.read(self._repository, reader)
        names = {volume: member_volumes.backup_name(view, volume) for volume in volumes}
        source = request.source and member_volumes.backup_name(view, request.source)
        wanted = [*dict.fromkeys(names.values())]
        anonymous = _anonymous(view, wanted)
        if any(one.name == source for one in snapshots):
            wanted = [name for name in wanted if name not in anonymous] or wanted
        sources = _sources(view, source, wanted, snapshots)
        plan = self._repository.plan
        successors: dict[str, str] = {}  # of the volumes that a service had before its removal
        for name in anonymous.intersection(sources):
            if saved_as := anonymous_sources.find_saved_names(view, plan, snapshots, request, name):
                sources[name] = saved_as[0]
                successors |= dict.fromkeys(saved_as[1:], saved_as[0])
        # The backup may be from before an image has brought its volume.
        known = snapshot_selection.names_up_to(plan, snapshots, sources.values(), request.version)
        present = {k: one for k, one in sources.items() if one in known or k not in anonymous}
        sources = present or sources
        if may_lack:
            saved = {one.name for one in snapshots}
            saved |= {one.id for one in view.all(BackupStatus) if one.made_at or one.error}
            sources = {name: one for name, one in sources.items() if one in saved} or sources
        groups = [
            [target.name for target in group]
            for group in coverage.group_by_writers(coverage.covered_volumes(view))
            if coverage.own_interval(group) or request.volumes  # `node recover` takes the newest
        ]
        found = snapshot_selection.choose_for_intervals(
            self._repository.plan, snapshots, sources.values(), request.version, groups
        )
        if request.version.strip().lower() == snapshot_selection.LATEST:
            snapshot_selection.check_not_outdated(view, found)
            renamed = anonymous_sources.named_as_successors(snapshots, successors)
            snapshot_selection.check_same_volume(renamed, found)
            snapshot_selection.check_no_data_loss(view, found)
        chosen = {volume: found[sources[name]] for volume, name in names.items() if name in sources}
        _describe_for_audit(view, chosen)
        return chosen

    async def _room(self, node: Node, chosen: Mapping[str, Snapshot], path: str) -> int:
        volumes = tuple(BackupVolume(name=k, snapshot=one, path=path) for k, one in chosen.items())
        return (await self._repository.run_task(node.id, MEASURE, volumes=volumes)).needed_bytes

    async def _check_not_empty(
        self, old: Mapping[str, Node], chosen: Mapping[str, Snapshot]
    ) -> None:
        request = self._request
        sizes = [
            await empty_volume_guard.measure_sizes(self._disks, old[name].id, name, one.size)
            for name, one in chosen.items()
        ]
        allowed = {*request.may_be_empty}
        if any(one.restored for one in sizes):  # many images declare a volume that they never use
            unknown = [one.volume for one in sizes if one.before < 0]
            allowed |= _anonymous(self._view, unknown)
        if empty := empty_volume_guard.unexpected_empty_volumes(sizes, allowed):
            again = replace(request, may_be_empty=(*request.may_be_empty, *empty)).advised_command
            raise Conflict(
                f"version {backup_version(chosen[empty[0]].made_at)} of {', '.join(empty)} is "
                "empty; "
                f"choose another one with --version, or run: {again}"
            )


def _describe_for_audit(view: View, chosen: Mapping[str, Snapshot]) -> None:
    """Add to the request's audit record the stack of the volumes, and what `latest` stood for."""
    trail = current_audit_context()
    versions = sorted({backup_version(snapshot.made_at) for snapshot in chosen.values()})
    trail.details = tuple(f"Version: {version}" for version in versions)
    stacks = set()
    for volume in chosen:
        owners = {copy.stack for copy in records.get(view, volume).copies if copy.stack}
        services = consumers.services_mounting(view, volume)
        stacks |= owners or {consumers.service_stack(service.spec) for service in services}
    if len(stacks) == 1:
        trail.stack = stacks.pop()


def _anonymous(view: View, volumes: Sequence[str]) -> set[str]:
    return {name for name in volumes if records.get(view, name).anonymous_path}


def _sources(
    view: View, source: str, volumes: Sequence[str], snapshots: Sequence[Snapshot]
) -> dict[str, str]:
    """Return volume -> the name that its files have in the repository."""
    if not source:
        return {name: name for name in volumes}
    if any(one.name == source for one in snapshots) and not source.startswith("/"):
        if len(volumes) > 1:
            raise Conflict(f"--from {source} is one volume; restore one of {', '.join(volumes)}")
        return {volumes[0]: source}
    if not any(one.stack == source for one in snapshots):
        raise NotFound(f"--from {source[:80]}: no backup is of such a stack or volume")
    stacks = {name: consumers.owning_stack(view, records.get(view, name)) for name in volumes}
    return {name: f"{source}_{name.removeprefix(f'{stacks[name]}_')}" for name in volumes}


async def _fill(
    repository: RemoteRepository,
    chosen: Mapping[str, Snapshot],
    stacks: Mapping[str, str],
    of_members: Container[str],
    total: int,
    restore: Restore,
) -> AsyncGenerator[Progress, None]:
    """Have the node create the new volumes of `restore`. Raises StopNeeded."""
    volumes = tuple(
        BackupVolume(
            name=swap.new_name,
            stack=stacks[swap.name],
            snapshot=chosen[swap.name],
            path=swap.path,
            replaces=swap.name if restore.is_online else "",
            restore_id=parent_change_id(restore.id) if swap.name in of_members else "",
        )
        for swap in restore.swaps
    )
    newest = VolumeReply(request_id="")

    def progress(reply: VolumeReply) -> None:
        nonlocal newest
        newest = reply

    for swap in restore.swaps:
        one = chosen[swap.name]
        what, size = (f"{swap.path} in {swap.name}", total) if swap.path else (swap.name, one.size)
        origin = f" of {one.name}" if one.name != swap.name else ""
        version = f"version {backup_version(one.made_at)}{origin}"
        yield Progress(step=f"restoring {what} from {version}, {format_bytes(size)}")
    work = repository.run_task(restore.destination, RESTORE, progress, volumes=volumes)
    task = asyncio.get_running_loop().create_task(work, name="restore")
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_S))[0]:
            yield Progress(copied=min(newest.copied_bytes, total), total=total)
        if reason := (await task).stop_reason:
            raise StopNeeded(reason)
    finally:
        await cancel_and_wait(task)
