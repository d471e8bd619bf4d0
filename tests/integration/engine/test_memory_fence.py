"""Checks whom the kernel kills in the memory fence, with the cgroup version of this machine.

The guard is told that the machine is small, so the fence itself limits what the tests eat.
"""

import asyncio
import os
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.clock import SystemClock
from common.ids import IdGenerator
from common.model.alert import Shortage, ShortageKind
from common.model.container import ContainerCreate, HostConfig
from lab import greedy
from tests.support.fakes.fake_node import EngineNode, engine_node
from worker.engine.logs.container_logs import LogQuery
from worker.engine.memory_fence import FIRST_TO_DIE, TASK_SCORE
from worker.engine.model.container import BUILD, Container
from worker.pressure.memory_guard import MemoryGuard
from worker.pressure.memory_limits import MB
from worker.pressure.shortage_log import ShortageLog

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]
TOTAL = 464 * MB  # leaves a fence of 400 MB
EAT = greedy.programs()["bin/eat-memory"].data.decode()


class SmallNode:
    """An engine with a guard, which measures only when a test waits for something."""

    def __init__(self, node: EngineNode) -> None:
        self.engine = node.engine
        self.log = ShortageLog(IdGenerator(random.Random(1)))
        self.swap = 0  # what the guard is told
        self.guard = MemoryGuard(
            self.engine,
            self.log,
            SystemClock(),
            total=lambda: TOTAL,
            available=self._available,
            swap=lambda: self.swap,
        )

    def _available(self) -> int:
        try:
            return TOTAL - self.engine.fence.memory.held(self.engine.fence.path)
        except FileNotFoundError:
            return TOTAL

    async def start(self, name: str, script: str, owner: str = "", **host: int) -> Container:
        """Start a task, in which `eat MB [PROCESSES]` takes memory."""
        settings = {"oom_score_adj": FIRST_TO_DIE if owner == BUILD else TASK_SCORE} | host
        body = ContainerCreate(
            image="busybox",
            cmd=("sh", "-c", f'eat() {{ sh -c "$EAT" eat "$@"; }}; {script}'),
            env=(f"EAT={EAT}",),
            host_config=HostConfig(**settings),  # type: ignore[arg-type]
        )
        ref = await self.engine.create(body, name, owner=owner or f"task-{name}")
        await self.engine.start(ref)
        return self.engine.find(ref)

    async def waiting(self, name: str, script: str) -> Container:
        """Start a task that runs `script` after SIGUSR1."""
        trap = f"trap '{script}' USR1; echo ready; while :; do sleep 0.05; done"
        container = await self.start(name, trap)
        async for _ in self.engine.streams.logs(container.id, LogQuery(follow=True)):
            break
        return container

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(60):
            await self.guard.measure()
            while not condition():
                await asyncio.sleep(0.05)
                await self.guard.measure()

    async def holds(self, container: Container, megabytes: int) -> None:
        await self.until(lambda: self.guard.used.get(container.id, 0) > 0.98 * megabytes * MB)

    async def kills(self) -> list[Shortage]:
        await self.until(lambda: self.log.entries)
        return [entry.latest for entry in self.log.entries]


@pytest.fixture
async def small(tmp_path: Path) -> AsyncIterator[SmallNode]:
    async with engine_node(tmp_path) as node:
        small = SmallNode(node)
        await small.guard.open()
        yield small


def names(kills: list[Shortage]) -> list[tuple[str, str]]:
    return [(k.victim.name if k.victim else "", k.grower.name if k.grower else "") for k in kills]


async def test_a_burst_is_killed_before_the_daemon_sees_it(small: SmallNode) -> None:
    burst = await small.waiting("burst", "eat 500 50")
    neighbor = await small.start("neighbor", "eat 200")
    await small.holds(neighbor, 200)
    events = small.engine.events.subscribe(since_ns=1)
    await small.engine.kill(burst.id, "USR1")
    async for event in events:
        if event["Action"] == "oom":
            break
    [kill] = await small.kills()
    assert names([kill]) == [("burst", "burst")]
    assert kill.kind is ShortageKind.NODE_MEMORY
    assert neighbor.has_process


async def test_the_grower_dies_when_its_neighbor_needs_a_little(small: SmallNode) -> None:
    neighbor = await small.waiting("neighbor", "eat 52")
    leak = await small.start("leak", "eat 352 16")
    await small.holds(leak, 352)
    await small.engine.kill(neighbor.id, "USR1")
    await small.holds(neighbor, 52)
    assert names(await small.kills()) == [("leak", "leak")]


async def test_a_build_dies_when_a_site_grows(small: SmallNode) -> None:
    build = await small.start("step", "eat 200 10", BUILD)
    await small.holds(build, 200)
    site = await small.start("site", "eat 230")
    await small.holds(site, 230)
    assert [victim for victim, _ in names(await small.kills())] == ["a build"]


@pytest.mark.parametrize(
    ("limit", "kind", "words"),
    [
        (32 * MB, ShortageKind.TASK_MEMORY, "at the task's limit of 33.6 MB"),
        (600 * MB, ShortageKind.NODE_MEMORY, "because the node had no more"),
    ],
)
async def test_a_kill_names_the_limit_that_was_reached(
    small: SmallNode, limit: int, kind: ShortageKind, words: str
) -> None:
    task = await small.start("web", "eat 500", memory=limit)
    await small.engine.wait(task.id)
    assert task.error.endswith(words)
    assert [kill.kind for kill in await small.kills()] == [kind]


async def test_an_app_of_the_last_release_loses_the_score_of_a_database(small: SmallNode) -> None:
    app = await small.start("app", "exec sleep 99", oom_score_adj=0)
    database = await small.start("db", "exec sleep 99", oom_score_adj=0)
    scores = {app.task_id: TASK_SCORE, database.task_id: 0}
    small.guard.score_of_task = lambda task_id, _: scores.get(task_id)
    await small.guard.measure()
    files = [Path(f"/proc/{container.pid}/oom_score_adj") for container in (app, database)]
    assert [int(file.read_text()) for file in files] == [TASK_SCORE, 0]


async def test_with_swap_a_task_that_comes_last_gets_its_share(small: SmallNode) -> None:
    fence = small.engine.fence

    def limit(container: Container) -> int:
        return fence.memory.limit(os.path.dirname(small.engine.freezer.cgroup(container)))

    await small.holds(await small.start("idle", "eat 352"), 352)
    small.swap = 1000 * MB
    late = await small.start("late", "exec sleep 999")
    assert limit(late) > 190 * MB
    await small.guard.measure()
    assert limit(late) > 190 * MB
    small.swap = 0
    await small.guard.measure()
    assert limit(late) < 32 * MB


async def test_without_guards_nothing_is_limited_but_kills_are_recorded(tmp_path: Path) -> None:
    async with engine_node(tmp_path) as node:
        earlier = SmallNode(node)
        await earlier.guard.open()
        await earlier.start("old", "exec sleep 999")
        node.config = replace(node.config, resource_guards=False)
        fence = (await node.restart()).fence
        small = SmallNode(node)
        await small.guard.open()
        new = await small.start("new", "eat 100", memory=32 * MB)
        assert [kill.kind for kill in await small.kills()] == [ShortageKind.TASK_MEMORY]
        assert not fence.slot_for(new)
        [slot] = fence.memory.slots(fence.path)
        assert fence.memory.limit(slot) == fence.memory.limit(fence.path) == 0
