"""Keeps a second machine with a node's identity from taking the node's session.

A hello with another boot id comes either from the node after a reboot, or from a copy of its
machine. It is a copy if the node's present session is still alive. Most copies find that out by
themselves (`node/membership/addresses/clone_detection.py`), but not those that cannot reach their
original.
"""

import logging

from common.protocol.dispatcher import Hello, Refused
from common.waiting import wait_for_event
from manager.dispatcher.agent_connection import AgentConnection
from manager.dispatcher.node_registry import NodeRegistry

log = logging.getLogger(__name__)

WAIT_BEATS = 2  # heartbeat periods to wait for a sign of life in the present session
DUPLICATES_MAX = 16  # copies that are remembered for one node


async def refuse_if_duplicate(nodes: NodeRegistry, node_id: str, hello: Hello) -> Refused | None:
    """Return the answer to a valid hello, unless it may have the node's session."""
    node = nodes.records[node_id]
    if node_id not in nodes.liveness:
        node.twins.clear()
    if hash(hello.boot_id) not in node.twins:
        present = node.connection
        if present is None or present.ended or present.hello.boot_id in ("", hello.boot_id):
            return None
        if not await _is_alive(present, WAIT_BEATS * nodes.liveness.period_s):
            if present.ended or present.hello.address == hello.address:
                return None
            return Refused(reason="this node still has a session from another address")
        if len(node.twins) < DUPLICATES_MAX:
            node.twins.add(hash(hello.boot_id))
            log.warning("node %s has a copy at %s, which is refused", node_id, hello.address)
    nodes.update_session(node_id, twin=hello.address or "an unknown address")
    return Refused(
        reason=f"two machines have one identity: another one is connected as node {node_id}. "
        "Run on the copy (clone or snapshot): shoal swarm leave --force, then join again",
        is_twin=True,
    )


async def _is_alive(connection: AgentConnection, timeout_s: float) -> bool:
    connection.stirred.clear()
    connection.answer_heartbeat()  # a machine that has rebooted answers with a reset
    await wait_for_event(connection.stirred, timeout_s)
    return connection.stirred.is_set() and not connection.ended
