"""Creates a cluster for the orchestrators' tests, with fake agents, in virtual time."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.base import Object
from common.model.node import Availability, Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.api.services import Services
from manager.dispatcher.status_updates import with_run_time
from manager.leader_loops import run_leader_loops
from manager.orchestrator.reconcile_state import node_is_drained
from manager.store.store import Store, View
from tests.support import build
from tests.support.fakes.fake_agents import FakeAgents, Leader, image_of, running, until
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.simulation.product_leader import manager_components


class ProductLeader(Leader):
    """Runs all the loops that the product's leader has."""

    def __init__(self, store: Store, rng: random.Random) -> None:
        super().__init__(store, IdGenerator(rng))
        self._components = manager_components(store, rng)

    async def _run(self) -> None:
        loops = self._components.create_leader_components().loops
        await run_leader_loops(self._store, loops, self.clock)

    async def kill(self) -> None:
        """End the term. Raise the error of a loop that has failed."""
        await super().kill()
        if self._runner is not None and not self._runner.cancelled():
            self._runner.result()


class World:
    """A store with its loops and fake agents, and methods to change services and nodes."""

    def __init__(self, store: Store) -> None:
        ids = IdGenerator(random.Random(1))
        self.store = store
        self.agents = FakeAgents(store)
        self.leader = Leader(store, ids)
        self.services = Services(store, ids, LoopClock())

    @property
    def now(self) -> float:
        return asyncio.get_running_loop().time()

    async def put(self, *objects: Object) -> None:
        await self.store.update(lambda tx: [tx.put(object) for object in objects])

    async def crash(self, task: Task) -> None:
        """Store the failure of the running `task`, as the dispatcher does."""
        now = self.leader.clock.now()
        ended = replace(task.status, state=TaskState.FAILED, timestamp=now)
        await self.put(replace(task, status=with_run_time(task, ended, now)))

    def tasks(self, service_id: str = "") -> list[Task]:
        view = self.store.view()
        return view.find(Task, service_id=service_id) if service_id else view.find(Task)

    async def create(self, name: str = "web", **settings: Any) -> Service:
        service = await self.services.create(build.service(name, **settings).spec)
        return service

    async def update(self, service: Service, **changes: Any) -> Service:
        """Change the spec of a service. `image` and `task` change its task template."""
        current = self.services.get(service.id)
        template = current.spec.task_template
        if (image := changes.pop("image", "")) and template.container_spec is not None:
            template = replace(
                template, container_spec=replace(template.container_spec, image=image)
            )
        template = replace(template, **changes.pop("task", {}))
        spec = replace(current.spec, task_template=template, **changes)
        return await self.services.update(service.id, current.version.index, spec)

    async def all_running(self, service: Service, count: int, image: str = "") -> View:
        """Wait until exactly `count` tasks of `service` run, and none of them on a drained node."""

        def done(view: View) -> bool:
            tasks = view.find(Task, service_id=service.id)
            stays = [
                task for task in running(tasks) if not node_is_drained(view.get(Node, task.node_id))
            ]
            return len(running(tasks, image)) == len(stays) == count == len(running(tasks))

        return await until(self.store, done, f"{count} tasks of {image or service.id} run")

    async def state(self, service: Service, state: str) -> Service:
        """Wait until the update of a service has this state, and return the service."""

        def done(view: View) -> bool:
            found = view.get(Service, service.id)
            return bool(found and found.update_status and found.update_status.state == state)

        view = await until(self.store, done, f"update {state}")
        found = view.get(Service, service.id)
        assert found is not None
        return found

    async def node(
        self,
        id: str,
        *,
        state: NodeState | None = None,
        availability: Availability | None = None,
        labels: dict[str, str] | None = None,
    ) -> None:
        """Change the state, the availability or the labels of a node."""
        node = self.store.view().get(Node, id)
        assert node is not None
        if state is not None:
            since = LoopClock().now() if state is NodeState.DOWN else None
            node = replace(node, status=replace(node.status, state=state, down_since=since))
        spec = node.spec
        if availability is not None:
            spec = replace(spec, availability=availability)
        if labels is not None:
            spec = replace(spec, labels=labels)
        await self.put(replace(node, spec=spec))

    def images(self, service: Service) -> list[str]:
        """Return the images of the running tasks, in the order of their slots."""
        tasks = sorted(running(self.tasks(service.id)), key=lambda task: task.slot)
        return [image_of(task) for task in tasks]


@pytest.fixture
async def world() -> AsyncIterator[World]:
    """Start three ready nodes with orchestrators and fake agents."""
    store = memory_store(delay_s=0.005)
    world = World(store)
    await world.put(build.cluster(), *(build.node(f"n{number}") for number in (1, 2, 3)))
    agents = asyncio.get_running_loop().create_task(world.agents.run())
    world.leader.start()
    try:
        yield world
    finally:
        await world.leader.kill()
        agents.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await agents
        await store.close()


@pytest.fixture
async def full_world() -> AsyncIterator[World]:
    """Start a cluster like `world`, whose leader has all the loops of the product."""
    store = memory_store(delay_s=0.005)
    world = World(store)
    world.agents.full = True
    world.leader = ProductLeader(store, random.Random(2))
    nodes = (build.node(f"n{i}", index=i) for i in (1, 2, 3))
    await world.put(build.cluster(), *nodes)
    agents = asyncio.get_running_loop().create_task(world.agents.run())
    world.leader.start()
    yield world
    await world.leader.kill()
    agents.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await agents
    await store.close()
