"""Runs backups and checks while this manager leads: when they are due, and when a user asks."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncGenerator, Callable, Collection, Coroutine, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from common.asyncio_tasks import cancel_and_wait
from common.clock import Clock
from common.cpu_offload import run_in_thread
from common.errors import Conflict, Invalid, Unavailable, describe_error
from common.model.backups import CLUSTER, REPOSITORY, BackupPlan, BackupStatus, Snapshot
from common.model.caller_context import acting_as, non_admin_caller
from manager.backups import coverage, results, schedule, steps
from manager.backups.coverage import CoveredVolume
from manager.backups.repository import (
    RemoteRepository,
    find_backup_plan,
    refuse_during_drill,
    require_backup_plan,
)
from manager.backups.steps import BackupSteps, Before, Say
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.store.store import Store, View
from manager.volume_operations.prepared_change import Progress
from manager.volume_operations.progress_log import ProgressLog
from manager.volume_rules import member_volumes
from manager.volume_rules.consumers import service_stack
from manager.volume_rules.unwritten_volumes import is_unwritten

LOOK_S = 20.0  # between two looks for what is due; nodes reach a new leader in less time
REQUESTS_MAX = 8  # users' requests that read or write the repository at a time

Key = tuple[str, str]  # the kind of a step, and the name of its first backup
Step = Callable[[], Coroutine[Any, Any, list[str]]]


class _Covered(NamedTuple):
    """What one version of the store has to back up: groups of volumes, with their own intervals."""

    version: int
    groups: list[tuple[list[CoveredVolume], dt.timedelta | None]]


def _find_covered(view: View) -> _Covered:
    groups = coverage.group_by_writers(coverage.covered_volumes(view))
    return _Covered(view.version, [(group, coverage.own_interval(group)) for group in groups])


class BackupRunner:
    """One step at a time writes to the repository, because restic's locks do not wait."""

    def __init__(
        self, *, store: Store, asks: VolumeRequests, clock: Clock, own_id: str, before: Before
    ) -> None:
        self._store = store
        self._asks = asks
        self._clock = clock
        self._own_id = own_id
        self._before = before
        self._turn = asyncio.Lock()
        self._checking = asyncio.Lock()
        self._saving: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._requests = 0
        self._last_version: dt.datetime | None = None

    async def run(self) -> None:
        """Start what is due, until cancelled. Errors of the store end this method."""
        running: dict[Key, asyncio.Task[list[str]]] = {}
        covered: _Covered | None = None
        async with asyncio.TaskGroup() as group:
            with self._store.watch(kinds=frozenset({BackupPlan})) as watcher:
                while True:
                    while (
                        plan := find_backup_plan(self._store.view())
                    ) is None or plan.is_recovering:
                        await watcher.wait()
                    await asyncio.sleep(LOOK_S)
                    if covered is None or covered.version != self._store.version:
                        covered = await run_in_thread(partial(_find_covered, self._store.view()))
                    running = {key: task for key, task in running.items() if not task.done()}
                    # Each in a task of its own, so that a command that hangs delays no other.
                    for key, step in self._due(self._store.view(), covered, {*running}):
                        if key not in running:
                            running[key] = group.create_task(step(), name="scheduled backup")

    def _due(
        self, view: View, covered: _Covered, running: Collection[Key]
    ) -> Iterator[tuple[Key, Step]]:
        plan, now = find_backup_plan(view), self._clock.now()
        if plan is None or plan.is_recovering or plan.is_drill:
            return
        do, at = self._steps(view, plan), self._new_version()
        found = [volume for group, _ in covered.groups for volume in group]
        groups = [
            (group, every)
            for group, every in covered.groups
            if not steps.blocking_operation(group, view)
        ]

        def status(name: str) -> BackupStatus | None:
            return schedule.drop_future_times(view.get(BackupStatus, name), now)

        def is_due(name: str, since: dt.datetime, every: dt.timedelta | None = None) -> bool:
            return schedule.next_attempt_at(plan, status(name), since, every) <= now

        def is_interim(name: str, since: dt.datetime) -> bool:
            return schedule.is_interim(plan, status(name), since, at)

        def needs_check(name: str) -> bool:
            return schedule.next_verify_at(plan, status(name)) <= now

        for group, every in groups:
            if not any(is_due(one.name, one.origin.created_at, every) for one in group):
                continue
            interim = all(is_interim(one.name, one.origin.created_at) for one in group)
            is_running = any((lock := self._saving.get(t.name)) and lock.locked() for t in group)
            # A regular backup queues behind an interim one, to get the version of its whole stack.
            if not is_running or ("interim", group[0].name) in running:
                step = partial(do.back_up_volumes, group, at, is_interim=interim)
                yield ("interim" if interim else "save", group[0].name), step
        if is_due(CLUSTER, since := coverage.newest_volume_created_at(found)):
            step = partial(do.back_up_cluster, at, is_interim=is_interim(CLUSTER, since))
            yield ("save", CLUSTER), step
        hourly = schedule.HOUR if any(every for _, every in covered.groups) else None
        is_time = schedule.next_removal_at(plan, status(REPOSITORY), hourly) <= now
        if is_time and not steps.running_restore(view):
            yield ("save", REPOSITORY), partial(do.remove_expired, at)
        for group, _ in groups:
            if any(needs_check(target.name) for target in group):
                yield ("check", group[0].name), partial(do.verify_volumes, _saved(view, group))
        if needs_check(CLUSTER):
            yield ("check", CLUSTER), do.verify_cluster_backup
        if needs_check(REPOSITORY):
            yield ("check", REPOSITORY), do.check_repository

    def _steps(self, view: View, plan: BackupPlan, say: Say | None = None) -> BackupSteps:
        return BackupSteps(
            store=self._store,
            clock=self._clock,
            repository=self._repository(view, plan),
            turn=self._turn,
            checking=self._checking,
            saving=self._saving,
            own_id=self._own_id,
            before=self._before,
            say=say,
        )

    # For users. `names` are volumes, services, stacks or CLUSTER; none means all that they may see.

    def back_up(
        self, names: Sequence[str], may_be_empty: Sequence[str] = ()
    ) -> AsyncGenerator[Progress, None]:
        """Return the progress of a backup. Raises Conflict, Invalid and NotFound."""
        refuse_during_drill(require_backup_plan(self._store.view()))
        groups, with_cluster = self._meant(names)
        view = self._store.view()
        may_be_empty = [member_volumes.backup_name(view, name) for name in may_be_empty]
        for unknown in sorted({*may_be_empty} - {one.name for group in groups for one in group}):
            raise Invalid(f"--allow-empty {unknown[:80]}: this backup has no such volume")

        async def work(do: BackupSteps) -> list[str]:
            at = self._new_version()
            errors = [
                line
                for group in groups
                for line in await do.back_up_volumes(group, at, may_be_empty)
            ]
            errors += await do.back_up_cluster(at) if with_cluster else ()
            is_whole = with_cluster and not names and not steps.running_restore(self._store.view())
            return errors + (await do.remove_expired(at) if is_whole and not errors else [])

        return self._follow(work)

    def verify(self, names: Sequence[str]) -> AsyncGenerator[Progress, None]:
        """Return the progress of a check. Raises Conflict and NotFound."""
        groups, with_cluster = self._meant(names)

        async def work(do: BackupSteps) -> list[str]:
            errors: list[str] = []
            for group in groups:
                if _lacks_only_anonymous(self._store.view(), group):
                    errors += await do.back_up_volumes(group, self._new_version(), ())
                saved = _saved(self._store.view(), group)
                errors += (
                    f"{one.name}: it has no backup yet; run: shoal backup run {one.name}"
                    for one in group
                    if one not in saved and not is_unwritten(self._store.view(), one.volume)
                )
                errors += await do.verify_volumes(saved) if saved else ()
            errors += await do.verify_cluster_backup() if with_cluster else ()
            return errors + (await do.check_repository() if with_cluster and not names else [])

        return self._follow(work)

    async def list_snapshots(self, names: Sequence[str]) -> list[Snapshot]:
        """Return the snapshots in the repository, the newest first."""
        view, caller = self._store.view(), non_admin_caller()
        with self._counted():
            found = await self.repository().snapshots(self._own_id)
        found = [one for one in found if caller is None or caller.can_access_stack(one.stack)]
        known = {one.name for one in found} | {one.name for one in coverage.covered_volumes(view)}
        wanted: set[str] = set()
        for name in names:  # the repository also knows the stacks that were removed
            of_stack = {one.name for one in found if one.stack == name and name not in known}
            wanted |= of_stack or {*coverage.select_volumes(view, name, known | {CLUSTER})}
        return [one for one in found if one.name in wanted or not names]

    def repository(self) -> RemoteRepository:
        """Raises Conflict if backups are not enabled."""
        with acting_as(None):  # others see a plan without its credentials
            view = self._store.view()
        return self._repository(view, require_backup_plan(view))

    def _repository(self, view: View, plan: BackupPlan) -> RemoteRepository:
        async def on_damage() -> None:
            with acting_as(None):
                await self._store.update(
                    lambda tx: results.record_corruption(tx, plan, self._clock.now())
                )

        return RemoteRepository(self._asks, plan, view, on_damage)

    def _meant(self, names: Sequence[str]) -> tuple[list[list[CoveredVolume]], bool]:
        """Return the groups of volumes that `names` mean, and whether they mean the cluster."""
        view, caller = self._store.view(), non_admin_caller()
        if require_backup_plan(view).is_recovering:
            raise Conflict("the cluster is still being restored; see: shoal why")
        with acting_as(None):  # writers in other stacks count, too
            groups = coverage.group_by_writers(coverage.covered_volumes(self._store.view()))
        groups = [
            g for g in groups if caller is None or all(map(caller.can_access_stack, _stacks(g)))
        ]
        known = {one.name for g in groups for one in g} | ({CLUSTER} if caller is None else set())
        wanted = {
            one for name in names for one in coverage.select_volumes(view, name, known)
        } or known
        if not wanted:
            raise Conflict("your stacks have no volume to back up; see: shoal backup ls")
        return [g for g in groups if any(one.name in wanted for one in g)], CLUSTER in wanted

    def _new_version(self) -> dt.datetime:
        """Return the present second, or a later one if another backup has just got that."""
        at, last = self._clock.now().replace(microsecond=0), self._last_version
        if last is not None and at <= last < at + dt.timedelta(seconds=REQUESTS_MAX):
            at = last + dt.timedelta(seconds=1)
        self._last_version = at
        return at

    @contextlib.contextmanager
    def _counted(self) -> Iterator[None]:
        # Half of the requests are kept for admins.
        if self._requests >= (REQUESTS_MAX // 2 if non_admin_caller() else REQUESTS_MAX):
            raise Unavailable(f"{self._requests} commands work on the backups; try again later")
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1

    async def _follow(
        self, work: Callable[[BackupSteps], Coroutine[Any, Any, list[str]]]
    ) -> AsyncGenerator[Progress, None]:
        """Do `work` for as long as the client reads its progress."""
        reports = ProgressLog()

        async def run() -> None:
            with self._counted(), acting_as(None):
                view = self._store.view()
                do = self._steps(view, require_backup_plan(view), reports.add)
                if self._turn.locked():
                    reports.add(Progress(step="waiting for the backup or check that runs"))
                errors = await work(do)
            reports.add(Progress(error="\n".join(errors), is_done=not errors))

        def ended(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None:
                reports.add(Progress(error=describe_error(error)))

        task = asyncio.get_running_loop().create_task(run(), name="backup")
        task.add_done_callback(ended)
        try:
            async with contextlib.aclosing(reports.follow()) as progress:
                async for one in progress:
                    yield one
        finally:
            await cancel_and_wait(task)


def _stacks(group: Sequence[CoveredVolume]) -> set[str]:
    """Return the stacks whose data a backup of `group` reads, or whose services it pauses."""
    writers = coverage.writing_services(group)
    return {one.stack for one in group} | {service_stack(writer.spec) for writer in writers}


def _lacks_only_anonymous(view: View, group: Sequence[CoveredVolume]) -> bool:
    """Whether a check has to make the first backup of volumes that the user has never named.

    An upgrade or a first write may have added them since the last backup.
    """
    saved = _saved(view, group)
    lacking = [one for one in group if one not in saved and not is_unwritten(view, one.volume)]
    are_anonymous = bool(lacking) and all(one.record.anonymous_path for one in lacking)
    return are_anonymous and not require_backup_plan(view).is_drill


def _saved(view: View, group: Sequence[CoveredVolume]) -> list[CoveredVolume]:
    return [one for one in group if (s := view.get(BackupStatus, one.name)) and s.made_at]
