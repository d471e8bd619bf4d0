"""Names nodes in messages, and says whether a node can take a task, or has had one."""

import re
from collections.abc import Container

from common.model.node import Availability, Node, NodeState, Role
from common.model.task import Task, TaskSpec, TaskState
from manager.specs import constraint
from manager.specs.outdated_tasks import constraints
from manager.store.view import View


def hostname_or_id(node: Node) -> str:
    """Return the hostname of `node`, or its id if it has none."""
    return node.description.hostname or node.id


def unique_name_or_id(view: View, node_id: str) -> str:
    """Return the name of a node, or its id if that name is ambiguous, or not a plain word."""
    node = view.get(Node, node_id)
    name = hostname_or_id(node) if node is not None else ""
    is_plain = re.fullmatch(r"\w[\w.-]*", name)  # neither a flag, nor anything for a shell
    return name if is_plain and len(view.find(Node, name=name.lower())) == 1 else node_id


def node_removal_commands(node: Node) -> str:
    """Return the commands that remove a node which is down."""
    is_manager = Role.MANAGER in (node.role, node.spec.role)
    return f"shoal node demote {node.id}; then: " * is_manager + f"shoal node rm {node.id}"


def replacement_node(view: View, node_id: str, hostname: str) -> Node | None:
    """Return the node that runs under the name of one that is down or removed.

    Its machine has probably joined again. Only the marks of volumes can prove that.
    """
    node = view.get(Node, node_id)
    if node is not None and node.status.state is not NodeState.DOWN:
        return None
    return next((n for n in view.find(Node, name=hostname.lower()) if is_ready(view, n.id)), None)


def is_ready(view: View, node_id: str) -> bool:
    node = view.get(Node, node_id)
    return node is not None and node.status.state is NodeState.READY


def constraints_allow(view: View, node_id: str, spec: TaskSpec) -> bool:
    """Whether the constraints of `spec` allow a node. They may have allowed a removed one."""
    node = view.get(Node, node_id)
    return node is None or constraint.are_satisfied(constraints(spec), node)


def placement_blocker(view: View, node_id: str, spec: TaskSpec) -> str:
    """Return why a node takes no task with `spec`, such as "is down"; "" if it may take one."""
    node = view.get(Node, node_id)
    if node is None:
        return "was removed from the cluster"
    if node.status.state is not NodeState.READY:
        return "is down" if node.status.state is NodeState.DOWN else "is not connected yet"
    if node.spec.availability is not Availability.ACTIVE:
        return "is drained" if node.spec.availability is Availability.DRAIN else "is paused"
    return next(
        (f"does not meet the constraint {text}" for text in unmet_constraints(node, spec)), ""
    )


def unmet_constraints(node: Node, spec: TaskSpec) -> list[str]:
    """Return the constraints of `spec` that exclude `node`."""
    return [text for text in constraints(spec) if not constraint.are_satisfied((text,), node)]


def was_ever_placed(task: Task) -> bool:
    """Whether `task` has a node on which it may have written files, or may do so soon."""
    state = task.status.state
    return bool(task.node_id) and state.has_node and state is not TaskState.REJECTED


def may_send_requests(networks: Container[str], task: Task) -> bool:
    """Whether a node with these networks has `task` in its tables, and so holds up its stop."""
    return any(port.publish_mode != "host" for port in task.ports) or any(
        attachment.network_id in networks for attachment in task.networks_attachments
    )


def is_placed(task: Task) -> bool:
    """Whether `task` runs, or is about to run on its node."""
    return task.desired_state.to_run and task.status.state.on_node
