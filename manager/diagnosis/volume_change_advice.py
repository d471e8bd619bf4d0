"""Says what to do about a move or restore that does not end."""

from common.model.node import Node, NodeState, Role
from common.model.remedy import OR, Words, command
from manager.local_volumes import changes
from manager.queries.nodes import name_of, successor
from manager.store.view import View


def remedy_for_delay(view: View, change: changes.Change) -> Words:
    """Say how to get past the error of a change that the cluster keeps trying to finish."""
    id = change.source if change.state == changes.SETTING_ASIDE else change.destination
    node = view.get(Node, id)
    if node is None or node.status.state is not NodeState.DOWN:
        return f"correct the cause of this error; the {change.noun} then continues"
    demote = command("node", "demote", id) + "; " if node.role is Role.MANAGER else ""
    removal = demote + command("node", "rm", "--force", id)
    if successor(view, id, name_of(node)) is not None:
        return f"remove the earlier entry of {name_of(node)}: " + removal
    return f"start {name_of(node)}" + OR + "remove it, if it is lost for good: " + removal
