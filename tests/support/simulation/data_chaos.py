"""Simulates services with local volumes, under random changes and failures.

Two rules must hold whenever a container starts: no other container runs with one of its volumes,
and its node has the newest files of each. No user here asks for anything else.
"""

import asyncio
import contextlib
from collections import Counter

import pytest
from msgspec.structs import replace

from common.errors import ShoalError
from common.model.mounts import Mount
from common.model.service import ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import SECOND, ContainerSpec, RestartPolicy, TaskSpec
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.simulation import cluster_chaos
from tests.support.simulation.cluster_chaos import Workload
from tests.support.simulation.overlay_cluster import (
    orphan_tasks_after,
    overlay_cluster,
)

SHARDS = ("shard-{{.Task.Slot}}",)
# The volumes of each service. A service may come back under another name.
KINDS = (("data",), ("tables", "wal"), SHARDS)


class DataWorkload(Workload):
    """Creates, changes and removes services with volumes at random."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        super().__init__(cluster)
        self._newest = Counter[str]()  # volume -> how many processes have written to it

    def _on_start(self, process: Process) -> None:
        process.program = Program(stop_s=3)
        for mount in process.record.mounts:
            name = mount.name
            for other in self.cluster.running():
                if any(theirs.name == name for theirs in other.record.mounts):
                    self.broken.append(f"{process} is a second writer of {name}, beside {other}")
            file = process.path(f"{mount.destination}/version")
            version = int(file.read_text()) if file.exists() else 0
            if version != self._newest[name]:
                self.broken.append(f"{process} starts with empty or older files in {name}")
            self._newest[name] += 1
            file.write_text(str(self._newest[name]))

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
        await self.services.create(spec)

    def _template(self, volumes: tuple[str, ...]) -> TaskSpec:
        mounts = tuple(Mount(source=name, target=f"/{n}") for n, name in enumerate(volumes))
        template = build.task_spec(
            networks=self.rng.choice([["net"], []]),
            restart=RestartPolicy(delay=self.rng.choice([0, SECOND])),
        )
        image = f"db:{self.rng.randint(1, 1000)}"
        return replace(template, container_spec=ContainerSpec(image=image, mounts=mounts))

    def _with(self, volumes: tuple[str, ...]) -> Service | None:
        services = self.cluster.view().find(Service)
        return next((s for s in services if not s.pending_delete and _volumes(s) == volumes), None)

    async def _update(self) -> None:
        if (service := self._any()) is not None:
            spec = replace(service.spec, task_template=self._template(_volumes(service)))
            await self.services.update(service.id, service.version.index, spec)

    async def _scale(self) -> None:
        if (service := self._any()) is not None:
            replicas = self.rng.choice([0, 1, 2, 3] if _volumes(service) == SHARDS else [0, 1, 1])
            mode = ServiceMode(replicated=ReplicatedService(replicas=replicas))
            spec = replace(service.spec, mode=mode)
            await self.services.update(service.id, service.version.index, spec)

    async def _remove(self) -> None:
        """Remove a service, and create it again at once, as `stack rm` and `deploy` do."""
        if (service := self._any()) is not None:
            await self.services.remove(service.id)
            name = f"{service.spec.name[:-1]}{self.rng.randint(1, 2)}"
            await self.services.create(replace(service.spec, name=name))

    async def _promote(self) -> None:
        await self._remove()  # roles mean nothing to volumes

    async def _fault(self) -> None:
        """Also cut a machine's power, and let users work while a machine is away."""
        machine = self.rng.choice(self.cluster.machines)
        match self.rng.choice(["usual", "away", "away", "power"]):
            case "usual":
                await super()._fault()
            case "away":
                machine.cut_off()
                await self._meanwhile()
                machine.reconnect()
            case "power":
                machine.power_off()
                await self._meanwhile()
                await machine.start()

    async def _meanwhile(self) -> None:
        await asyncio.sleep(self.rng.choice([1, 3, 5, 20]))
        if self.cluster.find_leader() is None:
            return
        with contextlib.suppress(ShoalError):  # the machine has to return after a refusal too
            await self.rng.choice([self._update, self._scale, self._remove, self._node])()


def _volumes(service: Service) -> tuple[str, ...]:
    container = service.spec.task_template.container_spec
    assert container is not None
    return tuple(mount.source for mount in container.mounts)


async def run(seed: int, steps: int, managers: int = 1) -> list[str]:
    """Run one simulation, and return the rules that the cluster broke during it or in the end."""
    with pytest.MonkeyPatch.context() as patch:
        orphan_tasks_after(patch, 15)
        async with overlay_cluster(seed, managers=managers, workers=3 - managers) as cluster:
            return await cluster_chaos.play(DataWorkload(cluster), steps)
