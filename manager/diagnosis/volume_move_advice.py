"""Says what to do about a move or restore that does not end."""

from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Words, command
from manager.queries.nodes import hostname_or_id, replacement_node
from manager.store.view import View
from manager.volume_operations import change_types


def stalled_change_remedy(view: View, change: change_types.Change) -> Words:
    """Say how to get past the error of a change that the cluster keeps trying to finish."""
    id = change.source if change.state == change_types.SETTING_ASIDE else change.destination
    node = view.get(Node, id)
    if node is None or node.status.state is not NodeState.DOWN:
        return f"correct the cause of this error; the {change.noun} then continues"
    demote = command("node", "demote", id) + "; " if node.role is Role.MANAGER else ""
    removal = demote + command("node", "rm", "--force", id)
    if replacement_node(view, id, hostname_or_id(node)) is not None:
        return f"remove the earlier entry of {hostname_or_id(node)}: " + removal
    return f"start {hostname_or_id(node)}" + OR + "remove it, if it is lost for good: " + removal
