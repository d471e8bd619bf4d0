"""Asserts the invariants of `stop_gate.py` and the way back, for all states of few slots."""

import pytest

from common.reason_codes import NODE_WAITS
from tests.support.fakes.fake_agents import image_of
from tests.unit.manager.orchestrator.small_clusters import (
    ABSENT,
    COMING,
    MOVES,
    SCALINGS,
    SETTINGS,
    UPDATES,
    SmallCluster,
    cases,
    cases_in_setting,
)

PASSES = 3  # one to begin, one to stop what was prepared, and one that must find nothing more


def is_long_down(case):
    return case.setting == "long grace" and "down" in case.slots


def is_behind_update(case):
    is_move = case.operation in ("unlabel", "unlabel all", "rebalance")
    return is_move and case.setting == "mid-update"


_BEHIND_UPDATE = {"labels and rebalancing count only after an update's end": is_behind_update}

# Invariant -> reason -> the cases in which it need not hold
EXCEPTIONS = {
    "last replica": {
        "the user has asked to replace all slots at once": (
            lambda case: not 0 < case.parallelism < len(case.slots)
        ),
        "the last replica of a release that is rolled back may be broken": (
            lambda case: case.operation == "rollback" and "silent" in case.slots
        ),
        "so a rollback does not wait out a long grace either": (
            lambda case: case.operation == "rollback" and is_long_down(case)
        ),
    },
    "progress": _BEHIND_UPDATE,
    "named waits": _BEHIND_UPDATE,
    "idle slots first": {
        "peers know the slots by their numbers": lambda case: case.operation == "scale numbered",
    },
    "silent nodes": {
        "the same holds for a rollback": lambda case: case.operation == "rollback",
        "a task without a successor begins no gap that could end": (
            lambda case: case.operation in SCALINGS or (case.is_global and case.operation in MOVES)
        ),
    },
}


def old_slots(slots):
    return {n for n, tasks in slots.items() if any(task.id.startswith("old") for task in tasks)}


def new_slots(slots):
    return {n for n, tasks in slots.items() if any(not t.id.startswith("old") for t in tasks)}


def numbers(case, *conditions):
    return {number for number, one in enumerate(case.slots, 1) if one in conditions}


def coming_slots(case):
    """A global service's slot ends with its node."""
    coming = numbers(case, *COMING)
    if case.is_global:
        coming -= numbers(case, "down") | {int(id[1:]) for id in case.left_nodes}
    return coming


def broken_invariants(case):
    cluster = SmallCluster(case)
    for _ in range(PASSES):
        cluster.run_pass()
    slots = cluster.slots()
    serving, kept = numbers(case, "serving"), old_slots(slots)
    remaining = {number for number, tasks in slots.items() if tasks}
    is_down = not serving & kept
    stopped = serving - kept

    is_coming = (coming_slots(case) & remaining) or len(stopped & remaining) > 1
    if stopped and is_down and is_coming:
        yield "last replica"

    if case.operation in SCALINGS:
        rank = {n: (one == "serving", one not in ABSENT) for n, one in enumerate(case.slots, 1)}
        if any(rank[gone] > rank[left] for gone in rank.keys() - remaining for left in remaining):
            yield "idle slots first"
    elif case.operation in UPDATES:
        idle = numbers(case, "starting", "rebooted", "unhealthy", "crash loop")
        if serving & new_slots(slots) and idle - new_slots(slots):
            yield "idle slots first"
        if numbers(case, "silent") & new_slots(slots) and not (serving & new_slots(slots)):
            yield from ["silent slots last"] * (len(serving) > 1)

    if cluster.silent and is_down and (numbers(case, "serving", "silent") - kept) & remaining:
        yield "silent nodes"

    is_free = not cluster.silent and not numbers(case, *COMING)
    if is_free and not has_proceeded(case, slots):
        yield "progress"
    if not has_proceeded(case, slots) and not names_its_wait(cluster):
        yield "named waits"

    updated = {n for n, tasks in slots.items() if "new" in map(image_of, tasks)}
    if case.operation == "update" and case.is_proven and len(updated) > 1:
        yield "way back"


def has_proceeded(case, slots):
    if case.operation in SCALINGS:
        return sum(map(bool, slots.values())) == 1
    if case.operation in UPDATES:
        return bool(new_slots(slots))
    left = {int(id[1:]) for id in case.left_nodes} - numbers(case, "no node")
    return not left or bool(left - old_slots(slots) or left & new_slots(slots))


def names_its_wait(cluster):
    if cluster.case.operation not in UPDATES:
        return cluster.orchestrator.wake_at is not None
    is_left_out = cluster.case.is_global and set(cluster.case.slots) == {"down"}
    return is_left_out or cluster.service.update_status.reason in NODE_WAITS


def check(found):
    broken = [
        f"{name}: {case}"
        for case in found
        for name in broken_invariants(case)
        if not any(applies(case) for applies in EXCEPTIONS.get(name, {}).values())
    ]
    assert not broken, "\n".join([f"{len(broken)} cases:", *broken[:10]])


@pytest.mark.parametrize("count", [2, pytest.param(3, marks=pytest.mark.release_check)])
@pytest.mark.parametrize("operation", [*UPDATES, *MOVES, *SCALINGS])
def test_each_small_cluster_keeps_the_invariants(operation, count):
    check(cases(operation, count))


@pytest.mark.release_check
@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("setting", SETTINGS)
@pytest.mark.parametrize("operation", [*UPDATES, *MOVES, *SCALINGS])
def test_they_hold_with_a_long_grace_and_in_the_middle_of_an_update(operation, setting, count):
    check(cases_in_setting(operation, count, setting))
