"""The product accepts what `bench.scale --whole` deploys, and the meter sees the leader's work."""

from bench.scale import whole
from bench.scale.sizes import Size
from tests.support.cluster.backup_repository import BackupRepository


async def test_each_operation_is_measured_in_a_cluster_with_a_little_of_everything(monkeypatch):
    BackupRepository(monkeypatch)
    dimensions = "removed stopped routes volumes sidecars variables files unplaced crashing"
    found = await whole.measure(Size(workers=2, chain=2, **dict.fromkeys(dimensions.split(), 1)))
    assert list(found) == list(whole.OPERATIONS)
    assert all(0 < one.leader.stall_s < one.leader.cpu_s for one in found.values())
