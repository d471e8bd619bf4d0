"""Restores the volumes of a service: a job fills new volumes, which then replace the old ones.

The service's tasks are stopped during this time, as during a move
(`manager/local_volumes/volume_moves.py`). If the restore fails, the service starts again with its
old volumes.
"""

from collections.abc import AsyncGenerator, Collection, Iterable
from functools import partial

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict
from common.ids import Ids
from common.model import extension_labels as labels
from common.model.node import Node, NodeState
from common.model.service import Service, VolumeMove, VolumeSwap
from common.model.task import Task, TaskSpec, TaskState
from manager.api.nodes import find_node
from manager.api.services import find_service, put_new
from manager.local_volumes import move_plan
from manager.local_volumes.move_plan import COPYING
from manager.local_volumes.volume_moves import Prepared, Progress, VolumeMoves, stack_notes
from manager.specs import homes, local_volumes
from manager.specs.backup_names import restore_name
from manager.specs.backup_template import template_of
from manager.specs.homes import name_of
from manager.specs.node_release import LOCAL_VOLUMES, VOLUME_HOMES, check_managers, check_release
from manager.store.store import Store, Tx, View
from manager.volume_backups.backup_jobs import job_of
from manager.volume_backups.backup_spec import restore_job, volumes_of


class PreparedRestore(msgspec.Struct, frozen=True):
    """A restore of volumes that was checked, and can start."""

    prepared: Prepared
    service: Service
    template: Service
    version: str


class Restores:
    """Restores volumes from backups, while this manager leads."""

    def __init__(self, *, store: Store, moves: VolumeMoves, clock: Clock, ids: Ids) -> None:
        self._store = store
        self._moves = moves
        self._clock = clock
        self._ids = ids

    async def prepare(self, ref: str, version: str, to: str = "") -> PreparedRestore:
        """Check everything that a restore of the service `ref` needs.

        `version` is passed to the restore command. `to` is the node for the restored volumes, if
        that is not their home. Raises Conflict, Invalid, NotFound or Unavailable. The message says
        what the user can do.
        """
        view = self._store.view()
        service = find_service(view, ref)
        name, template = service.spec.name, template_of(view, service)
        if template is None:
            raise Conflict(
                f"service {name} has no job for backups; name one in its label {labels.BACKUP_BY}"
            )
        if not template.spec.labels.get(labels.BACKUP_RESTORE):
            raise Conflict(
                f"job {template.spec.name} has no command for restoring; set its label "
                f"{labels.BACKUP_RESTORE}"
            )
        if why := local_volumes.backup_obstacle(service):
            raise Conflict(f"service {name} cannot be restored: {why}")
        old, node = _nodes(view, service, to)
        volumes = volumes_of(service, node)
        if not volumes:
            raise Conflict(
                f"service {name} has no volumes with a name; there is nothing to restore"
            )
        services = {service.id: service}  # even if none of its tasks runs now
        for volume in volumes:
            users = {user.id: user for user in move_plan.services_of(view, volume, old)}
            users[service.id] = service
            move_plan.check_services(view, users.values(), volume, old)
            services |= users
        # If the old node is lost, such a service waits until its other volumes are restored, too.
        if old.id != node.id and old.status.state is NodeState.READY:
            _check_nothing_stays(view, services.values(), volumes, old)
        id = self._ids.new()
        swaps = [
            VolumeSwap(
                name=volume,
                new_name=f"{volume[:200]}.restored-{id}",
                old_name=await self._moves.free_name(f"{volume}.before-restore", node),
            )
            for volume in volumes
        ]
        replaced = [s for s in swaps if old.id == node.id or not homes.lacks(node, s.name)]
        move = VolumeMove(
            id=id,
            volume=", ".join(volumes),
            source=old.id,
            destination=node.id,
            old_name=" ".join(swap.old_name for swap in replaced),
            state=COPYING,
            swaps=tuple(swaps),
        )
        held, notes = tuple(services.values()), []
        if old.id != node.id:
            await self._moves.check_place(held, move, old, node)
            notes = [
                f"{name_of(node)} is the home of {move.volume} now; {name_of(old)} keeps its "
                "files, but does not get the service back",
                *stack_notes(held, old, node),
            ]
        prepared = Prepared(move, -1, held, old, node, tuple(notes))
        return PreparedRestore(prepared, service, template, version)

    def carry_out(self, asked: PreparedRestore) -> AsyncGenerator[Progress, None]:
        """Restore the volumes, and yield progress reports, as `VolumeMoves.carry_out` does."""
        return self._moves.carry_out(asked.prepared, partial(self._fill, asked))

    async def _fill(
        self, asked: PreparedRestore, prepared: Prepared
    ) -> AsyncGenerator[Progress, None]:
        """Run the job that fills the new volumes.

        Raises Conflict if the job fails. In this case the job is kept, because its log shows the
        reason. Also raises the errors of `put_new`.
        """
        name = restore_name(asked.service.spec.name)
        volumes = {swap.name: swap.new_name for swap in prepared.move.swaps}
        spec = restore_job(
            asked.service.spec, asked.template.spec, prepared.destination.id, volumes, asked.version
        )
        await self._remove(asked)
        yield Progress(step=f"restoring {prepared.move.volume}; job {name} has the log")
        id, has_failed = self._ids.new(), False

        def create(tx: Tx) -> None:
            job = put_new(tx, id, spec, self._clock.now())
            tx.put(replace(job, credentials=asked.template.credentials))

        await self._store.update(create)
        try:
            await self._moves.wait_until(lambda view: _end(view, id) is not None)
            end = _end(self._store.view(), id)
            if end is None or end.status.state is not TaskState.COMPLETE:
                has_failed = True
                raise Conflict(_failure(end, name, prepared))
        finally:
            if not has_failed:
                await self._remove(asked)

    async def _remove(self, asked: PreparedRestore) -> None:
        """Remove the job of this or an earlier restore, and wait until its name is free."""
        name = restore_name(asked.service.spec.name)

        def remove(tx: Tx) -> None:
            if job := job_of(tx, asked.service.spec.name, name):
                tx.put(replace(job, pending_delete=True))

        await self._store.update(remove)
        await self._moves.wait_until(
            lambda view: (
                not any(job.pending_delete for job in view.find(Service, name=name.lower()))
            )
        )


def _nodes(view: View, service: Service, to: str) -> tuple[Node, Node]:
    """Return the node that has the volumes of `service`, and the one that gets the restored ones.

    The first may be down or removed. Raises Conflict and NotFound.
    """
    found = homes.locate_all(view, service, local_volumes.slots_of(service)[0])
    tasks = [task for task in view.find(Task, service_id=service.id) if task.node_id]
    places = [each.node_id for each in found] if found else [t.node_id for t in reversed(tasks)]
    stored = (homes.home_of(view, service, each.volume) for each in found if each.doubt)
    places += [home.node_id for home in stored if home is not None]
    old_id, name = next(filter(None, places), ""), service.spec.name
    if not to and not old_id:
        raise Conflict(f"the volumes of service {name} are on no node; choose one with --to NODE")
    if not to and (why := homes.obstacle(view, old_id, TaskSpec())):
        old = name_of(move_plan.source_of(view, old_id))
        raise Conflict(
            f"the volumes of service {name} are on {old}, which {why}; correct that, or restore "
            f"them elsewhere: shoal volume restore {name} --to NODE"
        )
    new = find_node(view, to or old_id)
    check_release(new, LOCAL_VOLUMES)
    move_plan.check_node(new, is_new=True)
    if old_id not in ("", new.id):
        check_managers(view, VOLUME_HOMES, "restores on another node")
    return move_plan.source_of(view, old_id or new.id), new


def _check_nothing_stays(
    view: View, services: Iterable[Service], restored: Collection[str], old: Node
) -> None:
    """Raise Conflict if a service that shares a restored volume needs another one on `old`."""
    for service in services:
        for found in homes.locate_all(view, service, local_volumes.slots_of(service)[0]):
            if found.node_id == old.id and found.volume not in restored:
                raise Conflict(
                    f"service {service.spec.name} shares a volume, and also needs {found.volume}, "
                    f"which would stay on {name_of(old)}; move the volumes first: shoal volume "
                    f"move {found.volume} NODE"
                )


def _end(view: View, job_id: str) -> Task | None:
    """Return the task of a restore job if it has ended, otherwise None.

    Raises Conflict if the job was removed.
    """
    job = view.get(Service, job_id)
    if job is None or job.pending_delete:
        raise Conflict("the job that restores the volumes was removed")
    ended = (t for t in view.find(Task, service_id=job_id) if t.status.state.has_ended)
    return next(ended, None)


def _failure(task: Task | None, name: str, prepared: Prepared) -> str:
    status = task.status if task is not None else None
    code = status.container_status.exit_code if status and status.container_status else ""
    why = (status.err if status is not None else "") or f"code {code}"
    volumes = " ".join(swap.new_name for swap in prepared.move.swaps)
    return (
        f"the restore command failed ({why}); see: shoal service logs {name}. Incomplete files may "
        f"be left on {name_of(prepared.destination)}; to remove them, run: shoal service rm "
        f"{name}, and there: shoal volume rm {volumes}"
    )
