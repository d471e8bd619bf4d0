"""Tells from its CPU use whether a worker is still booting. Does no I/O.

A worker has no route or health check that could show the end of its start. A server with a
published port counts as one until it listens there. A node reports only a boot that outlasts the
first seconds, so a quick start costs neither time nor a write. For a boot that waits without using
the CPU, see `listening_ports.py`.
"""

from typing import NamedTuple

from common.model.extension_labels import ROUTE
from common.model.task import Task
from common.reason_codes import Reason

SAMPLE_S = 0.5
FIRST_SAMPLE_S = 2.0
# The report has to reach the leader before that has watched the task for its usual five seconds.
LAST_ENTRY_S = 4.5
BUSY_SHARE = 0.1  # of one core
BUSY_SAMPLES = 2  # so many in a row show a boot; a single one can be a poll
QUIET_SAMPLES = 4  # so many in a row end it
# A program that is still busy after so long is at work. Time without a free CPU does not count.
BOOT_MAX_S = 60.0
STARVED_MAX_S = 180.0  # the same, however little of the CPU it has got


class CpuSample(NamedTuple):
    used_s: float  # since the container's start
    is_runnable: bool  # a thread computes at this moment, or waits for a CPU or a disk


def is_watched(task: Task) -> bool:
    """Say whether `task` has to keep running, and has no route that could show its start."""
    return task.job_iteration is None and ROUTE not in task.service_annotations.labels


class BootWatch:
    """Follows one start of a worker. Times are those of a monotonic clock, in seconds."""

    def __init__(self, now_s: float, reason: Reason = Reason.NONE) -> None:
        self.reason = reason  # for the task's status: NONE, BOOTING or BUSY
        self.is_over = False
        self.due_s = now_s + FIRST_SAMPLE_S
        self._began_s = now_s
        self._last: tuple[float, CpuSample] | None = None
        self._busy_samples = 0
        self._quiet_samples = 0
        self._worked_s = 0.0

    def record(self, sample: CpuSample | None, now_s: float) -> None:
        """Take the sample that was due. None ends the watch."""
        if sample is None:
            self._end(Reason.NONE)
            return
        if self._last is not None:
            self._count(sample, now_s, *self._last)
            self._decide(now_s - self._began_s)
        self._last = now_s, sample
        self.due_s = now_s + SAMPLE_S

    def _count(self, sample: CpuSample, now_s: float, before_s: float, before: CpuSample) -> None:
        passed_s = now_s - before_s
        used_s = sample.used_s - before.used_s
        if sample.is_runnable or used_s >= BUSY_SHARE * passed_s:
            self._busy_samples += 1
            self._quiet_samples = 0
        else:
            self._busy_samples = 0
            self._quiet_samples += 1
        if sample.is_runnable:
            self._worked_s += min(used_s, passed_s)
        else:
            self._worked_s += passed_s

    def _decide(self, age_s: float) -> None:
        if self.reason is Reason.NONE:
            if self._busy_samples >= BUSY_SAMPLES:
                self.reason = Reason.BOOTING
            elif age_s >= LAST_ENTRY_S and not self._busy_samples:
                self._end(Reason.NONE)
        elif self._quiet_samples >= QUIET_SAMPLES:
            self._end(Reason.NONE)
        elif self._worked_s >= BOOT_MAX_S or age_s >= STARVED_MAX_S:
            self._end(Reason.BUSY)

    def _end(self, reason: Reason) -> None:
        self.reason = reason
        self.is_over = True
