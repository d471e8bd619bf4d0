"""Creates and removes services for a long time, and checks that no memory use grows."""

import asyncio
from pathlib import Path

from common.errors import ShoalError
from common.model.service import Service
from common.model.task import Task
from manager.control.loop import Loop
from manager.deployments.garbage_collector import GarbageCollector
from manager.orchestrator.autoscale import Autoscaler
from manager.orchestrator.cron_jobs import CronJobs
from tests.support.simulation.census import census
from tests.support.simulation.cluster_chaos import QUIET_S, ClusterWorld, Workload

STEPS = 25
BATCHES = 3
BOUNDED = {"NodeSet._log", "RankedSet._heap"}  # the classes themselves limit the size of these


class World(ClusterWorld):
    """A simulated cluster that gives the test access to the leader's loops."""

    def _loops(self) -> list[Loop]:
        more = [CronJobs(), GarbageCollector(), Autoscaler(self.dispatcher.usage)]
        self.loops = [*super()._loops(), *more]
        return self.loops


async def test_removed_services_leave_nothing_in_memory(tmp_path: Path) -> None:
    world = World(tmp_path, seed=3, nodes=4)
    async with world.running():
        work, counts = Workload(world), []
        for _ in range(BATCHES):
            for _ in range(STEPS):
                name = world.rng.choice(["create", "create", "update", "scale", "remove", "exit"])
                try:
                    await getattr(work, f"_{name}")()
                except ShoalError:
                    # the request was refused, for example because another service has the port
                    continue
                work.finish_jobs(0.3)
                await asyncio.sleep(world.rng.uniform(0, 3))
            for service in world.store.view().find(Service):
                if not service.pending_delete:  # a step may have just removed the service
                    await world.services.remove(service.id)
            await world.until(lambda: not world.store.view().find(Task), 10 * QUIET_S)
            await asyncio.sleep(QUIET_S)
            agents = [machine.agent for machine in world.machines]
            counts.append(census(world.dispatcher, *world.loops, *agents))
        assert len(counts[0]) > 100
        grown = {
            name: [count[name] for count in counts]
            for name in counts[-1].keys() - BOUNDED
            if counts[0][name] < counts[1][name] < counts[2][name]
        }
        assert grown == {}
