"""Runs one simulation of Raft, or of Raft with the store, from a seed."""

import asyncio
import contextlib
import random
import tempfile
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from tests.support.fakes.faulty_files import FaultyFiles
from tests.support.raft.chaos import Chaos
from tests.support.raft.store_chaos import StoreChaos
from tests.support.raft.store_world import StoreWorld
from tests.support.raft.world import Violation, World, last_events
from tests.support.simulation.virtual_time import VirtualTimeLoop

T = TypeVar("T")


class Profile(msgspec.Struct, frozen=True):
    """The conditions of a simulation, which follow from its seed."""

    size: int
    pauses: bool
    drift: bool
    # whether members use Shoal's own disk code on faulty files, and not the simple fake disk
    files: bool

    @classmethod
    def of(cls, seed: int) -> "Profile":
        rng = random.Random(f"{seed}/profile")
        return cls(
            size=rng.choice((3, 3, 5)),
            pauses=rng.random() < 0.4,
            drift=rng.random() < 0.3,
            files=rng.random() < 0.3,
        )


async def run_seed(seed: int) -> World:
    """Run one simulation. Raises Violation with the command to repeat it, and the last events."""
    profile = Profile.of(seed)
    async with asyncio.TaskGroup() as group:
        world = World(f"{seed}", group, drift=profile.drift)
        chaos = Chaos(world, f"{seed}", profile.size, pauses=profile.pauses)
        await _run_chaos(world, chaos, seed, "test_raft_loses_no_write_under_random_failures")
    return world


async def run_store_seed(seed: int) -> StoreChaos:
    """Run one simulation of a cluster of stores. Raises Violation like `run_seed`."""
    profile = Profile.of(seed)
    async with asyncio.TaskGroup() as group:
        with real_files(profile.files) as files:
            world = StoreWorld(f"store {seed}", group, files=files, drift=profile.drift)
            chaos = StoreChaos(world, f"{seed}", profile.size, pauses=profile.pauses)
            await _run_chaos(
                world, chaos, seed, "test_stores_are_linearizable_under_random_failures"
            )
    return chaos


@contextlib.contextmanager
def real_files(real: bool = True) -> Iterator[FaultyFiles | None]:
    """Yield directories in memory for Shoal's real disk code. If `real` is false, yield None."""
    if not real:
        yield None
        return
    memory = Path("/dev/shm")
    with tempfile.TemporaryDirectory(dir=memory if memory.is_dir() else None) as scratch:
        files = FaultyFiles(Path(scratch))
        with files.replacing_os("manager.raft", "common.disk.atomic_files"):
            yield files


async def _run_chaos(world: World, chaos: Chaos, seed: int, test: str) -> None:
    try:
        await chaos.run()
    except Violation as violation:
        raise Violation(
            f"{violation}\n\nreplay: SEED={seed} TEST={test} make sim\n"
            f"{Profile.of(seed)}; the last events:\n{last_events(world.checker)}"
        ) from None
    finally:
        for process in world.alive:
            process.crash()


def run_in_new_loop(seed: int) -> World:
    """Run `run_seed` in virtual time. Raises Violation itself, not in an exception group."""
    return in_new_loop(lambda: run_seed(seed))


def run_store_in_new_loop(seed: int) -> StoreChaos:
    """Run `run_store_seed` in virtual time. Raises Violation itself, not in an exception group."""
    return in_new_loop(lambda: run_store_seed(seed))


def in_new_loop(make: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a simulation in virtual time. Raises Violation itself, not in an exception group."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        try:
            return runner.run(make())
        except BaseExceptionGroup as group:
            found, _ = group.split(Violation)
            if found is None:
                raise
            error: BaseException = found
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            raise error from None
