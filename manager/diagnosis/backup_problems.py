"""Finds backups and checks that have failed, or that should have succeeded, or will lack room."""

import datetime as dt
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from common.disk.reserve import reserve_of
from common.disk.usage_breakdown import format_size
from common.model.backups import CLUSTER, REPOSITORY, BackupPlan, BackupStatus, backup_version
from common.model.base import ZERO_TIME
from common.model.node import Node, NodeState
from common.model.remedy import OR, command
from common.model.service import Service
from common.protocol.problem import Problem
from manager.backups import coverage, schedule
from manager.backups.repository import find_backup_plan
from manager.diagnosis import machine_advice
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.nodes import hostname_or_id
from manager.specs.local_volumes import volume_record_names
from manager.store.view import View

CHECK_LATE = dt.timedelta(days=1)
_START_DELAY = dt.timedelta(seconds=30)  # until the leader has noticed that a backup is due


class _Coverage(NamedTuple):
    """The volumes to back up. `intervals` and `changed_at` are by their names."""

    volumes: list[coverage.CoveredVolume]
    intervals: dict[str, dt.timedelta]
    changed_at: dict[str, dt.datetime]  # the last change of a service that writes to it


def _find_coverage(view: View) -> _Coverage:
    volumes = coverage.covered_volumes(view)
    changed_at = {
        volume.name: max(writer.updated_at for writer in writers)
        for group in coverage.group_by_writers(volumes)
        if (writers := coverage.writing_services(group))
        for volume in group
    }
    return _Coverage(volumes, coverage.intervals(volumes), changed_at)


def backup_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    view, now = snapshot.view, snapshot.now
    plan = find_backup_plan(view)
    if plan is None:
        return
    if plan.is_recovering:
        yield Problem(
            severity="error",
            kind="backup",
            name=CLUSTER,
            text="the restore of the cluster has not ended, so no task starts",
            since=plan.created_at,
            remedy="wait for it, or run it again: "
            + command("node", "add", "--new-cluster", "--restore", "KIT", "HOST")
            + " …",
        )
        return
    if plan.is_drill:
        return
    found, intervals, changed_at = view.derive(_find_coverage)
    since = {target.name: target.origin.created_at for target in found}
    since |= {CLUSTER: coverage.newest_volume_created_at(found), REPOSITORY: ZERO_TIME}
    homes = {target.name: view.get(Node, target.record.home) for target in found}
    for name, created_at in since.items():
        status = view.get(BackupStatus, name) or BackupStatus(id=name)
        due = schedule.backup_due_at(plan, status, created_at)
        if every := intervals.get(name):
            by_label = schedule.backup_due_at(plan, status, created_at, every)
            # A new interval counts from the last change of a service that writes to the volume.
            due = min(due, max(by_label, changed_at.get(name, now)))
        yield from _problems(plan, status, due, now, every, homes.get(name))
    for target in found:
        yield from _room_problems(snapshot, target)


def _room_problems(snapshot: ClusterSnapshot, volume: coverage.CoveredVolume) -> Iterator[Problem]:
    """Warn while a backup still fits. It needs room for its copy, and twice the disk's reserve."""
    status = snapshot.view.get(BackupStatus, volume.name)
    node = snapshot.view.get(Node, volume.record.home)
    disk = snapshot.resources.get(volume.record.home)
    if status is None or node is None or disk is None or not disk.disk_total:
        return
    reserve = reserve_of(disk.disk_total)
    room = max(disk.disk_available - reserve, 0)
    margin = max(status.copy_size // 2, reserve)
    if status.error or not status.copy_size or room >= status.copy_size + margin:
        return
    name = hostname_or_id(node)
    yield Problem(
        severity="warning",
        kind="backup",
        id=volume.name,
        name=volume.name,
        text=f"its backups will stop, because the disk of {name} is getting too full",
        reasons=(
            f"each backup first copies {format_size(status.copy_size)} on that disk, "
            f"which has room for {format_size(room)}",
        ),
        remedy=f"give {name} a larger disk"
        + OR
        + f"free space on {name}; to see what takes it, run there: "
        + machine_advice.on_machine(name, command("system", "df", "--verbose")),
    )


def backups_needed_by(view: View, service: Service) -> set[str]:
    """Return the names of the backups whose problems affect `service`."""
    plan = find_backup_plan(view)
    if plan is None:
        return set()
    if plan.is_recovering:  # no task starts
        return {CLUSTER}
    covered = (coverage.find_covered_volume(view, name) for name in volume_record_names(service))
    own = {target.name for target in covered if target is not None}
    # A restore needs the repository, and after the loss of all machines also the cluster's state.
    return own | {REPOSITORY, CLUSTER} if own else own


def _was_down(node: Node, at: dt.datetime | None) -> bool:
    since = node.status.down_since
    if node.status.state is not NodeState.DOWN or since is None or at is None:
        return False
    return since <= at


def _patience(plan: BackupPlan, due: dt.datetime, every: dt.timedelta | None) -> dt.timedelta:
    return min(schedule.interval(plan, due, every) + _START_DELAY, schedule.LATE)


def _problems(
    plan: BackupPlan,
    status: BackupStatus,
    due: dt.datetime,
    now: dt.datetime,
    every: dt.timedelta | None,
    home: Node | None,
) -> Iterator[Problem]:
    problem = partial(Problem, kind="backup", id=status.id, name=status.id)
    names = () if status.id == REPOSITORY else (status.id,)
    run = partial(command, "backup", "run", *names)
    check = partial(command, "backup", "check", *names)
    made_at = status.made_at
    last = f"the last good one is {backup_version(made_at)}" if made_at else "there is no good one"
    if status.id == REPOSITORY and status.error:
        yield problem(
            severity="warning",
            text="expired versions cannot be removed",
            reasons=(status.error,),
            remedy="correct that, and run: " + run(),
        )
    elif status.error:
        yield problem(
            severity="error",
            text="the backup has failed",
            since=min(due, status.failed_at or due),
            reasons=(status.error, last),
            caused_by=home.id if home and _was_down(home, status.failed_at) else "",
            remedy="correct that, and run: " + run(),
        )
    elif status.id != REPOSITORY and now > due and now - due > _patience(plan, due, every):
        is_overdue = now > due + schedule.LATE
        yield problem(
            severity="error" if is_overdue else "warning",
            text="the backup is overdue" if is_overdue else "the backup outlasts its interval",
            since=due,
            reasons=("it is still running, or waits for another backup, a move or a restore", last),
            remedy="see what it waits for: " + run(),
        )
    if status.warning:
        remedy = "if that is intended or corrected, run: " + run()
        if status.loss:
            version = backup_version(status.loss.last_good)
            restore = command("backup", "restore", "--version", version, status.id)
            remedy = "to get the data back, run: " + restore + "; then: " + run() + OR + remedy
        yield problem(
            severity="warning",
            text="the volume may have lost its data"
            if status.loss
            else "the last backup needs attention",
            since=made_at,
            reasons=(status.warning,),
            remedy=remedy,
        )
    if status.check_error:
        yield problem(
            severity="error",
            text="the check of the backup has failed",
            since=status.check_failed_at,
            reasons=(status.check_error,),
            remedy="correct that, and run: " + run() + "; then: " + check(),
        )
    elif now - CHECK_LATE > (check_at := schedule.next_verify_at(plan, status)):
        yield problem(
            severity="warning",
            text="the check of the backup is overdue",
            since=check_at,
            remedy="run: " + check(),
        )
