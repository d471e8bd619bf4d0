"""Tests when a revision counts as having worked."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import ROUTE
from common.model.service import UpdateConfig
from common.model.task import SECOND, RestartPolicy, TaskState
from common.reason_codes import Reason
from manager.orchestrator import proofs
from manager.orchestrator.reconcile_state import TaskPlan
from manager.specs import revisions
from tests.unit.manager.orchestrator.decisions import (
    ago,
    context,
    in_state,
    past,
    released,
    task,
    tasks_of,
    unplaced,
    with_image,
)

SERVES, STARTS = task(), task("n2", "starting")
CRASHED = past("n1", "failed", ran_s=1)
ONCE = {"restart": RestartPolicy(condition="on-failure")}
NO_RESTART = {"restart": RestartPolicy(condition="none")}


def decide(function, service, slots, **plan):
    task_plan = TaskPlan(tasks_of(service, slots), **plan)
    return function(context(service), task_plan), task_plan


def marks(service):
    """Return the images of the proven revisions."""
    proven = (spec for revision, spec in revisions.history(service) if revision.proven_at)
    return sorted(spec.task_template.container_spec.image for spec in proven)


# Case -> the slots, and the service's settings
PROVEN = {
    "all serve": ([SERVES, SERVES], {}),
    "one fits nowhere": ([SERVES, unplaced()], {}),
    "one is on a node that is down": ([SERVES, task("down")], {}),
    "one waits for a volume's home": ([SERVES, [past("n2"), unplaced()]], {}),
    "one has left a task that was never placed": (
        [SERVES, [past("", "pending"), unplaced()]],
        {},
    ),
    "one was scaled away": ([SERVES, past("n2", "failed", desired=TaskState.REMOVE)], {}),
    "a node has left": ([SERVES, past("n2")], {"global_": True}),
    "a command has done its work": ([past("n1", "complete")], ONCE),
    "a loop has done a round": ([task("n1", "complete", ran_s=60)], {}),
    "it has outlasted the watch after a crash": ([[CRASHED, SERVES]], {}),
    "only an earlier release has crashed": ([[past("n1", "failed", image="0"), task(age=1)]], {}),
    "most serve after tolerated failures": ([SERVES, SERVES, STARTS], {"state": "completed"}),
}
UNPROVEN = {
    "one starts": ([SERVES, STARTS], {}),
    "one has no task yet": ([SERVES], {"replicas": 2}),
    "one is about to be placed": ([SERVES, task("", "pending")], {}),
    "one waits for a dependency": ([SERVES, unplaced(waits_for="db")], {}),
    "one waits for its predecessor's room": ([SERVES, [past("n2", "running"), unplaced()]], {}),
    "one has just crashed": ([SERVES, task("n2", "failed")], {}),
    "one has given up": ([SERVES, CRASHED], NO_RESTART),
    "one has the old release": ([SERVES, task(image="0")], {}),
    "one has both": ([[task(image="0"), SERVES]], {}),
    "it fails its check": ([task("n1", "running", Reason.FAILING_CHECK)], {}),
    "none has a node": ([unplaced()], {}),
    "its node was removed": ([task("removed")], {"constraints": ["node.role==worker"]}),
    "it runs where it must not": ([SERVES], {"constraints": ["node.hostname==n2"]}),
    "it was stopped": ([past(ran_s=60)], {}),
    "it has just started after a crash": ([[CRASHED, task(age=1)]], {}),
    "it ends at once, again and again": ([task("n1", "complete")], {}),
    "a server has ended": (
        [past("n1", "complete", ran_s=60)],
        ONCE | {"labels": {ROUTE: "shop.example.com:80"}},
    ),
    "half fail, although that is tolerated": ([SERVES, STARTS], {"state": "completed"}),
}


def prove(slots, settings):
    service = released("1", **{"replicas": len(slots)} | settings)
    return decide(proofs.with_current_proof, service, slots)


@pytest.mark.parametrize("case", PROVEN)
def test_a_revision_is_proven(case):
    service, task_plan = prove(*PROVEN[case])
    assert (marks(service), task_plan.wake_at) == (["1"], None)


@pytest.mark.parametrize("case", UNPROVEN)
def test_a_revision_is_not_proven(case):
    assert not marks(prove(*UNPROVEN[case])[0])


def test_the_end_of_the_watch_after_a_crash_gets_a_pass():
    slots = [[CRASHED, task(age=1)], [CRASHED, SERVES]]
    assert prove(slots, {"state": "completed"})[1].wake_at == ago(-4)


@pytest.mark.parametrize(("image", "is_proven"), [("1", True), ("2", False)])
def test_only_a_revision_with_the_same_tasks_inherits_the_proof(image, is_proven):
    service = released("1+")
    spec = replace(with_image(service.spec, image), labels={"team": "a"})
    changed = revisions.with_new_revision(service, spec, "update", ago(0))
    assert revisions.is_proven(changed) is is_proven


@pytest.mark.parametrize(("images", "is_proven"), [("1+ 2", True), ("1 2+", False)])
def test_a_rollback_has_the_proof_of_its_target(images, is_proven):
    service = released(*images.split())
    target = with_image(service.spec, "1")
    changed = revisions.with_restored_revision(service, target, "rollback", ago(0))
    assert revisions.is_proven(changed) is is_proven


def test_a_proof_keeps_its_time():
    service = released("1+")
    assert decide(proofs.with_current_proof, service, [SERVES])[0] is service


@pytest.mark.parametrize("function", [proofs.with_current_proof, proofs.with_earlier_proof])
def test_some_slots_of_a_large_service_prove_nothing(function):
    service = released("1", "2", state="updating")
    image = "2" if function is proofs.with_current_proof else "1"
    assert not marks(decide(function, service, [task(image=image)], of=60)[0])


ONE, TWO = task(image="1"), task(image="2")
# Case -> the revisions, the state of the update, the slots, and the proven images afterwards
EARLIER = {
    "it serves": ("1 2", "updating", [ONE, STARTS], ["1"]),
    "it has served": ("1 2", "paused", [[past(image="1", ran_s=60), STARTS]], ["1"]),
    "it was stopped at once": ("1 2", "updating", [[past(image="1", ran_s=1), STARTS]], []),
    "no update is under way": ("1 2", "", [ONE], []),
    "the current one is proven": ("1 2+", "updating", [ONE], ["2"]),
    "most replicas have it": ("1 2 3", "updating", [ONE, ONE, TWO], ["1"]),
    "of equals, the newer one": ("1 2 3", "updating", [ONE, TWO], ["2"]),
    "a mark needs all replicas": ("1+ 2 3", "updating", [ONE, TWO], ["1"]),
    "all that have a node": ("1+ 2 3", "updating", [TWO, unplaced()], ["1", "2"]),
    "a later one has a mark": ("1 2+ 3", "updating", [ONE], ["2"]),
    "the current spec gets none this way": ("1 2 1", "updating", [ONE], []),
}


@pytest.mark.parametrize("case", EARLIER)
def test_an_earlier_revision_is_proven_by_its_tasks(case):
    images, state, slots, proven = EARLIER[case]
    service = released(*images.split(), state=state, replicas=len(slots))
    assert marks(decide(proofs.with_earlier_proof, service, slots)[0]) == proven


@pytest.mark.parametrize("has_previous", [True, False])
def test_the_revision_that_gets_the_mark_is_the_way_back(has_previous):
    service = released("1", "2", "3", state="updating")
    service = service if has_previous else replace(service, previous_spec=None)
    marked, _ = decide(proofs.with_earlier_proof, service, [ONE])
    assert marked.previous_spec == with_image(service.spec, "1")


def test_a_way_back_that_is_right_stays_as_it_is():
    service = released("1", "2", state="updating")
    marked, _ = decide(proofs.with_earlier_proof, service, [ONE])
    assert marked.previous_spec is service.previous_spec


def crash(age, **fields):
    return task("n1", "failed", age=age, **fields)


# Case -> the state of the update, the slots, and whether the proof of 20 seconds ago stays
REFUTED = {
    "a crash within the monitor time": ("", [crash(18)], False),
    "a later crash": ("", [crash(10)], True),
    "a crash before the proof": ("", [[past("n1", "failed", age=25), SERVES]], True),
    "a crash of the old release": ("", [crash(18, image="1")], True),
    "a stop": ("", [past(age=18)], True),
    "a replica that has never served": ("completed", [SERVES, [CRASHED, crash(18)]], True),
    "a restart that had outlasted the watch": ("", [[CRASHED, crash(18, ran_s=7)]], False),
    "a crash in a slow boot fails the update": ("updating", [crash(10)], False),
    "but not after its end": ("completed", [crash(10)], True),
}


def proven_20_s_ago():
    service = released("1", "2", update=UpdateConfig(monitor=5 * SECOND))
    return revisions.with_proof(service, 2, ago(20))


@pytest.mark.parametrize("case", REFUTED)
def test_a_failure_takes_a_proof_back_only_while_it_is_watched(case):
    state, slots, stays = REFUTED[case]
    service = in_state(proven_20_s_ago(), state)
    assert revisions.is_proven(decide(proofs.without_refuted_proof, service, slots)[0]) == stays


def test_a_failed_restart_takes_no_proof_back():
    service = in_state(proven_20_s_ago(), "updating", since_s=12)
    assert revisions.is_proven(decide(proofs.without_refuted_proof, service, [crash(10)])[0])


def test_a_crash_of_an_unproven_release_changes_nothing():
    service = released("1+", "2")
    assert decide(proofs.without_refuted_proof, service, [crash(-1)])[0] is service
