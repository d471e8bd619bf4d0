"""Starts scheduled jobs when they are due (labels `shoal.schedule…`).

The time of the next run is stored with the job, so that a new leader neither misses a run nor
starts it twice. If several runs were due while there was no leader, at most one of them is started.
A run is an iteration of the job; `jobs.py` plans its tasks.
"""

import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.base import Version
from common.model.service import JobStatus, Service
from common.model.task import Task
from manager.control.chunked_iteration import for_each_in_chunks, sorted_by_age
from manager.orchestrator import job_time_limit
from manager.orchestrator.jobs import has_ended_before_change
from manager.orchestrator.reconcile_state import TaskPlan, has_exited, should_run, slot_key
from manager.specs import extensions
from manager.specs.extensions import JobSchedule
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

SERVICES_PER_PASS = 100


def start_next_run(status: JobStatus, now: dt.datetime, schedule: JobSchedule | None) -> JobStatus:
    """Return the `status` of a job after the start of another run.

    This also decides whether earlier runs may continue beside the new one. So a later change of the
    overlap rule does not affect these runs.
    """
    number = status.job_iteration.index
    # The first run uses the iteration with which the job was created.
    first = status.last_execution is None
    version = Version(index=number if first else number + 1)
    beside = schedule is not None and schedule.overlap == "allow"
    return replace(
        status,
        job_iteration=version,
        last_execution=now,
        replacing=status.replacing if beside else version.index,
    )


class CronJobs:
    """Loop of the leader that starts scheduled jobs."""

    kinds: Kinds = frozenset({Service})

    def __init__(self) -> None:
        # Service id -> time of the next run; None: not calculated yet.
        self._due: dict[str, dt.datetime | None] = {}

    def load_state(self, view: View) -> Iterator[None]:
        self._due = {}
        yield from for_each_in_chunks((yield from sorted_by_age(view.all(Service))), self._note)
        # Calculate the time of each next run again, because the clock may have been set back.
        self._due = dict.fromkeys(self._due)

    def on_event(self, event: Event) -> None:
        if isinstance(event.object, Service):
            self._due.pop(event.object.id, None)
            if event.action != "remove":
                self._note(event.object)

    def _note(self, service: Service) -> None:
        if service.job_status is None or service.pending_delete or service.stopped_at:
            return
        if extensions.parse_stored(service.spec).schedule is not None:
            self._due[service.id] = service.job_status.next_execution

    @property
    def is_dirty(self) -> bool:
        return None in self._due.values()

    @property
    def wake_at(self) -> dt.datetime | None:
        return min((when for when in self._due.values() if when is not None), default=None)

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        ready = [id for id, when in self._due.items() if when is None or when <= now]
        for id in ready[:SERVICES_PER_PASS]:
            if tx.is_full:
                break
            del self._due[id]
            service = tx.get(Service, id)
            if service is not None and service.job_status is not None:
                self._start_or_skip(tx, service, service.job_status, now)

    def _start_or_skip(self, tx: Tx, service: Service, status: JobStatus, now: dt.datetime) -> None:
        schedule = extensions.parse_stored(service.spec).schedule
        if schedule is None or service.pending_delete or service.stopped_at:
            return
        if status.next_execution is not None and status.next_execution <= now:
            if schedule.overlap == "forbid" and is_job_running(tx, service):
                status = replace(status, skipped_at=status.next_execution)
            else:
                status = start_next_run(status, now, schedule)
        changed = replace(status, next_execution=schedule.cron.next_after(now))
        self._due[service.id] = changed.next_execution
        tx.put(replace(service, job_status=changed))


def is_job_running(view: View, service: Service) -> bool:
    """Whether a run of the job `service` holds up the next one.

    It can be the current or an earlier run. Retries of failed tasks do not count: the next run
    stops them, and takes their place.
    """
    status = service.job_status
    if status is None or status.last_execution is None:
        return False
    tasks = view.find(Task, service_id=service.id)
    tried = {(task.job_iteration, slot_key(task)) for task in tasks if has_exited(task)}
    for task in tasks:
        is_retry = task.start_after is not None or (task.job_iteration, slot_key(task)) in tried
        if should_run(task) and not task.status.state.has_ended and not is_retry:
            return True
    own = [task for task in tasks if task.job_iteration == status.job_iteration]
    slots = TaskPlan(own).slots()
    if any(map(job_time_limit.was_aborted, own)) or has_ended_before_change(
        service, slots.values()
    ):
        return False
    # A run has not ended either if some of its tasks do not exist yet.
    job = service.spec.mode.replicated_job
    return len(slots) < ((job.total_completions or 0) if job is not None else 1)
