"""Says what the tasks of this node still need, so that pruning keeps it.

A task that waits for its turn has no running container yet, or no container at all. So the engine
alone would take its container, image, volumes and networks for unused.
"""

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, NamedTuple

from common.errors import Invalid

if TYPE_CHECKING:
    from common.model.node import NodeDescription
    from common.model.task import Task


class ResourcesUsedByTasks(NamedTuple):
    """The ids of the tasks that have not ended, and what they use.

    `tasks` is None until the agent has read its database. Images are given as in the specs, volumes
    by name, and networks by id.
    """

    tasks: frozenset[str] | None = None
    images: frozenset[str] = frozenset()
    volumes: frozenset[str] = frozenset()
    networks: frozenset[str] = frozenset()

    def has_task(self, task_id: str) -> bool:
        """Whether the container with this owner may be needed. "" stands for no task."""
        return bool(task_id) and (self.tasks is None or task_id in self.tasks)


def resources_used_by_tasks(
    tasks: "Iterable[Task] | None", node: "NodeDescription"
) -> ResourcesUsedByTasks:
    """Return what `tasks` use on `node`."""
    # Imported here, because daemons outside a cluster load this module, but no model of tasks.
    from common.model.task_template import build_template_context, expand_mount_source

    if tasks is None:
        return ResourcesUsedByTasks()
    specs = [(task, task.spec.container_spec) for task in tasks if task.spec.container_spec]
    volumes = set()
    for task, spec in specs:
        for mount in spec.mounts:
            if mount.type == "volume":
                with contextlib.suppress(Invalid):  # such a source names no volume
                    volumes.add(
                        expand_mount_source(mount.source, build_template_context(task, node))
                    )
    return ResourcesUsedByTasks(
        tasks=frozenset(task.id for task, _ in specs),
        images=frozenset(spec.image for _, spec in specs),
        volumes=frozenset(volumes),
        networks=frozenset(
            one.network_id for task, _ in specs for one in task.networks_attachments
        ),
    )
