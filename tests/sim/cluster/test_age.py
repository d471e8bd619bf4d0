"""Clusters that grow old, or return after their certificates have expired."""

import asyncio

import pytest

from common.crypto import tls
from common.model.node import Node, NodeState
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.daemon_process import current_machine

DAY_S = 86_400
AWAY_S = 122 * DAY_S  # certificates of nodes last for 90 days


async def switch_off_for_months(cluster: SimulatedCluster) -> None:
    for machine in cluster.machines:
        machine.power_off()
    await asyncio.sleep(AWAY_S)


async def test_a_cluster_renews_expired_certificates_for_two_years(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found_expired = set()
    verify = tls.verify_credentials

    def noting(credentials, **options):
        try:
            return verify(credentials, **options)
        except tls.CertificateExpired:
            found_expired.add(current_machine().name)
            raise

    monkeypatch.setattr(tls, "verify_credentials", noting)
    async with simulated_cluster(workers=1) as cluster:
        await cluster.shoal("service create --name web --mode global web:1")
        for release in range(6):
            await switch_off_for_months(cluster)
            found_expired.clear()
            for machine in cluster.machines:
                await machine.start()
            await cluster.until(lambda: len(cluster.running("web")) == 2)
            assert found_expired == {"m1", "w1"}
            await cluster.shoal(f"service update --env-add RELEASE={release} web")
            assert {node.status.state for node in cluster.view().all(Node)} == {NodeState.READY}
        assert asyncio.get_running_loop().time() > 2 * 365 * DAY_S
