"""Tests when the probes through a front have shown that the old tasks work."""

from types import SimpleNamespace

from manager.verdicts.front_proofs import OldProof, Receivers, Step

OLD_TASK = Receivers(has_old=True, has_release=False, is_complete=True)


def test_a_good_answer_of_one_old_replica_does_not_hide_the_error_of_another():
    proof = OldProof(slots=2, is_shared=False)
    page = SimpleNamespace(status=500)
    assert proof.note([], OLD_TASK, is_late=False) is Step.PROBE
    assert proof.note([page], OLD_TASK, is_late=False) is Step.END
    assert proof.failed_pages() == [page]
