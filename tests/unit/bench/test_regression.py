"""Tests how bench.regression decides that today's code is slower."""

import os
from functools import partial
from pathlib import Path

import pytest

from bench.regression import Comparison, compare, on_one_core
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
        ([100, 200, 300], [120, 200, 360], True),  # the computer gets slower
    ],
)
def test_the_medians_decide(before, now, is_slower):
    [row] = compare(turns(*before), turns(*now))
    assert row.is_slower("0.8.0") == is_slower


@pytest.mark.parametrize(
    ("what", "before", "most"), [("stacks-50, idle minute", 908, 300), ("stacks-50, drain", 59, 10)]
)
def test_fifty_stacks_have_goals_beside_one_release(what, before, most):
    assert not Comparison(what, before, most - 0.1).is_slower("0.8.0")
    assert Comparison(what, before, most + 0.1).is_slower("0.8.0")
    assert not Comparison(what, before, before).is_slower("0.9.0")


def test_a_quicker_figure_does_not_hide_a_slower_one():
    rows = compare([{"start": 10, "update": 1}], [{"start": 5, "update": 2}])
    assert [(row.what, row.ratio, row.is_slower("0.8.0")) for row in rows] == [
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


def waits_for_the_other(directory, core, code, meet):
    (directory / str(code == PRESENT)).touch()
    meet()
    assert len(list(directory.iterdir())) == 2
    assert os.sched_getaffinity(0) == {core}
    return {"update": 2 if code == PRESENT else 1}


def test_versions_share_a_core_at_once_and_leave_the_caller_its_cores(tmp_path):
    own_cores = os.sched_getaffinity(0)
    measure = partial(waits_for_the_other, tmp_path, max(own_cores))
    assert on_one_core(measure, Path("old"), 1) == [Comparison("update", 1, 2)]
    assert os.sched_getaffinity(0) == own_cores


def fails_with_present_code(code, meet):
    if code == PRESENT:
        raise OSError("no leader")
    meet()


def test_the_failure_of_one_version_ends_the_other_and_is_reported():
    with pytest.raises(OSError, match="no leader"):
        on_one_core(fails_with_present_code, Path("old"), 1)
