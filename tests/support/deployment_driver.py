"""Deploys specs through the leader's API of a simulated cluster, and reads the outcomes."""

import asyncio
import os
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from common.model.base import Object
from common.model.deployment import RUNNING, Deployment, DeploymentRequest, RollbackRequest
from common.model.node import Node, NodeState
from common.model.stack import StackSpec
from common.model.task import SECOND, HealthConfig, Task, TaskState
from manager.api.api import Api
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.deployment_problems import deployment_problems
from manager.store.store import Store
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.fakes.fake_agents import image_of, running
from tests.support.fakes.memory_proposer import LoopClock

IS_LONG_RUN = "SEEDS" in os.environ  # `make sim` plays more seeds and combinations than CI
FOREVER = 10**6
CRASHES = Program(exits_after_s=0, exit_code=1)
# With this check, a task is STARTING for as long as its program boots.
PATIENT_CHECK = HealthConfig(
    test=("CMD", "check"), start_period=FOREVER * SECOND, start_interval=3 * SECOND
)


class DeploymentDriver:
    """Works on the stack `s`. The cluster has only the machine m1 until a test adds workers."""

    def __init__(self, simulation: SimulatedCluster) -> None:
        self.simulation = simulation
        self.programs: dict[str, Program] = {}  # by image, for the processes that start from now on
        self.server = Program()  # for other images
        self.job_s = 1.0  # how long a job with another image takes
        simulation.on_start = self._choose_program

    def _choose_program(self, process: Process) -> None:
        has_manager = any(machine.manager for machine in self.simulation.machines)
        task = self.simulation.view().get(Task, process.task_id) if has_manager else None
        is_job = task is not None and task.job_iteration is not None
        default = Program(exits_after_s=self.job_s) if is_job else self.server
        process.program = self.programs.get(process.image, default)

    @property
    def api(self) -> Api:
        return self.simulation.manager.api

    @property
    def store(self) -> Store:
        return self.simulation.manager.store

    async def put(self, changed: Object) -> None:
        await self.store.update(lambda tx: tx.put(changed))

    # Deployments

    async def start(self, spec: StackSpec, **options: Any) -> Any:
        proposal = self.api.deployments.prepare(DeploymentRequest(stack=spec, **options))
        return (await self.api.deployments.deploy(proposal)).deployment

    async def ended(self, number: int) -> Any:
        with self.store.watch(kinds=frozenset({Deployment})) as watcher:
            async with asyncio.timeout(300):
                while any(each.state == RUNNING for each in self.store.view().all(Deployment)):
                    await watcher.wait()
                    watcher.take_events()
        return await self.api.deployments.get("s", number)

    async def deploy(self, spec: StackSpec, **options: Any) -> Any:
        started = await self.start(spec, **options)
        return await self.ended(started.number)

    async def roll_back(self, to: int = 0) -> Any:
        started = await self.api.deployments.roll_back("s", RollbackRequest(to=to))
        return await self.ended(started.deployment.number)

    def problems(self) -> list[str]:
        snapshot = ClusterSnapshot(self.store.view(), LoopClock().now())
        return [problem.text for problem in deployment_problems(snapshot)]

    # Tasks

    def tasks(self, repository: str = "web") -> list[Task]:
        tasks = running(self.store.view().find(Task))
        return [task for task in tasks if image_of(task).startswith(f"{repository}:")]

    def serving(self, repository: str = "web") -> list[str]:
        return sorted(map(image_of, self.tasks(repository)))

    def process_of(self, task: Task) -> Process:
        [process] = [each for each in self.simulation.running() if each.task_id == task.id]
        return process

    async def exit(self, task: Task, code: int) -> None:
        """End the task's process, and wait until the leader knows."""

        def is_known() -> bool:
            stored = self.store.view().get(Task, task.id)
            return stored is None or stored.status.state > TaskState.RUNNING

        self.process_of(task).exit(code)
        await self.simulation.until(is_known)

    # Nodes

    def node(self, name: str) -> Node:
        return self.api.nodes.get(name)

    async def add_workers(self, *names: str) -> None:
        for name in names:
            await self.simulation.add_machine(name)
            joined = await self.simulation.join(name)
            assert joined.exit_code == 0, joined.output
            await self._wait_for_state(name, NodeState.READY)

    async def update_node(self, name: str, **fields: Any) -> None:
        node = self.node(name)
        await self.api.nodes.update(node.id, node.version.index, replace(node.spec, **fields))

    async def lose_node(self, name: str) -> None:
        self.simulation[name].cut_off()
        await self._wait_for_state(name, NodeState.DOWN)

    async def reconnect_node(self, name: str) -> None:
        self.simulation[name].reconnect()
        await self._wait_for_state(name, NodeState.READY)

    async def change_leader(self, pause_s: float = 0) -> None:
        """Kill the manager's daemon. The next one knows only what was stored."""
        machine = self.simulation.leader
        machine.kill_daemon()
        await asyncio.sleep(pause_s)
        await machine.start()
        await self.simulation.until(self.simulation.find_leader)

    async def _wait_for_state(self, name: str, state: NodeState) -> None:
        node_id = self.simulation[name].node_id
        await self.simulation.until(lambda: self.node(node_id).status.state is state)


@pytest.fixture
async def cluster() -> AsyncIterator[DeploymentDriver]:
    async with simulated_cluster() as simulation:
        yield DeploymentDriver(simulation)
