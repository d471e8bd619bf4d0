"""Simulates the load of a service that scales automatically."""

import random
from collections.abc import AsyncIterator, Mapping

import pytest

from common.ids import IdGenerator
from common.model import extension_labels
from common.model.service import Service
from common.protocol.task_usage import MeasuredUsage
from manager.orchestrator.autoscale import Autoscaler
from tests.support.fakes.fake_agents import Leader, running
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World


class Load:
    """Simulates a load that all replicas share. Returns the resource use of each replica."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.cpus = 0.0  # CPUs that all tasks use together
        self.memory = 0  # memory that each task uses, in bytes
        self.silent = False
        self.asked: dict[str, str] = {}

    def request(self, tasks: Mapping[str, str]) -> None:
        self.asked = dict(tasks)

    def get(self, task_id: str) -> MeasuredUsage | None:
        if self.silent or task_id not in self.asked:
            return None
        replicas = len(running(self.world.tasks()))
        return MeasuredUsage(self.cpus / max(replicas, 1), self.memory, LoopClock().now())


@pytest.fixture
async def load(world: World) -> AsyncIterator[Load]:
    await world.leader.kill()
    load = Load(world)
    world.leader = Leader(world.store, IdGenerator(random.Random(2)), lambda: [Autoscaler(load)])
    world.leader.start()
    yield load
    await world.leader.kill()


def autoscale_labels(bounds: str = "2-10", **targets: str) -> dict[str, str]:
    return {extension_labels.AUTOSCALE: bounds} | {
        f"{extension_labels.AUTOSCALE}.{name}": text for name, text in targets.items()
    }


def replicas(world: World, service: Service) -> int:
    mode = world.services.get(service.id).spec.mode.replicated
    assert mode is not None
    assert mode.replicas is not None
    return mode.replicas
