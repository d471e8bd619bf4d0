"""Simulates services with local volumes, under random changes and failures.

Two rules must hold whenever a container starts: no other container runs with one of its volumes,
and its node has the newest files of each. No user here asks for anything else.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.mounts import Mount
from common.model.service import ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import SECOND, ContainerSpec, RestartPolicy, Task, TaskSpec
from common.protocol.local_volumes import (
    MARK,
    ReportedVolume,
    VolumeCopyMetadata,
    VolumeReply,
    VolumeReport,
    VolumeRequest,
    VolumesChanged,
)
from manager.control.loop import Loop
from manager.orchestrator.volume_home_reconciler import VolumeHomeReconciler
from tests.support import build
from tests.support.fakes.fake_engine import named_volumes
from tests.support.simulation import cluster_chaos
from tests.support.simulation.agents_world import Machine
from tests.support.simulation.cluster_chaos import ClusterWorld, Workload, live

SHARDS = ("shard-{{.Task.Slot}}",)
# The volumes of each service. A service may come back under another name.
KINDS = (("data",), ("tables", "wal"), SHARDS)


class Disk:
    """The volumes of a machine, with the methods by which its agent reports them."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._names: set[str] = set()
        self._marks: dict[str, VolumeCopyMetadata] = {}
        self._reported = VolumeReport()
        self.versions = Counter[str]()  # volume -> how many processes have written these files

    def _report(self) -> VolumeReport:
        self._names = self._names.union(self.versions, *self._machine.engine.mounted.values())
        volumes = (
            ReportedVolume(name=name, mark=self._marks.get(name)) for name in sorted(self._names)
        )
        return VolumeReport(volumes=tuple(volumes))

    def report_session(self) -> contextlib.nullcontext[VolumeReport]:
        self._reported = self._report()
        return contextlib.nullcontext(self._reported)

    async def report_changes(self, send: Callable[[VolumesChanged], Awaitable[None]]) -> None:
        while True:
            await asyncio.sleep(1)
            report = self._report()
            if report != self._reported:
                self._reported = report
                await send(VolumesChanged(report=report))

    async def serve(
        self, request: VolumeRequest, send: Callable[[VolumeReply], Awaitable[None]]
    ) -> None:
        assert request.action == MARK
        self._marks |= request.marks
        await send(VolumeReply(request_id=request.request_id, is_done=True))


class DataWorld(ClusterWorld):
    """A cluster whose machines have disks, and whose containers take their time to stop."""

    def __init__(self, directory: Path, seed: int) -> None:
        super().__init__(directory, seed, nodes=3)
        self.orphan_s = 15
        self._newest = Counter[str]()
        for machine in self.machines:
            machine.local_volumes = Disk(machine)
            machine.engine.stop_s = 3
            machine.engine.on_start = partial(self._starts, machine)

    def cluster(self) -> Cluster:
        return build.cluster(waits_for_homes=True)

    def _loops(self) -> list[Loop]:
        return [*super()._loops(), VolumeHomeReconciler()]

    def _starts(self, machine: Machine, task: Task) -> None:
        versions = machine.local_volumes.versions
        for name in sorted(named_volumes(task)):
            where = f"{task.name} starts on {machine.id}"
            for other, id, _ in live(self):
                if name in other.engine.mounted[id]:
                    self.broken.append(f"{where} as a second writer of {name}, beside {id}")
            if versions[name] != self._newest[name]:
                self.broken.append(f"{where} with empty or older files in {name}")
            self._newest[name] += 1
            versions[name] = self._newest[name]


class DataWorkload(Workload):
    """Creates, changes and removes services with volumes at random."""

    async def _create(self) -> None:
        volumes = self.rng.choice(KINDS)
        if self._with(volumes) is not None:
            return
        spec = build.service(
            f"{volumes[0][:4]}{self.rng.randint(1, 2)}",
            replicas=2 if volumes is SHARDS else 1,
            task=self._template(volumes),
            update=UpdateConfig(parallelism=1, monitor=SECOND // 2, failure_action="continue"),
        ).spec
        await self.world.services.create(spec)

    def _template(self, volumes: tuple[str, ...]) -> TaskSpec:
        mounts = tuple(Mount(source=name, target=f"/{n}") for n, name in enumerate(volumes))
        template = build.task_spec(
            networks=self.rng.choice([["net"], []]),
            restart=RestartPolicy(delay=self.rng.choice([0, SECOND])),
        )
        image = f"db:{self.rng.randint(1, 1000)}"
        return replace(template, container_spec=ContainerSpec(image=image, mounts=mounts))

    def _with(self, volumes: tuple[str, ...]) -> Service | None:
        services = self.world.store.view().find(Service)
        return next((s for s in services if not s.pending_delete and _volumes(s) == volumes), None)

    async def _update(self) -> None:
        if (service := self._any()) is not None:
            spec = replace(service.spec, task_template=self._template(_volumes(service)))
            await self.world.services.update(service.id, service.version.index, spec)

    async def _scale(self) -> None:
        if (service := self._any()) is not None:
            replicas = self.rng.choice([0, 1, 2, 3] if _volumes(service) == SHARDS else [0, 1, 1])
            mode = ServiceMode(replicated=ReplicatedService(replicas=replicas))
            spec = replace(service.spec, mode=mode)
            await self.world.services.update(service.id, service.version.index, spec)

    async def _remove(self) -> None:
        """Remove a service, and create it again at once, as `stack rm` and `deploy` do."""
        if (service := self._any()) is not None:
            await self.world.services.remove(service.id)
            name = f"{service.spec.name[:-1]}{self.rng.randint(1, 2)}"
            await self.world.services.create(replace(service.spec, name=name))

    async def _promote(self) -> None:
        await self._remove()  # roles mean nothing to volumes

    async def _fault(self) -> None:
        """Also cut a machine's power, and let users work while a machine is away."""
        machine = self.rng.choice(self.world.machines)
        match self.rng.choice(["usual", "away", "away", "power"]):
            case "usual":
                await super()._fault()
            case "away":
                machine.silence(True)
                await self._meanwhile()
                machine.silence(False)
            case "power":
                await machine.stop()
                machine.engine.reboot()
                await self._meanwhile()
                machine.boot_id = self.world.ids.new()
                machine.start()

    async def _meanwhile(self) -> None:
        await asyncio.sleep(self.rng.choice([1, 3, 5, 20]))
        await self.rng.choice([self._update, self._scale, self._remove, self._node])()


def _volumes(service: Service) -> tuple[str, ...]:
    container = service.spec.task_template.container_spec
    assert container is not None
    return tuple(mount.source for mount in container.mounts)


async def run(directory: Path, seed: int, steps: int) -> list[str]:
    """Run one simulation, and return the rules that the cluster broke during it or in the end."""
    return await cluster_chaos.play(DataWorkload(DataWorld(directory, seed)), steps)
