"""Fills new volumes with the restore command of a service's own backup job."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from common.clock import Clock
from common.errors import Conflict, ShoalError, describe_error
from common.ids import IdGenerator
from common.model import extension_labels as labels
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol.dispatcher import LogLine
from manager.api.services import store_new_service
from manager.backups.jobs.backup_jobs import find_system_job
from manager.backups.jobs.job_specs import VOLUMES, restore_job_spec, service_volume_names
from manager.backups.restore import empty_volume_guard
from manager.backups.restore.placement import has_driver_or_options, source_and_target_nodes
from manager.backups.restore.request import NodeRestorePlan, RestoreRequest
from manager.queries import nodes
from manager.queries.backup_job_template import find_backup_template
from manager.specs import local_volumes
from manager.specs.backup_job_names import backup_job_name, restore_job_name
from manager.store.store import Store, Tx, View
from manager.volume_operations.change_types import Restore
from manager.volume_operations.prepared_change import Progress
from manager.volume_operations.volume_moves import VolumeMoves
from manager.volume_rules import consumers

LOG_LINES = 10  # so many lines from the end of the job's log are shown
LINE_MAX = 300  # number of bytes that are shown of each
LOG_S = 10.0  # time limit for reading them


class TaskLogReader(Protocol):
    """Reads the log of a task from its node, as `Dispatcher.logs` does."""

    def __call__(self, *, task_id: str, tail: int) -> AsyncIterator[LogLine]: ...


class JobRestoreSource:
    def __init__(
        self,
        *,
        store: Store,
        moves: VolumeMoves,
        clock: Clock,
        ids: IdGenerator,
        logs: TaskLogReader | None = None,
    ) -> None:
        """Without `logs`, the log of the job is not reported."""
        self._store = store
        self._moves = moves
        self._clock = clock
        self._ids = ids
        self._logs = logs

    async def plan_restore(
        self, request: RestoreRequest, service: Service, only: Callable[[str], bool]
    ) -> NodeRestorePlan | None:
        """Return the restore of those volumes of `service` that `only` accepts, or None."""
        view = self._store.view()
        name, template = service.spec.name, find_backup_template(view, service)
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
        if why := local_volumes.backup_blocker(service):
            raise Conflict(f"service {name} cannot be restored: {why}")
        old, node = source_and_target_nodes(view, service, request)
        volumes = service_volume_names(
            service, find_system_job(view, name, backup_job_name(name)), node
        )
        if not volumes:
            raise Conflict(
                f"service {name} has no volumes with a name; there is nothing to restore"
            )
        # The new volume is a directory of the node, which must not take the place of a file server.
        mounted = [one for one in volumes if has_driver_or_options(view, service, one, old)]
        notes = [
            f"volume {one} is not restored, because it has options or a driver; restore its files "
            "with the backup program itself"
            for one in mounted
        ]
        if not (plain := [one for one in volumes if one not in mounted]):
            raise Conflict(notes[0])
        if not (wanted := dict.fromkeys(filter(only, plain), service)):
            return None
        room = 0
        # Only the program knows the size. A wrong guess must not block a service that is down.
        if consumers.is_always_on(service) and nodes.is_ready(view, old.id):
            with contextlib.suppress(ShoalError):
                room = sum([await self._moves.disks.measure_volume(old.id, one) for one in wanted])
        fill = partial(
            self._fill, request, service, template, [v for v in volumes if v not in wanted]
        )
        return NodeRestorePlan(
            volumes=wanted,
            old=old,
            node=node,
            fill=fill,
            room=room,
            is_estimate=True,
            notes=tuple(notes),
        )

    async def _fill(
        self,
        request: RestoreRequest,
        service: Service,
        template: Service,
        left_out: Sequence[str],
        restore: Restore,
    ) -> AsyncGenerator[Progress, None]:
        """Run the job that fills the new volumes.

        Raises Conflict if the job fails, or leaves a volume empty. In this case the job is kept,
        because its log shows the reason. Also raises the errors of `store_new_service`.
        """
        name = restore_job_name(service.spec.name)
        volumes = {swap.name: swap.new_name for swap in restore.swaps}
        # The command expects all volumes of the backup. Anonymous ones go with its task.
        mounts = volumes | dict.fromkeys(left_out, "")
        spec = restore_job_spec(
            service.spec, template.spec, restore.destination, mounts, request.version
        )
        await self._remove_job(service)
        yield Progress(step=f"restoring {', '.join(volumes)}; job {name} has the log")
        id = self._ids.new()

        def create(tx: Tx) -> None:
            job = store_new_service(tx, id, spec, self._clock.now())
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
        for note in await self._check_files(request, restore):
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
            lines.append(f"(the log cannot be read: {describe_error(error)})")
        return lines

    async def _check_files(self, request: RestoreRequest, restore: Restore) -> list[str]:
        """Return a line about each restored volume. Raises Conflict if one must not be empty."""
        found = []
        for swap in restore.swaps:
            new = await self._moves.disks.inspect_volume(restore.destination, swap.new_name)
            if new is None:
                raise Conflict(f"the restored volume {swap.new_name} was removed")
            found.append(
                await empty_volume_guard.measure_sizes(
                    self._moves.disks, restore.source, swap.name, new.size
                )
            )
        if empty := empty_volume_guard.unexpected_empty_volumes(found, request.may_be_empty):
            again = replace(request, may_be_empty=(*request.may_be_empty, *empty)).advised_command
            raise Conflict(
                f"the restore command has left volume {', '.join(empty)} empty; it has to write to "
                f"{VOLUMES}/{empty[0]}, and the backup may have the files under another name. If "
                f"the backup is meant to be empty, run: {again}"
            )
        return [empty_volume_guard.format_sizes(sizes) for sizes in found]

    async def _remove_job(self, service: Service) -> None:
        """Remove the job of this or an earlier restore, and wait until its name is free."""
        name = restore_job_name(service.spec.name)

        def remove(tx: Tx) -> None:
            if job := find_system_job(tx, service.spec.name, name):
                tx.put(replace(job, pending_delete=True))

        await self._store.update(remove)
        await self._moves.runner.wait_until(
            lambda view: (
                not any(job.pending_delete for job in view.find(Service, name=name.lower()))
            )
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
