"""A leader whose event loop stalls for longer than an election time-out still gets its work done.

Virtual time hides slow code, so each placement stops the leader's daemon for `STALL_S`.
"""

import asyncio
import contextvars

import pytest

from manager.scheduler.scheduler import Scheduler
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.daemon_process import current_machine

STALL_S = 3.0
USUAL_ELECTION_S = 1.5  # the longest usual time-out, and a second attempt
STACK = "services: {old: {image: 'web:1'}}"
# Several control loops place its tasks, one right after the other.
MIXED_STACK = """
services:
  everywhere: {image: 'web:1', deploy: {mode: global}}
  many: {image: 'web:1', deploy: {replicas: 9}}
  once: {image: 'web:1', deploy: {mode: replicated-job}}
  stateful: {image: 'web:1', volumes: ['data:/data']}
volumes: {data: {}}
"""


class Stalls:
    """Makes each placement stall while `is_on`. Create it before the cluster."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.is_on = False
        self.count = 0
        self._outside_of_daemons = contextvars.copy_context()
        for name in ("reconcile", "place_new_tasks"):
            patch.setattr(Scheduler, name, self._stalling(getattr(Scheduler, name)))

    def _stalling(self, method):
        def stalling(*arguments):
            if self.is_on and not (machine := current_machine()).process.is_stopped:
                self.count += 1
                machine.freeze_daemon()
                asyncio.get_running_loop().call_later(
                    STALL_S, machine.thaw_daemon, context=self._outside_of_daemons
                )
            return method(*arguments)

        return stalling


def term(cluster: SimulatedCluster) -> int:
    return max(machine.manager.raft.status.term for machine in cluster.machines if machine.manager)


def added_ticks(cluster: SimulatedCluster) -> set[int]:
    """Return by how much the managers' time-outs exceed those of a cluster that never stalled."""
    return {machine.manager.raft._raft._patience.ticks for machine in cluster.machines}


async def replace_dead_leader(cluster: SimulatedCluster, deadline_s: float) -> None:
    await cluster.until(cluster.find_leader)
    dead = cluster.leader
    dead.kill_daemon()
    await cluster.until(lambda: cluster.find_leader() not in (None, dead), deadline_s)
    await dead.start()
    await asyncio.sleep(2)


@pytest.mark.parametrize("managers", [3, 5])
async def test_the_cluster_works_although_each_placement_stalls(
    managers: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    stalls = Stalls(monkeypatch)
    async with simulated_cluster(managers=managers, workers=1) as cluster:
        cluster.write({"compose.yaml": STACK, "mixed.yaml": MIXED_STACK})
        await cluster.shoal("stack deploy shop")
        await cluster.shoal("service create --name web --replicas 4 web:1")
        healthy, first_term = cluster.running("web"), term(cluster)
        stalls.is_on = True
        async with asyncio.timeout(60):
            await cluster.shoal("service scale --detach web=5")
            await cluster.shoal("stack deploy --detach -c mixed.yaml mixed")
            await asyncio.sleep(1)
            await cluster.shoal("stack rm shop")
            await cluster.until(lambda: len(cluster.running("web")) == 5)
            await cluster.until(lambda: not cluster.running("shop_old"))
            await cluster.until(lambda: len(cluster.running("mixed_many")) == 9)
        await cluster.shoal("service update --force --update-parallelism 3 mixed_many")
        assert all(process.is_running for process in healthy)
        assert len(cluster.running("web")) == 5
        assert stalls.count > term(cluster) - first_term > 0
        assert term(cluster) - first_term <= 5


async def test_elections_are_quick_after_restarts_and_after_five_calm_minutes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    stalls = Stalls(monkeypatch)
    async with simulated_cluster(managers=3) as cluster:
        for _ in range(3):
            await cluster.manager.raft.transfer_leadership()
            await asyncio.sleep(1)
            assert added_ticks(cluster) == {0}
            await replace_dead_leader(cluster, USUAL_ELECTION_S)
            assert added_ticks(cluster) == {0}
        stalls.is_on = True
        await cluster.shoal("service create --name web web:1")
        stalls.is_on = False
        assert max(added_ticks(cluster)) > 0
        await asyncio.sleep(300)
        assert added_ticks(cluster) == {0}
        await replace_dead_leader(cluster, USUAL_ELECTION_S)
