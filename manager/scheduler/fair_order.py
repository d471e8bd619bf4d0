"""Orders the tasks that compete for reserved CPU, memory and generic resources.

Tasks with fewer nodes to choose from go first. Among equals, services take turns, and the one with
the fewest placed tasks begins.
"""

import functools
import math
from collections import Counter
from collections.abc import Callable, Iterable

from common.model.service import Service
from common.model.task import Task
from manager.queries.nodes import was_ever_placed
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet
from manager.specs import constraint
from manager.specs.local_volumes import has_local_data
from manager.specs.outdated_tasks import constraints
from manager.store.view import View
from manager.volume_rules import homes

# Each turn costs a search for nodes. So beyond a dozen tasks, a service places a tenth more in one.
_TURNS_PER_DOUBLING = 8
# These go before each count of nodes. Unlike a constraint, neither can be changed to make room.
_BOUND, _AT_HOME = -2, -1
_HALF_LOAD = 8  # `NodeInfo.load` counts sixteenths


def in_turns(
    view: View, nodes: NodeSet, ids: Iterable[str], follows_files: Callable[[Task], bool]
) -> list[list[str]]:
    """Split the ids of tasks into turns, and return these in their order."""
    if len(nodes.reserving) < 2:
        # A pass may end in the middle of the turn, and must not leave the pinned tasks for last.
        return [sorted(ids, key=lambda id: not _seems_pinned(view, id))]
    count_nodes = functools.cache(functools.partial(_count_nodes, nodes))
    queued: Counter[str] = Counter()
    turns: dict[tuple[int, int], list[str]] = {}
    others = []
    for id in ids:
        task = view.get(Task, id)
        if task is None:
            others.append(id)
            continue
        # Without reservations, these still need their node's ports, and no rival that is apart.
        if task.node_id:
            choices = _BOUND
        elif follows_files(task) and _has_files(view, task):
            choices = _AT_HOME
        elif task.service_id in nodes.reserving:
            choices = count_nodes(constraints(task.spec))
        else:
            others.append(id)
            continue
        queued[task.service_id] += 1
        position = nodes.active_count(task.service_id) + queued[task.service_id]
        turn = int(_TURNS_PER_DOUBLING * math.log2(position))
        turns.setdefault((choices, turn), []).append(id)
    return [*(turns[key] for key in sorted(turns)), others]


def is_scarce(info: NodeInfo) -> bool:
    """Whether so much of the node is reserved that it matters who asks first."""
    return info.load >= _HALF_LOAD or bool(info.generic)


def _count_nodes(nodes: NodeSet, wanted: tuple[str, ...]) -> int:
    """Count the nodes that meet the constraints, also those that take no task now."""
    if not wanted:
        return nodes.count
    known = (info.node for info in nodes.all() if info.node is not None)
    return sum(constraint.are_satisfied(wanted, node) for node in known)


def _seems_pinned(view: View, id: str) -> bool:
    """Whether the task has only one possible node, as far as that shows without its volumes."""
    task = view.get(Task, id)
    if task is None:
        return False
    return bool(task.node_id) or (has_local_data(task.spec) and _has_run_before(view, task))


def _has_run_before(view: View, task: Task) -> bool:
    return any(map(was_ever_placed, view.find(Task, slot=(task.service_id, task.slot))))


def _has_files(view: View, task: Task) -> bool:
    """Whether an earlier task has left files on some node."""
    if _has_run_before(view, task):
        return True
    service = view.get(Service, task.service_id)
    found = homes.locate_all(view, service, task.slot, task.spec) if service is not None else ()
    return any(at.node_id for at in found)
