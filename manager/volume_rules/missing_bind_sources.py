"""Decides which missing sources of bind mounts a node may create, as Compose does.

Once a task has run with a directory, a missing one means a lost disk or the wrong node. An empty
directory in its place would hide that.
"""

from common.model import project_mounts
from common.model.project_mounts import normalize_target
from common.model.service import Service
from common.model.task import Task
from manager.specs import local_volumes
from manager.store.view import View
from manager.volume_rules import records


def expected_directories(task: Task) -> list[str]:
    """Return the directories that the project of `task` expects to be created."""
    spec = task.spec.container_spec
    if spec is None or not spec.mounts:
        return []
    targets = {
        normalize_target(m.target) for m in project_mounts.from_spec(spec) if m.kind == "host"
    }
    binds = (m for m in spec.mounts if m.type == "bind" and not m.read_only)
    return [
        m.source for m in binds if normalize_target(m.target) in targets and "{{" not in m.source
    ]


def directories_to_create(view: View, task: Task, node_id: str) -> tuple[str, ...]:
    """Return the value of `Task.new_directories` for a task that is placed on this node."""
    if (
        not (paths := expected_directories(task))
        or (service := view.get(Service, task.service_id)) is None
    ):
        return ()

    def is_new(path: str) -> bool:
        record = records.get(view, local_volumes.bind_record_name(service, path))
        used = [copy.node_id for copy in record.copies if copy.is_lost or not copy.is_missing]
        is_per_node = local_volumes.is_on_each_node(service, record.id, task.spec)
        return node_id not in used if is_per_node else not used

    return tuple(filter(is_new, paths))
