"""Runs stacks whose image declares a VOLUME, on the simulated machines of the volume finder."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest.mock import Mock

from msgspec.structs import replace

from common.model.cluster import Cluster as ClusterObject
from common.model.deployment import DeploymentRequest
from common.model.extension_labels import STACK
from common.model.stack import StackSpec
from common.model.task import ContainerStatus
from common.version import VERSION
from common.volumes import anonymous_volumes
from manager.stack_expirer import StackExpirer
from tests.support import build
from tests.support.finders.volume_finder.cluster import Cluster
from tests.support.finders.volume_finder.commands import Commands
from tests.support.finders.volume_finder.machines import Copy, Machine

IMAGE, PATH = "postgres:17", "/var/lib/postgresql/data"


class ImageMachine(Machine):
    """Names the volume as `worker/agent/inherited_files.py` does, or else with `random_name`."""

    random_name = ""

    def _mount(self, task, node):
        container = task.spec.container_spec
        if container.image != IMAGE:
            return []
        usual = anonymous_volumes.volume_name(task.service_annotations.name, PATH)
        name = anonymous_volumes.given_names(container).get(PATH) or self.random_name or usual
        self.volumes.setdefault(name, Copy(stack=task.stack))
        named = anonymous_volumes.with_names(container, {PATH: name})
        return super()._mount(replace(task, spec=replace(task.spec, container_spec=named)), node)

    def status(self, task_id, state, now):
        status = super().status(task_id, state, now)
        if (container := self.containers.get(task_id)) is None or not container.uses:
            return status
        return replace(
            status,
            container_status=ContainerStatus(),
            image_volumes=(PATH,),
            anonymous_volumes={use.target: use.volume for use in container.uses},
        )


class Stacks:
    """Each stack has the services `db` and `web`, which mount nothing."""

    def __init__(self, group: asyncio.TaskGroup) -> None:
        self.machines = [ImageMachine(name, Mock()) for name in ("m1", "m2")]
        self.cluster = Cluster(self.machines, group, lambda _: None)
        self._commands = Commands(self.cluster, Mock(), lambda _: None)

    async def begin(self) -> None:
        cluster = self.cluster
        await cluster.begin()
        [stored] = cluster.store.view().find(ClusterObject)
        await cluster.store.update(lambda tx: tx.put(replace(stored, release=VERSION)))
        expirer = StackExpirer(cluster.store, cluster.api.stacks, cluster, cluster.clock)
        cluster.in_term(expirer.run())
        await self.rest()

    async def rest(self) -> None:
        await asyncio.sleep(60)

    async def deploy(self, stack: str, *, expires: str = "", random_name: str = "") -> None:
        """With `random_name`, the volume is one that an earlier release has created."""
        for machine in self.machines:
            machine.random_name = random_name
        specs = tuple(
            build.service(f"{stack}_{name}", image=image, labels={STACK: stack}).spec
            for name, image in (("db", IMAGE), ("web", "web:1"))
        )
        request = DeploymentRequest(stack=StackSpec(name=stack, services=specs), expires=expires)
        deployments = self.cluster.api.deployments
        await deployments.deploy(deployments.prepare(request))
        await self.rest()

    async def run(self, line: str) -> None:
        await self._commands.run(line.split())
        await self.rest()

    def rows(self, stack: str) -> set[int]:
        """Return the files of the running database, which a test may change."""
        running = (one for machine in self.machines for one in machine.running())
        [container] = (one for one in running if one.service == f"{stack}_db")
        return container.uses[0].copy.writes

    def volumes(self) -> list[str]:
        return sorted(name for machine in self.machines for name in machine.volumes)


@contextlib.asynccontextmanager
async def running_stacks() -> AsyncIterator[Stacks]:
    async with asyncio.TaskGroup() as group:
        stacks = Stacks(group)
        await stacks.begin()
        yield stacks
        await stacks.cluster.end_term()
    await stacks.cluster.store.close()
