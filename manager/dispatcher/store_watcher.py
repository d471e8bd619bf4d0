"""Loads the cluster's state for a new leader's dispatcher, and then follows the store's events."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Sequence

from common.model.access_control import Access
from common.model.base import Object
from common.model.cluster import Cluster, DispatcherConfig
from common.model.network import Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeState
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import SECOND, Task
from common.model.volume import ClusterVolume
from manager.control.chunked_iteration import exhaust_iterator, for_each_in_chunks, sorted_by_age
from manager.dispatcher import node_status
from manager.dispatcher.assignment_sender import AssignmentSender
from manager.dispatcher.heartbeat_monitor import HeartbeatMonitor
from manager.dispatcher.liveness.startup_grace import may_be_starting
from manager.dispatcher.node_registry import NodeRegistry
from manager.dispatcher.requests.network_attachments import AttachmentQueue
from manager.store.store import Event, Store, View, Watcher, WatchLagged

# In a cluster with at least this many nodes, the time between heartbeats is so long that all agents
# together send at most 4000 per second. 2000 use a fifth of a CPU core.
BEATS_PER_S = 2000
# What assignments depend on. Each kind comes after those to which it refers.
_KINDS: tuple[type[Object], ...] = (
    Cluster,
    Access,
    *(Node, Network, Secret, Config, Service, Stack, Task, ContainerAttachment, ClusterVolume),
)


def replay_stored_objects(
    view: View, observe: Callable[[Object], None], route_kinds: Sequence[type[Object]]
) -> Iterator[None]:
    """Call `observe` for each object that assignments depend on, in small steps."""
    for kind in (*route_kinds, *_KINDS):
        objects = yield from sorted_by_age(view.all(kind))
        yield from for_each_in_chunks(objects, observe)


class StoreWatcher:
    """Passes each change in the store to the parts of the dispatcher that it concerns."""

    def __init__(
        self,
        store: Store,
        nodes: NodeRegistry,
        monitor: HeartbeatMonitor,
        sender: AssignmentSender,
        attaching: AttachmentQueue,
        route_kinds: Sequence[type[Object]],
    ) -> None:
        self._store = store
        self._nodes = nodes
        self._monitor = monitor
        self._sender = sender
        self._attaching = attaching
        self._route_kinds = route_kinds
        self._node_count = 0

    async def load_state(self, watcher: Watcher, *, first_leader: bool) -> None:
        """Load the state of the cluster, and give the nodes time to find this new leader.

        All nodes are set to UNKNOWN, except those that are DOWN.
        """
        starting = {
            node.id
            for node in self._store.view().find(Node)
            if may_be_starting(node.status, first_leader=first_leader)
        }
        while await self._store.update(lambda tx: node_status.set_all_unknown(tx, starting)):
            pass
        with contextlib.suppress(WatchLagged):
            watcher.take_events()  # drop them: their changes are already in the view
        view = self._store.view()
        # No agent is served yet, so the state can be loaded in steps.
        for _ in self._load(view):
            self._sender.prepare_first_flush()
            await asyncio.sleep(0)
        for node in view.find(Node):
            self._monitor.expect_node(node, starting=node.id in starting)

    async def watch(self, watcher: Watcher) -> None:
        while True:
            try:
                for event in await watcher.next():
                    self._follow(event)
            except WatchLagged:
                exhaust_iterator(self._load(self._store.view()))
                self._sender.skip_delay()
            self._sender.wake()

    def _load(self, view: View) -> Iterator[None]:
        """Replace the whole state by that of `view`, in small steps."""
        for node_id in [*self._nodes.liveness.live_nodes(), *self._nodes.records]:
            if view.get(Node, node_id) is None:
                self._forget(node_id)
        self._sender.forget_removed(view)
        yield from replay_stored_objects(view, self._observe, self._route_kinds)
        self._node_count = len(view.find(Node))
        self._update_sessions(has_news=True)

    def _observe(self, object: Object, *, removed: bool = False) -> None:
        self._sender.observe(object, removed=removed)
        if isinstance(object, ContainerAttachment) and not removed:
            self._attaching.observe(object)

    def _follow(self, event: Event) -> None:
        removed = event.action == "remove"
        self._observe(event.object, removed=removed)
        match event.object, event.old:
            case Node() as node, Node() as old if not removed:
                if node.status.state is NodeState.DOWN and old.status.state is not NodeState.DOWN:
                    self._sender.skip_delay()
                if node_status.manager_on_node(node) != node_status.manager_on_node(old):
                    self._update_sessions(has_news=True)
                elif old.spec.role is not node.spec.role:
                    self._nodes.update_session(node.id)
            case Node() as node, _:
                if removed:
                    self._forget(node.id)
                self._node_count += -1 if removed else 1
                self._update_sessions(has_news=node_status.manager_on_node(node) is not None)
            case Cluster(), _:
                self._update_sessions(has_news=True)

    def _forget(self, node_id: str) -> None:
        self._nodes.remove(node_id)
        self._sender.forget_node(node_id)

    def _update_sessions(self, *, has_news: bool) -> None:
        """Adapt the time between heartbeats. Tell all agents if it changes, or with `has_news`."""
        view = self._store.view()
        config = next((one.spec.dispatcher for one in view.find(Cluster)), DispatcherConfig())
        # Whole seconds, so that the time changes rarely: each change is sent to all agents
        least_s = max(float(self._node_count // BEATS_PER_S), 0.05)
        if self._monitor.set_period(max(config.heartbeat_period / SECOND, least_s)) or has_news:
            self._nodes.managers = node_status.list_managers(view)
            self._nodes.update_sessions()
