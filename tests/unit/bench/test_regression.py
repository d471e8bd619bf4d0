"""Tests how bench.regression decides that today's code is slower."""

import os
import threading
from pathlib import Path

import pytest

from bench.regression import Comparison, compare, in_turns, on_one_core
from lab.release import PRESENT


def turns(*seconds):
    return [{"update": each} for each in seconds]


@pytest.mark.parametrize(
    ("before", "now", "is_slower"),
    [
        ([100], [50], False),
        ([100], [115], False),
        ([100], [116], True),
        ([100, 100, 100], [100, 900, 100], False),  # one disturbed turn
        ([100, 900, 100], [120, 120, 120], True),
        ([100, 100, 100], [120, 90, 120], True),  # one lucky turn
    ],
)
def test_the_medians_decide(before, now, is_slower):
    [row] = compare(turns(*before), turns(*now))
    assert row.is_slower == is_slower


def test_a_quicker_figure_does_not_hide_a_slower_one():
    rows = compare([{"start": 10, "update": 1}], [{"start": 5, "update": 2}])
    assert [(row.what, row.ratio, row.is_slower) for row in rows] == [
        ("start", 0.5, False),
        ("update", 2, True),
    ]


@pytest.mark.parametrize(
    ("before", "now"),
    [
        (turns(1), []),
        ([{}], [{}]),
        (turns(1), turns(0)),
        (turns(0), turns(1)),
        (turns(1), [{"start": 1}]),
    ],
)
def test_what_was_not_measured_does_not_pass(before, now):
    with pytest.raises(ValueError, match=r"not measured|no CPU time"):
        compare(before, now)


def test_the_versions_take_turns_at_going_first():
    old, order = Path("old"), []

    def measure(code):
        order.append(code)
        return {"update": 1 if code == old else 2}

    assert in_turns(measure, old, 3) == [Comparison("update", 1, 2)]
    assert order == [old, PRESENT, PRESENT, old, old, PRESENT]


def test_versions_that_share_a_core_run_at_once_and_leave_the_caller_its_cores():
    old, both_run, cores = Path("old"), threading.Barrier(2, timeout=60), []
    own_cores = os.sched_getaffinity(0)

    def measure(code):
        both_run.wait()
        cores.append(os.sched_getaffinity(0))
        return {"update": 1 if code == old else 2}

    assert on_one_core(measure, old, 3) == [Comparison("update", 1, 2)]
    assert cores == [{max(own_cores)}] * 6
    assert os.sched_getaffinity(0) == own_cores
