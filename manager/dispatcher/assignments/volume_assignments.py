"""Tells each node which cluster volumes to mount or unmount, and stores what nodes report.

A node is told about a volume after the controller of the volume's plugin has attached the volume to
the node. The node is asked to unmount the volume before the controller detaches it.
"""

import asyncio
from collections.abc import Container, Iterable, Mapping
from functools import partial

from common.model.task import Task
from common.model.volume import ClusterVolume, PublishState, PublishStatus
from common.protocol.cluster_volumes import NodeVolume, NodeVolumes
from manager.csi.controller_calls import batch_delay_s, mark_unmounted
from manager.queries.cluster_volumes import plugin_secrets
from manager.store.store import Store, Tx, View

_SAID = (PublishState.PUBLISHED, PublishState.PENDING_NODE_UNPUBLISH)


class VolumeAssignments:
    """The cluster volumes of each node.

    When a node has unmounted a volume, `run` records this in the store.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._volumes: dict[str, ClusterVolume] = {}
        # Node id -> ids of the volumes that the node was told about
        self._on: dict[str, dict[str, None]] = {}
        self._changed: dict[str, None] = {}  # nodes whose volumes have changed
        # Volume id -> nodes that have unmounted it.
        self._unmounted: dict[str, dict[str, None]] = {}
        self._news = asyncio.Event()

    def forget_removed(self, view: View) -> None:
        """Forget the volumes that `view` does not have."""
        for id in [id for id in self._volumes if view.get(ClusterVolume, id) is None]:
            self.observe(self._volumes[id], removed=True)

    def observe(self, volume: ClusterVolume, *, removed: bool) -> None:
        """Update the state after a change of one volume in the store."""
        old = self._volumes.pop(volume.id, None)
        before = _publish_statuses(old) if old is not None else {}
        after = {} if removed else _publish_statuses(volume)
        if not removed:
            self._volumes[volume.id] = volume
        for node_id in before.keys() | after.keys():
            if before.get(node_id) != after.get(node_id):
                self._changed[node_id] = None
            if node_id in after:
                self._on.setdefault(node_id, {})[volume.id] = None
            else:
                self._on[node_id].pop(volume.id)
                if not self._on[node_id]:
                    del self._on[node_id]

    def on_secret_changed(self, name: str) -> None:
        """Mark all nodes that need secret `name` for a volume, because the secret has changed."""
        for volume in self._volumes.values():
            if any(reference.secret.lower() == name.lower() for reference in volume.spec.secrets):
                self._changed |= dict.fromkeys(_publish_statuses(volume))

    @property
    def is_dirty(self) -> bool:
        """Whether `pop_changed_nodes` would return a node."""
        return bool(self._changed)

    def pop_changed_nodes(self) -> list[str]:
        """Return the nodes whose volumes have changed since the last call."""
        changed, self._changed = self._changed, {}
        return list(changed)

    def node_has_volumes(self, node_id: str) -> bool:
        """Whether the node has cluster volumes, or tasks that use some."""
        tasks = self._store.view().find(Task, node_id=node_id)
        return node_id in self._on or any(task.volumes for task in tasks)

    def for_node(self, node_id: str) -> NodeVolumes:
        """Return the volumes that should be mounted on the node, and those to unmount there."""
        volumes = [self._volumes[id] for id in self._on.get(node_id, ())]
        found = [(_publish_statuses(volume)[node_id], volume) for volume in volumes]

        def those(state: PublishState) -> tuple[NodeVolume, ...]:
            return tuple(
                self._node_volume(volume, each) for each, volume in found if each.state is state
            )

        return NodeVolumes(
            mounted=those(PublishState.PUBLISHED),
            leaving=those(PublishState.PENDING_NODE_UNPUBLISH),
        )

    def _node_volume(self, volume: ClusterVolume, status: PublishStatus) -> NodeVolume:
        assert volume.info is not None  # a published volume always has `info`
        secrets: dict[str, str] = {}
        # The node does not need secrets to unmount a volume
        if status.state is PublishState.PUBLISHED:
            # If a secret is missing, the plugin returns an error, which the task then shows.
            secrets = plugin_secrets(self._store.view(), volume, complete=False)
        return NodeVolume(
            id=volume.id,
            name=volume.name,
            driver=volume.driver,
            volume_id=volume.info.volume_id,
            access_mode=volume.access_mode,
            volume_context=volume.info.volume_context,
            publish_context=status.publish_context,
            secrets=secrets,
        )

    def on_unmounted(self, node_id: str, ids: Iterable[str]) -> None:
        """Record that the node has unmounted these volumes.

        Volumes that the node was not told about are ignored.
        """
        for id in ids:
            if id in self._on.get(node_id, ()):
                self._unmounted.setdefault(id, {})[node_id] = None
                self._news.set()

    async def run(self) -> None:
        """Write the nodes' reports about unmounted volumes to the store, until cancelled.

        Raises the errors of Store.update, for example if this manager stops leading.
        """
        while True:
            await self._news.wait()
            self._news.clear()
            some, self._unmounted = self._unmounted, {}
            await self._store.update(partial(_write, unmounted_on=some))
            # The object of a volume on many nodes is large. So wait after each write (one second
            # for 1,000 nodes), to write the next reports together. Reports about other volumes wait
            # too.
            written = (self._volumes[id] for id in some if id in self._volumes)
            await asyncio.sleep(max(map(batch_delay_s, written), default=0))


def _publish_statuses(volume: ClusterVolume) -> Mapping[str, PublishStatus]:
    """Return node id -> publish status, for the nodes that should know the volume."""
    return {each.node_id: each for each in volume.publish_status if each.state in _SAID}


def _write(tx: Tx, unmounted_on: Mapping[str, Container[str]]) -> None:
    for id, node_ids in unmounted_on.items():
        volume = tx.get(ClusterVolume, id)
        if volume is not None:
            tx.put(mark_unmounted(volume, node_ids))
