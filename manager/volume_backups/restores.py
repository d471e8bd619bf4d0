"""Restores the volumes of a service: a job fills new volumes, which then replace the old ones.

The service's tasks are stopped during this time, as during a move
(`manager/local_volumes/change_runner.py`). If the restore fails, the service starts again with its
old volumes.
"""

import asyncio
import contextlib
import shlex
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict, Invalid, ShoalError, describe
from common.ids import Ids
from common.model import extension_labels as labels
from common.model.node import Node, NodeState
from common.model.service import Service, VolumeSwap
from common.model.task import Task, TaskSpec, TaskState
from common.protocol.dispatcher import LogLine
from manager.api.nodes import find_node
from manager.api.services import find_service, put_new
from manager.local_volumes import move_plan
from manager.local_volumes.changes import Restore, restored_name
from manager.local_volumes.move_checks import stack_notes, staying_notes
from manager.local_volumes.prepared import Prepared, Progress
from manager.local_volumes.volume_moves import VolumeMoves
from manager.specs import local_volumes
from manager.specs.backup_names import backup_name, restore_name
from manager.specs.backup_template import template_of
from manager.specs.local_volumes import NamedVolume, Scope
from manager.specs.node_release import LOCAL_VOLUMES, VOLUME_HOMES, check_managers, check_release
from manager.store.store import Store, Tx, View
from manager.volume_backups import empty_restores
from manager.volume_backups.backup_jobs import job_of
from manager.volume_backups.backup_spec import VOLUMES, driver_of, restore_job, volumes_of
from manager.volume_rules import homes, records
from manager.volume_rules.nodes import name_of, obstacle

LOG_LINES = 10  # so many lines from the end of the job's log are shown
LINE_MAX = 300  # number of bytes that are shown of each
LOG_S = 10.0  # time limit for reading them


class Logs(Protocol):
    """Reads the log of a task from its node, as `Dispatcher.logs` does."""

    def __call__(self, *, task_id: str, tail: int) -> AsyncIterator[LogLine]: ...


class Wish(msgspec.Struct, frozen=True):
    """What a user wants restored."""

    service: str
    version: str  # is passed to the restore command
    to: str = ""  # the node for the restored volumes, if that is not their home
    may_be_empty: tuple[str, ...] = ()  # volumes that the restore command may leave without data

    @property
    def command(self) -> str:
        flags = [*(("--version", self.version) if self.version != "latest" else ())]
        flags += ("--to", self.to) if self.to else ()
        flags += (word for name in sorted(self.may_be_empty) for word in ("--allow-empty", name))
        return shlex.join(("shoal", "volume", "restore", *flags, self.service))


class Restores:
    """Restores volumes from backups, while this manager leads."""

    def __init__(
        self, *, store: Store, moves: VolumeMoves, clock: Clock, ids: Ids, logs: Logs | None = None
    ) -> None:
        """Without `logs`, the log of the job is not reported."""
        self._store = store
        self._moves = moves
        self._clock = clock
        self._ids = ids
        self._logs = logs

    async def restore(
        self, ref: str, version: str, to: str, may_be_empty: Sequence[str], *, background: bool
    ) -> AsyncGenerator[Progress, None]:
        """Return the progress of a new restore, or of the same one if it runs. See `prepare`."""
        command = Wish(ref, version, to, tuple(may_be_empty)).command
        return self.repeated(command) or self.carry_out(
            await self.prepare(ref, version, to, may_be_empty), background=background
        )

    def repeated(self, command: str) -> AsyncGenerator[Progress, None] | None:
        """See `ChangeRunner.repeated`."""
        return self._moves.runner.repeated(command)

    def carry_out(
        self, prepared: Prepared, *, background: bool = False
    ) -> AsyncGenerator[Progress, None]:
        """See `ChangeRunner.carry_out`."""
        return self._moves.runner.carry_out(prepared, background=background)

    async def prepare(
        self, ref: str, version: str, to: str = "", may_be_empty: Sequence[str] = ()
    ) -> Prepared:
        """Check everything that a restore of the service `ref` needs. See `Wish` for the rest.

        Raises Conflict, Invalid, NotFound or Unavailable. The message says what the user can do.
        """
        wish = Wish(ref, version, to, tuple(may_be_empty))
        view = self._store.view()
        service = find_service(view, ref)
        name, template = service.spec.name, template_of(view, service)
        if template is None:
            raise Conflict(
                f"service {name} has no job for backups; name one in its label {labels.BACKUP_BY}, "
                "or see: shoal backup enable --help"
            )
        if not template.spec.labels.get(labels.BACKUP_RESTORE):
            raise Conflict(
                f"job {template.spec.name} has no command for restoring; set its label "
                f"{labels.BACKUP_RESTORE}"
            )
        if why := local_volumes.backup_obstacle(service):
            raise Conflict(f"service {name} cannot be restored: {why}")
        old, node = nodes_for(view, service, to, f"shoal volume restore {name} --to NODE")
        volumes = volumes_of(service, job_of(view, name, backup_name(name)), node)
        if not volumes:
            raise Conflict(
                f"service {name} has no volumes with a name; there is nothing to restore"
            )
        for unknown in sorted({*may_be_empty} - {*volumes}):
            raise Invalid(
                f"--allow-empty {unknown}: service {name} has no such volume, only "
                f"{', '.join(volumes)}"
            )
        # The new volume is a directory of the node, which must not take the place of a file server.
        mounted = [one for one in volumes if _is_mounted(view, service, one, old)]
        notes = [
            f"volume {one} is not restored, because it has options or a driver; restore its files "
            "with the backup program itself"
            for one in mounted
        ]
        if not (plain := [one for one in volumes if one not in mounted]):
            raise Conflict(notes[0])
        if old.id != node.id:
            staying = (NamedVolume(one, Scope.SERVICE, is_plain=False) for one in mounted)
            notes += staying_notes(view, staying, [service], old, node)
        fill = partial(self._fill, wish, service, template, mounted)
        prepared = await self.plan(service, plain, old, node, fill, wish.command)
        return replace(prepared, notes=(*prepared.notes, *notes))

    async def plan(
        self,
        service: Service,
        volumes: Sequence[str],
        old: Node,
        node: Node,
        fill: Callable[[Restore], AsyncGenerator[Progress, None]],
        command: str,
    ) -> Prepared:
        """Check that `volumes` on `old` can be replaced by those that `fill` creates on `node`."""
        view = self._store.view()
        services = {service.id: service}  # even if none of its tasks runs now
        for volume in volumes:
            users = {user.id: user for user in move_plan.services_of(view, volume, old)}
            users[service.id] = service
            move_plan.check_services(view, users.values(), volume, old)
            services |= users | {s.id: s for s in move_plan.others_on(view, volume, node, users)}
        # If the old node is lost, such a service waits until its other volumes are restored, too.
        if old.id != node.id and old.status.state is NodeState.READY:
            _check_nothing_stays(view, services.values(), volumes, old)
        for volume in volumes:
            found = await self._moves.disks.look(node.id, volume)
            if found and (why := found.swap_obstacle):
                raise Conflict(f"cannot restore volume {volume} on {name_of(node)}: {why}")
        id = self._ids.new()
        swaps = [
            VolumeSwap(
                name=volume,
                new_name=restored_name(volume, id),
                old_name=await self._moves.disks.free_name(node, f"{volume}.before-restore"),
            )
            for volume in volumes
        ]
        restore = Restore(id=id, source=old.id, destination=node.id, swaps=tuple(swaps))
        if len(volumes) == 1 and move_plan.load_of(view, volumes[0], old).is_of_one_slot:
            restore = replace(restore, is_of_one_slot=True)
        held, notes = tuple(services.values()), []
        if old.id != node.id:
            await self._moves.check_place(held, restore, old, node)
            notes = [*stack_notes(held, old, node)]
        return Prepared(
            change=restore,
            services=held,
            source=old,
            destination=node,
            work=partial(fill, restore),
            command=command,
            notes=tuple(notes),
        )

    async def _fill(
        self,
        wish: Wish,
        service: Service,
        template: Service,
        left_out: Sequence[str],
        restore: Restore,
    ) -> AsyncGenerator[Progress, None]:
        """Run the job that fills the new volumes.

        Raises Conflict if the job fails, or leaves a volume empty. In this case the job is kept,
        because its log shows the reason. Also raises the errors of `put_new`.
        """
        name = restore_name(service.spec.name)
        volumes = {swap.name: swap.new_name for swap in restore.swaps}
        # The command expects all volumes of the backup. Anonymous ones go with its task.
        mounts = volumes | dict.fromkeys(left_out, "")
        spec = restore_job(service.spec, template.spec, restore.destination, mounts, wish.version)
        await self._remove_job(service)
        yield Progress(step=f"restoring {', '.join(volumes)}; job {name} has the log")
        id = self._ids.new()

        def create(tx: Tx) -> None:
            job = put_new(tx, id, spec, self._clock.now())
            tx.put(replace(job, credentials=template.credentials))

        await self._store.update(create)
        await self._moves.runner.wait_until(lambda view: _end(view, id, restore) is not None)
        end = _end(self._store.view(), id, restore)
        assert end is not None
        for line in await self._end_of_log(end):
            yield Progress(step=f"{name} | {line}")
        if end.status.state is not TaskState.COMPLETE:
            raise Conflict(
                f"the restore command failed ({_reason(end)}); see: shoal service logs {name}"
            )
        for note in await self._check_files(wish, restore):
            yield Progress(step=note)
        await self._remove_job(service)

    async def _end_of_log(self, task: Task) -> list[str]:
        if self._logs is None:
            return []
        lines: list[str] = []
        try:
            async with asyncio.timeout(LOG_S):
                async for line in self._logs(task_id=task.id, tail=LOG_LINES):
                    lines.append(line.data[:LINE_MAX].decode(errors="replace").rstrip())
                    del lines[:-LOG_LINES]
        except (ShoalError, TimeoutError) as error:
            lines.append(f"(the log cannot be read: {describe(error)})")
        return lines

    async def _check_files(self, wish: Wish, restore: Restore) -> list[str]:
        """Return a line about each restored volume. Raises Conflict if one must not be empty."""
        found = []
        for swap in restore.swaps:
            new = await self._moves.disks.look(restore.destination, swap.new_name)
            if new is None:
                raise Conflict(f"the restored volume {swap.new_name} was removed")
            found.append(await self.sizes(restore.source, swap.name, new.size))
        if empty := empty_restores.refused(found, wish.may_be_empty):
            again = replace(wish, may_be_empty=(*wish.may_be_empty, *empty)).command
            raise Conflict(
                f"the restore command has left volume {', '.join(empty)} empty; it has to write to "
                f"{VOLUMES}/{empty[0]}, and the backup may have the files under another name. If "
                f"the backup is meant to be empty, run: {again}"
            )
        return [empty_restores.described(sizes) for sizes in found]

    async def sizes(self, node_id: str, volume: str, restored: int) -> empty_restores.Sizes:
        """Return what decides whether `restored` bytes may replace the `volume` of a node."""
        before = None
        if restored == 0:
            with contextlib.suppress(ShoalError):  # the old node may be down
                before = await self._moves.disks.look(node_id, volume)
        return empty_restores.Sizes(volume, restored, before.size if before else -1)

    async def _remove_job(self, service: Service) -> None:
        """Remove the job of this or an earlier restore, and wait until its name is free."""
        name = restore_name(service.spec.name)

        def remove(tx: Tx) -> None:
            if job := job_of(tx, service.spec.name, name):
                tx.put(replace(job, pending_delete=True))

        await self._store.update(remove)
        await self._moves.runner.wait_until(
            lambda view: (
                not any(job.pending_delete for job in view.find(Service, name=name.lower()))
            )
        )


def nodes_for(
    view: View, service: Service, to: str, elsewhere: str, home: str = ""
) -> tuple[Node, Node]:
    """Return the node that has the volumes of `service`, and the one that gets the restored ones.

    The first is `home`, if given, and may be down or removed. `elsewhere` is the command that
    restores on another node. Raises Conflict and NotFound.
    """
    found = homes.locate_all(view, service, local_volumes.slots_of(service)[0])
    tasks = [task for task in view.find(Task, service_id=service.id) if task.node_id]
    places = [each.node_id for each in found] if found else [t.node_id for t in reversed(tasks)]
    places += [records.get(view, each.volume).home for each in found if each.doubt]
    old_id, name = next(filter(None, (home, *places)), ""), service.spec.name
    if not to and not old_id:
        raise Conflict(f"the volumes of service {name} are on no node; choose one with --to NODE")
    if not to and (why := obstacle(view, old_id, TaskSpec())):
        old = name_of(move_plan.source_of(view, old_id))
        raise Conflict(
            f"the volumes of service {name} are on {old}, which {why}; correct that, or restore "
            f"them elsewhere: {elsewhere}"
        )
    new = find_node(view, to or old_id)
    check_release(new, LOCAL_VOLUMES)
    move_plan.check_node(new, is_new=True)
    if old_id not in ("", new.id):
        check_managers(view, VOLUME_HOMES, "restores on another node")
    return move_plan.source_of(view, old_id or new.id), new


def _is_mounted(view: View, service: Service, volume: str, node: Node) -> bool:
    """Whether `volume` has options or a driver on `node`, or would get them from `service`."""
    if records.get(view, volume).on(node.id) is None:
        return driver_of(service, volume, node) is not None
    return records.is_mounted(view, volume, node.id)


def _check_nothing_stays(
    view: View, services: Iterable[Service], restored: Collection[str], old: Node
) -> None:
    """Raise Conflict if a service that shares a restored volume needs another one on `old`."""
    for service in services:
        for found in homes.locate_all(view, service, local_volumes.slots_of(service)[0]):
            if found.node_id == old.id and found.volume not in restored:
                raise Conflict(
                    f"service {service.spec.name} also needs {found.volume}, "
                    f"which would stay on {name_of(old)}; move the volumes first: shoal volume "
                    f"move {found.volume} NODE"
                )


def _end(view: View, job_id: str, restore: Restore) -> Task | None:
    """Return the task of a restore job if it has ended, otherwise None.

    Raises Conflict if the job was removed, or its node is lost.
    """
    job, node = view.get(Service, job_id), view.get(Node, restore.destination)
    if job is None or job.pending_delete:
        raise Conflict("the job that restores the volumes was removed")
    if node is None or node.status.state is NodeState.DOWN:
        raise Conflict(f"node {restore.destination} was lost")
    ended = (t for t in view.find(Task, service_id=job_id) if t.status.state.has_ended)
    return next(ended, None)


def _reason(task: Task) -> str:
    container = task.status.container_status
    return task.status.err or (f"code {container.exit_code}" if container else "it was stopped")
