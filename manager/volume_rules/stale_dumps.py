"""Finds out when Redis starts without its dump. Nodes rename it (`worker/agent/redis_dumps.py`).

With an older dump, jobs would run twice, and ended sessions would be valid again.
"""

from common.model.service import Service
from common.model.task import ContainerSpec, Task, TaskState
from common.volumes import anonymous_volumes
from common.volumes.redis_persistence import may_be_cache, may_set_dump_aside, tag_version
from manager.store.view import View
from manager.volume_rules import records


def has_stale_dump(view: View, task: Task, node_id: str) -> bool:
    """Return `Task.has_stale_dump` for a single replica whose placement has just been recorded."""
    container = task.spec.container_spec or ContainerSpec()
    # In this order, because few tasks miss a dump, and classifying each one takes long.
    is_stale = _would_miss_dump(view, task, container, node_id)
    return is_stale and may_be_cache(task.service_annotations.labels, container)


def _would_miss_dump(view: View, task: Task, container: ContainerSpec, node_id: str) -> bool:
    has_run = False
    for earlier in reversed(view.find(Task, slot=(task.service_id, task.slot))):
        has_run = earlier.status.state is TaskState.RUNNING or earlier.status.ran_s > 0
        if earlier.node_id == node_id and (has_run or earlier.has_stale_dump):
            return not has_run
        if has_run:
            break
    volumes = anonymous_volumes.given_names(container).values()
    if not volumes:
        return has_run  # the dump is among the files of an earlier container
    return any(_is_older_copy(view, volume, node_id) for volume in volumes)


def downgrade_warnings(service: Service) -> list[str]:
    """Warn if the new tag of Redis names a version that may not read its dump."""
    new = service.spec.task_template.container_spec
    old = service.previous_spec.task_template.container_spec if service.previous_spec else None
    is_over = service.update_status is not None and "completed" in service.update_status.state
    if not (new and old) or is_over:
        return []
    program, version = tag_version(new.image)
    writer, old_version = tag_version(old.image)
    if not program or not may_set_dump_aside(service.spec.labels, new, writer or program):
        return []
    versions = zip(version, old_version, strict=False)
    is_downgrade = next((now < before for now, before in versions if now != before), False)
    change = "goes back to an older version" if program == writer else "gets another version"
    return [
        f"{service.spec.name} {change}; if that cannot read its dump, it "
        f"starts empty, and the dump stays in volume {volume.name} as set-aside-TASK.rdb"
        for volume in service.anonymous_volumes
        if volume.is_mounted and (is_downgrade or program != writer)
    ]


def _is_older_copy(view: View, volume: str, node_id: str) -> bool:
    """Whether the copy on this node has an older generation than the volume.

    A copy that the user has chosen, moved or restored has no generation, or the newest one.
    """
    record = records.get(view, volume)
    copy = record.find_copy(node_id)
    return copy is not None and 0 < copy.generation < record.generation
