"""A cluster for the real command line: the real API and loops, with nodes that obey at once."""

import asyncio
import datetime as dt
import json
import random
import shlex
from collections.abc import Callable
from typing import Any

from click.testing import CliRunner, Result
from msgspec.structs import replace

from cli.main import shoal
from common.ids import IdGenerator
from common.model.base import Object
from common.model.node import Node, NodeState
from common.model.task import Task, TaskState, TaskStatus
from manager.allocator.allocator import Allocator
from manager.deployments.compose_rules import ComposeRules
from manager.orchestrator.constraint_enforcer import ConstraintEnforcer
from manager.orchestrator.cron_jobs import CronJobs
from manager.orchestrator.orchestrator import Orchestrator
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from manager.scheduler.scheduler import Scheduler
from manager.store.store import Tx
from tests.support import build
from tests.support.api_daemon import manager_on
from tests.support.fakes.memory_proposer import START, memory_store
from tests.support.simulation.loops import Loops

REST = dt.timedelta(seconds=40)  # the time that passes after each change


class Cluster:
    """The nodes m1, m2 and m3. `outcome` returns the status that a task gets instead of running."""

    def __init__(self, daemon: Any, address: str) -> None:
        self._daemon, self._address = daemon, address
        self.now = START

    async def begin(self) -> None:
        """Replace the cluster by a new one, whose objects get the same ids each time."""
        self.now, self.store, ids = START, memory_store(), IdGenerator(random.Random(1))
        self._daemon.manager = manager_on(self.store, ids)
        self.timeline = self._daemon.manager.history.timeline
        self.outcome: Callable[[Task], TaskStatus | None] = lambda task: None
        self.stops = True
        loops = (
            Orchestrator(ids),
            ConstraintEnforcer(),
            VolumeHomeReconciler(),
            Allocator(),
            Scheduler(stacks=ComposeRules()),
        )
        self._loops = Loops(self.store, CronJobs(), *loops)
        nodes = (build.node(f"m{number}", index=number) for number in (1, 2, 3))
        await self.put(build.cluster(waits_for_homes=True), *nodes)

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(item) for item in objects])
        await self._rest()

    async def describe(self, name: str, **description: Any) -> None:
        node = self.store.view().get(Node, name)
        await self.put(replace(node, description=replace(node.description, **description)))

    async def power(self, name: str, *, on: bool) -> None:
        node = self.store.view().get(Node, name)
        state, since = (NodeState.READY, None) if on else (NodeState.DOWN, self.now)
        await self.put(replace(node, status=replace(node.status, state=state, down_since=since)))

    async def attempt(self, line: str) -> Result:
        words = shlex.split(line)
        if words[:2] in (["service", "create"], ["service", "update"]):
            words[2:2] = ["--detach", "--no-resolve-image"]
        elif words[:2] == ["service", "rollback"]:
            words[2:2] = ["--detach"]
        invoke = asyncio.to_thread(CliRunner().invoke, shoal, ["-H", self._address, *words])  # noqa: TID251
        async with asyncio.TaskGroup() as group:
            running = group.create_task(invoke)
            while not running.done():  # some commands wait for the loops
                await asyncio.wait([running], timeout=0.05)
                await self._loops.settle()
        return running.result()

    async def run(self, *lines: str) -> Result:
        """Run `shoal` with each of `lines`, and let the cluster come to rest after each."""
        for line in lines:
            result = await self.attempt(line)
            assert result.exit_code == 0, (line, result.output, result.exception)
            await self._rest()
        return result

    async def problems(self, name: str = "") -> list[dict[str, Any]]:
        result = await self.attempt(f"why --format json {name}")
        assert result.exit_code == 0, (result.output, result.exception)
        return [json.loads(line) for line in result.stdout.splitlines()]

    async def wait(self, seconds: float) -> None:
        """Let exactly so much time pass."""
        end = self.now + dt.timedelta(seconds=seconds)
        await self._rest(end - self.now)
        self.now = end

    async def _rest(self, time: dt.timedelta = REST) -> None:
        end = self.now + time
        while True:
            await self._loops.settle()
            if await self.store.update(self._report):
                continue
            due = min((loop.wake_at for loop in self._loops.loops if loop.wake_at), default=end)
            if due >= end:
                return
            self.now = due

    def _report(self, tx: Tx) -> bool:
        for task in tx.find(Task):
            node = tx.get(Node, task.node_id)
            if not task.status.state.on_node or not node or node.status.state is NodeState.DOWN:
                continue
            status = TaskStatus(state=max(task.status.state, task.desired_state))
            if not task.desired_state.to_run:
                status = (
                    replace(task.status, state=TaskState.SHUTDOWN) if self.stops else task.status
                )
            elif task.desired_state > TaskState.READY and task.status.state < TaskState.RUNNING:
                status = self.outcome(task) or status
            elif task.status.state is TaskState.RUNNING:
                status = task.status  # the task of a job hangs
            if status.state is not task.status.state:
                tx.put(replace(task, status=replace(status, timestamp=self.now)))
        return bool(tx.events)
