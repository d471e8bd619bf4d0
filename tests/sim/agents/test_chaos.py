"""Breaks connections, and restarts agents and leaders at random.

In the end, each task has the right state, and the states that agents reported are stored. No task
gets its stop signal before all nodes have stopped sending it requests.
"""

import asyncio
import os
from pathlib import Path

import pytest

from common.model.node import Node, NodeState
from common.model.task import Task, TaskState
from manager.dispatcher.assignments import assignments
from tests.support.simulation.agents_world import AgentsWorld, Machine

S = TaskState
SEEDS = int(os.environ.get("AGENT_SEEDS", "15" if "SEEDS" in os.environ else "5"))
STEPS = 150
# seconds; a node that was connected for so long must have confirmed a task's stop in time
SETTLED_S = 3.5


class Chaos:
    """Causes random failures, and records the containers and tasks that the final checks need."""

    def __init__(self, world: AgentsWorld) -> None:
        self.world = world
        self.rng = world.rng
        self.tasks: dict[str, Machine] = {}
        # task id -> exit code, for containers that ended without a request to stop
        self.ended: dict[str, int] = {}
        self.deleted: set[str] = set()
        self.early: list[str] = []  # a text for each container that got its stop signal too early
        self.stops = 0
        self.backward: list[str] = []
        self._out_of_reach: dict[str, float] = {}
        for machine in world.machines:
            machine.engine.on_stop = self._on_stop

    def _on_stop(self, task_id: str) -> None:
        if task_id in self.deleted:
            # a container of a deleted task stops without waiting for other nodes
            return
        self.stops += 1
        for machine in self.world.machines:
            if self._in_touch(machine) and machine.networks.active(task_id):
                self.early.append(f"{task_id}: {machine.id} still sends requests")

    def _in_touch(self, machine: Machine) -> bool:
        now = asyncio.get_running_loop().time()
        since = max(
            machine.connected_at,
            self.world.lead_since,
            self._out_of_reach.get(machine.id, 0.0),
        )
        return not machine.unreachable and machine.in_session and now - since > SETTLED_S

    async def watch(self) -> None:
        with self.world.store.watch() as watcher:
            while True:
                for event in await watcher.next():
                    new, old = event.object, event.old
                    if event.action == "update" and isinstance(new, Task):
                        assert isinstance(old, Task)
                        if new.status.state < old.status.state:
                            self.backward.append(f"{new.id}: {old.status} -> {new.status}")

    async def step(self) -> None:
        world, rng = self.world, self.rng
        machine = rng.choice(world.machines)
        match rng.choices(
            ["create", "stop", "remove", "delete", "exit", "cut", "silence", "restart", "leader"],
            [30, 15, 10, 3, 8, 12, 4, 5, 2],
        )[0]:
            case "create":
                self.tasks[await world.create(machine)] = machine
            case "stop":
                await self._want(S.SHUTDOWN)
            case "remove":
                await self._want(S.REMOVE)
            case "delete":
                if self.tasks:
                    id = rng.choice(list(self.tasks))
                    self.deleted.add(id)
                    self.tasks.pop(id)
                    self.ended.pop(id, None)
                    await world.delete(id)
            case "exit":
                self._exit(machine)
            case "cut":
                machine.cut()
            case "silence":
                machine.silence(True)
                await asyncio.sleep(rng.uniform(0, 6))
                machine.silence(False)
                self._out_of_reach[machine.id] = asyncio.get_running_loop().time()
            case "restart":
                await machine.stop()
                await asyncio.sleep(rng.uniform(0, 2))
                machine.start()
            case "leader":
                await world.end_term()
                await asyncio.sleep(rng.uniform(0, 1))
                world.lead()

    async def _want(self, desired: TaskState) -> None:
        if self.tasks:
            await self.world.want(self.rng.choice(list(self.tasks)), desired)

    def _exit(self, machine: Machine) -> None:
        live = [
            id
            for id in machine.engine.task_ids()
            if (seen := machine.engine.container_state(id)) is not None
            and seen.is_live
            and id in self.tasks
            and self.world.task(id).desired_state is S.RUNNING
            and self.world.task(id).status.state is S.RUNNING
        ]
        if live:
            id, code = self.rng.choice(live), self.rng.choice([0, 1, 42])
            machine.engine.exit(id, code)
            self.ended[id] = code

    def settled(self) -> bool:
        return not self.unsettled()

    def unsettled(self) -> list[str]:
        """Return a text for each task or node that has not reached its right state yet."""
        world, found = self.world, []
        for id, machine in self.tasks.items():
            task, seen = world.task(id), machine.engine.container_state(id)
            if task.desired_state is S.RUNNING and id not in self.ended:
                if task.status.state is not S.RUNNING or seen is None or not seen.is_live:
                    found.append(f"{id} should run: {task.status.state} {seen}")
            elif task.status.state <= S.RUNNING or (seen is not None and seen.is_live):
                found.append(f"{id} should have ended: {task.status.state} {seen}")
            elif task.desired_state is S.REMOVE and seen is not None:
                found.append(f"{id} should be removed: {seen}")
        for machine in world.machines:
            extra = [id for id in machine.engine.task_ids() if self.tasks.get(id) is not machine]
            if extra:
                found.append(f"{machine.id} still has {extra}")
            node = world.store.view().get(Node, machine.id)
            if node is None or node.status.state is not NodeState.READY:
                found.append(f"{machine.id} is not ready")
            if machine.networks.digest() != world.dispatcher._assignments.feed.digest(machine.id):
                found.append(f"{machine.id} has another table")
        return found


async def run(directory: Path, seed: int) -> Chaos:
    world = AgentsWorld(directory, seed, nodes=5)
    async with world.running():
        chaos = Chaos(world)
        watching = asyncio.get_running_loop().create_task(chaos.watch())
        try:
            for _ in range(STEPS):
                await chaos.step()
                await asyncio.sleep(chaos.rng.expovariate(4))
            try:
                await world.until(chaos.settled, 60)
            except AssertionError:
                raise AssertionError(f"seed {seed}: {chaos.unsettled()}") from None
        finally:
            watching.cancel()
    return chaos


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_tasks_reach_their_right_state_after_random_failures(
    tmp_path: Path, seed: int
) -> None:
    chaos = await run(tmp_path, seed)
    assert chaos.backward == []
    assert chaos.early == []
    for id, code in chaos.ended.items():
        status = chaos.world.task(id).status
        assert status.state in (S.COMPLETE if code == 0 else S.FAILED, S.SHUTDOWN), id
        if status.state is not S.SHUTDOWN:
            assert status.container_status is not None
            assert status.container_status.exit_code == code
        else:  # the task had to stop before the agent saw the container's end
            assert chaos.world.task(id).desired_state >= S.SHUTDOWN


@pytest.mark.release_check
async def test_the_simulation_finds_tasks_that_stop_too_early(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For this test, the code that delays a task's stop is switched off."""
    monkeypatch.setattr(assignments.Assignments, "_may_hold", lambda self, task: False)
    early = []
    for seed in range(4):
        directory = tmp_path / str(seed)
        directory.mkdir()
        early += (await run(directory, seed)).early
    assert early


async def test_a_simulated_run_can_be_repeated(tmp_path: Path) -> None:
    traces = []
    for number in range(2):
        directory = tmp_path / str(number)
        directory.mkdir()
        chaos = await run(directory, 3)
        started = [machine.engine.started for machine in chaos.world.machines]
        traces.append((chaos.world.store.version, started, chaos.stops, chaos.rng.getstate()))
    assert traces[0] == traces[1]
