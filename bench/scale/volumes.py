"""Measures whether the work for local volumes grows with their number, for `bench.scale`.

One node has all volumes. Its real reports reach the real leader's side as encoded messages. Only
the disk is left out: a mark is stored at once.
"""

import asyncio
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from bench.scale.cluster import Cost, Counter, Meter, Sim, assigned, node, nodes, spec, template
from bench.scale.scheduling import Row
from common.model.mounts import Mount
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec
from common.model.volume import VolumeRecord
from common.protocol.dispatcher import decode_from_agent, encode
from common.protocol.local_volumes import (
    ReportedVolume,
    VolumeReply,
    VolumeRequest,
    VolumesChanged,
)
from manager import leader_loops
from manager.dispatcher.requests.pending import PendingRequests
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.dispatcher.volume_reports import VolumeReports
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from worker.volumes.change_reports import VolumeReportFeed

FEW = 100  # number of volumes with which the costs are compared
ROUNDS = 100
NODES = 3
_NODE = node(0).id


class _Cluster:
    """A leader, and the session of the node with the volumes."""

    def __init__(self, count: int) -> None:
        self.sim = Sim()
        self.feed = VolumeReportFeed()
        self.feed.record_change(
            {name: ReportedVolume(name=name) for name in map(_name, range(count))}
        )
        self._table = PendingRequests(self._mark)
        self._asks = VolumeRequests(self.sim.ids, self._table)
        self.reports = VolumeReports(self.sim.store, self._asks)
        self._placed = Counter(self.sim.store, assigned)
        self._marked = asyncio.Event()

    def _mark(self, node_id: str, request: object) -> bool:
        assert isinstance(request, VolumeRequest)
        for name, mark in request.marks.items():
            self.feed.record_change({name: ReportedVolume(name=name, mark=mark)})
        self._marked.set()
        self._table.on_reply(node_id, VolumeReply(request_id=request.request_id, is_done=True))
        return True

    async def relay(self) -> None:
        while True:
            message = decode_from_agent(
                encode(VolumesChanged(report=await self.feed.next_report()))
            )
            assert isinstance(message, VolumesChanged)
            self.reports.on_report(_NODE, message.report)

    async def report(self, number: int) -> None:
        """Create a volume on the node, and wait until the leader has stored it."""
        name = f"new-{number}"
        self.feed.record_change({name: ReportedVolume(name=name)})
        await self._until(lambda: self.sim.store.view().get(VolumeRecord, name) is not None)

    async def place(self, number: int) -> None:
        """Create a service with one of the volumes. Wait for its task's node, and for the mark."""
        self._marked.clear()
        await self._create(_spec(f"db{number}", _name(number)))
        await self._marked.wait()

    async def place_by_slot(self, number: int) -> None:
        """Create a service whose volume's name is a template, and wait for its task's node."""
        await self._create(_spec(f"queue{number}", f"part-{number}-{{{{.Task.Slot}}}}"))

    async def _create(self, wanted: ServiceSpec) -> None:
        before = self._placed.count()
        await self.sim.services.create(wanted)
        await self._until(lambda: self._placed.count() > before)

    async def _until(self, is_done: Callable[[], bool]) -> None:
        with self.sim.store.watch() as watcher:
            while not is_done():
                await watcher.next()


def _name(number: int) -> str:
    return f"volume-{number:053}"


def _spec(name: str, volume: str) -> ServiceSpec:
    container = ContainerSpec(image="db:1", mounts=(Mount(source=volume, target="/data"),))
    return spec(name, 1, replace(template(), container_spec=container))


async def _costs(count: int) -> dict[str, Cost]:
    cluster = _Cluster(count)
    sim = cluster.sim
    await sim.put_all(nodes(NODES))
    steps: dict[str, Callable[[int], Awaitable[None]]] = {
        "report a new volume": cluster.report,
        "place a task": cluster.place,
        "place, with a template": cluster.place_by_slot,
    }
    costs = {}
    with cluster.feed.subscribe() as hello:
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            loops = [*sim.loops(), VolumeHomeReconciler()]
            running = [
                group.create_task(leader_loops.run_leader_loops(sim.store, loops, sim.clock)),
                group.create_task(cluster.reports.run()),
                group.create_task(cluster.relay()),
            ]
            for what in ("first hello", "later hello"):
                meter = Meter()
                await cluster.reports.on_node_connected(_NODE, hello)
                await asyncio.sleep(2)  # the leader checks the marks meanwhile
                costs[what] = meter.read()
            for what, step in steps.items():
                meter = Meter()
                for number in range(ROUNDS):
                    await step(number)
                costs[what] = meter.read()
            for task in running:
                task.cancel()
    return costs


async def changes(case: str, count: int) -> list[Row]:
    """Measure single changes among `count` volumes, and compare the CPU time with that for FEW."""
    few, many = await _costs(FEW), await _costs(count)
    return [
        Row(
            case,
            what,
            replace(cost, wall_s=cost.cpu_s),  # the rest of the time is spent waiting
            count if "hello" in what else ROUNDS,
            f"{cost.cpu_s / few[what].cpu_s:.1f} x the CPU time with {FEW} volumes",
        )
        for what, cost in many.items()
    ]
