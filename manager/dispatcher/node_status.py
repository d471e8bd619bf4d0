"""Reads and writes the stored state of nodes for the dispatcher."""

import datetime as dt
from collections.abc import Container, Iterable

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.network import INGRESS
from common.model.node import GONE, Node, NodeCheckResults, NodeState, NodeStatus, Role
from common.model.task import Task, TaskState, TaskStatus
from common.protocol.dispatcher import Hello, ManagerAddress
from common.reason_codes import Reason
from manager.dispatcher.requests import network_attachments
from manager.dispatcher.status_updates import mark_reboot
from manager.orchestrator.node_reconnect import keep_unreplaced_tasks
from manager.store.node_version_checks import cluster_supports
from manager.store.store import Tx, View

HEARTBEAT_FAILURE = "heartbeat failure"
LEFT = "the node was shut down or left the cluster"
MESSAGE_MAX = 1000  # maximum number of characters that are stored of a node's warnings


def ingress_network_name(view: View) -> str:
    """Return the name of the ingress network, or "" if it was removed."""
    return next((one.ingress.name if one.ingress else "" for one in view.find(Cluster)), INGRESS)


def set_all_unknown(tx: Tx, starting: Container[str] = ()) -> bool:
    """Set all nodes to UNKNOWN, except those that are down, for a new leader.

    The new leader has not heard from these nodes yet. The next leader can tell those that may be
    `starting` from the others. Return True if some nodes are left for another call, because a Raft
    entry has a limited size.
    """
    for node in sorted(tx.all(Node), key=lambda node: node.id):
        code = "" if node.id in starting else Reason.NODE_RECONNECTING.value
        is_set = node.status.state is NodeState.UNKNOWN and node.status.reason_code == code
        if is_set or node.status.state is NodeState.DOWN:
            continue
        if tx.is_full:
            return True
        status = replace(
            node.status,
            state=NodeState.UNKNOWN,
            message="the leader changed; waiting for the node",
            reason_code=code,
        )
        tx.put(replace(node, status=status))
    return False


def set_ready(tx: Tx, node_id: str, hello: Hello) -> None:
    """Store what a node reported when it registered, and set it to READY if it has an index.

    If the node was down, it keeps the tasks that nothing has replaced.
    """
    node = tx.get(Node, node_id)
    if node is not None:
        described = hello.description
        message = _message(described.warnings)
        status = NodeStatus(state=NodeState.READY, message=message, addr=hello.address)
        if not node.index:
            # The node has no session yet, so the scheduler must not choose it.
            waiting = node.status.message or "waiting for a subnet"
            status = replace(node.status, message=waiting, addr=hello.address)
        told = replace(
            node,
            status=status,
            description=described,
            join_digest="",
            boot_id=hello.boot_id,
            listener=hello.listener,
            checks=_initial_checks(tx, node) if hello.checks_paths else None,
        )
        tx.put(told)
        if node.index and node.status.state is NodeState.DOWN:
            keep_unreplaced_tasks(tx, replace(told, status=node.status))
        if told.boot_id != node.boot_id:
            _mark_rebooted_tasks(tx, told)


def _mark_rebooted_tasks(tx: Tx, node: Node) -> None:
    """Keep the loops from counting on tasks that `node` has yet to start again.

    Those that do not fit into the transaction are marked with the node's first reports.
    """
    for task in tx.find(Task, node_id=node.id):
        status = mark_reboot(task.status, node)
        if status is not task.status and task.desired_state.to_run and not tx.is_full:
            tx.put(replace(task, status=status))


def _initial_checks(view: View, node: Node) -> NodeCheckResults | None:
    """Mark a new node as unreached, if there are others that could reach it."""
    if node.status.addr or not cluster_supports(view, "overlay_check"):
        return node.checks
    has_peers = any(other.status.state is NodeState.READY for other in view.all(Node))
    return NodeCheckResults(is_unreached=True) if has_peers else None


def set_refused(tx: Tx, node_id: str, hello: Hello, reason: str) -> None:
    """Store why a node gets no session. Its state changes like that of any silent node."""
    node = tx.get(Node, node_id)
    if node is not None:
        status = replace(node.status, message=reason)
        tx.put(replace(node, status=status, description=hello.description))


def set_warnings(tx: Tx, node_id: str, warnings: tuple[str, ...]) -> None:
    node = tx.get(Node, node_id)
    if node is not None:
        if node.status.state is NodeState.READY:
            node = replace(node, status=replace(node.status, message=_message(warnings)))
        tx.put(replace(node, description=replace(node.description, warnings=warnings)))


def _message(warnings: tuple[str, ...]) -> str:
    return "; ".join(warnings)[:MESSAGE_MAX]


def set_down(
    tx: Tx,
    node_ids: Iterable[str],
    now: dt.datetime,
    why: str = HEARTBEAT_FAILURE,
    *,
    grace: dt.timedelta | None = None,
    reason_code: str = "",
) -> None:
    """Set nodes to DOWN. Nodes that have only fallen silent get a `grace` for their tasks."""
    for node_id in node_ids:
        node = tx.get(Node, node_id)
        if node is not None:
            since = node.status.down_since or now
            status = NodeStatus(
                state=NodeState.DOWN,
                message=why,
                addr=node.status.addr,
                down_since=since,
                awaited_until=None if grace is None else since + grace,
                reason_code=reason_code,
            )
            tx.put(replace(node, status=status))


def set_down_on_leave(tx: Tx, node_id: str, now: dt.datetime, *, is_stopping: bool = False) -> None:
    """Set a node to DOWN, because it leaves the cluster or its machine shuts down.

    Also delete the network attachments of the node's containers that are not tasks.
    """
    reason_code = Reason.NODE_STOPPING.value if is_stopping else ""
    set_down(tx, [node_id], now, LEFT, reason_code=reason_code)
    network_attachments.delete_node_attachments(tx, node_id)


def mark_left_permanently(tx: Tx, node_id: str) -> None:
    """Record that a node which is down has left for good, so that the others refuse its packets."""
    node = tx.get(Node, node_id)
    if node is not None and node.status.state is NodeState.DOWN:
        status = replace(
            node.status,
            message=GONE,
            reason_code=Reason.NODE_LEFT.value,
            awaited_until=None,
            reached_by="",
        )
        tx.put(replace(node, status=status))


def mark_tasks_orphaned(tx: Tx, node_id: str, now: dt.datetime) -> bool:
    """Mark the unfinished tasks of a node as ORPHANED, because it has been down for too long.

    Also delete the network attachments of the node's containers that are not tasks. Return True if
    some tasks are left for another call.
    """
    network_attachments.delete_node_attachments(tx, node_id)
    for task in tx.find(Task, node_id=node_id):
        if tx.is_full:
            return True
        if task.status.state.on_node:
            status = TaskStatus(
                state=TaskState.ORPHANED,
                timestamp=now,
                message="the node has been down for too long",
                container_status=task.status.container_status,
            )
            tx.put(replace(task, status=status))
    return False


def manager_on_node(node: Node) -> ManagerAddress | None:
    """Return the id and address of the manager on `node`.

    Return None if the node is not a manager, or if the manager's address is not known.
    """
    status = node.manager_status
    if node.role is not Role.MANAGER or status is None or not status.addr:
        return None
    return ManagerAddress(node_id=node.id, address=status.addr)


def list_managers(view: View) -> tuple[ManagerAddress, ...]:
    found = (manager_on_node(node) for node in view.find(Node))
    return tuple(manager for manager in found if manager is not None)
