"""Runs the command in the label `shoal.backup.before` before each backup.

The command runs in all running containers of the service. The tasks of the backup job wait until
the command has succeeded in all these containers. If the leader is lost during this time, the next
leader runs the command again.
"""

import asyncio
from functools import partial

from msgspec.structs import replace

from common.asyncio_tasks import gather_or_cancel
from common.backoff import Backoff
from common.errors import Conflict, ShoalError, describe_error
from common.model.service import PreBackupHookResult, Service
from common.model.task import Task, TaskState
from common.protocol.exec import ExecRequest
from manager.dispatcher.requests.exec_relay import ExecRelay
from manager.orchestrator.dependencies import has_backup_hook_succeeded
from manager.orchestrator.job_time_limit import was_aborted
from manager.orchestrator.jobs import current_iteration
from manager.specs import backup_labels, extensions
from manager.store.store import Store, Tx

COMMAND_S = 6 * 3600.0  # time limit for a command in seconds; large databases need hours
RETRY_MIN_S, RETRY_MAX_S = 10.0, 600.0
OUTPUT_MAX = 300  # maximum number of bytes of a failed command's output to show to the user


class PreBackupHooks:
    """Runs the commands before backups, while this manager leads."""

    def __init__(self, store: Store, execs: ExecRelay) -> None:
        self._store = store
        self._execs = execs
        self._working: set[str] = set()  # ids of the jobs whose commands are running

    async def run(self) -> None:
        """Run the commands for which backup jobs are waiting, until cancelled.

        Errors of the store end this method.
        """

        def notice(job: Service) -> None:
            if self._is_needed(job) and job.id not in self._working:
                self._working.add(job.id)
                group.create_task(self._prepare(job.id), name="before backup")

        async with asyncio.TaskGroup() as group:
            await self._store.observe(Service, notice)

    async def _prepare(self, id: str) -> None:
        """Run the command for which the backup job `id` waits.

        Repeat it until it succeeds or is not needed any more.
        """
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        try:
            while (job := self._store.view().get(Service, id)) and self._is_needed(job):
                index = job.job_status.job_iteration.index if job.job_status is not None else 0
                try:
                    await self._run_everywhere(job)
                    error = ""
                except ShoalError as failure:
                    error = describe_error(failure)
                await self._store.update(partial(_note, id=id, index=index, error=error))
                if error:
                    await asyncio.sleep(backoff.next_delay_s())
        finally:
            self._working.discard(id)

    def _is_needed(self, job: Service) -> bool:
        """Whether the present run of `job` waits for its command, and was not stopped."""
        if not _waits_for_command(job):
            return False
        tasks = self._store.view().find(Task, service_id=job.id)
        return not any(
            was_aborted(task) and task.job_iteration == current_iteration(job) for task in tasks
        )

    async def _run_everywhere(self, job: Service) -> None:
        found, view = extensions.parse_stored(job.spec), self._store.view()
        services = view.find(Service, name=found.backup_of.lower())
        # No container runs meanwhile, so the backup would start without the command.
        if any(one.volume_move is not None and one.volume_move.blocks_tasks for one in services):
            raise Conflict("its volumes are being moved or restored")
        for service in services:
            await self.run_in_service(service, found.before_backup)

    async def run_in_service(self, service: Service, command: str, slot: int | None = None) -> None:
        """Run `command` in the running containers of `service`, or only in that of `slot`.

        Raises the errors of `_run`.
        """
        found = self._store.view().find(Task, service_id=service.id)
        tasks = [task for task in found if task.desired_state.to_run and slot in (None, task.slot)]
        # Such a task writes already, so the backup would have changing files and an old dump.
        if any(task.status.state is TaskState.STARTING for task in tasks):
            raise Conflict("it cannot run, because the service is still starting")
        await gather_or_cancel(
            self._run(task, command) for task in tasks if task.status.state is TaskState.RUNNING
        )

    async def _run(self, task: Task, command: str) -> None:
        """Run `command` in the container of `task`.

        Raises Conflict if the command fails, and Unavailable if it cannot be started.
        """
        request = ExecRequest(request_id="", task_id=task.id, command=("sh", "-c", command))
        entry, said = self._execs.create(task.node_id, request), b""
        try:
            async with asyncio.timeout(COMMAND_S):
                entry.start()
                while (piece := await entry.read()) is not None:
                    said = (said + piece[1])[-OUTPUT_MAX:]
        except TimeoutError as error:
            raise Conflict(f"the command took longer than {COMMAND_S / 3600:g} hours") from error
        finally:
            await entry.close()
        if entry.exit_code is None:
            raise Conflict(f"the result of the command is not known: {entry.error}")
        if entry.exit_code != 0:
            text = said.decode(errors="replace").strip()
            output = f": {text}" if text else ""
            is_polite = entry.exit_code == backup_labels.PREFER_ANOTHER_MEMBER
            kind = backup_labels.AnotherMemberPreferred if is_polite else Conflict
            raise kind(f"the command ended with code {entry.exit_code}{output}")


def _waits_for_command(job: Service) -> bool:
    """Whether a run of `job` has started, but still waits for the command before the backup."""
    found, status = extensions.parse_stored(job.spec), job.job_status
    has_begun = status is not None and status.last_execution is not None
    has_command = bool(found.backup_of and found.before_backup)
    return (
        has_begun and has_command and not job.pending_delete and not has_backup_hook_succeeded(job)
    )


def _note(tx: Tx, id: str, index: int, error: str) -> None:
    job = tx.get(Service, id)
    if job is not None:
        tx.put(replace(job, prepared_run=PreBackupHookResult(index=index, error=error)))
