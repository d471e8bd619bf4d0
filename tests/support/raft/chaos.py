"""Runs a simulated Raft cluster with random failures, membership changes and clients.

One seed decides everything that happens.
"""

import asyncio
import contextlib
import random
from collections.abc import Coroutine
from typing import Any

from common.errors import Conflict, Unavailable
from manager.raft.errors import StorageFailed
from tests.support.raft.changes import Changes
from tests.support.raft.file_disk import FaultyFileDisk
from tests.support.raft.world import Process, World

CHAOS_S = 8.0
CLIENTS = 3
LEADER_S = 6.0  # time limit after the faults, in seconds, for a new leader to write an entry
RECOVERY_S = 10.0  # time limit after the faults, in seconds, for all members to work again


class Chaos:
    """Causes failures in `world` for a while, and then checks that the cluster recovers."""

    def __init__(self, world: World, seed: str, size: int, *, pauses: bool = False) -> None:
        """Prepare the failures.

        With `pauses`, processes are also suspended, often for longer than an election, and clocks
        jump.
        """
        self.world = world
        self._rng = random.Random(f"{seed}/chaos")
        self._seed = seed
        self._size = size
        self._pauses = pauses
        self._changes = Changes(world, seed, size)

    async def run(self) -> None:
        """Run the simulation.

        Raises Violation if a rule is broken, or if the cluster does not recover.
        """
        try:
            async with asyncio.timeout(60):
                await self.world.found(self._size)
        except TimeoutError:
            self.world.checker.require(False, "the cluster cannot be founded")
            self._check()
        async with asyncio.TaskGroup() as clients:
            tasks = [clients.create_task(load) for load in self._load()]
            tasks.append(clients.create_task(self._changes.run()))
            await self._torment()
            for task in tasks:
                task.cancel()
        await self.recover()

    async def _torment(self) -> None:
        loop = asyncio.get_running_loop()
        end = loop.time() + CHAOS_S
        faults = [
            self._crash, self._blink, self._ambush, self._crash_leader, self._crash_all,
            self._restart, self._restart, self._restart, self._partition, self._one_way,
            self._heal, self._heal, self._noise, self._slow_disk, self._break_disk,
            self._transfer, self._strand_leader, self._rotate_key,
        ]  # fmt: skip
        if self._pauses:
            faults += [self._pause, self._pause_leader, self._resume, self._clock_jump]
        # Violation is raised later: here, the TaskGroup would wrap it in an exception group.
        while loop.time() < end and not self.world.checker.violation:
            await asyncio.sleep(self._rng.uniform(0.02, 0.5))
            self._rng.choice(faults)()

    def _check(self) -> None:
        if self.world.checker.violation:
            raise self.world.checker.violation

    # Faults

    def _some(self) -> Process | None:
        alive = self.world.alive
        return self._rng.choice(alive) if alive else None

    def _crash(self) -> None:
        if process := self._some():
            self.world.crash(process.member.id)

    def _blink(self, process: Process | None = None) -> None:
        """Crash a member, and start it again so soon that the other members may not notice."""
        process = process or self._some()
        if process and process.alive:
            name, soon = process.member.id, self._rng.uniform(0.001, 0.1)
            self.world.crash(name)
            asyncio.get_running_loop().call_later(soon, self._start_if_down, name)

    def _ambush(self) -> None:
        """Start an election with slow messages, and restart a member that is asked for its vote."""
        if leader := self.world.leader():
            self._blink(leader)
        self.world.delay_s = (0.001, 0.1)
        self.world.heard_vote = self._heard_vote
        asyncio.get_running_loop().call_later(1.5, self._end_ambush)

    def _heard_vote(self, process: Process) -> None:
        if self._rng.random() < 0.5:
            later = self._rng.uniform(0.001, 0.03)
            asyncio.get_running_loop().call_later(later, self._blink_in_ambush, process)

    def _blink_in_ambush(self, process: Process) -> None:
        if self.world.heard_vote:  # None: the ambush has ended in the meantime
            self._blink(process)

    def _end_ambush(self) -> None:
        self.world.heard_vote = None

    def _start_if_down(self, name: str) -> None:
        process = self.world.processes.get(name)
        if process and not process.alive:
            self.world.start(name)

    def _crash_leader(self) -> None:
        if leader := self.world.leader():
            self.world.crash(leader.member.id)

    def _crash_all(self) -> None:
        if self._rng.random() < 0.3:
            for process in self.world.alive:
                self.world.crash(process.member.id)

    def _restart(self) -> None:
        down = [m for m, process in self.world.processes.items() if not process.alive]
        if down:
            self.world.start(self._rng.choice(down))

    def _partition(self) -> None:
        ids = list(self.world.processes)
        side = self._rng.sample(ids, self._rng.randint(1, max(len(ids) // 2, 1)))
        self.world.checker.note(f"cut off {side}")
        self.world.partition(side)

    def _strand_leader(self) -> None:
        """Disconnect the leader from the other members, which then miss its writes."""
        if leader := self.world.leader():
            self.world.checker.note(f"the leader {leader.member.id} is alone")
            self.world.partition([leader.member.id])

    def _one_way(self) -> None:
        if process := self._some():
            self.world.checker.note(f"{process.member.id} hears nothing")
            self.world.partition([process.member.id], one_way=True)

    def _heal(self) -> None:
        self.world.checker.note("heal")
        self.world.heal()

    def _noise(self) -> None:
        self.world.loss = self._rng.choice([0.0, 0.05, 0.3])
        self.world.duplication = self._rng.choice([0.0, 0.2])
        self.world.delay_s = self._rng.choice([(0.0005, 0.003), (0.001, 0.1), (0.05, 0.6)])

    def _slow_disk(self) -> None:
        if process := self._some():
            process.disk.slowness_s = self._rng.choice([0.0, 0.05, 0.8])

    def _break_disk(self) -> None:
        """Make the next write of a member fail, which ends its process."""
        if process := self._some():
            self.world.checker.note(f"the disk of {process.member.id} is full")
            process.disk.broken = True

    def _rotate_key(self) -> None:
        """Change the encryption key of a member's log."""
        process = self._some()
        if process and isinstance(process.disk, FaultyFileDisk):
            self.world.checker.note(f"{process.member.id} rotates its key")
            rotating = self.world.group.create_task(self._rotate(process, process.disk))
            process.around.append(rotating)

    async def _rotate(self, process: Process, disk: FaultyFileDisk) -> None:
        """Change the encryption key of the log of `process`.

        If its disk fails, the process ends.
        """
        try:
            await disk.rotate_key()
        except StorageFailed:
            if process.alive:
                self.world.crash(process.member.id)

    def _transfer(self) -> None:
        if leader := self.world.leader():
            with contextlib.suppress(Conflict, Unavailable):
                leader.driver.raft.transfer_leadership()

    def _pause(self, process: Process | None = None) -> None:
        """Suspend a whole machine: its clock stops, and it reads and stores nothing."""
        process = process or self._some()
        if process is None or process.paused:
            return
        self.world.checker.note(f"{process.member.id} is paused")
        process.pause()
        loop = asyncio.get_running_loop()
        loop.call_later(self._rng.uniform(0.1, 4.0), self._wake, process)

    def _pause_leader(self) -> None:
        if leader := self.world.leader():
            self._pause(leader)

    def _resume(self) -> None:
        if paused := [process for process in self.world.alive if process.paused]:
            self._wake(self._rng.choice(paused))

    def _wake(self, process: Process) -> None:
        if process.alive and process.paused:
            self.world.checker.note(f"{process.member.id} goes on")
            process.resume()

    def _clock_jump(self) -> None:
        """Move the clock of one member forward by up to two seconds."""
        process = self._some()
        if process and not process.paused:
            self.world.checker.note(f"the clock of {process.member.id} jumps")
            for _ in range(self._rng.randint(1, 40)):
                process.driver.raft.tick()

    # Load

    def _load(self) -> list[Coroutine[Any, Any, None]]:
        return [self._client(number) for number in range(CLIENTS)]

    async def _client(self, number: int) -> None:
        """Write values that no other client writes, and read them, one call after the other."""
        rng = random.Random(f"{self._seed}/client {number}")
        count = 0
        while True:
            await asyncio.sleep(rng.uniform(0, 0.04))
            leaders = [p for p in self.world.alive if p.driver.status.is_leader and not p.paused]
            if not leaders:
                continue
            process = rng.choice(leaders)
            count += 1
            with contextlib.suppress(Unavailable, TimeoutError):
                async with asyncio.timeout(3):
                    if rng.random() < 0.2:
                        await self._read(process)
                    else:
                        await self._write(process, b"%d:%d" % (number, count))

    async def _write(self, process: Process, value: bytes) -> None:
        checker = self.world.checker
        index = await process.driver.propose(value)
        checker.acknowledged[value] = index
        known = checker.committed.get(index)
        checker.require(known is not None and known[0] == value, f"{value!r} is not at {index}")

    async def _read(self, process: Process) -> None:
        acknowledged = max(self.world.checker.acknowledged.values(), default=0)
        index = await process.driver.read_barrier()
        self.world.checker.require(
            index >= acknowledged, f"stale read: {index}, but {acknowledged} was acknowledged"
        )

    # Afterwards

    async def recover(self) -> None:
        """End all failures, and check that all members agree and new writes succeed.

        Raises Violation.
        """
        world = self.world
        self._check()
        self._end_ambush()
        world.heal()
        world.checker.note("the world is healed")
        healed_at = asyncio.get_running_loop().time()
        try:
            async with asyncio.timeout(RECOVERY_S):
                await asyncio.gather(*map(self._start_again, list(world.processes.values())))
                await self._changes.finish()
                async with asyncio.timeout(LEADER_S):
                    leader, index = await self._final_write()
                ids = [m.id for m in leader.driver.status.members]
                await world.await_applied(ids, index)
                await self._final_reads()
        except TimeoutError:
            world.checker.require(False, "no progress after healing")
        world.checker.recovery_s = asyncio.get_running_loop().time() - healed_at
        self._check()
        world.compare(ids)
        for gone in self._changes.removed:
            world.checker.require(gone not in ids, f"removed member {gone} is back")
        self._check()

    async def _start_again(self, process: Process) -> None:
        """Start a member again if it has ended. If its disk has failed, wait for its end first."""
        await process.end_if_disk_failed()
        self._start_if_down(process.member.id)

    async def _final_reads(self) -> None:
        """Check reads after all failures have ended. Subclasses do this."""

    async def _final_write(self) -> tuple[Process, int]:
        while True:
            self._check()
            leader = await self.world.await_leader()
            try:
                async with asyncio.timeout(3):
                    return leader, await leader.driver.propose(b"final")
            except (Unavailable, TimeoutError):
                await asyncio.sleep(0.05)
