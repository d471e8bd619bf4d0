"""Keeps the stored homes of volumes in agreement with tasks and nodes.

The scheduler writes a home when it places a task. This loop does the rest: it gives a home to tasks
that run without one, as after an upgrade; it stops a task that runs away from its home, as after
scaling down; and it deletes homes whose files and service are gone.
"""

import datetime as dt
from collections.abc import Iterator

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import VolumeHome
from manager.control.chunked import for_each_in_chunks
from manager.specs import homes, local_volumes
from manager.store.store import Event, Tx, View
from manager.store.watch import Kinds

PER_PASS = 50


class HomeReconciler:
    """Loop of the leader that adds, corrects and deletes the homes of volumes."""

    kinds: Kinds = frozenset({Cluster, Node, Service, Task})

    def __init__(self) -> None:
        self._services: dict[str, None] = {}  # ids of services whose tasks have to be checked
        self._homes: dict[str, None] = {}  # ids of homes that have to be checked
        self._names: dict[str, None] = {}  # volumes whose homes have to be checked
        self._is_released = False  # True: homes can be stored from now on

    def restore(self, view: View) -> Iterator[None]:
        self._services, self._names = {}, {}
        self._homes = {home.id: None for home in view.find(VolumeHome)}
        yield from for_each_in_chunks(view.all(Service), self._note)
        self._services = dict.fromkeys(sorted(self._services))

    def _note(self, service: Service) -> None:
        if any(local_volumes.volume_mounts(service.spec.task_template)):
            self._services[service.id] = None

    def observe(self, event: Event) -> None:
        match event.object, event.old:
            case Task() as task, _:
                # The scheduler has written the homes of new tasks. Only the replica that is left
                # after scaling down may have none, and only for a volume that replicas share.
                sources = (mount.source for mount in local_volumes.volume_mounts(task.spec))
                if not task.desired_state.to_run and any(".Slot" not in each for each in sources):
                    self._services[task.service_id] = None
            case Service() as service, old:
                self._note(service)
                if isinstance(old, Service):
                    self._note(old)
            case Node() as node, Node() as old if old.volumes != node.volumes:
                before, after = (set(n.volumes.plain if n.volumes else ()) for n in (old, node))
                self._names |= dict.fromkeys(sorted(before ^ after))
            case Cluster() as cluster, Cluster() as old:
                self._is_released |= cluster.release != old.release

    @property
    def dirty(self) -> bool:
        return bool(self._services or self._homes or self._names or self._is_released)

    @property
    def wake_at(self) -> dt.datetime | None:
        return None

    def reconcile(self, tx: Tx, now: dt.datetime) -> None:
        if self._is_released:
            self._is_released = False
            for service in tx.find(Service):
                self._note(service)
        names, self._names = self._names, {}
        self._homes |= {h.id: None for name in names for h in tx.find(VolumeHome, volume=name)}
        for id in list(self._services)[:PER_PASS]:
            if (found := tx.get(Service, id)) is not None and not _check_tasks(tx, found):
                return
            del self._services[id]
            if found is None:
                self._homes |= {home.id: None for home in tx.find(VolumeHome, service_id=id)}
        for id in list(self._homes)[:PER_PASS]:
            del self._homes[id]
            if (home := tx.get(VolumeHome, id)) is not None:
                _check_home(tx, home)


def _check_tasks(tx: Tx, service: Service) -> bool:
    """Make the running tasks of `service` and its homes agree. Return False if `tx` is full."""
    if service.pending_delete or (service.volume_move and service.volume_move.holds_tasks):
        return True
    if not local_volumes.with_homes(service, 1):
        return True
    tasks = [
        task
        for task in tx.find(Task, service_id=service.id)
        if task.desired_state.to_run and task.status.state.on_node
    ]
    places: dict[str, set[str]] = {}
    for task in tasks:
        for volume in local_volumes.with_homes(service, task.slot, task.spec):
            places.setdefault(volume, set()).add(task.node_id)
    for task in tasks:
        if tx.is_full:
            return False
        node = tx.get(Node, task.node_id)
        for location in homes.locate_all(tx, service, task.slot, task.spec):
            home = homes.home_of(tx, service, location.volume)
            if node is None or (home is not None and not home.node_id):
                continue
            is_elsewhere = home is not None and location.node_id not in ("", node.id)
            if is_elsewhere and homes.policy(tx, service) == local_volumes.HOME:
                tx.put(replace(task, desired_state=TaskState.SHUTDOWN))
                break
            # While tasks on several nodes have the volume, it is open which of them will stay.
            if len(places[location.volume]) == 1 and not location.doubt:
                homes.record(tx, service, task, location, node)
    return True


def _check_home(tx: Tx, home: VolumeHome) -> None:
    """Bring `home` up to date with what the nodes report, or delete it if it means nothing."""
    volume = home.volume
    is_unused = tx.get(Service, home.service_id) is None
    if is_unused and homes.is_void(tx, home) and not homes.holders(tx, volume):
        tx.delete(VolumeHome, home.id)
        return
    left = {id: name for id, name in home.left.items() if not homes.lacks(tx.get(Node, id), volume)}
    is_new = home.is_new and not homes.has_files(tx.get(Node, home.node_id), volume)
    tx.put(replace(home, left=left, is_new=is_new))
