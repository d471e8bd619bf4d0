"""Runs stacks whose image declares a VOLUME, on the simulated cluster."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from unittest import mock

from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from worker.agent import inherited_files

PATH = "/var/lib/postgresql/data"
COMPOSE_FILE = "services: {db: {image: 'postgres:17'}, web: {image: 'web:1'}}"
LIFETIME_S = 90


class Stacks:
    """Each stack has the services `db` and `web`, which mount nothing."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        cluster.registry.push("postgres:17", volumes=(PATH,))
        cluster.write({"compose.yaml": COMPOSE_FILE})

    async def deploy(self, stack: str, *, expires: bool = False, random_name: str = "") -> None:
        """With `random_name`, the volume is like one that an earlier release has created."""
        flags = f"--expires {LIFETIME_S}s" if expires else ""
        naming = mock.patch.object(inherited_files, "_new_name", return_value=random_name)
        with naming if random_name else contextlib.nullcontext():
            await self.run(f"stack deploy --detach {flags} {stack}")

    async def run(self, line: str) -> None:
        await self.cluster.shoal(line)
        assert await self.cluster.settle(quiet_s=3)

    async def outlast_expiry(self) -> None:
        await asyncio.sleep(2 * LIFETIME_S)

    def add_row(self, stack: str, number: int) -> None:
        [database] = self.cluster.running(f"{stack}_db")
        database.write(f"{PATH}/{number}", "row")

    def rows(self, stack: str) -> set[int]:
        [database] = self.cluster.running(f"{stack}_db")
        return {int(file.name) for file in database.path(PATH).iterdir()}

    def volumes(self) -> list[str]:
        engines = (machine.daemon.engine for machine in self.cluster.machines)
        return sorted(volume.name for engine in engines for volume in engine.volumes.records())


@contextlib.asynccontextmanager
async def running_stacks(workers: int = 0) -> AsyncIterator[Stacks]:
    async with simulated_cluster(workers=workers) as cluster:
        yield Stacks(cluster)
