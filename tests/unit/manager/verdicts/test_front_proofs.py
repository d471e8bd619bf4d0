"""Tests when the probes through a front have shown that the new or the old tasks work."""

from types import SimpleNamespace

import pytest

from manager.orchestrator.front_trials import Trial
from manager.verdicts.front_proofs import OldProof, Proof, Receivers, Step
from tests.support import build

OLD_TASK = Receivers(has_old=True, has_release=False, is_complete=True)
RELEASE = Receivers(has_old=False, has_release=True, is_complete=True)
NOBODY = Receivers(has_old=False, has_release=False, is_complete=True)
UNKNOWN = Receivers(has_old=False, has_release=False, is_complete=False)

APP = build.service("app", replicas=2)
OLD, NEW = build.task(APP, id="old"), build.task(APP, id="new")
OTHER_REPLICA = build.task(APP, slot=2)


def test_a_good_answer_of_one_old_replica_does_not_hide_the_error_of_another():
    proof = OldProof(slots=2, is_shared=False)
    page = SimpleNamespace(status=500)
    assert proof.note([], OLD_TASK, is_late=False) is Step.PROBE
    assert proof.note([page], OLD_TASK, is_late=False) is Step.END
    assert proof.failed_pages() == [page]


@pytest.mark.parametrize(
    ("status", "seen", "counts"),
    [
        (500, OLD_TASK, True),
        (500, UNKNOWN, True),
        (500, RELEASE, False),
        (500, NOBODY, False),
        (502, OLD_TASK, False),  # a task that refuses is never seen
    ],
)
def test_an_error_that_may_be_from_an_added_replica_does_not_count(status, seen, counts):
    proof = OldProof(slots=2, is_shared=True)
    page = SimpleNamespace(status=status)
    proof.note([], OLD_TASK, is_late=False)
    assert (proof.note([page], seen, is_late=False) is Step.END) is counts
    assert proof.failed_pages() == [page] * counts


def test_a_release_that_hangs_does_not_cost_the_old_tasks_their_turn():
    proof = OldProof(slots=2, is_shared=True)
    page = SimpleNamespace(status=504)
    assert proof.note([page], RELEASE, is_late=True) is Step.RECONNECT
    assert proof.failed_pages() == [page]
    assert proof.note([], OLD_TASK, is_late=True) is Step.END
    assert proof.failed_pages() == []


def new_proof(slots=2):
    return Proof([Trial(OLD, NEW)], slots)


def answer(proof, *receivers, has_failed=False, is_late=False):
    return proof.note(receivers, has_failed=has_failed, is_late=is_late)


def test_a_front_that_stays_with_another_replica_reconnects_until_the_new_task_answers():
    proof = new_proof()
    for _ in range(2):
        assert answer(proof, OTHER_REPLICA) is Step.RECONNECT
        assert proof.note_closing(has_closed=True) is Step.PROBE
    assert proof.missed() == [NEW]
    assert answer(proof, NEW) is Step.PROBE
    assert answer(proof, OTHER_REPLICA) is Step.PROBE
    assert proof.missed() == []


def test_a_front_that_has_closed_nothing_is_asked_again_only_for_the_old_task():
    proof = new_proof()
    answer(proof, OTHER_REPLICA)
    assert proof.note_closing(has_closed=False) is Step.PROBE
    assert answer(proof, OTHER_REPLICA) is Step.PROBE
    assert answer(proof, OLD) is Step.RECONNECT
    assert proof.note_closing(has_closed=False) is Step.END
    assert proof.missed() == [NEW]


@pytest.mark.parametrize(
    ("receivers", "counts"),
    [([NEW], True), ([OLD, NEW], True), ([OTHER_REPLICA], True), ([], True), ([OLD], False)],
)
def test_an_error_counts_unless_only_the_task_on_standby_was_asked(receivers, counts):
    proof = new_proof()
    assert answer(proof, *receivers, has_failed=True) is (Step.END if counts else Step.RECONNECT)
    assert proof.missed() == ([] if counts else [NEW])


def test_a_good_answer_that_may_be_from_the_old_task_shows_nothing():
    proof = new_proof()
    assert answer(proof, OLD, NEW) is Step.RECONNECT
    assert proof.missed() == [NEW]


@pytest.mark.parametrize(
    ("slots", "receiver", "is_late", "probes"),
    [
        (1, NEW, False, 1),
        (2, NEW, False, 8),
        (100, NEW, False, 64),
        (2, NEW, True, 1),
        (2, OTHER_REPLICA, False, 21),
        (2, OTHER_REPLICA, True, 5),
    ],
)
def test_a_round_ends_after_a_limited_number_of_probes(slots, receiver, is_late, probes):
    proof = new_proof(slots)
    steps = [answer(proof, receiver, is_late=is_late) for _ in range(probes)]
    assert steps.index(Step.END) == probes - 1
