"""Plays the disks of nodes, and notes each task that starts without its newest files."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import race
from common.errors import Conflict, Unavailable
from common.ids import IdGenerator
from common.model.mounts import Mount
from common.model.node import EngineDescription, Node, NodeState
from common.model.service import ReplicatedService, Service, ServiceMode
from common.model.task import ContainerSpec, Task, TaskState
from common.model.task_template import build_template_context, expand
from common.protocol import local_volumes as actions
from common.protocol.local_volumes import (
    LocalVolume,
    ReportedVolume,
    VolumeCopyMetadata,
    VolumeReply,
    VolumeReport,
    VolumeRequest,
)
from common.version import VERSION
from manager.api.volume_homes import VolumeHomes
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.backups.restore.request import RestoreRequest
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.service_problems import service_problems
from manager.dispatcher.volume_reports import VolumeReports
from manager.dry_run.planner import Planner
from manager.volume_operations.volume_moves import VolumeMoves
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.orchestrator.conftest import World

NODES = ("n1", "n2", "n3")


class Disks:
    """Nodes with volumes. The content of a volume is the number of the last start with it."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.on: dict[str, dict[str, int]] = {node: {} for node in NODES}
        self.marks: dict[str, dict[str, VolumeCopyMetadata]] = {node: {} for node in NODES}
        self.mounted: dict[str, set[str]] = {node: set() for node in NODES}
        self.newest: dict[str, int] = {}  # volume -> the content that its next task has to find
        self.found: dict[str, int | None] = {}  # volume -> the content that its last task found
        self.stale: list[str] = []  # starts with empty or older files
        self.report_s = 0.01  # how long the leader has to wait for a node's inventory
        self.refuses: Callable[[VolumeRequest], bool] = lambda _: False
        self._copies: dict[str, int] = {}
        self._known: dict[str, set[str]] = {}
        self._started: set[str] = set()
        self._numbers = itertools.count(1)
        self._changed = asyncio.Event()
        self._deposed = asyncio.Event()
        ids, store = IdGenerator(random.Random(9)), world.store
        asks: Any = self
        planner = Planner(store, LoopClock())
        self.moves = VolumeMoves(
            store=store,
            asks=asks,
            listener_of=lambda _: "192.0.2.1:1",
            planner=planner,
            clock=LoopClock(),
            ids=ids,
        )
        self.restores = RestoreCoordinator(
            store=store, repository=Mock(), moves=self.moves, clock=LoopClock(), ids=ids
        )
        self.reports = VolumeReports(store, asks)
        self.homes = VolumeHomes(store)

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._lead())
            group.create_task(self.reports.run())
            group.create_task(self._report())
            async for event in self.world.store.events(frozenset({Task})):
                task = event.object
                if task.status.state is TaskState.RUNNING and task.id not in self._started:
                    self._started.add(task.id)
                    self._start(task)

    async def _lead(self) -> None:
        while True:
            self._deposed.clear()
            async with race(self.moves.run(), self._deposed.wait()) as (term, _):
                pass
            if not term.cancelled():
                term.result()

    async def change_leader(self) -> None:
        """End all work on moves and restores at once, and start it from what is stored."""
        self._deposed.set()
        await self.rest()

    async def start_again(self) -> None:
        """Let the loops read the store anew, and the nodes that are up connect again."""
        await self.world.leader.kill()
        self.world.leader.start()
        for node in self.world.store.view().find(Node):
            if node.status.state is not NodeState.DOWN:
                await self.connect(node.id)
        await self.rest()

    def _start(self, task: Task) -> None:
        disk, node = self.on[task.node_id], self.world.store.view().get(Node, task.node_id)
        for mount in task.spec.container_spec.mounts:
            name = expand(mount.source, build_template_context(task, node.description))
            if mount.type == "volume" and name and not mount.read_only:
                if disk.get(name) != self.newest.get(name):
                    self.stale.append(f"{name} on {task.node_id}")
                self.found[name] = disk.get(name)
                disk[name] = self.newest[name] = next(self._numbers)
        self._changed.set()

    def report(self, node: str) -> VolumeReport:
        marks, mounted = self.marks[node], sorted(self.mounted[node])
        for gone in marks.keys() - self.on[node].keys():
            del marks[gone]
        plain = (ReportedVolume(name=name, mark=marks.get(name)) for name in self.on[node])
        return VolumeReport(
            volumes=(*plain, *(ReportedVolume(name=n, is_plain=False) for n in mounted))
        )

    async def connect(self, node: str) -> None:
        self._known[node] = set(self.on[node])
        await self.reports.on_node_connected(node, self.report(node))

    async def _report(self) -> None:
        for node in NODES:
            await self.connect(node)
        while True:
            self._changed.clear()
            found = {node: self.report(node) for node in NODES}
            await asyncio.sleep(self.report_s)
            for node, report in found.items():
                names = {one.name for one in report.volumes}
                removed, self._known[node] = self._known[node] - names, names
                self.reports.on_report(node, replace(report, removed=tuple(sorted(removed))))
            await self._changed.wait()

    def _rename(self, node: str, name: str, new_name: str) -> None:
        self.on[node][new_name] = self.on[node].pop(name)
        if name in self.marks[node]:
            self.marks[node][new_name] = self.marks[node].pop(name)

    async def request(
        self, node_id: str, request: VolumeRequest, progress: Any = None
    ) -> VolumeReply:
        node = self.world.store.view().get(Node, node_id)
        if node is None or node.status.state is NodeState.DOWN:
            raise Unavailable(f"node {node_id} is not connected")
        if self.refuses(request):
            raise Conflict("the disk is broken")
        disk, name = self.on[node_id], request.name
        match request.action:
            case actions.FETCH:
                self._copies[request.move_id] = self.on[request.peer][name]
                await asyncio.sleep(3)
            case actions.PLACE:
                disk[name] = self._copies[request.move_id]
            case actions.SET_ASIDE:
                self._rename(node_id, name, request.new_name)
            case actions.MARK:
                self.marks[node_id] |= request.marks
            case actions.SWAP if request.new_name in disk:
                if name in disk:
                    self._rename(node_id, name, request.old_name)
                self._rename(node_id, request.new_name, name)
                self.newest[name] = disk[name]
        self._changed.set()
        found = tuple(LocalVolume(name=one, size=1) for one in disk if name in ("", one))
        return VolumeReply(request_id="", volumes=found, free_bytes=10**9)

    # What users do. Each step lasts until the cluster is at rest.

    async def rest(self) -> None:
        await asyncio.sleep(30)

    async def create(self, name: str = "db", *sources: str, **more: Any) -> Service:
        mounts = [Mount(source=s, target=f"/{n}") for n, s in enumerate(sources or ["data"])]
        container = ContainerSpec(image="db:1", args=(name,), mounts=tuple(mounts))
        made = await self.world.create(name, container_spec=container, **more)
        await self.rest()
        return made

    async def update(self, service: Service, **changes: Any) -> None:
        if "replicas" in changes:
            replicas = ReplicatedService(replicas=changes.pop("replicas"))
            changes["mode"] = ServiceMode(replicated=replicas)
        if "constraints" in changes:
            placement = build.task_spec(constraints=changes.pop("constraints")).placement
            changes["task"] = {"placement": placement}
        await self.world.update(service, **(changes or {"image": f"db:{next(self._numbers)}"}))
        await self.rest()

    async def remove(self, service: Service) -> None:
        await self.world.services.remove(service.id)
        await self.rest()

    async def node(self, id: str, **changes: Any) -> None:
        if changes.get("state") is NodeState.DOWN:
            self.reports.on_node_disconnected(id)
        elif changes.get("state") is NodeState.READY:
            await self.connect(id)
        await self.world.node(id, **changes)
        await self.rest()

    async def put_files(self, node: str, name: str = "data") -> None:
        self.on[node][name] = self.newest[name] = next(self._numbers)
        self._changed.set()
        await self.rest()

    async def mount(self, node: str, name: str = "data") -> None:
        self.mounted[node].add(name)
        self._changed.set()
        await self.rest()

    async def delete(self, node: str, name: str = "data") -> None:
        if self.on[node].pop(name) == self.newest.get(name):
            del self.newest[name]
        self._changed.set()
        await self.rest()

    async def move(self, volume: str, to: str) -> list[str]:
        steps = self.moves.execute(await self.moves.prepare(volume, to))
        return await self._said(steps)

    async def restore(self, to: str = "", name: str = "db") -> list[str]:
        asked = RestoreRequest(name=name, to=to, prefers_job=True, stopped_nodes=NODES)
        return await self._said(await self.restores.restore(asked))

    async def _said(self, steps: Any) -> list[str]:
        said = [text async for step in steps if (text := step.error or step.step)]
        await self.rest()
        return said

    def where(self, service: Service) -> list[str]:
        """Return the nodes of the running tasks, in the order of their slots."""
        tasks = sorted(self.world.tasks(service.id), key=lambda task: task.slot)
        return [
            task.node_id
            for task in tasks
            if task.status.state is TaskState.RUNNING and task.desired_state.to_run
        ]

    def why(self, service: Service) -> str:
        found = service_problems(ClusterSnapshot(self.world.store.view(), LoopClock().now()))
        return "\n".join(f"{p.text} | {p.remedy}" for p in found if p.id == service.id)


def other(*nodes: str) -> str:
    return next(node for node in NODES if node not in nodes)


@pytest.fixture
async def disks(full_world: World) -> AsyncIterator[Disks]:
    """Start a new cluster, in which tasks wait for their homes."""
    engine = EngineDescription(engine_version=VERSION)
    for node in full_world.store.view().find(Node):
        await full_world.put(replace(node, description=replace(node.description, engine=engine)))
    await full_world.put(build.cluster(waits_for_homes=True))
    disks = Disks(full_world)
    running = asyncio.get_running_loop().create_task(disks.run())
    await disks.rest()
    yield disks
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
