"""Tests which statuses an agent sends, when, and to which manager."""

import asyncio
import random

from common.model.task import TaskState, TaskStatus
from common.protocol.timeouts import GATHER_S
from worker.agent.manager_picker import ManagerPicker
from worker.agent.status_reporter import UPDATES_MAX, StatusReporter

READY, RUNNING = TaskStatus(state=TaskState.READY), TaskStatus(state=TaskState.RUNNING)


def next_statuses(reporter: StatusReporter) -> dict[str, TaskStatus] | None:
    report = reporter.next_report()
    return None if report is None else {u.task_id: u.status for u in report.updates}


def test_only_the_newest_status_of_a_task_is_sent_and_only_once() -> None:
    reporter = StatusReporter()
    reporter.record("a", READY)
    reporter.record("a", RUNNING)
    assert next_statuses(reporter) == {"a": RUNNING}
    assert next_statuses(reporter) is None
    reporter.acknowledge(1)
    assert reporter.is_acknowledged(1)
    assert next_statuses(reporter) is None


def test_statuses_noted_during_a_report_are_sent_in_the_next_report() -> None:
    reporter = StatusReporter()
    reporter.record("a", READY)
    next_statuses(reporter)
    reporter.record("a", RUNNING)
    reporter.record("b", READY)
    assert next_statuses(reporter) is None
    reporter.acknowledge(1)
    assert next_statuses(reporter) == {"a": RUNNING, "b": READY}


async def test_a_status_that_waits_joins_another_report_or_goes_later() -> None:
    reporter = StatusReporter()
    reporter.record("a", READY, waits=True)
    assert next_statuses(reporter) is None
    reporter.record("b", RUNNING)
    assert next_statuses(reporter) == {"a": READY, "b": RUNNING}
    reporter.acknowledge(1)
    reporter.record("c", READY, waits=True)
    assert next_statuses(reporter) is None
    await asyncio.sleep(GATHER_S + 0.001)
    assert next_statuses(reporter) == {"c": READY}


def test_unconfirmed_statuses_are_sent_again_in_the_next_session() -> None:
    reporter = StatusReporter()
    reporter.record("a", READY)
    reporter.record("b", READY)
    next_statuses(reporter)
    reporter.record("b", RUNNING)
    reporter.begin_session()
    assert next_statuses(reporter) == {"a": READY, "b": RUNNING}
    reporter.acknowledge(0)  # the confirmation is for an older status
    assert not reporter.is_acknowledged(1)


def test_no_status_is_sent_for_a_dropped_task() -> None:
    reporter = StatusReporter()
    reporter.record("a", READY)
    reporter.forget_task("a")
    assert next_statuses(reporter) is None


def test_many_statuses_are_split_into_several_reports() -> None:
    reporter = StatusReporter()
    for number in range(UPDATES_MAX + 1):
        reporter.record(str(number), READY)
    first = next_statuses(reporter)
    assert first is not None
    assert len(first) == UPDATES_MAX
    reporter.acknowledge(1)
    assert next_statuses(reporter) == {str(UPDATES_MAX): READY}


def test_managers_that_often_fail_are_tried_less_often() -> None:
    remotes = ManagerPicker(["good", "bad"], random.Random(1))
    for _ in range(10):
        remotes.record_failure("bad", now=5)
    picks = [remotes.pick(now=9) for _ in range(1000)]
    assert 0 < picks.count("bad") < 60
    remotes.record_success("bad")
    assert [remotes.pick(now=9) for _ in range(100)].count("bad") > 20


def test_a_manager_counts_as_failed_only_for_a_short_time() -> None:
    remotes = ManagerPicker(["one"], random.Random(1))
    remotes.record_failure("one", now=5)
    remotes.record_failure("unknown", now=5)
    assert remotes.has_failed_recently("one", now=6)
    assert remotes.has_failed_recently("unknown", now=6)
    assert not remotes.has_failed_recently("one", now=7)
    assert not remotes.has_failed_recently("two", now=5)


def test_a_manager_that_just_failed_is_tried_last() -> None:
    remotes = ManagerPicker(["dead", "there"], random.Random(1))
    remotes.record_failure("dead", now=5)
    assert {remotes.pick(now=6) for _ in range(100)} == {"there"}
    assert {remotes.pick(now=7) for _ in range(100)} == {"dead", "there"}
    remotes.record_failure("there", now=7)
    remotes.record_failure("dead", now=7)
    assert remotes.pick(now=7) is not None


def test_an_empty_list_of_managers_is_ignored() -> None:
    remotes = ManagerPicker(["one"], random.Random(1))
    remotes.set_addresses([])
    assert remotes.pick(now=0) == "one"
    remotes.set_addresses(["two"])
    assert remotes.pick(now=0) == "two"
    assert ManagerPicker([], random.Random(1)).pick(now=0) is None
