"""Keeps the connection of each agent that has a session, and sends messages by node id."""

import asyncio

from common.clock import Clock
from common.model.node import Node
from common.protocol.attachments import AttachFailed
from common.protocol.dispatcher import (
    Manager,
    Revoked,
    SessionUpdate,
)
from manager.ca import revocation, root_rotation
from manager.dispatcher import node_status
from manager.dispatcher.liveness.liveness import Liveness, MessageLimit
from manager.dispatcher.session import Connection, QueuedMessage
from manager.store.store import Store


class Connections:
    """The connected agents."""

    def __init__(self, *, store: Store, clock: Clock, liveness: Liveness) -> None:
        self._store = store
        self._clock = clock
        self._liveness = liveness
        self.by_node: dict[str, Connection] = {}
        # Node id -> limit for the node's messages. It continues to count in the node's next
        # session.
        self.limits: dict[str, MessageLimit] = {}
        self.managers: tuple[Manager, ...] = ()

    def queue(self, node_id: str, message: QueuedMessage) -> bool:
        connection = self.by_node.get(node_id)
        if connection is None:
            return False
        if not isinstance(message, AttachFailed) and (limit := self.limits.get(node_id)):
            limit.asked()
        connection.queue(message)
        return True

    def on_stored(self, node_id: str, session_id: str, number: int) -> None:
        connection = self.by_node.get(node_id)
        if connection is not None and connection.session_id == session_id:
            connection.stored(number)

    def update_sessions(self) -> None:
        revoked = revocation.revoked(self._store.view(), self._clock.now())
        for node_id in self.by_node:
            self.update_session(node_id, revoked)

    def update_session(self, node_id: str, revoked: Revoked | None = None, twin: str = "") -> None:
        view = self._store.view()
        node = view.get(Node, node_id)
        if node is not None and (connection := self.by_node.get(node_id)) is not None:
            update = SessionUpdate(
                role=node.spec.role.value,
                managers=self.managers,
                heartbeat_s=self._liveness.period_s,
                trust=root_rotation.trust_update(view, node),
                ingress=node_status.ingress(view),
                revoked=revoked or revocation.revoked(view, self._clock.now()),
                twin=twin,
            )
            connection.update(update)


def loop_time() -> float:
    return asyncio.get_running_loop().time()
