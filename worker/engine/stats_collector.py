"""Measures containers for `docker top`, `docker stats` and the node's metrics."""

import contextlib
from collections.abc import Sequence
from typing import Any

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.errors import Conflict
from common.health.boot_watch import CpuSample
from worker.engine import stats_and_top
from worker.engine.container_table import ContainerTable
from worker.engine.container_usage import ContainerUsage, RunningContainer, measure_usage
from worker.engine.model.container import Container
from worker.engine.oci_bundle import BundleBuilder
from worker.runtime.cgroups import Hierarchy

Sample = dict[str, Any]


class StatsCollector:
    """Reads the processes and the resource usage of containers from their cgroups."""

    def __init__(
        self,
        *,
        clock: Clock,
        containers: ContainerTable,
        hierarchy: Hierarchy,
        bundles: BundleBuilder,
    ) -> None:
        self._clock = clock
        self._containers = containers
        self._hierarchy = hierarchy
        self._bundles = bundles

    async def top(self, ref: str, ps_arguments: str = "") -> dict[str, Any]:
        """Return a container's processes as `ps` shows them with the options `ps_arguments`.

        Without options, this is the output of `ps -ef`.
        """
        container = self._containers.find(ref)
        cgroup = self._bundles.cgroup_path(container)
        with contextlib.suppress(FileNotFoundError):  # the container has just ended
            if container.has_process and ps_arguments.strip() in ("", "-ef"):
                return await read_in_thread(
                    stats_and_top.top, self._hierarchy, cgroup, self._clock.now()
                )
            if container.has_process:
                return await read_in_thread(
                    stats_and_top.run_ps, self._hierarchy, cgroup, ps_arguments
                )
        raise Conflict(f"container {container.name} is not running")

    async def stats(self, ref: str, before: Sample | None = None) -> Sample:
        """Return a sample of the container's statistics.

        The sample also contains the CPU times of `before`, an earlier sample. Clients calculate the
        CPU use from both.
        """
        container = self._containers.find(ref)
        sample = await read_in_thread(self._sample, container)
        empty = {"cpu_usage": {"total_usage": 0}, "throttling_data": {}}
        return sample | {
            "preread": before["read"] if before else "0001-01-01T00:00:00Z",
            "precpu_stats": before["cpu_stats"] if before else empty,
        }

    async def cpu_sample(self, container: Container) -> CpuSample | None:
        """Return the CPU use of a container, or None if it has ended."""
        cgroup = self._bundles.cgroup_path(container)
        with contextlib.suppress(OSError):
            return await read_in_thread(stats_and_top.cpu_sample, self._hierarchy, cgroup)
        return None

    async def container_usages(self) -> Sequence[ContainerUsage]:
        """Return the resources that each running container uses."""
        running = [
            RunningContainer(container, self._bundles.cgroup_path(container))
            for container in self._containers.running()
        ]
        return await read_in_thread(measure_usage, running, self._hierarchy)

    def _sample(self, container: Container) -> dict[str, Any]:
        used = None
        if container.has_process:
            try:
                used = self._hierarchy.usage(self._bundles.cgroup_path(container))
            except FileNotFoundError:
                used = None
        return stats_and_top.stats_json(
            used, container.name, container.id, container.pid, self._clock.now()
        )
