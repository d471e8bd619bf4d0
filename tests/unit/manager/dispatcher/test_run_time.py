"""Tests from when on the crash of a task is counted."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.task import TaskState, TaskStatus
from common.reason_codes import Reason
from manager.dispatcher.status_updates import with_run_time
from manager.orchestrator.task_watch import watched_time
from tests.support import build

START = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)


@pytest.mark.parametrize(
    ("reason", "last_report_s", "end", "watched_s"),
    [
        (Reason.NONE, 0, TaskState.FAILED, 300),
        (Reason.BOOTING, 4, TaskState.FAILED, 0),
        (Reason.NONE, 40, TaskState.FAILED, 260),  # that report has ended its boot
        (Reason.NONE, 290, TaskState.FAILED, 300),  # no boot takes so long
        (Reason.HEALTHY, 40, TaskState.FAILED, 300),
        (Reason.BOOTING, 4, TaskState.COMPLETE, 300),
    ],
)
def test_the_crash_of_a_worker_counts_from_the_end_of_its_boot(
    reason, last_report_s, end, watched_s
):
    status = TaskStatus(state=TaskState.RUNNING, timestamp=START, reason_code=reason.value)
    reported_at = START + dt.timedelta(seconds=last_report_s)
    task = replace(build.task(build.service("worker")), status=status, updated_at=reported_at)
    now = START + dt.timedelta(seconds=300)
    ended = with_run_time(task, TaskStatus(state=end, timestamp=now), now)
    assert ended.ran_s == 300
    assert watched_time(replace(task, status=ended)).total_seconds() == watched_s
