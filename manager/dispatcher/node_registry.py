"""Keeps the leader's record of each node, and sends messages by node id."""

import asyncio
import math
from collections import defaultdict

from common.clock import Clock
from common.model.node import Node
from common.protocol.dispatcher import (
    ManagerAddress,
    Redirect,
    Refused,
    RevokedNodes,
    SessionUpdate,
    ToAgent,
)
from common.protocol.network_attachments import AttachFailed
from manager.ca import revocation, root_rotation
from manager.dispatcher import node_status
from manager.dispatcher.agent_connection import AgentConnection
from manager.dispatcher.liveness.liveness import Liveness, MessageRateLimit, RegistrationRateLimit
from manager.store.store import Store


class NodeRecord:
    """What the leader remembers of a node, across its sessions, until the node is removed."""

    def __init__(self) -> None:
        self.connection: AgentConnection | None = None
        self.sent = 0  # number of the last assignment
        self.applied = 0  # number of the last assignment that the node has confirmed
        self.listed: tuple[str, ...] | None = None  # `Applied.listed` of that confirmation
        self.resynced_at = -math.inf
        self.down_since: float | None = None  # None again when its tasks are orphaned
        self.messages = MessageRateLimit(event_loop_time())
        self.registrations = RegistrationRateLimit()
        self.twins: set[int] = set()  # hashes of the boot ids of its refused copies

    def end_session(self, last: Refused | Redirect | None = None) -> None:
        if self.connection is not None:
            self.connection.end(last)


class NodeRegistry:
    """The records of all nodes, and their deadlines in `liveness`."""

    def __init__(self, store: Store, clock: Clock, liveness: Liveness) -> None:
        self._store = store
        self._clock = clock
        self.liveness = liveness
        self.records = defaultdict[str, NodeRecord](NodeRecord)
        self.managers: tuple[ManagerAddress, ...] = ()
        self.registering: list[str] = []  # the node of each hello that is being stored

    def connection(self, node_id: str) -> AgentConnection | None:
        return self.records[node_id].connection if node_id in self.records else None

    def remove(self, node_id: str) -> None:
        self.liveness.forget_node(node_id)
        if node := self.records.pop(node_id, None):
            node.end_session(Refused(reason="the node was removed from the cluster", removed=True))

    def queue_message(self, node_id: str, message: ToAgent) -> bool:
        connection = self.connection(node_id)
        if connection is None:
            return False
        if not isinstance(message, AttachFailed):
            self.records[node_id].messages.allow_reply()
        connection.queue_message(message)
        return True

    def on_report_stored(self, node_id: str, session_id: str, number: int) -> None:
        connection = self.connection(node_id)
        if connection is not None and connection.session_id == session_id:
            connection.acknowledge_report(number)

    def update_sessions(self) -> None:
        revoked = revocation.revocation_list(self._store.view(), self._clock.now())
        for node_id in self.records:
            self.update_session(node_id, revoked)

    def update_session(
        self, node_id: str, revoked: RevokedNodes | None = None, twin: str = ""
    ) -> None:
        view = self._store.view()
        node = view.get(Node, node_id)
        if node is not None and (connection := self.connection(node_id)) is not None:
            update = SessionUpdate(
                role=node.spec.role.value,
                managers=self.managers,
                heartbeat_s=self.liveness.period_s,
                trust=root_rotation.build_trust_update(view, node),
                ingress=node_status.ingress_network_name(view),
                revoked=revoked or revocation.revocation_list(view, self._clock.now()),
                twin=twin,
            )
            connection.queue_session_update(update)


def event_loop_time() -> float:
    return asyncio.get_running_loop().time()
