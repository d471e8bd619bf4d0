"""Tests the shops of `make compare`, and that their judge hides no loss."""

from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.finders.compare.image_volumes import batches, cases
from tests.support.finders.compare.image_volumes.cases import Case, Step, Version, Write
from tests.support.finders.compare.image_volumes.differences import compare
from tests.support.finders.compare.image_volumes.seen import COMPOSE, KEEPING, RENEWING, Seen
from tests.support.finders.compare.image_volumes.shop import traits
from tests.support.finders.compare.image_volumes.shop.traits import CLOSED, JOURNAL, MEMORY, Shop

START = Step("start", Version())
ORDER = Write("get", "/order/order-1")
FIRST = Seen(files={"shop": "1"}, rows=["test-1"], process="a")
RENEWED = Seen(files={"shop": "2"}, rows=["test-2"], process="b")


def faults(write: Write | None, **shoal: Any) -> str:
    """Judge a release of images with a database. Shoal is right, except as given."""
    steps = START, Step("release", Version(2), write)
    case = Case("app", "shop", "", steps, Shop(JOURNAL, CLOSED, CLOSED))
    kept = replace(RENEWED, rows=["order-1", "test-1"] if write else ["test-1"])
    answers = {COMPOSE: [FIRST, kept], KEEPING: [FIRST, RENEWED], RENEWING: [FIRST, RENEWED]}
    return "\n".join(compare(case, answers, [FIRST, replace(kept if write else RENEWED, **shoal)]))


def test_each_store_meets_each_action_after_an_order() -> None:
    met = {
        (case.shop.store, step.action)
        for case in map(cases.generate, range(200))
        for step in case.steps
        if case.shop and step.write
    }
    assert len(met) == len(traits.STORES) * 5


def test_each_kept_case_has_whole_answers() -> None:
    for kept in batches.kept_cases():
        for oracle in (COMPOSE, KEEPING, RENEWING):
            assert [seen.error for seen in kept.answers[oracle]] == [""] * len(kept.case.steps)


def test_right_results_agree() -> None:
    assert faults(None) == ""
    assert faults(ORDER, failed_requests=3) == ""
    assert faults(ORDER, spare_volumes=["data.set-aside"], output="in data.set-aside") == ""


@pytest.mark.parametrize(
    ("write", "shoal", "fault"),
    [
        (ORDER, {"rows": ["test-1"]}, "order-1 is lost"),
        (ORDER, {"rows": ["order-1", "test-1", "test-2"]}, "the image's rows"),
        (ORDER, {"rows": ["order-1"]}, "the image's rows"),
        (ORDER, {"damage": "malformed"}, "damaged"),
        (ORDER, {"files": {"shop": "1"}}, "the builds"),
        (None, {"rows": ["test-1"]}, "the image's rows"),
        (None, {"failed_requests": 1}, "requests fail"),
        (None, {"spare_volumes": ["data.set-aside"]}, "no command names"),
        (None, {"spare_volumes": ["a", "b"], "output": "a b"}, "pile up"),
    ],
)
def test_a_wrong_result_is_a_fault(write: Write | None, shoal: dict[str, Any], fault: str) -> None:
    assert fault in faults(write, **shoal)


@pytest.mark.parametrize(("process", "is_lost"), [("a", False), ("b", True)])
def test_a_crash_may_lose_only_what_the_killed_process_has_taken(
    process: str, is_lost: bool
) -> None:
    steps = START, Step("failed release", Version(), ORDER), Step("crash", Version())
    case = Case("app", "shop", "", steps, Shop(MEMORY))
    empty, kept = Seen(process="a"), Seen(rows=["order-1"], process=process)
    answers = {oracle: [empty, kept, kept] for oracle in (COMPOSE, KEEPING, RENEWING)}
    assert bool(compare(case, answers, [empty, kept, Seen(process="c")])) == is_lost
