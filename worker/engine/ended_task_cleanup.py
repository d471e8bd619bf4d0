"""Removes the containers of ended tasks, which would keep a volume from being removed."""

import contextlib
from collections.abc import Callable

from common.errors import Conflict, NotFound
from worker.engine.engine import Engine
from worker.prune_protection import ResourcesUsedByTasks


async def remove_ended_tasks_on_volume(
    engine: Engine, needs: Callable[[], ResourcesUsedByTasks], name: str
) -> None:
    """Remove the containers of ended tasks that have the volume `name`.

    Raises Conflict, and removes none, if a task or another container still needs the volume.
    """
    if name in needs().volumes:
        raise Conflict(f"a task uses volume {name}; stop its service first")
    holders = set(engine.references.volume_users(name))
    found = [container for container in engine.list(all=True) if container.id in holders]
    for container in found:
        if not container.task_id or container.has_process or needs().has_task(container.task_id):
            raise Conflict(f"container {container.name} uses volume {name}; remove it first")
    for container in found:
        with contextlib.suppress(NotFound):
            await engine.remove(container.id, volumes=True)
