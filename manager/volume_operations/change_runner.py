"""Runs the moves and restores of volumes on the leader. Clients only follow them.

If the leader is lost while files are copied or restored, the next one gives the change up, and the
services start again with their old files. If the files were complete, it finishes the change. One
transaction stores that for all parts of a change, so the next leader finishes all or none.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncGenerator, Callable
from functools import partial

from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.backoff import Backoff
from common.clock import Clock
from common.errors import Conflict, NotFound, ShoalError, Unavailable, describe_error
from common.model.caller_context import acting_as
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from common.model.volume_move_result import VolumeOutcome
from common.readiness_verdict import VerdictState
from common.reason_codes import Reason
from manager.orchestrator.dependencies import dependents
from manager.queries.nodes import hostname_or_id
from manager.specs.long_running_services import must_keep_running
from manager.store.store import Store, Tx, View
from manager.verdicts.rollout_evaluator import RouteChecker
from manager.volume_operations import (
    backup_restore_jobs,
    change_state,
    change_types,
    move_plan,
    outcomes,
)
from manager.volume_operations.change_types import COPYING, PLACING, SETTING_ASIDE, Change, Move
from manager.volume_operations.completion_hints import failed_service_hints
from manager.volume_operations.finalizers import ChangeStuck, Finalizer, create_finalizer
from manager.volume_operations.move_checks import bind_mount_warnings, job_warnings
from manager.volume_operations.multi_node_changes import merge_progress, parent_change_id
from manager.volume_operations.node_volume_client import NodeVolumeClient
from manager.volume_operations.prepared_change import PreparedChange, Progress, StopNeeded
from manager.volume_operations.progress_log import ProgressLog, replay_progress
from manager.volume_operations.service_startup import StartupMonitor
from manager.volume_rules import member_volumes, record_updates

log = logging.getLogger(__name__)

RETRY_MIN_S, RETRY_MAX_S = 0.5, 30.0
ERROR_MAX = 2000  # number of characters that are kept of a node's error
_TITLES_MAX = 3  # so many parts of a change are named in its error


class _RunningChange:
    """A change that this leader works on."""

    def __init__(self, prepared: PreparedChange, completion: Finalizer) -> None:
        self.prepared = prepared
        self.completion = completion
        self.log = ProgressLog()
        self.cancelled = asyncio.Event()
        self.can_be_cancelled = prepared.work is not None
        self.together = [self]  # the parts that are committed in one transaction


class VolumeChangeRunner:
    """Runs changes of volumes while this manager leads, also those that earlier leaders began."""

    def __init__(
        self,
        store: Store,
        disks: NodeVolumeClient,
        clock: Clock,
        routes: RouteChecker | None = None,
    ) -> None:
        self._startup = StartupMonitor(store, clock, routes)
        self._store = store
        self._disks = disks
        self._clock = clock
        self._runs: dict[str, _RunningChange] = {}  # by the id of the change
        self._group: asyncio.TaskGroup | None = None

    # For clients

    async def start_change(
        self, *parts: PreparedChange, background: bool = False
    ) -> AsyncGenerator[Progress, None]:
        """Start a change, and yield its progress. The last report has the error, if there is one.

        Without `background`, closing the iterator cancels the change, if it is not too late.
        """
        try:
            runs = [self._start(prepared) for prepared in parts]
        except Unavailable as error:
            yield Progress(error=describe_error(error))
            return
        for part in runs:
            part.together = runs
        run = runs[0]
        try:
            async with contextlib.aclosing(self._reports(run.prepared.change.id)) as reports:
                async for progress in reports:
                    yield progress
        finally:
            if not background:
                self._cancel_parts(run)

    def reattach(self, command: str) -> AsyncGenerator[Progress, None] | None:
        """Return the progress of the change that `command` has started, if that still runs."""
        found = (run for run in self._runs.values() if run.prepared.command == command)
        return next(
            (self._reports(run.prepared.change.id) for run in found if not run.log.end), None
        )

    def follow_progress(self, name: str) -> AsyncGenerator[Progress, None]:
        """Return the progress of the running or last change of a volume or service.

        Raises NotFound.
        """
        if run := self._find(name):
            return self._reports(run.prepared.change.id)
        return self._reports(self._outcome(name).id)

    def _parts(self, id: str) -> tuple[list[_RunningChange], list[VolumeOutcome]]:
        """Return the running and the ended changes of the command that has started `id`."""
        runs = [
            run for key, run in self._runs.items() if parent_change_id(key) == parent_change_id(id)
        ]
        ended = (one for one in self._store.view().all(VolumeOutcome) if one.id not in self._runs)
        return runs, [one for one in ended if parent_change_id(one.id) == parent_change_id(id)]

    def _reports(self, id: str) -> AsyncGenerator[Progress, None]:
        runs, ended = self._parts(id)
        reports = merge_progress(
            [*map(replay_progress, ended), *(run.log.follow() for run in runs)]
        )
        titles = [*(one.title for one in ended), *(run.prepared.title for run in runs)]
        names = [user.spec.name for run in runs for user in run.prepared.affected_services]
        names += (name for one in ended for name in one.services)
        change = runs[0].prepared.change if runs and len(titles) == 1 else None
        title = " with the ".join(titles[:_TITLES_MAX])
        if len(titles) > _TITLES_MAX:
            title += f", with {len(titles) - _TITLES_MAX} more,"
        is_restore = any(not isinstance(run.prepared.change, Move) for run in runs)
        return self._startup.follow_until_running(
            reports, title, names, change, is_restore=is_restore
        )

    def _cancel_parts(self, run: _RunningChange) -> bool:
        """Have all parts of a change given up. Return False if it is too late for one."""
        runs, ended = self._parts(run.prepared.change.id)
        is_early = all(one.can_be_cancelled for one in runs) and all(one.error for one in ended)
        for one in runs if is_early else ():
            one.cancelled.set()
        return is_early

    async def cancel(self, name: str, id: str = "") -> str:
        """Give up the change of a volume or service, or acknowledge that it has failed.

        With `id`, no other change is meant. Return what has happened, for the user. Raises
        NotFound, and Conflict if it is too late.
        """
        if run := self._find(name, id):
            if not self._cancel_parts(run):
                raise Conflict(
                    f"it is too late to cancel the {run.prepared.title}, and the cluster finishes "
                    f"it; see: shoal volume wait {name}"
                )
            return await run.log.wait_for_error()

        def acknowledge(tx: Tx) -> str:
            found = self._outcome(name, id, tx)
            if not (failed := [one for one in self._parts(found.id)[1] if one.error]):
                raise Conflict(f"the {found.title} is done; see: shoal volume wait {name}")
            for one in failed:
                tx.put(replace(self._outcome(name, one.id, tx), is_acknowledged=True))
            return f"the {found.title} has failed; `shoal why` does not report that any more"

        return await self._store.update(acknowledge)

    def _find(self, name: str, id: str = "") -> _RunningChange | None:
        for service in self._store.view().find(Service):  # in case this leader has only just begun
            self._adopt(service)
        if id:
            return next(iter(self._parts(id)[0]), None)
        for run in self._runs.values():
            users = (user.spec.name for user in run.prepared.affected_services)
            if name in (*run.prepared.change.volume_names, *users):
                return run
        members = outcomes.stack_service_names(self._store.view(), name)
        runs = self._runs.values()
        return next(
            (r for r in runs for one in r.prepared.affected_services if one.spec.name in members),
            None,
        )

    def _outcome(self, name: str, id: str = "", view: View | None = None) -> VolumeOutcome:
        view = view or self._store.view()
        found = view.get(VolumeOutcome, id) if id else outcomes.latest(view, name)
        if found is None:
            raise NotFound(f"no move or restore is known for a volume or service {name}")
        return found

    async def wait_until(self, is_so: Callable[[View], bool]) -> None:
        """Wait until `is_so` is true of the nodes, services and tasks."""
        await self._store.wait_until(is_so, Node, Service, Task)

    # The leader's work

    async def run(self) -> None:
        """Run until cancelled. Errors of the store end this method."""
        self._startup.is_deposed = False
        try:
            async with asyncio.TaskGroup() as self._group:
                await self._store.observe(Service, self._adopt)
        finally:
            self._group, self._startup.is_deposed = None, True

    def _adopt(self, service: Service) -> None:
        """Take over the stored change of `service`, if this leader does not work on it."""
        view, stored = self._store.view(), service.volume_move
        if stored is None or stored.id in self._runs:
            return
        if held := change_state.suspended_services(view, stored.id):
            prepared = PreparedChange(
                change=change_types.from_stored(stored),
                services=tuple(held),
                source=move_plan.source_node(view, stored.source),
                destination=move_plan.source_node(view, stored.destination),
            )
            self._start(prepared)

    def _start(self, prepared: PreparedChange) -> _RunningChange:
        if self._group is None:
            raise Unavailable(
                "the leader is changing; try again in a moment", reason=Reason.NO_LEADER
            )
        id = prepared.change.id
        run = self._runs[id] = _RunningChange(
            prepared, create_finalizer(prepared, self._store, self._disks)
        )
        is_new = prepared.work is not None
        run.log.add(Progress(id=id, step=prepared.stop_announcement if is_new else ""))
        if is_new:  # the user can still cancel
            for note in (
                *bind_mount_warnings(
                    prepared.affected_services, prepared.source, prepared.destination
                ),
                *job_warnings(self._store.view(), prepared.change, prepared.destination),
            ):
                run.log.add(Progress(step=note))
        lost = (
            f"the leader has changed during the {prepared.title}; to see what has become of it: "
            f"shoal volume wait {prepared.change.volume_names[0]}"
        )
        task = self._group.create_task(self._drive(run), name="change of volumes")
        task.add_done_callback(
            lambda _: run.log.add(Progress(error=lost, verdict=VerdictState.WAITING))
        )
        return run

    async def _drive(self, run: _RunningChange) -> None:
        change = run.prepared.change
        try:
            if run.prepared.work is not None:
                change = await self._begin(run, run.prepared.work)
                if run.log.end:
                    return
            with acting_as(None):  # the client's rights may end before the change does
                await self._complete(run, change)
        finally:
            self._runs.pop(change.id, None)

    async def _begin(
        self, run: _RunningChange, work: Callable[[], AsyncGenerator[Progress, None]]
    ) -> Change:
        """Stop the services, and get the files ready. Return the change with its new state."""
        prepared, change = run.prepared, run.prepared.change
        try:
            later = await self._store.update(partial(_hold, prepared))
        except ShoalError as error:
            if not change_state.suspended_services(self._store.view(), change.id):
                run.log.add(Progress(error=f"{describe_error(error)}. Nothing was {change.verb}"))
            return replace(change, error=describe_error(error))
        run.log.add(Progress(has_begun=True))
        loop = asyncio.get_running_loop()
        working = loop.create_task(self._work(run, work, later), name="get files ready")
        cancelled = loop.create_task(run.cancelled.wait(), name="wait for cancellation")
        try:
            await asyncio.wait((working, cancelled), return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_and_wait(working, cancelled)
        change = run.prepared.change  # it may not be online any more
        if run.cancelled.is_set():
            return replace(change, error=f"the {prepared.title} was cancelled")
        run.can_be_cancelled = False
        try:
            working.result()
            await self._store.update(partial(self._commit, run))
        except ShoalError as error:
            return replace(change, error=describe_error(error)[:ERROR_MAX])
        if prepared.interrupted_services and not change.is_online:
            where = hostname_or_id(prepared.destination)
            run.log.add(Progress(step=f"starting {prepared.affected_services_text} on {where}"))
        return replace(change, state=PLACING)

    def _commit(self, run: _RunningChange, tx: Tx) -> None:
        stored = _stored(tx, run.prepared.change.id)
        if stored is not None and stored.state != COPYING:
            return  # another part has done it
        for part in run.together:
            part.completion.commit(tx, self._clock.now())

    def _has_other_parts(self, id: str) -> bool:
        runs, ended = self._parts(id)
        return len(runs) + len(ended) > 1

    async def _work(
        self,
        run: _RunningChange,
        work: Callable[[], AsyncGenerator[Progress, None]],
        later: set[str],
    ) -> None:
        if later:
            await self.wait_until(partial(_has_stopped, run.prepared, later))
            await self._store.update(partial(_stop, run.prepared, later))
        await self.wait_until(partial(_has_stopped, run.prepared, set()))
        try:
            async with contextlib.aclosing(work()) as reports:
                async for progress in reports:
                    run.log.add(progress)
        except StopNeeded as reason:
            await self._take_offline(run, str(reason)[:ERROR_MAX])

    async def _take_offline(self, run: _RunningChange, reason: str) -> None:
        """Stop the services of a restore that began online."""
        online = run.prepared
        change = replace(online.change, is_online=False)
        offline = replace(online, change=change, stop_reason=reason)

        def stop(tx: Tx) -> None:
            change_state.check_suspended(tx, online.services, online.change)
            change_state.advance_state(tx, change.id, None)
            _hold(offline, tx)

        run.log.add(Progress(step=offline.stop_announcement))
        await self._store.update(stop)
        run.prepared = offline
        run.completion = create_finalizer(offline, self._store, self._disks)
        await self.wait_until(partial(_has_stopped, offline, set()))

    async def _complete(self, run: _RunningChange, change: Change) -> None:
        """Finish a change whose files are complete, and give up any other."""
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while True:
            # If the services were removed, complete files still get their place.
            stored = _stored(self._store.view(), change.id)
            if stored is not None and (stored.state != COPYING or change.state != COPYING):
                change = stored
            if change.state == COPYING:
                if await self._give_up(run, change.error or "the leader was lost"):
                    return
                continue
            after = await self._step(run, change)
            if after is None:
                return
            if after != change:
                change = after
                proceed = partial(change_state.advance_state, id=change.id, step=change)
                await self._store.update(proceed)
                _report_delay(run, change)
            if change.error and change.state != COPYING:
                await asyncio.sleep(backoff.next_delay_s())

    async def _step(self, run: _RunningChange, change: Change) -> Change | None:
        """Do the next step. Return the change with its new state, or None if it has ended."""
        try:
            if state := await run.completion.run_step(change.state):
                return replace(change, state=state, error="")
            notes = await run.completion.final_hints()
        except ChangeStuck as error:
            await self._finish(run, (), run.prepared.insert_node_names(describe_error(error)))
        except ShoalError as error:
            log.warning("cannot finish the %s: %s", run.prepared.title, error)
            is_refused = isinstance(error, Conflict) and change.state == PLACING
            if self._has_other_parts(change.id):
                # Their services may run already, so this part is tried as long as it has a node.
                is_refused &= self._store.view().get(Node, change.destination) is None
            state = COPYING if is_refused and await run.completion.roll_back() else change.state
            return replace(change, state=state, error=describe_error(error)[:ERROR_MAX])
        else:
            await self._finish(run, (*run.prepared.notes, *notes))
        return None

    async def _finish(self, run: _RunningChange, notes: tuple[str, ...], error: str = "") -> None:
        def write(tx: Tx) -> tuple[str, ...]:
            run.completion.finish(tx, self._clock.now())
            lines = (
                *notes,
                *failed_service_hints(tx, run.prepared.affected_services, self._clock.now()),
            )
            outcomes.record(tx, _outcome(run, lines, error))
            return lines

        lines = await self._store.update(write)
        if error:
            log.error("the %s has failed: %s", run.prepared.title, error)
        for note in lines:
            run.log.add(Progress(step=note))
        run.log.add(Progress(error=error, is_done=not error))

    async def _give_up(self, run: _RunningChange, reason: str) -> bool:
        """Let the services start with their old files. Return False if it is too late for that."""
        prepared, id = run.prepared, run.prepared.change.id

        def write(tx: Tx) -> str:
            # A commit that seemed to fail may have been stored since.
            if (stored := _stored(tx, id)) is not None and stored.state != COPYING:
                return ""
            change_state.advance_state(tx, id, None)
            is_partial = self._is_another_part_committed(tx, id)
            for name in prepared.change.volume_names if is_partial else ():
                if member_volumes.find(tx, name):  # the restored members must not catch up from it
                    record_updates.forget(tx, name)
            error = _failure(tx, prepared, reason, run.completion.abort(tx), is_partial=is_partial)
            outcomes.record(tx, _outcome(run, (), error))
            return error

        if error := await self._store.update(write):
            log.warning("the %s was given up: %s", prepared.title, reason)
            run.log.add(Progress(error=error))
            del self._runs[id]  # so that requests find its outcome, while the nodes clean up
            await run.completion.clean_up()
        return bool(error)

    def _is_another_part_committed(self, view: View, id: str) -> bool:
        runs, ended = self._parts(id)
        stored = filter(None, (_stored(view, run.prepared.change.id) for run in runs))
        return any(part.state != COPYING for part in stored) or not all(one.error for one in ended)


def _hold(prepared: PreparedChange, tx: Tx) -> set[str]:
    """Begin the change. Return the ids of the services that serve until the others have stopped."""
    later = {
        user.id
        for user in prepared.affected_services
        if must_keep_running(user) or dependents(tx, user)
    }
    if len(later) == len(prepared.affected_services) or not isinstance(
        prepared.change, change_types.Move
    ):
        later = set()
    change_state.check_groups(tx, prepared.affected_services, prepared.change)
    change_state.suspend_services(tx, prepared.services, prepared.change, later)
    backup_restore_jobs.stop_backups(tx, prepared.affected_services, f"the {prepared.title}")
    outcomes.forget(tx, prepared.change.volume_names)
    return later


def _stop(prepared: PreparedChange, ids: set[str], tx: Tx) -> None:
    change_state.check_groups(tx, prepared.affected_services, prepared.change)
    for service in prepared.affected_services:
        if service.id in ids:
            change_state.stop_tasks(tx, service, prepared.change)


def _stored(view: View, id: str) -> Change | None:
    found = (service.volume_move for service in change_state.suspended_services(view, id))
    return next((change_types.from_stored(stored) for stored in found if stored is not None), None)


def _has_stopped(prepared: PreparedChange, later: set[str], view: View) -> bool:
    """Whether all tasks that use the volumes have stopped, except those of the services `later`.

    Raises Conflict if the services no longer wait for the change, and Unavailable if its node was
    lost.
    """
    change = prepared.change
    change_state.check_suspended(view, prepared.services, change)
    node = view.get(Node, change.required_node_id)
    if node is None or node.status.state is NodeState.DOWN:
        raise Unavailable(f"node {change.required_node_id} was lost")
    due = (service for service in prepared.services if service.id not in later)
    return change.is_online or change_state.are_tasks_stopped(view, due, change)


def _report_delay(run: _RunningChange, change: Change) -> None:
    """Tell the clients of a step that has to be tried again. They wait only if a service does."""
    prepared = run.prepared
    reason = prepared.insert_node_names(change.error)
    if not reason or change.state == COPYING:
        return
    if isinstance(change, change_types.Move) and change.state == SETTING_ASIDE:
        names = " ".join(volume.old_name for volume in change.volumes)
        left = (
            f"{hostname_or_id(prepared.source)} still has to rename its copy to {names}: {reason}"
        )
        for note in (*prepared.notes, left):
            run.log.add(Progress(step=note))
        run.log.add(Progress(is_done=True))
    elif prepared.affected_services:
        run.log.add(Progress(step=f"waiting for {hostname_or_id(prepared.destination)}: {reason}"))
    else:
        rest = f"The files are complete; the cluster finishes the {change.noun} by itself"
        run.log.add(Progress(error=f"{reason}. {rest}"))


def _failure(
    view: View, prepared: PreparedChange, reason: str, more: list[str], *, is_partial: bool
) -> str:
    """Return `reason`, followed by what has happened to the volumes and their services."""
    sentences, old = [prepared.insert_node_names(reason)], view.get(Node, prepared.source.id)
    if prepared.stop_announcement and old is not None and old.status.state is not NodeState.DOWN:
        stopped = prepared.affected_services_text
        sentences.append(f"{stopped[0].upper()}{stopped[1:]} starts again on {hostname_or_id(old)}")
    result = f"Nothing was {prepared.change.verb}"
    if is_partial:
        result = f"The {prepared.title} is missing, but the other volumes are restored"
    return ". ".join([*sentences, result, *more])


def _outcome(run: _RunningChange, notes: tuple[str, ...], error: str) -> VolumeOutcome:
    prepared = run.prepared
    return VolumeOutcome(
        id=prepared.change.id,
        title=prepared.title,
        volumes=prepared.change.volume_names,
        services=tuple(user.spec.name for user in prepared.affected_services),
        command=prepared.command,
        lines=(*run.log.steps, *notes),
        error=error,
        is_acknowledged=run.cancelled.is_set(),
    )
