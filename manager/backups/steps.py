"""The steps of backups and checks. Each has nodes do the work, and stores its result."""

import asyncio
import contextlib
import datetime as dt
import logging
from collections.abc import Callable, Collection, Coroutine, Mapping, MutableMapping, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from common.asyncio_tasks import race, read_in_thread
from common.byte_sizes import format_bytes
from common.clock import Clock
from common.errors import Conflict, ShoalError, describe_error
from common.model.backups import (
    CLUSTER,
    REPOSITORY,
    BackupPlan,
    BackupStatus,
    Snapshot,
    VolumeAge,
    backup_version,
)
from common.model.node import Node, Role
from common.model.service import Service
from common.model.task import Task, TaskState
from common.protocol import backups as actions
from common.protocol.backups import BackupResult, BackupVolume
from common.protocol.local_volumes import VolumeReply
from manager.backups import (
    coverage,
    data_loss_detection,
    results,
    retention,
    schedule,
    snapshot_selection,
    writable_layer_data,
)
from manager.backups.coverage import CoveredVolume
from manager.backups.repository import BackupTaskFailed, RemoteRepository
from manager.deployments.expiry import stored_expiry
from manager.queries import nodes
from manager.specs import backup_labels, extensions
from manager.store.store import Store, Tx, View
from manager.volume_operations.prepared_change import Progress
from manager.volume_rules import consumers
from manager.volume_rules.nodes_with_copies import format_node_names

log = logging.getLogger(__name__)

Say = Callable[[Progress], object]
# Runs a command in a service's tasks, or in that of one slot
Before = Callable[[Service, str, int | None], Coroutine[Any, Any, None]]

FORGET_MAX = 500  # snapshots in one task


class BackupPreempted(Conflict):
    """A step has given way to something more urgent. That is no failure of the backups."""


class BackupSteps:
    """The public methods return their errors, each as a line for the user."""

    def __init__(
        self,
        *,
        store: Store,
        clock: Clock,
        repository: RemoteRepository,
        turn: asyncio.Lock,
        checking: asyncio.Lock,
        saving: MutableMapping[str, asyncio.Lock],
        own_id: str,
        before: Before,
        say: Say | None = None,
    ) -> None:
        """Only the holder of `turn` writes to the repository. `own_id` is the id of this node.

        The holder of `checking` checks volumes, or removes versions that a check could be reading.
        It is taken before `turn`, so that no backup waits for a service on trial.
        `saving` has a lock for each volume, so that no second dump overwrites one that is copied.
        `say` reports to the user who has asked for the steps; scheduled ones have none.
        """
        self._store = store
        self._clock = clock
        self._repository = repository
        self._plan = repository.plan
        self._turn = turn
        self._checking = checking
        self._saving = saving
        self._own_id = own_id
        self._before = before
        self._say: Say = say or (lambda _: None)
        self._is_scheduled = say is None

    # Backups

    async def back_up_volumes(
        self,
        group: Sequence[CoveredVolume],
        at: dt.datetime,
        may_be_empty: Collection[str] = (),
        *,
        is_interim: bool = False,
    ) -> list[str]:
        """Back up the volumes of one pause as the version `at`."""
        names = [target.name for target in group]

        async def work() -> list[str]:
            async with contextlib.AsyncExitStack() as held:
                for name in sorted(names):
                    if (lock := self._saving.setdefault(name, asyncio.Lock())).locked():
                        self._notify(f"waiting for an earlier backup of {name}")
                    await held.enter_async_context(lock)
                return await self._save(group, at, may_be_empty, is_interim=is_interim)

        return await self._attempt(work(), names, partial(blocking_operation, group), self._failed)

    async def _save(
        self,
        group: Sequence[CoveredVolume],
        at: dt.datetime,
        may_be_empty: Collection[str],
        *,
        is_interim: bool,
    ) -> list[str]:
        every = coverage.own_interval(group)
        earlier = await self._earlier_results(self._home(group), group)
        group = await self._prepare_any_member(group)
        async with self._turn:
            node = self._home(group)
            volumes = [_to_save(self._store.view(), target, may_be_empty) for target in group]
            if self._is_scheduled and any(one.error for one in earlier.values()):
                await self._do(node.id, actions.OPEN)  # retries must not pause a service in vain
            self._notify(f"backing up {_names(group)} on {nodes.hostname_or_id(node)}")
            result = await self._write(
                node.id,
                actions.SAVE,
                made_at=at,
                volumes=tuple(volumes),
                pause_s=coverage.pause_limit_s(group),
                is_interim=is_interim,
                keep_copy_s=schedule.keep_copy_s(self._plan, at, every),
            )
            await self._note(_with_group_ages(result, group), earlier, every)
        refused = {t.name: result.refused[t.volume] for t in group if t.volume in result.refused}
        for name, reason in refused.items():
            await self._failed([name], reason, waits=result.paused_s > 0)
        return [f"{name}: {reason}" for name, reason in refused.items()]

    async def _prepare_any_member(self, group: Sequence[CoveredVolume]) -> Sequence[CoveredVolume]:
        """Return `group`, or the volumes of another member if its command fails. Raises Conflict.

        So the command can refuse a member that lags behind, or put last one that others wait for.
        """
        choices = [group, *coverage.stand_ins(self._store.view(), group)]
        last_resort = None
        for choice in choices:
            try:
                await self._run_commands(choice)
            except Conflict as error:
                is_polite = isinstance(error.__cause__, backup_labels.AnotherMemberPreferred)
                if is_polite and all(target.replicated for target in choice):
                    last_resort = last_resort or choice
                elif choice is not choices[-1]:
                    self._notify(f"{describe_error(error)}; trying another member")
                elif last_resort is None:
                    raise
            else:
                return choice
        return last_resort or group

    async def _run_commands(self, group: Sequence[CoveredVolume]) -> None:
        """Run the commands in the label shoal.backup.before of the writers. Raises Conflict."""
        tasks = [target.member_task for target in group if target.member_task is not None]
        slots = {task.service_id: task.slot for task in tasks}
        for service in coverage.writing_services(group):
            settings = extensions.parse_stored(service.spec)
            # If the service has a job of its own, a second dump could spoil the one that it reads.
            if (command := settings.before_backup) and settings.backup is None:
                what = f"shoal.backup.before of {service.spec.name}"
                self._notify(f"running {what}")
                try:
                    await self._before(service, command, slots.get(service.id))
                except ShoalError as error:
                    raise Conflict(f"{what}: {describe_error(error)}") from error

    async def _earlier_results(
        self, node: Node, group: Sequence[CoveredVolume]
    ) -> dict[str, BackupStatus]:
        """Return the status of each volume. Only the repository remembers a removed namesake."""
        view = self._store.view()
        found = {t.name: view.get(BackupStatus, t.name) or BackupStatus(id=t.name) for t in group}
        new = {t.name for t in group if t.origin.created_at > self._plan.created_at}
        if any(found[name].made_at is None for name in new):
            for one in await self._repository.snapshots(node.id):
                if one.name in new and found[one.name].made_at is None and not one.is_foreign:
                    found[one.name] = replace(found[one.name], made_at=one.made_at, size=one.size)
        return {t.name: _without_namesake(view, t, found[t.name]) for t in group}

    async def _write(self, node_id: str, action: str, **fields: Any) -> BackupResult:
        """Make new versions. In a damaged repository, they have to be read back."""
        verify = results.is_repository_damaged(self._store.view())
        if verify:
            self._notify("warning: the repository is damaged, so the new version is read back")
        return await self._do(node_id, action, verify=verify, **fields)

    async def back_up_cluster(self, at: dt.datetime, *, is_interim: bool = False) -> list[str]:
        async def work() -> list[str]:
            async with self._turn:
                self._notify("backing up the cluster's state and images")
                result = await self._write(
                    self._own_id, actions.SAVE_CLUSTER, made_at=at, is_interim=is_interim
                )
                await self._note(result, {}, None)
            found = await writable_layer_data.query_data_paths(self._store.view(), self._repository)
            await self._store.update(
                lambda tx: results.record_writable_layer_data(tx, self._plan, found)
            )
            return []

        return await self._attempt(work(), [CLUSTER], lambda _: "", self._failed)

    async def _note(
        self, result: BackupResult, earlier: Mapping[str, BackupStatus], every: dt.timedelta | None
    ) -> None:
        for one in result.snapshots:
            old = earlier.get(one.name, BackupStatus(id=one.name))
            age = result.ages.get(one.name, VolumeAge())
            services = consumers.services_mounting(self._store.view(), one.name)
            is_database = any(
                consumers.has_database_on_volume(service, one.name) for service in services
            )
            # Nobody watches a scheduled backup, so it keeps the warning about an earlier loss.
            loss = (
                data_loss_detection.unresolved_data_loss(old, one.size, one.made_at)
                if self._is_scheduled
                else None
            )
            loss = loss or data_loss_detection.detect_data_loss(
                old, one.size, age, is_database=is_database
            )
            made = partial(
                results.record_success,
                name=one.name,
                at=one.made_at,
                size=one.size,
                age=age,
                loss=loss,
                copy_size=result.needed_bytes,
            )
            warning = "; ".join((*result.notes, *self._slowness(one.made_at, every)))
            if warning := await self._store.update(partial(made, plan=self._plan, warning=warning)):
                self._notify(f"warning: {one.name}: {warning}")
        if result.snapshots:
            pause = f", paused for {result.paused_s:.2f} s" if result.paused_s else ""
            self._notify(
                f"saved version {backup_version(result.snapshots[0].made_at)}: "
                f"{format_bytes(sum(one.size for one in result.snapshots))}, "
                f"{format_bytes(result.sent_bytes)} sent{pause}"
            )

    def _slowness(self, at: dt.datetime, every: dt.timedelta | None) -> list[str]:
        """Return a warning if the scheduled backup that began `at` has outlasted its interval."""
        taken_s = (self._clock.now() - at).total_seconds()
        interval_s = schedule.interval(self._plan, at, every).total_seconds()
        if not self._is_scheduled or taken_s <= interval_s:
            return []
        return [
            f"it took {taken_s:.0f} s, including any wait for other backups and checks, but one is "
            f"due every {interval_s:.0f} s; if that repeats, choose a longer interval"
        ]

    async def remove_expired(self, at: dt.datetime) -> list[str]:
        if self._checking.locked() and not self._is_scheduled:  # the user waits only for backups
            self._notify("note: expired versions are removed later, because a check runs")
            return []

        async def work() -> list[str]:
            try:
                return await self._remove(at)
            except BackupTaskFailed as error:
                if error.failure != actions.LOCKED:
                    raise
                await self._failed([REPOSITORY], str(error))
                self._notify(f"warning: expired versions are removed later: {error}")
                return []

        return await self._attempt(work(), [REPOSITORY], running_restore, self._failed)

    async def _remove(self, at: dt.datetime) -> list[str]:
        async with self._checking, self._turn:
            status = self._store.view().get(BackupStatus, REPOSITORY) or BackupStatus(id="")
            found = await self._repository.snapshots(self._own_id)
            # The user may have chosen to keep more while this step was waiting.
            plan = self._store.view().get(BackupPlan, self._plan.id) or self._plan
            statuses = [*self._store.view().all(BackupStatus)]
            expired = await read_in_thread(retention.expired_snapshots, plan, found, statuses)
            ids = [one.id for one in expired]
            for start in range(0, len(ids) or 1, FORGET_MAX):
                some = tuple(ids[start : start + FORGET_MAX])
                await self._do(self._own_id, actions.FORGET, snapshot_ids=some)
            # Pruning reads the whole index and rewrites packs, and no backup can run meanwhile.
            may_prune = not self._is_scheduled or schedule.is_prune_due(plan, status.made_at, at)
            is_frequent = schedule.interval(plan, at, None) < schedule.DAY or any(
                one.is_interim for one in found
            )  # then earlier removals have left their space
            if status.error or (may_prune and (ids or is_frequent)):
                self._notify(f"freeing the space of {len(ids) or 'all'} expired versions")
                await self._do(self._own_id, actions.PRUNE)

        def write(tx: Tx) -> str:
            results.prune_stale(tx)
            warning = _ahead(found, self._clock.now()) or _strays(self._plan, found, at)
            return results.record_success(tx, self._plan, REPOSITORY, at, 0, warning)

        if warning := await self._store.update(write):
            self._notify(f"warning: {warning}")
        covered = {
            CLUSTER,
            *(target.name for target in coverage.covered_volumes(self._store.view())),
        }
        if gone := sorted({one.name for one in found if not one.is_foreign} - covered):
            self._notify(
                f"note: {', '.join(gone[:20])}: no longer backed up, so the last versions never "
                "expire; `restic forget ID` removes one that `shoal backup ls NAME` shows"
            )
        return []

    # Checks

    async def verify_volumes(self, group: Sequence[CoveredVolume]) -> list[str]:
        names = [target.name for target in group]
        work = self._check(group)
        return await self._attempt(
            work, names, partial(blocking_operation, group), self._check_failed
        )

    async def _check(self, group: Sequence[CoveredVolume]) -> list[str]:
        node, names = self._home(group), [target.name for target in group]
        if self._checking.locked():
            self._notify("waiting for another check, or for the removal of expired versions")
        async with self._checking:
            async with self._turn:  # a backup that is under way makes the version to check
                self._notify(f"checking {_names(group)} on {nodes.hostname_or_id(node)}")
                newest = await self._newest(node.id, names)
            volumes = tuple(replace(v, name=t.volume) for v, t in zip(newest, group, strict=True))
            tasks, unstarted, notes = tasks_to_verify(self._store.view(), group)
            result = await self._do(
                node.id,
                actions.CHECK,
                volumes=volumes,
                task_ids=tasks,
                unstarted_task_ids=unstarted,
            )
        await self._passed(names, volumes, (*result.notes, *notes))
        return []

    async def verify_cluster_backup(self) -> list[str]:
        async def work() -> list[str]:
            async with self._turn:
                self._notify("checking the cluster's state and images")
                volumes = await self._newest(self._own_id, [CLUSTER])
                result = await self._do(self._own_id, actions.CHECK_CLUSTER, volumes=volumes)
            await self._passed([CLUSTER], volumes, result.notes)
            return []

        return await self._attempt(work(), [CLUSTER], lambda _: "", self._check_failed)

    async def check_repository(self) -> list[str]:
        async def work() -> list[str]:
            async with self._turn:
                self._notify("checking the repository")
                is_routine = self._is_scheduled and not results.is_repository_damaged(
                    self._store.view()
                )
                subset = schedule.weekly_check_subset(self._clock.now()) if is_routine else "1/1"
                result = await self._do(self._own_id, actions.CHECK_REPOSITORY, data_subset=subset)
            await self._passed([REPOSITORY], (), result.notes or ("no errors",))
            return []

        return await self._attempt(work(), [REPOSITORY], lambda _: "", self._check_failed)

    async def _newest(self, node_id: str, names: Sequence[str]) -> tuple[BackupVolume, ...]:
        found = snapshot_selection.choose_snapshots(
            self._plan, await self._repository.snapshots(node_id), names
        )
        snapshot_selection.check_not_outdated(self._store.view(), found)
        return tuple(BackupVolume(name=name, snapshot=found[name]) for name in names)

    async def _passed(
        self, names: Sequence[str], volumes: Sequence[BackupVolume], notes: Sequence[str]
    ) -> None:
        read = {
            f"checked version {backup_version(v.snapshot.made_at)}" for v in volumes if v.snapshot
        }
        result, now = "; ".join((*read, *notes)), self._clock.now()
        await self._store.update(
            lambda tx: results.record_verification(tx, self._plan, names, now, result, "")
        )
        self._notify(result)

    async def _check_failed(self, names: Sequence[str], error: str, _waits: bool) -> None:
        now = self._clock.now()
        await self._store.update(
            lambda tx: results.record_verification(tx, self._plan, names, now, "", error)
        )

    # For all steps

    async def _attempt(
        self,
        work: Coroutine[Any, Any, list[str]],
        names: Sequence[str],
        hindrance: Callable[[View], str],
        note_failure: Callable[[Sequence[str], str, bool], Coroutine[Any, Any, None]],
    ) -> list[str]:
        """Do `work`, unless `hindrance` returns a reason before it has ended."""
        try:
            async with race(work, self._hindered(hindrance), name="backup") as (working, rival):
                return working.result() if working.done() else rival.result()
        except BackupPreempted as error:
            return [f"{', '.join(names)}: {error}"]
        except Exception as error:  # a fault here must not stop the leader
            text = self._with_names(describe_error(error))
            trace = not isinstance(error, ShoalError)
            log.warning("backups of %s: %s", ", ".join(names), text, exc_info=trace)
            await note_failure(
                names, text, isinstance(error, BackupTaskFailed) and error.is_lasting
            )
            return [f"{', '.join(names)}: {text}"]

    async def _hindered(self, hindrance: Callable[[View], str]) -> list[str]:
        with self._store.watch(kinds=frozenset({Service, BackupPlan})) as watcher:
            while not (reason := hindrance(view := self._store.view())):
                plan = view.get(BackupPlan, self._plan.id)
                if plan is None or plan.kit != self._plan.kit:
                    raise BackupPreempted(
                        "stopped, because the settings of the backups have changed"
                    )
                await watcher.wait()
        raise BackupPreempted(f"stopped for {reason}")

    async def _failed(self, names: Sequence[str], error: str, waits: bool = False) -> None:
        now = self._clock.now()
        await self._store.update(
            lambda tx: results.record_failure(tx, self._plan, names, now, error, waits=waits)
        )

    def _home(self, group: Sequence[CoveredVolume]) -> Node:
        """Return the node that has the right files of `group` now. Raises Conflict."""
        view = self._store.view()
        node_id = group[0].record.home
        for target in group:
            now = coverage.refresh(view, target)
            if now is None or now.record.home != node_id:
                raise BackupPreempted("it has been moved or removed meanwhile")
            if now.blocked_reason:
                which = f"volume {now.name} is not backed up: " if len(group) > 1 else ""
                raise Conflict(which + now.blocked_reason)
        node = view.get(Node, node_id)
        if node is None or not nodes.is_ready(view, node_id):
            home = format_node_names(filter(None, [group[0].record.find_copy(node_id)]))
            raise Conflict(f"its node {home} was not ready")
        return node

    async def _do(self, node_id: str, action: str, **fields: Any) -> BackupResult:
        def progress(reply: VolumeReply) -> None:
            if reply.copied_bytes:
                self._say(Progress(copied=reply.copied_bytes))

        try:
            return await self._repository.run_task(node_id, action, progress, **fields)
        except BackupTaskFailed as error:
            if error.failure != actions.LOCKED:
                raise
        await self._unlock()
        await self._repository.run_task(node_id, actions.OPEN)  # before a service is paused again
        return await self._repository.run_task(node_id, action, progress, **fields)

    async def _unlock(self) -> None:
        """Have the nodes remove the locks that a crash has left. Each knows only its own."""
        view = self._store.view()
        homes = {target.record.home for target in coverage.covered_volumes(view)}
        for node in view.find(Node):
            if (node.id in homes or node.role is Role.MANAGER) and nodes.is_ready(view, node.id):
                with contextlib.suppress(ShoalError):  # the next attempt reports the lock
                    await self._repository.run_task(node.id, actions.UNLOCK)

    def _notify(self, text: str) -> None:
        self._say(Progress(step=text))

    def _with_names(self, text: str) -> str:
        for node in self._store.view().all(Node):
            text = text.replace(f"node {node.id}", f"node {nodes.hostname_or_id(node)}")
        return text


def _without_namesake(view: View, target: CoveredVolume, status: BackupStatus) -> BackupStatus:
    """Return `status`, unless it is that of an earlier preview. A new one starts empty."""
    expiry = stored_expiry(view, target.stack)
    if expiry is None or target.volume not in expiry.volumes or status.made_at is None:
        return status
    return BackupStatus(id=status.id) if status.made_at < expiry.created_at else status


def _to_save(view: View, target: CoveredVolume, may_be_empty: Collection[str]) -> BackupVolume:
    status = view.get(BackupStatus, target.name) or BackupStatus(id="")
    status = _without_namesake(view, target, status)
    return BackupVolume(
        name=target.volume,
        saved_as=target.name if target.replicated else "",
        stack=target.stack,
        key=target.origin.key,
        may_be_empty=target.name in may_be_empty or not status.size,
    )


def _with_group_ages(result: BackupResult, group: Sequence[CoveredVolume]) -> BackupResult:
    """Return `result` without the ages of members. A new one has only new files, but no loss."""
    ages = {t.name: VolumeAge(created_at=t.origin.created_at) for t in group if t.replicated}
    return replace(result, ages=result.ages | ages)


def blocking_operation(group: Sequence[CoveredVolume], view: View) -> str:
    """Return the move or restore to which a backup of `group` has to give way, or ""."""
    held = (
        one.volume
        for one in group
        for service in view.find(Service, moved_volume=one.volume)
        if service.volume_move is not None and service.volume_move.locks_volumes
    )
    return next((f"the move or restore of volume {name}" for name in held), "")


def running_restore(view: View) -> str:
    """Return the restore that may be reading an expired version, or ""."""
    changes = (service.volume_move for service in view.all(Service))
    return next((f"the restore of volume {c.volume}" for c in changes if c and c.swaps), "")


def tasks_to_verify(
    view: View, group: Sequence[CoveredVolume]
) -> tuple[tuple[str, ...], tuple[str, ...], list[str]]:
    """Return the tasks of which a check starts copies, those that it only examines, and notes."""
    tasks, notes, unstarted = [], [], list[str]()
    for service in coverage.writing_services(group):
        settings, home = extensions.parse_stored(service.spec), group[0].record.home
        running = [
            task.id
            for task in view.find(Task, service_id=service.id)
            if task.node_id == home and task.status.state in (TaskState.STARTING, TaskState.RUNNING)
            if any(consumers.task_mounts_volume(service, task, target.volume) for target in group)
        ]
        if service.spec.mode.is_job:
            continue
        if settings.backup_check == "files":
            notes.append(f"{service.spec.name} was not started, as its label says")
        elif settings.replicated and settings.backup_check != "start":
            notes.append(f"{service.spec.name} was not started, as it needs the other members")
            unstarted += running[:1]
        elif settings.depends_on and settings.backup_check != "start":
            notes.append(f"{service.spec.name} was not started, as it needs other services")
            unstarted += running[:1]
        elif not running:
            notes.append(f"{service.spec.name} was not started, as it has no running task to copy")
        else:
            tasks.append(running[0])
    return tuple(tasks), tuple(unstarted), notes


def _names(group: Sequence[CoveredVolume]) -> str:
    return ", ".join(target.name for target in group)


def _ahead(snapshots: Sequence[Snapshot], now: dt.datetime) -> str:
    if not (found := [one for one in snapshots if schedule.is_in_future(one.made_at, now)]):
        return ""
    return (
        f"version {backup_version(found[0].made_at)} is dated in the future, so restores and "
        "checks "
        "take it for the newest; if the leader's clock is right now, remove it with the kit: "
        f"restic forget {' '.join(one.id[:8] for one in found[:100])}"
    )


def _strays(plan: BackupPlan, snapshots: Sequence[Snapshot], now: dt.datetime) -> str:
    for one in snapshots:
        if (
            snapshot_selection.is_foreign_snapshot(plan, one)
            and now - one.made_at < retention.RECENT
        ):
            who, where = "a restored copy of this cluster", "there"
            parent = plan.recovery.snapshot.plan_id if plan.recovery else ""
            if one.plan_id in (parent, *plan.ancestors):
                who, where = "the cluster from which this one was restored still runs, and", "here"
            elif plan.recovery is not None:
                who, where = "another restored cluster", "on the one that is a drill"
            return (
                f"{who} has made version {backup_version(one.made_at)}, so `node add --restore` "
                f"could take the copy's data; run {where}: shoal backup disable"
            )
    return ""
