"""Finds the tasks that must not start yet, because a stopping task on their node has their volume.

Agents check this, too (`worker/agent/volume_fence.py`). But an agent hears of a stop only after the
stop barrier. This module does no I/O.
"""

from collections.abc import Callable, Iterable, Iterator

from common import volume_wait_status
from common.errors import Invalid
from common.model.node import NodeDescription
from common.model.task import Task, TaskState
from common.model.task_template import build_template_context, expand_mount_source
from common.volumes.volume_sharing import may_run_concurrently

# A volume's name or a path of the node, and the slot within which it counts; "": the whole node.
_Claim = tuple[str, str]


class VolumeFence:
    """Tracks the unfinished tasks that have volumes.

    Call `update_blocked_tasks` before reading `waits`.
    """

    def __init__(self, is_removed: Callable[[str], bool]) -> None:
        """`is_removed` says whether the service with an id is being removed."""
        self._is_removed = is_removed
        # Node id -> task id -> the task and what it mounts
        self._users: dict[str, dict[str, tuple[Task, tuple[_Claim, ...]]]] = {}
        self._changed: dict[str, None] = {}  # node ids
        self.waits: dict[str, str] = {}  # task id -> why it waits

    @property
    def is_dirty(self) -> bool:
        return bool(self._changed)

    def put_task(self, task: Task, node: NodeDescription) -> None:
        """Record a new or changed task that has a node."""
        container = task.spec.container_spec
        if container is None or not container.mounts:
            return
        if task.status.state.has_ended:
            self.remove_task(task)
            return
        known = self._users.get(task.node_id, {}).get(task.id)
        if claims := (tuple(_claims(task, node)) if known is None else known[1]):
            self._users.setdefault(task.node_id, {})[task.id] = task, claims
            self._changed[task.node_id] = None

    def remove_task(self, task: Task) -> None:
        users = self._users.get(task.node_id, {})
        if users.pop(task.id, None) is not None:
            self.waits.pop(task.id, None)
            self._changed[task.node_id] = None
            if not users:
                del self._users[task.node_id]

    def on_service_removed(self, tasks: Iterable[Task]) -> None:
        """Record that the service of `tasks` is being removed, so that they will be stopped."""
        self._changed |= {task.node_id: None for task in tasks if task.node_id in self._users}

    def update_blocked_tasks(self) -> list[Task]:
        """Update `waits`. Return the tasks whose entry there has changed."""
        nodes, self._changed = self._changed, {}
        changed = []
        for node_id in nodes:
            for task, reason in self._reasons(list(self._users.get(node_id, {}).values())):
                if reason != self.waits.pop(task.id, ""):
                    changed.append(task)
                if reason:
                    self.waits[task.id] = reason
        return changed

    def _reasons(self, users: list[tuple[Task, tuple[_Claim, ...]]]) -> Iterator[tuple[Task, str]]:
        """Yield each task of a node, with the reason why it waits or with ""."""
        stopping: dict[_Claim, list[Task]] = {}
        staying: dict[_Claim, list[Task]] = {}
        started: set[tuple[str, int]] = set()  # slots with a started task that stays
        for task, claims in users:
            stays = task.desired_state.to_run and not self._is_removed(task.service_id)
            for claim in claims:
                (staying if stays else stopping).setdefault(claim, []).append(task)
            if stays and task.status.state >= TaskState.STARTING:
                started.add((task.service_id, task.slot))
        for task, claims in users:
            # Only an update with start-first starts a task beside another one of its slot.
            start_first = (task.service_id, task.slot) in started
            reasons = (
                volume_wait_status.status_message(claim[0], old.name or old.id)
                for claim in claims
                for old in stopping.get(claim, ())
                if old is not task and not (start_first and old.service_id == task.service_id)
                if not may_run_concurrently(task, old, staying.get(claim, ()))
            )
            yield task, next(reasons, "") if _is_due(task) else ""


def _is_due(task: Task) -> bool:
    """Whether `task` should start now, and has not started yet."""
    wanted = task.desired_state
    return task.status.state < TaskState.STARTING and wanted.to_run and wanted > TaskState.READY


def _claims(task: Task, node: NodeDescription) -> Iterator[_Claim]:
    """Yield the named volumes of `task`, and the paths of its node to which it can write.

    Unrelated services share paths such as /var/run/docker.sock, so a path counts only in its slot.
    """
    assert task.spec.container_spec is not None
    for mount in task.spec.container_spec.mounts:
        if mount.type == "volume" and mount.source:
            scope = ""
        elif mount.type == "bind" and not mount.read_only:
            scope = f"{task.service_id}.{task.slot}"
        else:
            continue
        try:
            yield expand_mount_source(mount.source, build_template_context(task, node)), scope
        except Invalid:
            continue  # the node rejects this task
