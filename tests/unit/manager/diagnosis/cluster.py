"""Runs commands on the simulated cluster, lets it come to rest, and reads `shoal why`."""

import asyncio
import contextlib
import datetime as dt
import json
import shlex
from collections.abc import Callable
from typing import Any, Self

from msgspec.structs import replace

from common.model.base import Object
from common.model.node import Node, NodeState
from common.model.task import Task, TaskState
from manager.store.store import Store
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.command import Result
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.fakes.memory_proposer import LoopClock

REST_S = 40  # A crash loop, or an update that waits, gets this time after each change.
COMPLETES = Program(exits_after_s=0)


class Cluster:
    """The manager m1 and `workers`. `program` says what a task does instead of working well."""

    def __init__(self, *workers: str) -> None:
        self._workers = workers
        self._resources = contextlib.AsyncExitStack()

    async def __aenter__(self) -> Self:
        await self.begin()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._resources.aclose()

    async def begin(self) -> None:
        """Replace the cluster by a new one, whose objects get the same ids each time."""
        await self._resources.aclose()
        self.simulation = await self._resources.enter_async_context(simulated_cluster())
        self.simulation.on_start = self._choose_program
        self.program: Callable[[Task], Program | None] = lambda task: None
        self.registry = self.simulation.registry
        self.file = self.simulation.project / "compose.yaml"
        await self.add_workers(*self._workers)

    @property
    def store(self) -> Store:
        return self.simulation.manager.store

    @property
    def now(self) -> dt.datetime:
        return LoopClock().now()

    def node(self, name: str) -> Node:
        [node] = (node for node in self.store.view().all(Node) if node.description.hostname == name)
        return node

    def host_of(self, task: Task) -> str:
        node = self.store.view().get(Node, task.node_id)
        return node.description.hostname if node else ""

    async def add_workers(self, *names: str) -> None:
        for name in names:
            await self.simulation.add_machine(name)
            result = await self.simulation.join(name)
            assert result.exit_code == 0, result.output

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(item) for item in objects])
        await self.rest()

    async def describe(self, name: str, **fields: Any) -> None:
        """Change what the machine `name` says about itself."""

        def is_reported() -> bool:
            description = self.node(name).description
            return description == replace(description, **fields)

        self.simulation[name].description |= fields
        await self.simulation.until(is_reported)
        await self.rest()

    async def power(self, name: str, *, on: bool) -> None:
        if on:
            await self.simulation[name].start()
        else:
            self.simulation[name].power_off()
        state = NodeState.READY if on else NodeState.DOWN
        await self.simulation.until(lambda: self.node(name).status.state is state)
        if awaited_until := self.node(name).status.awaited_until:  # its tasks stay so long
            await self.wait((awaited_until - self.now).total_seconds())
        await self.rest()

    def ignore_stop_signals(self) -> None:
        for process in self.simulation.running():
            process.program = Program(stop_s=3600)

    async def attempt(self, line: str) -> Result:
        words = shlex.split(line)
        if words[:2] in (["service", "create"], ["service", "update"]):
            words[2:2] = ["--detach", "--no-resolve-image"]
        elif words[:2] == ["service", "rollback"]:
            words[2:2] = ["--detach"]
        return await self.simulation.attempt("", *words)

    async def run(self, *lines: str, rest_s: float = REST_S) -> Result:
        """Run `shoal` with each of `lines`, and let the cluster come to rest after each change."""
        for line in lines:
            version = self.store.version
            result = await self.attempt(line)
            assert result.exit_code == 0, (line, result.output)
            if self.store.version != version:
                await self.rest(rest_s)
        return result

    async def problems(self, name: str = "") -> list[dict[str, Any]]:
        """Leave out the warning that three nodes have only one manager."""
        result = await self.simulation.shoal(f"why --format json {name}")
        problems = map(json.loads, result.stdout.splitlines())
        lone_manager = ("managers", "warning")
        return [each for each in problems if (each["Name"], each["Severity"]) != lone_manager]

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def rest(self, most_s: float = REST_S) -> None:
        await self.simulation.settle(deadline_s=most_s)

    def _choose_program(self, process: Process) -> None:
        if task := self.store.view().get(Task, process.task_id):
            is_job = task.desired_state is TaskState.COMPLETE
            process.program = self.program(task) or (COMPLETES if is_job else process.program)
