"""Loads the cluster's state for a new leader's dispatcher, and then follows the store's events."""

import asyncio
import contextlib
from functools import partial

from common.model.attachment import ContainerAttachment
from common.model.certificates import AcmeAccount, Certificate
from common.model.cluster import Cluster, DispatcherConfig
from common.model.node import Node, NodeState
from common.model.secret import Secret
from common.model.service import Service
from common.model.task import SECOND, Task
from common.model.volume import ClusterVolume
from common.protocol.dispatcher import (
    Refused,
)
from manager.dispatcher import node_status
from manager.dispatcher.assignments.sender import AssignmentSender
from manager.dispatcher.connections import loop_time
from manager.dispatcher.liveness.start_patience import may_be_starting
from manager.dispatcher.shared import Shared
from manager.store.store import Event, View, Watcher, WatchLagged

# In a cluster with at least this many nodes, the time between heartbeats is so long that all agents
# together send at most 4000 per second. 2000 use a fifth of a CPU core.
BEATS_PER_S = 2000


class StoreFollower:
    """Passes each change in the store to the parts of the dispatcher that it concerns."""

    def __init__(self, shared: Shared, *, sender: AssignmentSender, first_leader: bool) -> None:
        self._shared = shared
        self._sender = sender
        self._first_leader = first_leader
        self._configured_s = 1.0  # configured time between heartbeats, in seconds

    async def begin(self, watcher: Watcher) -> None:
        """Load the state of the cluster, and give the nodes time to find this new leader.

        All nodes are set to UNKNOWN, except those that are DOWN.
        """
        starting = {
            node.id
            for node in self._shared.store.view().find(Node)
            if may_be_starting(node.status.state, first_leader=self._first_leader)
        }
        while await self._shared.store.update(node_status.all_unknown):
            pass
        with contextlib.suppress(WatchLagged):
            watcher.take()  # drop these events, because their changes are already in the view
        view = self._shared.store.view()
        # No agent is served yet, so the state can be loaded in steps.
        for _ in node_status.known(view, partial(self._shared.assignments.observe, removed=False)):
            self._shared.assignments.apply_table_changes()
            await asyncio.sleep(0)
        self._load_others(view)
        self._set_period(view)
        now, listening = loop_time(), self._shared.silent.listening_s()
        for node in view.find(Node):
            if node.status.state is NodeState.DOWN:
                since_at = node.status.down_since or node.updated_at
                since = (self._shared.clock.now() - since_at).total_seconds()
                self._shared.down_since[node.id] = now - max(since, 0.0)
            else:
                self._shared.liveness.expect(node.id, listening, starting=node.id in starting)
        self._sender.expect_polls(view.find(Service))
        self._sender.flush()
        self._shared.serving.set()

    def _load(self, view: View) -> None:
        issued: list[Certificate | AcmeAccount] = [*view.all(Certificate), *view.all(AcmeAccount)]
        self._shared.assignments.load(view.find(Node), *node_status.assigned(view), issued)
        self._load_others(view)

    def _load_others(self, view: View) -> None:
        self._shared.connections.managers = node_status.managers(view)
        for item in view.find(ContainerAttachment):
            self._shared.attaching.observe(item)
        self._shared.volumes.load(view.find(ClusterVolume))
        self._shared.dirty.set()

    async def watch(self, watcher: Watcher) -> None:
        while True:
            try:
                for event in await watcher.next():
                    self._observe(event)
            except WatchLagged:
                view = self._shared.store.view()
                self._load(view)
                self._set_period(view)
                self._drop_removed(view)
                self._shared.connections.update_sessions()
            if self._shared.assignments.dirty or self._shared.volumes.dirty:
                self._shared.dirty.set()

    def _observe(self, event: Event) -> None:
        removed = event.action == "remove"
        self._shared.assignments.observe(event.object, removed=removed)
        match event.object:
            case Task() if not removed and event.object.node_id:
                self._sender.changed_tasks[event.object.id] = event.object
            case ContainerAttachment() if not removed:
                self._shared.attaching.observe(event.object)
            case ClusterVolume():
                self._shared.volumes.observe(event.object, removed=removed)
            case Secret():
                self._shared.volumes.secret_changed(event.object.spec.name)
            case Node() if removed:
                self._node_removed(event.object.id)
                self._nodes_changed(node_status.manager_of(event.object) is not None)
            case Node():
                self._node_changed(event.object, event.old)
            case Cluster():
                self._set_period(self._shared.store.view())
                self._shared.connections.update_sessions()

    def _set_period(self, view: View) -> None:
        cluster = next(iter(view.find(Cluster)), None)
        config = DispatcherConfig() if cluster is None else cluster.spec.dispatcher
        self._configured_s = max(config.heartbeat_period / SECOND, 0.05)
        self._adapt_period()

    def _adapt_period(self) -> bool:
        """Set the time between heartbeats. It is longer in a large cluster (see BEATS_PER_S).

        Return whether this time has changed.
        """
        before = self._shared.liveness.period_s
        # Whole seconds, so that the time changes rarely: each change is sent to all agents
        period_s = max(
            self._configured_s, float(self._shared.assignments.node_count // BEATS_PER_S)
        )
        self._shared.liveness.period_s = period_s
        self._shared.admission.set_period(period_s)
        if period_s == before:
            return False
        self._shared.timers.set()
        return True

    def _node_changed(self, node: Node, old: object) -> None:
        known = node_status.manager_of(old) if isinstance(old, Node) else None
        if not isinstance(old, Node) or node_status.manager_of(node) != known:
            self._nodes_changed(node_status.manager_of(node) != known)
        elif old.spec.role is not node.spec.role:
            self._shared.connections.update_session(node.id)

    def _node_removed(self, node_id: str) -> None:
        if connection := self._shared.connections.by_node.get(node_id):
            connection.end(Refused(reason="the node was removed from the cluster", removed=True))
        self._shared.liveness.forget(node_id)
        self._shared.barrier.forget(node_id, loop_time())
        self._shared.admission.forget(node_id)
        self._shared.twins.forget(node_id)
        self._sender.numbers.forget(node_id)
        self._sender.listed.forget(node_id)
        for memory in (
            self._shared.connections.limits,
            self._sender.resynced,
            self._shared.down_since,
        ):
            memory.pop(node_id, None)

    def _nodes_changed(self, managers: bool) -> None:
        """Tell all agents if the managers or the time between heartbeats have changed.

        `managers` says whether a manager was added or removed, or has a new address.
        """
        if managers:
            self._shared.connections.managers = node_status.managers(self._shared.store.view())
        if self._adapt_period() or managers:
            self._shared.connections.update_sessions()

    def _drop_removed(self, view: View) -> None:
        for node_id in {
            *self._shared.liveness.alive(),
            *self._shared.connections.by_node,
            *self._shared.down_since,
        }:
            if view.get(Node, node_id) is None:
                self._node_removed(node_id)
