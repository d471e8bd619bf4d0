"""Runs the scheduler on a store."""

import asyncio
import datetime as dt
from collections import Counter
from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from common.model.base import Object
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.deployments.compose_rules import ComposeRules
from manager.scheduler.scheduler import Scheduler
from manager.store.store import Tx
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


class World:
    """A store with a scheduler. `put` writes objects, and lets the scheduler finish."""

    def __init__(self) -> None:
        self.store = memory_store()
        self.silent: set[str] = set()  # ids of nodes
        self.new_leader()

    def new_leader(self) -> None:
        scheduler = Scheduler(stacks=ComposeRules(), silent_nodes=lambda: self.silent)
        self.loops = Loops(self.store, scheduler)

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(object) for object in objects])
        await self.loops.settle()

    async def delete(self, *objects: Object) -> None:
        def write(tx: Tx) -> None:
            for object in objects:
                tx.delete(type(object), object.id)

        await self.store.update(write)
        await self.loops.settle()

    async def run(self, service: Service, slots: Iterable[int] = (1,), **more: Any) -> None:
        """Create tasks in the state in which the allocator leaves them."""
        more.setdefault("state", TaskState.PENDING)
        await self.put(*(build.task(service, slot=slot, **more) for slot in slots))

    async def end(self, id: str, state: TaskState = TaskState.FAILED) -> None:
        task = self.task(id)
        await self.put(replace(task, status=replace(task.status, state=state)))
        if task.desired_state is TaskState.RUNNING:  # the orchestrator answers, with no replacement
            await self.put(replace(self.task(id), desired_state=TaskState.SHUTDOWN))

    async def pass_time(self, time: dt.timedelta) -> None:
        await asyncio.sleep(time.total_seconds())
        await self.loops.settle()

    def task(self, id: str) -> Task:
        found = self.store.view().get(Task, id)
        assert found is not None
        return found

    def where(self, service: Service, slot: int = 1) -> str:
        """Return the node of a task, or "" if it has none."""
        return self.task(f"task-{service.spec.name}-{slot}").node_id

    def why(self, service: Service, slot: int = 1) -> str:
        """Return the reason why a task waits."""
        return self.task(f"task-{service.spec.name}-{slot}").status.err

    def spread(self, service: Service) -> dict[str, int]:
        """Return the number of running tasks of a service by node."""
        tasks = self.store.view().find(Task, service_id=service.id)
        return dict(
            Counter(
                task.node_id
                for task in tasks
                if task.node_id and task.status.state <= TaskState.RUNNING
            )
        )


def nodes(count: int, **more: Any) -> list[Node]:
    return [build.node(f"n{number}", **more) for number in range(1, count + 1)]
