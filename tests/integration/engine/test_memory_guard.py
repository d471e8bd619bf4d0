"""Checks what the memory guard limits, with the cgroup version of this machine.

The guard is told that the machine is small. Nothing but its limits stops a task there, so the tasks
grow slowly enough for it to see them. tests/integration/small has machines that really fill up.
"""

import asyncio
import contextlib
import functools
import os
import random
import subprocess
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.clock import SystemClock
from common.ids import IdGenerator
from common.model.alert import Shortage, ShortageKind
from common.model.container import ContainerCreate, HostConfig
from common.oom_scores import FIRST_TO_DIE, GROWER_SCORE, TASK_SCORE
from lab import greedy
from tests.support import waiting
from tests.support.fakes.fake_node import EngineNode, engine_node
from worker.engine.logs.container_logs import LogQuery
from worker.engine.model.container import BUILD, Container
from worker.pressure.memory_guard import MemoryGuard
from worker.pressure.memory_limits import HEADROOM, MB, RECENT_S
from worker.pressure.shortage_log import ShortageLog
from worker.runtime.cgroups.machine_memory import swap_space
from worker.runtime.cgroups.slots import MemoryLimit, MemoryUsage, parents_of, slot_of

pytestmark = [pytest.mark.root, pytest.mark.timeout(180)]
TOTAL = 400 * MB
STANDALONE = ""  # as the owner of a container
EAT = greedy.programs()["bin/eat-memory"].data.decode()
# What a JVM takes for its memory, if that is less than the machine's.
JVM_MEMORY = """cd /sys/fs/cgroup; cat memory.max 2>/dev/null || {
    cd memory; own=$(cat memory.limit_in_bytes)
    [ ${#own} -lt 19 ] && echo $own || sed -n "s/hierarchical_memory_limit //p" memory.stat
}"""

until = functools.partial(waiting.until, deadline_s=120, period_s=0.05)


class SmallNode:
    """An engine with a guard, for which a test can let time pass."""

    def __init__(self, node: EngineNode) -> None:
        self.engine = node.engine
        self.memory = node.engine.slots.memory
        self.log = ShortageLog(IdGenerator(random.Random(1)))
        self.skipped_s = 0.0
        self.cgroups: dict[str, str] = {}
        self.guard = MemoryGuard(
            self.engine,
            self.log,
            SystemClock(),
            total=lambda: TOTAL,
            available=lambda: max(TOTAL - sum(self.usage(id).held for id in [*self.cgroups]), 0),
            swap=swap_space,
            monotonic=lambda: time.monotonic() + self.skipped_s,
        )

    @contextlib.asynccontextmanager
    async def guarded(self) -> AsyncIterator["SmallNode"]:
        await self.guard.open()
        async with asyncio.TaskGroup() as tasks:
            running = tasks.create_task(self.guard.run())
            yield self
            await cancel_and_wait(running)

    def usage(self, id: str) -> MemoryUsage:
        try:
            return self.memory.usage(self.cgroups[id])
        except FileNotFoundError:
            return MemoryUsage()

    def limit(self, container: Container) -> int:
        return self.memory.limit(slot_of(self.cgroups[container.id]))

    async def start(
        self, name: str, script: str, owner: str | None = None, **host: int
    ) -> Container:
        """Start a task, in which `eat MB [PROCESSES [MB_PER_SECOND]]` takes memory."""
        settings = {"oom_score_adj": FIRST_TO_DIE if owner == BUILD else TASK_SCORE} | host
        body = ContainerCreate(
            image="busybox",
            cmd=("sh", "-c", f'eat() {{ sh -c "$EAT" eat "$@"; }}; {script}'),
            env=(f"EAT={EAT}", f"JVM_MEMORY={JVM_MEMORY}"),
            host_config=HostConfig(**settings),  # type: ignore[arg-type]
        )
        ref = await self.engine.create(body, name, owner=f"task-{name}" if owner is None else owner)
        container = self.engine.find(ref)
        self.cgroups[container.id] = self.engine.freezer.cgroup(container)
        await self.engine.start(ref)
        return container

    async def holding(
        self, name: str, megabytes: int, owner: str | None = None, **host: int
    ) -> Container:
        """Start a task, and wait until the guard has seen that it holds `megabytes`."""
        container = await self.start(name, f"eat {megabytes}", owner, **host)
        await until(lambda: self.usage(container.id).held > 0.98 * megabytes * MB)
        await until(lambda: self.guard.used.get(container.id, 0) > (megabytes - 20) * MB)
        return container

    async def kills(self) -> list[Shortage]:
        await until(lambda: self.log.entries)
        return [entry.latest for entry in self.log.entries]


@pytest.fixture
async def small(tmp_path: Path) -> AsyncIterator[SmallNode]:
    async with engine_node(tmp_path) as node, SmallNode(node).guarded() as small:
        yield small


def names(kills: list[Shortage]) -> list[tuple[str, str]]:
    return [(k.victim.name if k.victim else "", k.grower.name if k.grower else "") for k in kills]


def score(container: Container) -> int:
    return int(Path(f"/proc/{container.pid}/oom_score_adj").read_text())


async def test_only_the_task_that_grows_is_limited_and_killed(small: SmallNode) -> None:
    neighbor = await small.holding("neighbor", 200)
    leak = await small.start("leak", "eat 400 10 60")
    [kill] = await small.kills()
    assert names([kill]) == [("leak", "leak")]
    assert kill.kind is ShortageKind.NODE_MEMORY
    assert small.limit(leak) > TOTAL - 220 * MB - HEADROOM
    assert small.limit(neighbor) == 0
    assert (score(leak), score(neighbor)) == (GROWER_SCORE, TASK_SCORE)
    assert small.usage(neighbor.id).held > 195 * MB


async def test_a_task_that_has_stopped_growing_loses_its_limit(small: SmallNode) -> None:
    site = await small.holding("site", 100)
    await until(lambda: small.limit(site))

    def is_lifted() -> bool:
        small.skipped_s += RECENT_S + 1
        return not small.limit(site)

    await until(is_lifted)
    assert score(site) == GROWER_SCORE


async def test_a_database_and_growth_within_a_reservation_get_no_limit(small: SmallNode) -> None:
    database = await small.holding("db", 100, oom_score_adj=0)
    site = await small.holding("site", 100, memory_reservation=120 * MB)
    assert not slot_of(small.cgroups[database.id])
    assert small.limit(site) == 0
    assert (score(database), score(site)) == (0, TASK_SCORE)


async def test_a_task_may_take_the_memory_of_a_build_which_dies_first(small: SmallNode) -> None:
    build = await small.holding("step", 200, BUILD)
    site = await small.holding("site", 200)
    # A limit from a moment in which the site still grew is lower, until the guard's next look.
    await until(lambda: small.limit(site) > TOTAL - HEADROOM - 16 * MB)
    assert 0 < small.limit(build) < TOTAL
    assert (score(build), score(site)) == (FIRST_TO_DIE, TASK_SCORE)


async def test_no_task_dies_first_for_a_standalone_container(small: SmallNode) -> None:
    site = await small.holding("site", 100)
    await until(lambda: score(site) == GROWER_SCORE)
    await small.holding("tool", 100, STANDALONE, oom_score_adj=0)
    await until(lambda: score(site) == TASK_SCORE)


async def test_each_task_has_the_cpu_weight_of_a_database(small: SmallNode) -> None:
    """The kernel shares the CPUs among sibling cgroups."""
    database = await small.start("db", "exec sleep 99", oom_score_adj=0)
    apps = [await small.start(name, "exec sleep 99") for name in ("one", "two")]
    siblings = {small.cgroups[database.id], *(slot_of(small.cgroups[app.id]) for app in apps)}
    assert len(siblings) == 3
    assert len(set(map(os.path.dirname, siblings))) == 1


async def test_a_jvm_that_starts_in_a_limited_task_finds_the_whole_machine(
    small: SmallNode,
) -> None:
    await small.holding("predecessor", 150)
    script = """trap 'sh -c "$JVM_MEMORY"' USR1; eat 100 & while :; do sleep 0.05; done"""
    task = await small.start("app", script)
    await until(lambda: small.limit(task))
    assert small.limit(task) < TOTAL - 150 * MB
    await small.engine.kill(task.id, "USR1")
    async for entry in small.engine.streams.logs(task.id, LogQuery(follow=True)):
        found = entry.data.decode().strip()
        break
    assert found == "max" or int(found) > TOTAL - MB


@pytest.mark.parametrize(
    ("limit", "kind", "words"),
    [
        (32 * MB, ShortageKind.TASK_MEMORY, "at the task's limit of 33.6 MB"),
        (900 * MB, ShortageKind.NODE_MEMORY, "because the node had no more"),
    ],
)
async def test_a_kill_names_the_limit_that_was_reached(
    small: SmallNode, limit: int, kind: ShortageKind, words: str
) -> None:
    task = await small.start("web", "eat 800 1 150", memory=limit)
    await small.engine.wait(task.id)
    assert task.error.endswith(words)
    assert [kill.kind for kill in await small.kills()] == [kind]


@pytest.fixture
def swap() -> Iterator[None]:
    if not os.environ.get("SHOAL_LAB_VM"):
        pytest.skip("it turns swap on, so it runs only in the machine of `make vm-test`")
    file = "/test.swap"
    script = f"fallocate -l 200M {file} && chmod 600 {file} && mkswap -q {file} && swapon {file}"
    subprocess.run(["sh", "-c", script], check=True)
    yield
    subprocess.run(["sh", "-c", f"swapoff {file} && rm {file}"], check=True)


async def test_a_leak_may_use_most_of_the_swap_but_not_all(swap: None, small: SmallNode) -> None:
    leak = await small.start("leak", "eat 800 1 100")
    # The kernel swaps only if the machine is really full.
    [machine] = parents_of(small.cgroups[leak.id])
    small.memory.set_limit(machine, MemoryLimit(TOTAL, TOTAL))
    free = []

    def has_ended() -> bool:
        free.append(swap_space().free)
        return not leak.has_process

    await until(has_ended)
    small.memory.lift(machine)
    assert leak.error.endswith("because the node had no more")
    assert 15 * MB < min(free) < 100 * MB


async def test_without_guards_nothing_is_limited_but_kills_are_recorded(tmp_path: Path) -> None:
    async with engine_node(tmp_path) as node:
        async with SmallNode(node).guarded() as earlier:
            old = await earlier.holding("old", 100)
            await until(lambda: earlier.limit(old))
        node.config = replace(node.config, resource_guards=False)
        slots = (await node.restart()).slots
        async with SmallNode(node).guarded() as small:
            new = await small.start("new", "eat 100", memory=32 * MB)
            assert [kill.kind for kill in await small.kills()] == [ShortageKind.TASK_MEMORY]
            assert not slots.slot_for(new)
            assert (earlier.limit(old), score(old)) == (0, TASK_SCORE)
