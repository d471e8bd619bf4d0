"""Restores volumes from the repository. `manager/volume_backups/restores.py` swaps them in."""

import asyncio
import shlex
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from functools import partial

import msgspec
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.byte_count import byte_count
from common.errors import Conflict, Invalid, NotFound
from common.model.backups import CLUSTER, Snapshot, version_of
from common.model.node import Node
from common.model.service import Service
from common.model.volume import is_path
from common.protocol.backups import RESTORE, TaskVolume
from common.protocol.local_volumes import PROGRESS_S, VolumeReply
from manager.backups import coverage, versions
from manager.backups.repository import RemoteRepository
from manager.local_volumes.changes import Restore
from manager.local_volumes.move_checks import staying_notes
from manager.local_volumes.prepared import Prepared, Progress
from manager.specs import local_volumes
from manager.specs.local_volumes import NamedVolume, Scope
from manager.specs.node_release import REPOSITORY_BACKUPS, check_release
from manager.store.store import Store, View
from manager.volume_backups import empty_restores
from manager.volume_backups.restores import Restores, nodes_for
from manager.volume_rules import homes, nodes, records, users


class Wish(msgspec.Struct, frozen=True, kw_only=True):
    """What a user wants restored."""

    name: str  # of a service, or of one volume
    version: str = versions.LATEST
    to: str = ""  # the node for the restored volumes, if that is not their home
    source: str = ""  # the stack or volume whose backup it is, if that is another one
    may_be_empty: tuple[str, ...] = ()

    @property
    def command(self) -> str:
        flags = [*(("--version", self.version) if self.version != versions.LATEST else ())]
        flags += ("--to", self.to) if self.to else ()
        flags += ("--from", self.source) if self.source else ()
        flags += (word for name in sorted(self.may_be_empty) for word in ("--allow-empty", name))
        return shlex.join(("shoal", "backup", "restore", *flags, self.name))


class RepositoryRestores:
    def __init__(
        self, store: Store, restores: Restores, repository: Callable[[], RemoteRepository]
    ) -> None:
        self._store = store
        self._restores = restores
        self._repository = repository

    async def restore(self, wish: Wish, *, background: bool) -> AsyncGenerator[Progress, None]:
        """Return the progress of a new restore, or of the same one if it runs."""
        return self._restores.repeated(wish.command) or self._restores.carry_out(
            await self.prepare(wish), background=background
        )

    async def prepare(self, wish: Wish) -> Prepared:
        """Check all that can be known before a service stops. Raises the errors of `Restores`."""
        repository, view = self._repository(), self._store.view()
        if repository.plan.is_recovering:
            raise Conflict("the cluster is still being restored; see: shoal why")
        service, volumes = _meant(view, wish.name)
        for unknown in sorted({*wish.may_be_empty} - {*volumes}):
            raise Invalid(f"--allow-empty {unknown[:80]}: only {', '.join(volumes)} is restored")
        again = replace(wish, to="NODE").command
        old, node = nodes_for(view, service, wish.to, again, _home(view, volumes))
        check_release(node, REPOSITORY_BACKUPS)
        # A restored volume is a directory of the node, which must not replace a file server.
        mounted = _mounted(view, [service], old)
        notes = [
            f"volume {name} is not restored, because it has options or a driver"
            for name in volumes
            if name in mounted
        ]
        if not (volumes := [name for name in volumes if name not in mounted]):
            raise Conflict(notes[0])
        snapshots = await repository.snapshots(node.id)
        sources = _sources(view, wish.source, volumes, snapshots)
        found = versions.choose(repository.plan, snapshots, sources.values(), wish.version)
        if wish.version.strip().lower() == versions.LATEST:
            versions.check_not_outdated(view, found)
            versions.check_same_volume(snapshots, found)
        chosen = {volume: found[source] for volume, source in sources.items()}
        await self._check_not_empty(wish, old, chosen)
        stacks = {name: users.stack_with(view, records.get(view, name)) for name in volumes}
        fill = partial(_fill, repository, chosen, stacks)
        prepared = await self._restores.plan(service, volumes, old, node, fill, wish.command)
        if old.id != node.id:
            names = _mounted(view, prepared.services, old)
            staying = (NamedVolume(name, Scope.SERVICE, is_plain=False) for name in names)
            notes += staying_notes(view, staying, prepared.services, old, node)
        return replace(prepared, notes=(*prepared.notes, *notes, *_left_behind(view, prepared)))

    async def _check_not_empty(self, wish: Wish, old: Node, chosen: Mapping[str, Snapshot]) -> None:
        sizes = [await self._restores.sizes(old.id, name, one.size) for name, one in chosen.items()]
        if empty := empty_restores.refused(sizes, wish.may_be_empty):
            again = replace(wish, may_be_empty=(*wish.may_be_empty, *empty)).command
            raise Conflict(
                f"version {version_of(chosen[empty[0]].made_at)} of {', '.join(empty)} is empty; "
                f"choose another one with --version, or run: {again}"
            )


def _mounted(view: View, services: Sequence[Service], node: Node) -> list[str]:
    """Return the volumes of `services` that a user has created on `node` with options."""
    names = {name for service in services for name in local_volumes.names_of(service)}
    return sorted(name for name in names if records.is_mounted(view, name, node.id))


def _left_behind(view: View, prepared: Prepared) -> list[str]:
    """Return a note for each other volume on the lost node for which a service will still wait.

    Raises Conflict for one that no restore brings back.
    """
    old, new, notes = prepared.source, prepared.destination, {}
    for service in prepared.users if old.id != new.id else ():
        for at in homes.locate_all(view, service, local_volumes.slots_of(service)[0]):
            if at.node_id != old.id or at.volume in prepared.change.names:
                continue
            needs = f"service {service.spec.name} also needs {at.volume} from {at.hostname}"
            if coverage.is_left_out(view, at.volume):
                raise Conflict(
                    f"{needs}, which has no backups; to let that volume start empty, first run: "
                    f"shoal volume forget {at.volume}"
                )
            command = Wish(name=at.volume, to=nodes.to_type(view, new.id)).command
            notes[at.volume] = f"{needs}, and waits until you run: {command}"
    return [*notes.values()]


def _meant(view: View, name: str) -> tuple[Service, list[str]]:
    """Return a service, and those of its volumes that `name` means."""
    if name == CLUSTER:
        raise Conflict("the cluster is restored on empty machines; see: shoal node add --help")
    for service in view.find(Service, name=name.lower()):
        own = [volume for volume in local_volumes.names_of(service) if not is_path(volume)]
        if own := [volume for volume in own if not coverage.is_left_out(view, volume)]:
            return service, own
        if not users.services_of(view, name):
            raise Conflict(f"service {name} has no volume with backups; see: shoal backup ls")
    services = users.services_of(view, name) if not is_path(name) else []
    for service in sorted(services, key=lambda one: one.spec.mode.is_job):
        if name not in local_volumes.names_of(service):
            raise Conflict(f"volume {name} has no home, so it cannot be restored")
        return service, [name]
    if own := sorted(s.spec.name for s in view.all(Service) if users.stack_of(s.spec) == name):
        raise Conflict(f"{name} is a stack; restore one service or volume at a time, as {own[0]}")
    raise NotFound(
        f"there is no service {name[:80]!r}, and none has such a volume; if its stack was removed, "
        "deploy it first"
    )


def _home(view: View, volumes: Sequence[str]) -> str:
    """Return the id of the node that has `volumes`, or "" if there is none yet."""
    homes = {records.get(view, name).home: name for name in volumes}
    homes.pop("", None)
    if len(homes) > 1:
        raise Conflict(
            f"volumes {' and '.join(homes.values())} are on different nodes; restore each by its "
            "own name"
        )
    return next(iter(homes), "")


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
    stacks = {name: users.stack_with(view, records.get(view, name)) for name in volumes}
    return {name: f"{source}_{name.removeprefix(f'{stacks[name]}_')}" for name in volumes}


async def _fill(
    repository: RemoteRepository,
    chosen: Mapping[str, Snapshot],
    stacks: Mapping[str, str],
    restore: Restore,
) -> AsyncGenerator[Progress, None]:
    """Have the node create the new volumes of `restore`."""
    volumes = tuple(
        TaskVolume(name=swap.new_name, stack=stacks[swap.name], snapshot=chosen[swap.name])
        for swap in restore.swaps
    )
    total, newest = sum(one.size for one in chosen.values()), VolumeReply(request_id="")

    def progress(reply: VolumeReply) -> None:
        nonlocal newest
        newest = reply

    for name, one in chosen.items():
        origin = f" of {one.name}" if one.name != name else ""
        version = f"version {version_of(one.made_at)}{origin}"
        yield Progress(step=f"restoring {name} from {version}, {byte_count(one.size)}")
    work = repository.do(restore.destination, RESTORE, progress, volumes=volumes)
    task = asyncio.get_running_loop().create_task(work, name="restore")
    try:
        while not (await asyncio.wait([task], timeout=PROGRESS_S))[0]:
            yield Progress(copied=newest.copied_bytes, total=total)
        await task
    finally:
        await cancel_and_wait(task)
