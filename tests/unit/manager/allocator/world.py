"""Runs the allocator on a store."""

from typing import Any

from msgspec.structs import replace

from common.model.base import Object
from common.model.network import Network
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.allocator.allocator import Allocator
from manager.store.store import Store
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


class World:
    """A store with an allocator. `put` writes an object, and lets the allocator finish."""

    def __init__(self) -> None:
        self.store: Store = memory_store()
        self.loops = Loops(self.store, Allocator())

    def new_leader(self) -> None:
        self.loops = Loops(self.store, Allocator())

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(object) for object in objects])
        await self.loops.settle()

    async def delete(self, *objects: Object) -> None:
        def write(tx: Any) -> None:
            for object in objects:
                tx.delete(type(object), object.id)

        await self.store.update(write)
        await self.loops.settle()

    async def end(self, task: Task, state: TaskState = TaskState.SHUTDOWN) -> None:
        found = self.task(task.id)
        await self.put(replace(found, status=replace(found.status, state=state)))

    def task(self, id: str) -> Task:
        found = self.store.view().get(Task, id)
        assert found is not None
        return found

    def service(self, id: str) -> Service:
        found = self.store.view().get(Service, id)
        assert found is not None
        return found

    def network(self, id: str) -> Network:
        found = self.store.view().get(Network, id)
        assert found is not None
        return found
