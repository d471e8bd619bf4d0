"""Chooses the cluster volumes of tasks, and decides on which nodes each volume is needed.

The scheduler chooses all volumes of a task together with its node. Then it stores in the publish
status of each volume which nodes need the volume. After that, storage plugins attach the volume to
these nodes, and the nodes mount it.
"""

import datetime as dt
import functools
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.node import Availability, Node, NodeCSIInfo
from common.model.task import Task, VolumeAttachment
from common.model.volume import AccessScope, ClusterVolume, PublishState, PublishStatus, SharingMode
from manager.queries.cluster_volumes import GROUP, cluster_mounts, may_be_using_volumes
from manager.store.view import Tx

# How long an unused volume stays published to its node, because the next task may need it there.
LINGER = dt.timedelta(seconds=5)

NodeOf = Callable[[str], Node | None]


class TaskVolumeClaim(NamedTuple):
    """The use of a volume by one task."""

    node_id: str
    writes: bool


class TasksUsingVolume:
    """The tasks that use one volume, and their number on each node."""

    def __init__(self) -> None:
        self.tasks: dict[str, TaskVolumeClaim] = {}
        self.nodes: dict[str, int] = {}
        self.writers = 0

    def put(self, task_id: str, use: TaskVolumeClaim) -> None:
        self.remove(task_id)
        self.tasks[task_id] = use
        self.nodes[use.node_id] = self.nodes.get(use.node_id, 0) + 1
        self.writers += use.writes

    def remove(self, task_id: str) -> None:
        use = self.tasks.pop(task_id, None)
        if use is not None:
            self.writers -= use.writes
            self.nodes[use.node_id] -= 1
            if not self.nodes[use.node_id]:
                del self.nodes[use.node_id]


def can_use_volume(
    volume: ClusterVolume, users: TasksUsingVolume, node: Node, *, writes: bool
) -> bool:
    """Whether one more task on `node` can use `volume`, in addition to the tasks in `users`."""
    if unavailable_reason(volume):
        return False
    info = node_csi_info(volume, node)
    if info is None or not _reaches(info, volume):
        return False
    if volume.access_mode.scope is AccessScope.SINGLE and any(id != node.id for id in users.nodes):
        return False
    match volume.access_mode.sharing:
        case SharingMode.NONE:
            return not users.tasks
        case SharingMode.READONLY:
            return not writes
        case SharingMode.ONEWRITER:
            return not (writes and users.writers)
        case SharingMode.ALL:
            return True


def unavailable_reason(volume: ClusterVolume) -> str:
    """Return why no new task can use `volume` on any node, or "" if one may be able to."""
    if volume.pending_delete:
        return "is being deleted"
    if volume.info is None:
        return "is not created yet" + (f" ({volume.error})" if volume.error else "")
    if volume.spec.availability is not Availability.ACTIVE:
        return f"has availability {volume.spec.availability.value}"
    return ""


def _reaches(info: NodeCSIInfo, volume: ClusterVolume) -> bool:
    """Whether the node can reach the volume, according to the topology that the plugin reported."""
    places = volume.info.accessible_topology if volume.info is not None else ()
    own = info.accessible_topology.segments if info.accessible_topology is not None else {}
    return not places or any(place.segments.items() <= own.items() for place in places)


def desired_publish_status(
    volume: ClusterVolume, nodes: Collection[str], node_of: NodeOf, *, keep: bool
) -> tuple[PublishStatus, ...]:
    """Return the new publish status of a volume whose tasks are on `nodes`.

    With `keep`, the volume stays published to nodes that do not use it at the moment.
    """
    found = []
    for status in volume.publish_status:
        state = status.state
        if status.node_id not in nodes:
            if state is PublishState.PENDING_PUBLISH:
                # The plugin may already have published the volume
                state = PublishState.PENDING_UNPUBLISH
            elif state is PublishState.PUBLISHED and not keep:
                state = PublishState.PENDING_NODE_UNPUBLISH
        if state is PublishState.PENDING_NODE_UNPUBLISH and node_of(status.node_id) is None:
            # The node was removed, so it cannot be asked to unmount the volume.
            state = PublishState.PENDING_UNPUBLISH
        found.append(replace(status, state=state))
    known = {status.node_id for status in found}
    new = (node_of(node_id) for node_id in nodes if node_id not in known)
    return (*found, *(_coming(volume, node) for node in new if node is not None))


def _coming(volume: ClusterVolume, node: Node) -> PublishStatus:
    info = node_csi_info(volume, node)
    name = info.node_id if info is not None else ""
    return PublishStatus(node_id=node.id, state=PublishState.PENDING_PUBLISH, plugin_node_id=name)


def node_csi_info(volume: ClusterVolume, node: Node) -> NodeCSIInfo | None:
    """Return what the volume's plugin reports about `node`, or None if the plugin is not there."""
    found = (info for info in node.description.csi_info if info.plugin_name == volume.driver)
    return next(found, None)


class VolumeSet:
    """All cluster volumes, and the tasks that use them."""

    def __init__(self) -> None:
        self._volumes: dict[str, ClusterVolume] = {}
        self._ids: dict[str, str] = {}  # lower-case name -> volume id
        self._users: dict[str, TasksUsingVolume] = {}
        self._of: dict[str, tuple[str, ...]] = {}  # task id -> ids of its volumes
        # Ids of volumes whose publish status may have to change
        self._stirred: dict[str, None] = {}
        # Volume id -> time since which the volume has been on a node that does not use it.
        self._idle: dict[str, dt.datetime] = {}

    def put(self, volume: ClusterVolume) -> None:
        self._volumes[volume.id] = volume
        self._ids[volume.name.lower()] = volume.id
        self._users.setdefault(volume.id, TasksUsingVolume())
        self._stirred[volume.id] = None

    def remove(self, volume: ClusterVolume) -> None:
        self._volumes.pop(volume.id, None)
        self._idle.pop(volume.id, None)
        self._tidy(volume.id)
        if self._ids.get(volume.name.lower()) == volume.id:
            del self._ids[volume.name.lower()]

    def put_task(self, task: Task) -> None:
        """Record the volumes of `task`. If the task has ended, remove its record instead."""
        if not may_be_using_volumes(task):
            self.remove_task(task.id)
        elif task.id not in self._of:
            self._enter(task, task.node_id, task.volumes)

    def remove_task(self, task_id: str) -> None:
        for id in self._of.pop(task_id, ()):
            self._users[id].remove(task_id)
            self._stirred[id] = None
            self._tidy(id)

    def _tidy(self, id: str) -> None:
        """Forget a volume that was removed, if no task uses it any more."""
        if id not in self._volumes and id in self._users and not self._users[id].tasks:
            del self._users[id]

    def on_node_removed(self, node_id: str) -> None:
        for volume in self._volumes.values():
            if any(status.node_id == node_id for status in volume.publish_status):
                self._stirred[volume.id] = None

    def _enter(self, task: Task, node_id: str, volumes: Iterable[VolumeAttachment]) -> None:
        writable = {mount.target for mount in cluster_mounts(task.spec) if not mount.read_only}
        uses: dict[str, bool] = {}
        for each in volumes:
            uses[each.id] = uses.get(each.id, False) or each.target in writable
        for id, writes in uses.items():
            self._users.setdefault(id, TasksUsingVolume()).put(
                task.id, TaskVolumeClaim(node_id, writes)
            )
            self._stirred[id] = None
        self._of[task.id] = tuple(uses)

    def find_attachments(self, task: Task, node: Node) -> tuple[VolumeAttachment, ...] | None:
        """Return volumes for all mounts of `task` on `node`, or None if a mount cannot get one."""
        found: dict[str, str] = {}  # target of a mount -> volume id
        # Mounts that accept only few volumes come first.
        order = sorted(
            cluster_mounts(task.spec), key=lambda m: (m.source.startswith(GROUP), m.read_only)
        )
        for mount in order:
            has_room = self._room(node, found.values())
            candidates = self._candidates(mount, found)
            id = next((id for id in candidates if self._fits(id, node, mount) and has_room(id)), "")
            if not id:
                return None
            found[mount.target] = id
        return tuple(
            VolumeAttachment(id=found[mount.target], source=mount.source, target=mount.target)
            for mount in cluster_mounts(task.spec)
        )

    def may_attach(self, task: Task) -> bool:
        """Whether each mount of `task`, taken by itself, might get a volume on some node."""
        return all(
            any(map(self._is_free, self._candidates(m, {}))) for m in cluster_mounts(task.spec)
        )

    def may_attach_after_stop(self, old: Iterable[Task], task: Task, node: Node) -> bool:
        """Whether each mount of `task` might get a volume on `node` once `old` have stopped."""
        freed = {each.id for one in old for each in one.volumes}
        return all(
            any(id in freed or self._fits(id, node, mount) for id in self._candidates(mount, {}))
            for mount in cluster_mounts(task.spec)
        )

    def _is_free(self, id: str) -> bool:
        volume, users = self._volumes[id], self._users[id]
        is_taken = volume.access_mode.sharing is SharingMode.NONE and bool(users.tasks)
        return not is_taken and not unavailable_reason(volume)

    def _candidates(self, mount: Mount, taken: Mapping[str, str]) -> Iterable[str]:
        """Return the ids of the volumes that `mount` accepts: one volume, or those of a group.

        Of a group, the least used volume comes first, and volumes in `taken` are left out.
        """
        if not mount.source.startswith(GROUP):
            id = self._ids.get(mount.source.lower())
            return () if id is None else (id,)
        group = mount.source.removeprefix(GROUP)
        found = [
            volume
            for volume in self._volumes.values()
            if volume.spec.group == group and volume.id not in taken.values()
        ]
        found.sort(key=lambda volume: (len(self._users[volume.id].tasks), volume.name))
        return [volume.id for volume in found]

    def _fits(self, id: str, node: Node, mount: Mount) -> bool:
        return can_use_volume(self._volumes[id], self._users[id], node, writes=not mount.read_only)

    def _room(self, node: Node, taken: Collection[str]) -> Callable[[str], bool]:
        """Return a function that takes a volume's id, and says whether `node` can get this volume.

        A node can have only a limited number of volumes of each storage plugin. `taken` has the ids
        of volumes that were already chosen for the same task.
        """

        @functools.cache
        def present(driver: str) -> set[str]:
            return {
                volume.id
                for volume in self._volumes.values()
                if volume.driver == driver
                and (node.id in self._users[volume.id].nodes or volume.id in taken)
            }

        def has_room(id: str) -> bool:
            info, driver = node_csi_info(self._volumes[id], node), self._volumes[id].driver
            if info is None or not info.max_volumes_per_node or id in present(driver):
                return True
            return len(present(driver)) < info.max_volumes_per_node

        return has_room

    def reserve_volumes(self, task: Task, node: Node) -> tuple[VolumeAttachment, ...]:
        """Choose and record the volumes of `task`, which was just placed on `node`."""
        found = self.find_attachments(task, node) or ()
        self._enter(task, node.id, found)
        return found

    def published_nodes(self, task: Task) -> list[str]:
        """Return the ids of the nodes to which volumes of `task` are published.

        Volumes of a group, and volumes that several nodes can use at the same time, are left out.
        """
        ids = (self._ids.get(mount.source.lower(), "") for mount in cluster_mounts(task.spec))
        found = (self._volumes.get(id) for id in ids)
        return [
            status.node_id
            for volume in found
            if volume is not None and volume.access_mode.scope is AccessScope.SINGLE
            for status in volume.publish_status
            if status.state is PublishState.PUBLISHED
        ]

    def unusable_reason(self, task: Task) -> str:
        """Return why no node can have the volumes of `task`, whatever runs there, or ""."""
        for mount in cluster_mounts(task.spec):
            if mount.source.startswith(GROUP):
                if not any(self._candidates(mount, {})):
                    return f"volume {mount.source} has no member"
                continue
            volume = self._volumes.get(self._ids.get(mount.source.lower(), ""))
            if volume is None:
                return f"volume {mount.source} does not exist"
            if text := unavailable_reason(volume):
                return f"volume {volume.name} {text}"
        return ""

    @property
    def is_dirty(self) -> bool:
        return bool(self._stirred)

    @property
    def wake_at(self) -> dt.datetime | None:
        """Return when the next unused volume has to be detached from its node, or None."""
        return min(self._idle.values()) + LINGER if self._idle else None

    def write_publish_status(self, tx: Tx, now: dt.datetime, node_of: NodeOf) -> None:
        """Write the publish status of all volumes whose use has changed.

        Volumes that have been unused for LINGER are detached from their nodes.
        """
        due = [id for id, since in self._idle.items() if since + LINGER <= now]
        for id in dict.fromkeys((*self._stirred, *due)):
            if tx.is_full:
                return
            self._stirred.pop(id, None)
            volume = tx.get(ClusterVolume, id)
            if volume is not None:
                self._write_status_of(tx, volume, now, node_of)

    def _write_status_of(
        self, tx: Tx, volume: ClusterVolume, now: dt.datetime, node_of: NodeOf
    ) -> None:
        nodes = self._users[volume.id].nodes if volume.id in self._users else {}
        is_idle = any(
            status.state is PublishState.PUBLISHED and status.node_id not in nodes
            for status in volume.publish_status
        )
        is_wanted_elsewhere = bool(nodes) and volume.access_mode.scope is AccessScope.SINGLE
        since = self._idle.pop(volume.id, now)
        may_stay = is_idle and not is_wanted_elsewhere and not unavailable_reason(volume)
        keep = may_stay and now < since + LINGER
        if keep:
            self._idle[volume.id] = since
        tx.put(
            replace(
                volume, publish_status=desired_publish_status(volume, nodes, node_of, keep=keep)
            )
        )
