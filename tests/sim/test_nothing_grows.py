"""Creates and removes services for a long time, and checks that no memory use grows."""

import asyncio

from common.errors import ShoalError
from common.model.service import Service
from common.model.task import Task
from tests.support.cluster.cluster import simulated_cluster
from tests.support.simulation.census import census
from tests.support.simulation.cluster_chaos import QUIET_S, Workload
from tests.support.simulation.overlay_cluster import (
    overlay_cluster,
)

STEPS = 25
BATCHES = 3
# The classes themselves limit the size of these.
BOUNDED = {"NodeSet._log", "RankedSet._heap", "EngineExecutor._proven", "EventBus._past"}
# Pulled images stay, because a simulated machine does not clean its disk.
IMAGES = {"ImageCatalog._details", "StoreIndex.digests", "StoreIndex.images", "StoreIndex.tags"}
CONTAINER_IDS = {"ContainerRestorer._ended", "ContainerRestorer._removed"}


async def test_removed_services_leave_nothing_in_memory() -> None:
    async with overlay_cluster(seed=3, workers=1) as cluster:
        work, counts = Workload(cluster), []
        for _ in range(BATCHES):
            for _ in range(STEPS):
                name = work.rng.choice(["create", "create", "update", "scale", "remove", "exit"])
                try:
                    await getattr(work, f"_{name}")()
                except ShoalError:
                    # the request was refused, for example because another service has the port
                    continue
                work.finish_jobs(0.3)
                await asyncio.sleep(work.rng.uniform(0, 3))
            for service in cluster.view().find(Service):
                if not service.pending_delete:  # a step may have just removed the service
                    await work.services.remove(service.id)
            await cluster.until(lambda: not cluster.view().find(Task), 10 * QUIET_S)
            await asyncio.sleep(QUIET_S)
            # The scheduler keeps the reports of its last placement, so let that see empty nodes.
            await cluster.shoal("service create --name last web:1")
            await cluster.shoal("service rm last")
            await asyncio.sleep(QUIET_S)
            agents = [machine.daemon.swarm.member._agent for machine in cluster.machines]
            skip = BOUNDED | IMAGES
            counts.append(census(cluster.manager.leader_components, *agents, skip=skip))
        assert len(counts[0]) > 100
        grown = {
            name: [count[name] for count in counts]
            for name in counts[-1]
            if counts[0][name] < counts[1][name] < counts[2][name]
        }
        assert not grown, "\n".join(map(str, sorted(grown.items())))


async def test_the_engine_forgets_the_ids_of_removed_containers() -> None:
    async with simulated_cluster() as cluster:
        await cluster.shoal("service create --name web web:1")
        await cluster.shoal("service rm web")
        await asyncio.sleep(QUIET_S)
        counts = census(cluster["m1"].daemon.engine)
        assert [counts[name] for name in CONTAINER_IDS] == [0, 0]
