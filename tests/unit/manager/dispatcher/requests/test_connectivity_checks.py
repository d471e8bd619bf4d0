"""Tests the leader's checks of the paths between nodes, with simulated agents."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from common.model.node import Node, NodeCheckResults
from common.protocol.overlay_probes import SAMPLES, PathCheck, PathReport
from manager.dispatcher.requests import connectivity_checks
from manager.dispatcher.requests.connectivity_checks import ConnectivityChecks, clock_offset
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store


class World:
    """Nodes n1, n2 and so on. The `silent` ones answer neither the leader nor probes."""

    def __init__(self) -> None:
        self.store, self.clock = memory_store(), LoopClock()
        self.checks = ConnectivityChecks(self.store, self.clock, random.Random(1))
        self.sessions: dict[int, asyncio.Task[None]] = {}
        self.silent: set[int] = set()
        self.blocked: set[int] = set()
        self.says: dict[int, dict[str, Any]] = {}
        self.asked: list[tuple[int, PathCheck]] = []

    async def add(self, count: int, *, without_session: int = 0) -> None:
        nodes = [build.node(f"n{index}", index=index) for index in range(1, count + 1)]
        await self.store.update(lambda tx: [tx.put(node) for node in nodes])
        for index in range(1, count + 1 - without_session):
            self.connect(index)

    def connect(self, index: int) -> None:
        if index in self.sessions:
            self.sessions[index].cancel()
        run = self.checks.run(f"n{index}", lambda check: self._answer(index, check))
        self.sessions[index] = asyncio.get_running_loop().create_task(run)

    def _answer(self, index: int, check: PathCheck) -> None:
        self.asked.append((index, check))
        if index in self.silent:
            return
        now, away = self.clock.now().timestamp(), self.silent | self.blocked
        lost = {peer: 0 for peer in check.peers if {peer, index} & away}
        said = {"began": now, "ended": now, "mtu": 1500, "probes": True, "lost": lost}
        report = PathReport(number=check.number, **(said | self.says.get(index, {})))
        self.checks.on_report(f"n{index}", report)

    def stored(self, index: int) -> NodeCheckResults | None:
        node = self.store.view().get(Node, f"n{index}")
        assert node is not None
        return node.checks

    def lost(self) -> set[tuple[str, str]]:
        nodes = [node for node in self.store.view().find(Node) if node.checks]
        return {(node.id, path.node_id) for node in nodes for path in node.checks.lost}


@pytest.fixture
async def world() -> AsyncIterator[World]:
    made = World()
    yield made
    for task in made.sessions.values():
        assert not task.done()
        task.cancel()
    await asyncio.gather(*made.sessions.values(), return_exceptions=True)
    await made.store.close()


@pytest.mark.parametrize("count", [3, 60])
async def test_a_node_does_the_same_work_in_any_cluster_and_nothing_is_written(world, count):
    await world.add(count)
    await asyncio.sleep(30)
    world.asked.clear()
    before = world.store.view().find(Node)
    await asyncio.sleep(100)
    assert max(Counter(index for index, _ in world.asked).values()) <= 13
    assert {len(check.peers) for _, check in world.asked} == {2}
    assert world.store.view().find(Node) == before


async def test_a_blocked_node_is_found_within_a_minute_and_forgotten_when_it_answers(world):
    await world.add(20)
    await asyncio.sleep(30)
    world.blocked = {7}
    await asyncio.sleep(60)
    assert len(world.stored(7).lost) == connectivity_checks.LOST_MAX
    assert all("n7" in pair for pair in world.lost())
    assert max(len(check.peers) for _, check in world.asked) <= 5
    world.blocked = set()
    await asyncio.sleep(13)
    assert world.lost() == set()


@pytest.mark.parametrize(
    ("dropped", "seconds", "lossy"), [(2, 40, ("n2",)), (2, 15, ()), (SAMPLES, 40, ())]
)
async def test_only_lasting_packet_loss_is_stored(world, dropped, seconds, lossy):
    await world.add(3)
    await asyncio.sleep(30)
    world.says[1] = {"dropped": {2: dropped}}
    await asyncio.sleep(seconds)
    assert world.stored(1).lossy == lossy
    world.says.clear()
    await asyncio.sleep(61)
    assert world.stored(1).lossy == ()


async def test_nodes_that_cannot_answer_cause_no_alarm(world):
    """n2 has died, but is not down yet. n3 cannot probe. n4 has an older release, or is down."""
    world.says[3] = {"probes": False}
    await world.add(4, without_session=1)
    await asyncio.sleep(30)
    world.silent = {2, 4}
    await asyncio.sleep(300)
    assert world.lost() == set()
    assert {peer for _, check in world.asked for peer in check.peers} == {1, 2}


async def test_losses_in_a_peers_earlier_sessions_do_not_add_up(world):
    await world.add(2)
    world.says[1] = {"lost": {2: 0}}
    for _ in range(20):
        await asyncio.sleep(5)
        world.connect(2)
    assert world.lost() == set()
    await asyncio.sleep(60)
    assert world.lost() == {("n1", "n2")}


async def test_a_lost_path_stays_until_it_is_tried_again_or_its_peer_is_gone(world):
    world.blocked = {2}
    await world.add(2)
    await asyncio.sleep(60)
    world.sessions.pop(2).cancel()
    await asyncio.sleep(60)
    assert ("n1", "n2") in world.lost()
    await world.store.update(lambda tx: tx.delete(Node, "n2"))
    await asyncio.sleep(30)
    assert world.lost() == set()


async def test_a_node_counts_for_the_mtu_until_it_is_removed(world):
    world.says[2] = {"mtu": 1400}
    await world.add(2)
    await asyncio.sleep(1)
    world.sessions.pop(2).cancel()
    await asyncio.sleep(30)
    assert world.asked[-1][1].mtu == 1400
    await world.store.update(lambda tx: tx.delete(Node, "n2"))
    await asyncio.sleep(30)
    assert world.asked[-1][1].mtu == 1500


@pytest.mark.parametrize(
    "said",
    [
        {"mtu": -1},
        {"began": float("nan")},
        {"ended": float("inf")},
        {"lost": {2: 1 << 20}},
        {"conntrack_full": 1 << 60},
        {"refused": ("$(reboot)",)},
        {"refused": ("192.0.2.1",) * 4},
    ],
)
async def test_an_impossible_report_is_not_stored(world, said):
    world.says[1] = said
    await world.add(2)
    await asyncio.sleep(30)
    assert (world.stored(1), world.stored(2)) == (None, NodeCheckResults(mtu=1500))


@pytest.mark.parametrize(
    ("began", "ended", "answered", "known", "offset"),
    [
        (130, 131, 160, 0, 0),  # slow messages
        (104, 104, 100, 0, 0),
        (190, 191, 101, 0, 90),
        (10, 11, 101, 0, -90),
        (191, 192, 101, 90, 90),
        (100, 101, 101, 90, 0),
    ],
)
def test_only_a_certain_difference_of_clocks_counts(began, ended, answered, known, offset):
    report = PathReport(number=1, began=began, ended=ended)
    assert clock_offset(100, report, answered, known) == offset


async def test_a_tunnel_is_closed_only_after_several_checks_in_a_row(world):
    await world.add(2)
    await asyncio.sleep(30)
    for misses in range(1, 9):  # with their pings, eight outlast a new handshake of WireGuard
        world.asked.clear()
        world.says = {1: {"closed_tunnels": (2,)}}
        while sum(index == 1 for index, _ in world.asked) < misses:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await asyncio.sleep(0.1)
        is_closed = misses == 8
        assert world.stored(1).closed_tunnels == (("n2",) if is_closed else ())
        world.says = {}
        await asyncio.sleep(13)
        assert world.stored(1).closed_tunnels == ()
    assert world.lost() == set()


async def test_closed_tunnels_to_many_nodes_cause_bounded_work_and_no_repeated_writes(world):
    await world.add(20)
    world.says = {7: {"closed_tunnels": tuple(range(1, 21))}}
    await asyncio.sleep(90)
    before = world.store.view().find(Node)
    assert len(world.stored(7).closed_tunnels) == connectivity_checks.LOST_MAX
    await asyncio.sleep(100)
    assert world.store.view().find(Node) == before
    assert max(len(check.peers) for _, check in world.asked) <= 5
