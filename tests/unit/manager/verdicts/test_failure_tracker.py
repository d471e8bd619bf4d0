"""Tests how long a deployment waits for tasks that cannot start."""

import datetime as dt

from msgspec.structs import replace

from common.model.task import ContainerSpec
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.progress import ProgressState, ServiceProgress
from tests.support import build


def test_an_old_task_gets_its_own_grace_period_to_make_room():
    slow = ContainerSpec(image="db", stop_grace_period=60 * 10**9)
    before = build.service("db", container_spec=slow).spec
    service = replace(build.service("db"), previous_spec=before)
    found = [ServiceProgress("", ProgressState.BLOCKED, "no room", service=service)]
    start = service.created_at
    setbacks = FailureTracker(start)
    assert setbacks.observe(found, start + dt.timedelta(seconds=79)) is None
    failure = setbacks.observe(found, start + dt.timedelta(seconds=80))
    assert failure.text == "db: a task could not start for 80 s: no room"
