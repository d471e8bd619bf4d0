"""Prepares the simulated cluster for tests of races: with an overlay, and with delayed packets."""

import contextlib
import random
from collections.abc import AsyncIterator
from functools import partial

import pytest
from msgspec.structs import replace

from common.model.node import Availability
from manager.dispatcher.dispatcher import Dispatcher
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.machine import Machine

DELAY_MAX_S = 0.01


@contextlib.asynccontextmanager
async def overlay_cluster(
    seed: int, *, managers: int = 1, workers: int = 0
) -> AsyncIterator[SimulatedCluster]:
    """Yield a cluster that has the network "net"."""
    async with simulated_cluster(managers, workers, seed=seed) as cluster:
        cluster.network.delay_s = partial(random.Random(seed).uniform, 0, DELAY_MAX_S)
        await cluster.manager.api.networks.create(build.network("net").spec)
        yield cluster


async def replace_leader(cluster: SimulatedCluster) -> None:
    """Kill the leader's daemon, start it again, and wait until some manager leads."""
    machine = cluster.leader
    machine.kill_daemon()
    await machine.start()
    await cluster.until(cluster.find_leader)


async def set_availability(machine: Machine, availability: Availability) -> None:
    nodes = machine.cluster.manager.api.nodes
    node = nodes.get(machine.name)
    await nodes.update(node.id, node.version.index, replace(node.spec, availability=availability))


def orphan_tasks_after(patch: pytest.MonkeyPatch, seconds: float) -> None:
    """Shorten the day for which the next leaders wait for a node that is down."""
    patch.setitem(Dispatcher.__init__.__kwdefaults__, "orphan_s", seconds)
