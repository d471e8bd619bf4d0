"""Collects what the guards of memory and disk have measured, for the node's `ResourceReport`."""

from common.config import DaemonConfig
from common.protocol.node_resources import ResourceReport, TaskMemory
from node.worker import Worker
from worker.agent.usage_history import SERVICE
from worker.runtime.cgroups.machine_memory import free_swap, machine_memory


def measure_resources(worker: Worker, config: DaemonConfig) -> ResourceReport:
    """Return the figures that the guards have now."""
    used = worker.memory.used
    images = worker.images.records()
    tasks = []
    for container in worker.engine.list(all=True):
        if container.task_id and container.id in used:
            image = images.get(container.image_id)
            task = TaskMemory(
                task_id=container.task_id,
                service_id=(container.config.labels or {}).get(SERVICE, ""),
                used=used[container.id],
                image_size=image.size if image else 0,
            )
            tasks.append(task)
    disk_total, disk_available = worker.disk_guard.capacity()
    return ResourceReport(
        memory_total=machine_memory(),
        memory_available=worker.memory.available,
        disk_total=disk_total,
        disk_available=disk_available,
        tasks=tuple(tasks),
        swap_free=free_swap(),
        is_guarded=config.resource_guards,
    )
