"""Tests, in virtual time, which connections of strangers are served, and which are ended."""

import asyncio
import random
from collections import Counter

import pytest

from node.listeners.unauthenticated_limits import (
    TURN_S,
    UnauthenticatedConnection,
    UnauthenticatedLimiter,
)

CONNECTIONS, TURNS = 64, 8


class Port:
    def __init__(self) -> None:
        self.strangers = UnauthenticatedLimiter(CONNECTIONS, TURNS)
        self.open: list[UnauthenticatedConnection] = []

    def connect(self, address: str, *, silent: bool = False) -> UnauthenticatedConnection:
        visit = UnauthenticatedConnection(address, lambda: self.open.remove(visit))
        self.open.append(visit)
        self.strangers.add_connection(visit)
        if not silent:
            self.strangers.queue_handshake(visit)
        return visit

    async def node(self, address: str) -> float:
        """Connect as a node does, and return how long it had to wait."""
        loop, visit = asyncio.get_running_loop(), self.connect(address)
        began = loop.time()
        async with asyncio.timeout(60):
            await visit.has_turn.wait()
        waited_s = loop.time() - began
        await asyncio.sleep(0.3)  # the handshake with a distant machine
        self.open.remove(visit)  # fails if the connection was ended
        self.strangers.remove_connection(visit)
        return waited_s

    def check_limits(self) -> None:
        served = [visit for visit in self.open if visit.has_turn.is_set()]
        for visits, limit in ((self.open, CONNECTIONS), (served, TURNS)):
            assert len(visits) <= limit
            assert max(Counter(visit.address for visit in visits).values(), default=0) <= limit / 2


@pytest.mark.parametrize("addresses", [1, 2, 5, 10])
async def test_a_flood_stays_within_the_limits_and_does_not_keep_nodes_out(addresses: int) -> None:
    port, rng = Port(), random.Random(addresses)

    async def flood(count: int) -> None:
        for _ in range(count):
            port.connect(f"203.0.113.{rng.randrange(addresses)}", silent=rng.random() < 0.3)
            port.check_limits()
            await asyncio.sleep(rng.uniform(0, 0.01))

    await flood(200)
    async with asyncio.TaskGroup() as group:
        flooding = group.create_task(flood(1000))
        while not flooding.done():
            assert await port.node("192.0.2.1") <= (0 if addresses == 1 else TURN_S + 0.01)


async def test_many_nodes_behind_one_address_wait_for_each_other() -> None:
    port = Port()
    waits = await asyncio.gather(*(port.node("192.0.2.1") for _ in range(CONNECTIONS // 2)))
    assert max(waits) > 0
    assert port.open == []


async def test_a_node_does_not_wait_behind_idle_connections_of_its_own_address() -> None:
    port = Port()
    for _ in range(500):
        port.connect("192.0.2.1")
    assert await port.node("192.0.2.1") <= TURN_S + 0.01
