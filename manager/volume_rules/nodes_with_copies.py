"""Names the nodes that have copies of a volume, and says when a task may leave its files."""

from collections.abc import Iterable

from common.model.node import Node
from common.model.task import Task
from common.model.volume import VolumeCopy
from manager.queries.nodes import unique_name_or_id, unmet_constraints
from manager.specs.outdated_tasks import constraints
from manager.store.view import View


def format_node_names(copies: Iterable[VolumeCopy]) -> str:
    """Return the nodes of `copies`, such as "m1, m2 and m3"."""
    names = sorted(copy.hostname for copy in copies)
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def node_name_for_copy(view: View, copy: VolumeCopy) -> str:
    """Return what to type for the node of `copy`: its id, if its name is ambiguous."""
    return unique_name_or_id(view, copy.node_id)


def is_moved_by_constraints(view: View, node_id: str, task: Task) -> bool:
    """Whether the user's placement constraints move `task` off the node with its bind mounts.

    Users copy such directories themselves, and then change a constraint or a node label. Promoting
    or demoting a node does not mean that they have done so. So an unmet `node.role` constraint
    counts only if the slot's earlier tasks on the node did not have it.
    """
    node = view.get(Node, node_id)
    if node is None:
        return False
    earlier = view.find(Task, slot=(task.service_id, task.slot))
    once_met = [constraints(one.spec) for one in earlier if one.node_id == node_id]
    return any(
        (once_met and not any(text in met for met in once_met))
        or not text.strip().lower().startswith("node.role")
        for text in unmet_constraints(node, task.spec)
    )
