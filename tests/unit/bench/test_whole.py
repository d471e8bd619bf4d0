"""The product accepts what `bench.scale --whole` deploys, and the meter sees the leader's work."""

from bench.scale import goals, whole
from bench.scale.sizes import Size
from tests.support.cluster.backup_repository import BackupRepository


async def test_each_operation_is_measured_in_a_cluster_with_a_little_of_everything(monkeypatch):
    BackupRepository(monkeypatch)
    dimensions = "removed stopped routes volumes sidecars variables files unplaced crashing"
    found = await whole.measure(Size(workers=2, chain=2, **dict.fromkeys(dimensions.split(), 1)))
    assert list(found) == list(whole.OPERATIONS)
    assert all(0 < one.leader.stall_s < one.leader.cpu_s for one in found.values())


def test_a_long_callback_and_more_than_twelvefold_growth_are_missed_goals():
    rows = {
        "stacks-5": "stacks-5   10/1   10/100   7   0.02 s CPU",
        "stacks-50": "stacks-50   120/101   121/9   700   0.24 s CPU",
    }
    assert list(goals.misses(rows, ["plan", "why"])) == [
        "stacks-50, why: 121 ms, over 12 times 10",
        "stacks-50, plan: a callback takes 101 ms, over 100",
    ]
