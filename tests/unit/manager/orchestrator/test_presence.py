"""Tests which replicas serve, and for which others it is worth waiting."""

import pytest

from common.model.task import RestartPolicy, TaskState
from common.reason_codes import Reason
from manager.orchestrator.presence import Presence, awaited_task, presence
from manager.orchestrator.reconcile_state import TaskPlan
from tests.support import build
from tests.unit.manager.orchestrator.decisions import (
    LONG_GRACE,
    ago,
    context,
    past,
    task,
    tasks_of,
    unplaced,
)

NO_RESTART = {"restart": RestartPolicy(condition="none")}
GLOBAL = {"global_": True}
CRASHES = [past("n1", "failed", age=50, ran_s=9), past("n1", "failed", ran_s=9)]

# Case -> the slot's tasks, the service's settings, and those of the context
SERVING = {
    "it runs": (task(), {}, {}),
    "it has outlived the crashes before it": ([*CRASHES, task(age=20)], {}, {}),
    "it runs on a drained node until its successor does": (past(), {}, {"lingering": {1}}),
}
COMING = {
    "it starts": (task("n1", "starting"), {}, {}),
    "it starts after a long delay": (task("n1", "starting", age=900, start_after=ago(5)), {}, {}),
    "its node starts it again": (task("n1", "running", Reason.RESTARTING), {}, {}),
    "it has crashed once": (task("n1", "failed"), {}, {}),
    "it was lost, which no restart policy counts": (task("n1", "orphaned"), NO_RESTART, {}),
    "its node is silent": (task("silent"), {}, {}),
    "its node is within the usual grace": (task("down"), {}, {}),
    "it is about to be replaced": (task("lost"), {}, {}),
    "its node was removed": (task("removed"), {}, {}),
    "others reach its node, which may be back soon": (task("down-reached"), {}, {}),
    "after a long grace, it fits beside another": (task("down"), LONG_GRACE, {"fitting": 2}),
    "it waits for its predecessor's end": (unplaced(Reason.PREDECESSOR_STOPPING), {}, {}),
    "it gets its predecessor's room": ([past("n1", "running"), unplaced(Reason.NO_ROOM)], {}, {}),
}
ABSENT = {
    "it fails its check": (task("n1", "running", Reason.FAILING_CHECK), {}, {}),
    "it failed its check before its node fell silent": (
        task("silent", "running", Reason.FAILING_CHECK),
        {},
        {},
    ),
    "it runs, but will crash again": ([*CRASHES, task(age=3)], {}, {}),
    "it starts in a crash loop": ([*CRASHES, task("n1", "starting")], {}, {}),
    "it is not restarted": (task("n1", "failed"), NO_RESTART, {}),
    "it has been starting for too long": (task("n1", "starting", age=900), {}, {}),
    "it does not get healthy": (task("n1", "starting", Reason.NEVER_HEALTHY), {}, {}),
    "it fits nowhere": (unplaced(), {}, {}),
    "it has no successor": (past("down", "running"), {}, {}),
    "no other node takes over for a global task": (task("down"), GLOBAL, {}),
    "nor after a long grace": (task("down"), GLOBAL | LONG_GRACE, {"fitting": 2}),
    "nor for a node that others still reach": (task("lost-reached"), {}, {}),
    "after a long grace, only one replica fits": (task("down"), LONG_GRACE, {"fitting": 1}),
}


def slot_in_context(tasks, settings, more):
    service = build.service(**settings)
    [slot] = TaskPlan(tasks_of(service, [tasks])).slots().values()
    return context(service, silent=["silent"], **more), slot


@pytest.mark.parametrize("case", SERVING)
def test_a_replica_serves(case):
    assert presence(*slot_in_context(*SERVING[case])) is Presence.SERVING


@pytest.mark.parametrize("case", COMING)
def test_a_replica_is_coming(case):
    assert presence(*slot_in_context(*COMING[case])) is Presence.COMING


@pytest.mark.parametrize("case", ABSENT)
def test_a_replica_is_absent(case):
    assert presence(*slot_in_context(*ABSENT[case])) is Presence.ABSENT


def test_a_successor_depends_on_the_task_that_may_still_run():
    tasks = [past("down", "running"), task("n1", "ready", desired=TaskState.READY)]
    assert awaited_task(*slot_in_context(tasks, {}, {})).node_id == "down"
