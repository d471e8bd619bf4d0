"""Tests that the benchmark of faults tells a kept time limit from a missed one."""

import pytest

from bench.faults import promises
from bench.faults.visitors import Record, Request


def page(began: float, took_s: float = 0.01, *, failed: bool = False) -> Request:
    return Request("page", "m1", began, began + took_s, failed, "")


@pytest.mark.parametrize(
    ("requests", "holds"),
    [
        ([page(1, failed=True), page(2.9, 5), page(3)], True),
        ([page(3, failed=True), page(4)], False),
        ([page(3, 2), page(4)], False),
        ([page(1)], False),
    ],
)
def test_requests_count_from_the_third_second(requests: list[Request], holds: bool) -> None:
    assert any(promises.dead_tasks_are_avoided_in_time(Record(requests=requests))) != holds


def test_a_gap_counts_whether_requests_fail_or_wait() -> None:
    for second in (page(2, 8), page(5, failed=True)):
        record = Record(requests=[page(1, 0), second, page(10, 0)], events={"over": 11})
        assert list(promises.gap_is_short(record)) == ["no answer for 9.0 s"]


def test_websockets_have_five_seconds_after_the_successor() -> None:
    record = Record(websockets={"route": 34, "port": 36}, events={"successor": 30})
    [late] = promises.websockets_end_in_time(record)
    assert "port ended 6.0 s after" in late


@pytest.mark.parametrize(("turns", "holds"), [("ab", True), ("abab", False), ("a", False)])
def test_a_successor_writes_only_after_the_old_task(turns: str, holds: bool) -> None:
    assert any(promises.one_writer_at_a_time(Record(writers=list(turns)))) != holds


def test_failures_of_one_period_count_once() -> None:
    requests = [page(1, failed=True), page(1, failed=True), page(1.5), page(2, failed=True)]
    assert Record(requests=requests).error_s == 1
