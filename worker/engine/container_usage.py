"""Measures the resources that all running containers use, for monitoring."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from worker.engine.model.container import Container
from worker.engine.stats_and_top import network_counters
from worker.runtime.cgroups import CgroupUsage, Hierarchy


class ContainerUsage(NamedTuple):
    """The resources that a container uses now, such as memory, and counters since its start.

    With the network modes `host` and `none`, the network counters are None.
    """

    id: str
    name: str
    task: str  # id of the container's task; "" for containers without a task
    labels: Mapping[str, str]
    usage: CgroupUsage
    oom_kills: int
    received_bytes: int | None
    sent_bytes: int | None

    @property
    def memory(self) -> int:
        """Memory in use, in bytes, without file caches that the kernel can drop."""
        stat = self.usage.memory_stat
        droppable = stat.get("total_inactive_file", stat.get("inactive_file", 0))
        return max(self.usage.memory - droppable, 0)

    @property
    def memory_with_swap(self) -> int:
        return self.memory + swapped_bytes(self.usage.memory_stat)


def swapped_bytes(memory_stat: Mapping[str, int]) -> int:
    """Return how much of a cgroup's memory is only in swap."""
    return memory_stat.get("total_swap", memory_stat.get("swap", 0))


class RunningContainer(NamedTuple):
    """A running container with its cgroup, for measuring in another thread."""

    container: Container
    cgroup: str


def measure_usage(
    running: Iterable[RunningContainer], hierarchy: Hierarchy
) -> list[ContainerUsage]:
    """Return the usage of the containers `running`. Those that have just ended are left out.

    This function blocks: call it in a thread.
    """
    found = []
    for container, cgroup in running:
        try:
            usage, oom_kills = hierarchy.usage(cgroup), hierarchy.oom_kills(cgroup)
        except OSError:
            continue
        own = container.host_config.network_mode not in ("host", "none")
        networks = network_counters(container.pid).values() if own else ()
        found.append(
            ContainerUsage(
                id=container.id,
                name=container.name,
                task=container.task_id,
                labels=container.config.labels or {},
                usage=usage,
                oom_kills=oom_kills,
                received_bytes=sum(one["rx_bytes"] for one in networks) if own else None,
                sent_bytes=sum(one["tx_bytes"] for one in networks) if own else None,
            )
        )
    return found
