"""Simulates a cluster in which volumes can be moved."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Unavailable
from common.ids import IdGenerator
from common.model.mounts import Mount
from common.model.node import EngineDescription, Node
from common.model.service import Service
from common.model.task import ContainerSpec, Task, TaskState
from common.protocol.local_volumes import (
    FETCH,
    LIST,
    PLACE,
    REMOVE,
    SET_ASIDE,
    SWAP,
    LocalVolume,
    VolumeReply,
    VolumeRequest,
)
from common.release_versions import FLOOR
from manager.dry_run.planner import Planner
from manager.store.store import View
from manager.volume_operations.volume_moves import VolumeMoves
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World

CURRENT = EngineDescription(engine_version=FLOOR)


class Volumes:
    """The volumes of all nodes. It answers the leader's requests about them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.on: dict[str, dict[str, LocalVolume]] = {"n1": {}, "n2": {}, "n3": {}}
        self.free_bytes = 10**9
        self.is_slow = False  # measuring takes longer than nodes usually wait
        self.fails: dict[str, str] = {}  # action -> reason why nodes refuse it
        self.away: set[str] = set()  # actions after which the node is lost, so that no answer comes
        self.when: dict[str, Callable[[], object]] = {}  # action -> function to call before it
        self.asked: list[tuple[str, str]] = []
        self.copying = asyncio.Event()  # set when the copy has begun
        self.may_end = asyncio.Event()
        self.may_end.set()
        # for each request that changes a volume: the nodes on which tasks ran at that time
        self.ran: list[list[str]] = []

    def add(self, node: str, name: str = "data", **more: Any) -> None:
        self.on[node][name] = LocalVolume(name=name, **{"size": 1000} | more)

    async def request(
        self, node_id: str, request: VolumeRequest, progress: Callable[[VolumeReply], object]
    ) -> VolumeReply:
        if request.action != LIST:
            self.asked.append((node_id, request.action))
            self.ran.append(self.world_runs())
            await asyncio.sleep(0.001)
        if call := self.when.get(request.action):
            call()
        if reason := self.fails.get(request.action):
            raise Conflict(reason)
        volumes = self.on[node_id]
        match request.action:
            case action if action == FETCH:
                self.copying.set()
                progress(VolumeReply(request_id="", copied_bytes=500))
                await self.may_end.wait()
            case action if action == PLACE:
                self.add(node_id, request.name)
            case action if action == SET_ASIDE:
                volumes[request.new_name] = volumes.pop(request.name)
            case action if action == REMOVE:
                del volumes[request.name]
            case action if action == SWAP and request.new_name in volumes:
                if request.name in volumes:
                    volumes[request.old_name] = volumes.pop(request.name)
                volumes[request.name] = volumes.pop(request.new_name)
        if request.action in self.away:
            raise Unavailable("the connection to the node is lost")
        found = tuple(
            replace(v, name=name) for name, v in volumes.items() if request.name in ("", name)
        )
        if self.is_slow and not request.is_patient:
            found = tuple(replace(one, size=-1, allocated=0) for one in found)
        return VolumeReply(request_id="", volumes=found, free_bytes=self.free_bytes)

    def world_runs(self) -> list[str]:
        """Return the nodes on which tasks have started and not ended yet."""
        return sorted(t.node_id for t in self.world.tasks() if t.status.state.on_node)


class Moving:
    """A cluster in which volumes can be moved."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.volumes = Volumes(world)
        self.term = 0
        self._running: asyncio.Task[None] | None = None

    async def lead(self) -> None:
        """End the term of the present leader, and start another."""
        await self.end()
        self.term += 1
        ids = IdGenerator(random.Random(100 + self.term))
        planner = Planner(self.world.store, LoopClock())
        volumes: Any = self.volumes
        listener = "192.0.2.1:2377"
        self.moves = VolumeMoves(
            store=self.world.store,
            asks=volumes,
            listener_of=lambda _: listener,
            planner=planner,
            clock=LoopClock(),
            ids=ids,
        )
        self._running = asyncio.get_running_loop().create_task(self.moves.run())
        await asyncio.sleep(0)

    async def end(self) -> None:
        if self._running is not None:
            self._running.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._running

    async def service(self, name: str = "db", **more: Any) -> Service:
        """Create a service with the volume, and wait until it runs."""
        mount = Mount(type="volume", source="data", target="/data")
        container = ContainerSpec(image="db:1", mounts=(mount,))
        made = await self.world.create(name, container_spec=container, **more)
        await self.runs(made)
        return made

    async def runs(self, service: Service, node: str = "") -> None:
        def is_running(view: View) -> bool:
            found = view.get(Service, service.id)
            tasks = [t for t in view.find(Task, service_id=service.id) if t.desired_state.to_run]
            run = [t.status.state is TaskState.RUNNING for t in tasks]
            on = {task.node_id for task in tasks}
            at_rest = found is not None and found.volume_move is None
            return at_rest and bool(run) and all(run) and (not node or on == {node})

        await until(self.world.store, is_running, f"{service.spec.name} runs on {node}")

    async def move(self, to: str = "n3", source: str = "") -> list[str]:
        """Move the volume, and return the messages for the client."""
        prepared = await self.moves.prepare("data", to, source)
        return [item.error or item.step async for item in self.moves.execute(prepared)]


@pytest.fixture
async def moving(full_world: World) -> AsyncIterator[Moving]:
    moving = Moving(full_world)
    for node in full_world.store.view().find(Node):
        description = replace(node.description, engine=CURRENT)
        await full_world.put(replace(node, description=description))
    await moving.lead()
    yield moving
    await moving.end()


async def said_by(steps: Any) -> list[str]:
    return [text async for item in steps if (text := item.error or item.step)]
