"""Decides what is stored about the sizes of services, from the reports of the nodes.

The stored `ServiceSize` outlasts a leader and a node, which is when it is needed. It is rewritten
only if it is off by much, and small services have none.
"""

import datetime as dt
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from common.model.service import Service, ServiceSize
from common.model.task import Task, TaskState
from common.protocol.node_resources import ResourceReport, TaskMemory
from manager.scheduler.node_room import MIB
from manager.scheduler.room_need import STEP, UNKNOWN_IMAGE, release_of
from manager.store.view import View

SIZE_MIN = 32 * MIB  # a smaller task fits into the margin that each node keeps
# A peak that no running task has confirmed for so long is no longer recent.
RECENT = dt.timedelta(minutes=10)

Sample = tuple[Task, TaskMemory]


class SizeTracker:
    """Follows the reports of one leader's term."""

    def __init__(self) -> None:
        self._unseen_since: dict[str, dt.datetime] = {}  # by service id

    def changes(
        self, view: View, reports: Mapping[str, ResourceReport], now: dt.datetime
    ) -> dict[str, ServiceSize | None]:
        """Return service id -> the size to store, or None to delete the stored one."""
        stored = {size.id: size for size in view.all(ServiceSize)}
        samples = _samples(view, reports, stored.keys())
        self._unseen_since = {
            id: min(self._unseen_since.get(id, now), now) for id in stored if id not in samples
        }
        wanted = {id: measured_size(stored.get(id), some) for id, some in samples.items()}
        for id, since in self._unseen_since.items():
            if not _exists(view, id):
                wanted[id] = None
            elif now - since >= RECENT:
                wanted[id] = _without_peak(stored[id])
        return {id: size for id, size in wanted.items() if size != stored.get(id)}


def measured_size(stored: ServiceSize | None, samples: Sequence[Sample]) -> ServiceSize | None:
    """Return the size of a service with these running tasks: `stored`, if that is close enough."""
    newest = max((task for task, _ in samples), key=lambda task: task.created_at)
    release = release_of(newest.spec)
    seen = [
        memory
        for task, memory in samples
        if task.spec_version == newest.spec_version or release_of(task.spec) == release
    ]
    size = ServiceSize(
        id=newest.service_id,
        release=release,
        peak=_rounded(max(memory.peak for memory in seen)),
        start_peak=_rounded(max(memory.start_peak for memory in seen)),
        image_size=_rounded(max(memory.image_size for memory in seen)),
        is_settled=any(not memory.is_warming_up for memory in seen),
    )
    if stored is not None and stored.release == release:
        size = _merged(stored, size)
    elif stored is not None and not size.is_settled and size.peak < stored.peak * 7 // 8:
        return stored  # the new release may still grow to the size of the last one
    if size.peak < SIZE_MIN and size.image_size <= UNKNOWN_IMAGE:
        return None
    return size


def _merged(stored: ServiceSize, new: ServiceSize) -> ServiceSize:
    """Return `stored` with those figures of `new` that differ by much."""

    def follow(old: int, measured: int) -> int:
        has_grown = measured > old + max(old // 16, STEP)
        has_shrunk = new.is_settled and measured < old * 3 // 4 - STEP
        return measured if has_grown or has_shrunk else old

    # A node that has restarted its daemon no longer knows how its tasks began.
    start_peak = follow(stored.start_peak, new.start_peak or stored.start_peak)
    return replace(
        stored,
        peak=follow(stored.peak, new.peak),
        start_peak=start_peak,
        image_size=follow(stored.image_size, new.image_size),
        is_settled=new.is_settled or (stored.is_settled and start_peak == stored.start_peak),
    )


def _without_peak(size: ServiceSize) -> ServiceSize | None:
    """Return what stays true of a service that has not run lately."""
    return replace(size, peak=0) if size.is_settled else None


def _samples(
    view: View, reports: Mapping[str, ResourceReport], stored: Iterable[str]
) -> dict[str, list[Sample]]:
    """Return the running tasks by service, except for small services without a stored size."""
    guarded = {id: report for id, report in reports.items() if report.is_guarded}
    wanted = {
        memory.service_id
        for report in guarded.values()
        for memory in report.tasks
        if memory.peak >= SIZE_MIN or memory.image_size > UNKNOWN_IMAGE
    }.union(stored)
    samples: dict[str, list[Sample]] = {}
    for node_id, report in guarded.items():
        for memory in report.tasks:
            task = view.get(Task, memory.task_id) if memory.service_id in wanted else None
            # A node can say nothing about the tasks of other nodes.
            if task is not None and task.node_id == node_id and _runs(view, task):
                samples.setdefault(task.service_id, []).append((task, memory))
    return samples


def _runs(view: View, task: Task) -> bool:
    is_started = TaskState.STARTING <= task.status.state <= TaskState.RUNNING
    return is_started and task.desired_state.to_run and _exists(view, task.service_id)


def _exists(view: View, service_id: str) -> bool:
    service = view.get(Service, service_id)
    return service is not None and not service.pending_delete


def _rounded(size: int) -> int:
    return size // STEP * STEP
