"""Chooses nodes for a group of identical tasks, usually with one search for all of them."""

import datetime as dt
import functools
import sys
from collections import Counter
from collections.abc import Sequence
from typing import Protocol

from msgspec.structs import replace

from common.model.extension_labels import LOSS_GRACE
from common.model.task import Task, TaskState
from common.reason_codes import NO_CAUSE, Cause, Reason
from manager.queries.cluster_volumes import cluster_mounts
from manager.scheduler.affinity import AffinityRule
from manager.scheduler.filters import (
    FilterKind,
    NodeFilter,
    explain_no_suitable_node,
    filters_for_task,
    passes_filters,
)
from manager.scheduler.node_order_cache import NodeOrderCache, OrderKey, SortedNodes
from manager.scheduler.node_room import NO_NEED, SHORTAGE_MAX, RoomNeed
from manager.scheduler.nodeinfo import NodeInfo, SpecKey, service_version_key
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.room_need import (
    estimate_room,
    memory_of_pulling_tasks,
    predecessor,
    serving_predecessor,
)
from manager.scheduler.spread import (
    BestNodeQueue,
    Fits,
    PreferenceBranch,
    Rank,
    build_preference_tree,
    spread_descriptors,
)
from manager.scheduler.task_resources import ResourceAmount
from manager.scheduler.unreached_nodes import has_outgoing_task, uses_overlay
from manager.store.view import View

# For a task that must be near a service: if at most this many nodes are near the service, only
# these nodes are searched. The usual search starts with the emptiest nodes of the cluster, which
# may be elsewhere. With placement preferences, all nodes are searched, to count their tasks.
NEAR_MAX = 256

_HELD_BY_TASKS = (FilterKind.RESOURCES, FilterKind.HOST_PORTS, FilterKind.MAX_REPLICAS)
_FAILURE_RISK = SHORTAGE_MAX + 1  # failures that have happened count more than any estimate
_WORST_RISK = sys.maxsize

ROOM_IS_COMING = Cause(
    Reason.NODES_FULL, "it has the memory to start beside the old task once others have stopped"
)


def place_tasks(
    nodes: NodeSet,
    tasks: Sequence[Task],
    now: dt.datetime,
    choices: NodeOrderCache | None = None,
    *,
    among: list[NodeInfo] | None = None,
    room: RoomNeed = NO_NEED,
) -> tuple[dict[str, str], Cause]:
    """Choose nodes for `tasks`.

    Return task id -> node id, and the reason why the other tasks have no node.

    All tasks must belong to one service and one version of its spec. Tasks that get a node are
    added to the records of `nodes`. `choices` keeps sorted nodes for later calls with the same
    `nodes`. Preferred placement rules are met as far as possible, the most important first. With
    `among`, only these nodes are considered. `room` is what each task is expected to take.
    """
    first = tasks[0]
    placing = nodes.placement_rules(first.service_id)
    must, should = placing.must, placing.should
    if must or should:
        must, should = (
            tuple(rule for rule in rules if not _begins(nodes, first, rule))
            for rules in (must, should)
        )
    if len(tasks) > 1 and len(must) + len(should) < len(placing.must) + len(placing.should):
        # All tasks of the service should be in one zone. The node of the first task determines this
        # zone, so the first task is placed alone.
        placed, reason = place_tasks(nodes, tasks[:1], now, choices, among=among, room=room)
        if placed:
            more, reason = place_tasks(nodes, tasks[1:], now, choices, among=among, room=room)
            placed |= more
        return placed, reason
    place = functools.partial(
        _place_among, nodes, must=must, should=should, now=now, choices=choices, room=room
    )
    if not (nodes.unreached and uses_overlay(first)):
        return place(tasks, among)
    infos = nodes.all() if among is None else among
    reached = [info for info in infos if info.id not in nodes.unreached]
    placed, reason = place(tasks, reached)
    if len(placed) == len(tasks) or _follows_old_task(nodes, first, must, reached):
        return placed, reason
    more, reason = place(tasks[len(placed) :], among)
    return placed | more, reason


def without_swaps(
    view: View, nodes: NodeSet, tasks: Sequence[Task], placed: dict[str, str]
) -> dict[str, str]:
    """Hand out the nodes in `placed` again, so that successors stay with their old tasks.

    If two replicas swapped nodes, the loss of either node would hold both for the loss grace.
    """
    if len(placed) < 2 or LOSS_GRACE not in tasks[0].service_annotations.labels:
        return placed
    free, staying = Counter(placed.values()), {}
    for task in tasks:
        if task.id in placed and task.desired_state is TaskState.READY:
            old = predecessor(view, task)
            if old is not None and not old.leaving and free[old.node_id]:
                free[old.node_id] -= 1
                staying[task.id] = old.node_id
    if not staying:
        return placed
    others = free.elements()
    paired = {task_id: staying.get(task_id) or next(others) for task_id in placed}
    for task_id, node_id in paired.items():
        nodes.remove_task(task_id)
        nodes.add_task(task_id, node_id, nodes.required_resources(tasks[0]))
    return paired


def _follows_old_task(
    nodes: NodeSet, task: Task, rules: Sequence[AffinityRule], reached: list[NodeInfo]
) -> bool:
    """Whether `task` should wait for the room of an old task on one of the `reached` nodes.

    Otherwise, an update would move the only replica out of reach.
    """
    others = (rule for rule in rules if rule.service_id != task.service_id)
    asked = filters_for_task(task, nodes.required_resources(task), nodes, others)
    lasting = [each for each in asked if each.need not in _HELD_BY_TASKS]
    return any(
        has_outgoing_task(info, task.service_id) and passes_filters(lasting, info)
        for info in reached
    )


def _place_among(
    nodes: NodeSet,
    tasks: Sequence[Task],
    among: list[NodeInfo] | None,
    *,
    must: tuple[AffinityRule, ...],
    should: tuple[AffinityRule, ...],
    now: dt.datetime,
    choices: NodeOrderCache | None,
    room: RoomNeed,
) -> tuple[dict[str, str], Cause]:
    """Place `tasks` in order, with as many of the preferred rules as possible.

    A silent node would not start a task now. But it may only be slow, so it gets the tasks that
    have a volume there, or that no other node takes.
    """
    first = tasks[0]
    # If the task has volumes, `tasks` contains no other task.
    if homes := [i for i in _homes(nodes, first, now) if among is None or i in among]:
        placed = _Group(
            nodes=nodes,
            first=first,
            rules=must,
            now=now,
            choices=None,
            pack=False,
            room=room,
            among=homes,
        ).place(tasks[:1])
        if placed:
            return placed, NO_CAUSE
    placed = {}
    left = list(tasks)
    group = functools.partial(
        _Group,
        nodes=nodes,
        first=first,
        now=now,
        choices=choices,
        pack=nodes.placement_rules(first.service_id).pack,
        room=room,
        among=among,
    )
    avoided = nodes.silent
    while left:
        rules = must
        for rule in should:
            if group(rules=(*rules, rule), avoided=avoided).has_place():
                rules = (*rules, rule)
        found = group(rules=rules, avoided=avoided).place(left)
        if not found and avoided:
            avoided = frozenset()
        elif not found:
            asked = filters_for_task(first, nodes.required_resources(first), nodes, must)
            infos = nodes.all() if among is None else among
            if room.must_fit and any(passes_filters(asked, info) for info in infos):
                return placed, ROOM_IS_COMING  # if it is not, the scheduler says so
            return placed, explain_no_suitable_node(asked, infos)
        placed |= found
        left = left[len(found) :]
    return placed, NO_CAUSE


def _begins(nodes: NodeSet, task: Task, rule: AffinityRule) -> bool:
    """Whether `rule` asks `task` to be near tasks of its own service, but there are none yet."""
    own = rule.service_id == task.service_id and not rule.apart
    return own and not nodes.tasks_by_zone(rule)


def _homes(nodes: NodeSet, task: Task, now: dt.datetime) -> list[NodeInfo]:
    """Return the nodes that already have a volume of `task`.

    Volumes that several nodes can use at the same time do not count. Nodes where the task keeps
    failing are left out.
    """
    if not cluster_mounts(task.spec):
        return []
    found = (nodes.get(id) for id in nodes.volumes.published_nodes(task))
    return [
        info
        for info in found
        if info is not None and not info.recent_failure_count(service_version_key(task), now)
    ]


class _Ranking(Protocol):
    """A function that returns the rank of a node. A lower rank is better."""

    def __call__(self, info: NodeInfo, now: dt.datetime = ...) -> Rank: ...


def _ranking(spec: SpecKey, now: dt.datetime, need: RoomNeed, *, pack: bool) -> _Ranking:
    """Return the function that ranks nodes for one version of a service."""
    service_id, _ = spec

    def risk(info: NodeInfo, now: dt.datetime) -> int:
        if need.runs_beside and not _fits(need, info):
            return _WORST_RISK  # a release that keeps failing must not crowd tasks out elsewhere
        shortage = info.room.shortage(need, service_id, info.id) if info.room else 0
        return info.recent_failure_count(spec, now) * _FAILURE_RISK + shortage

    def packing(info: NodeInfo, now: dt.datetime = now) -> Rank:
        return risk(info, now), 0, 0, -info.active, -info.load

    def spreading(info: NodeInfo, now: dt.datetime = now) -> Rank:
        of_service = info.active_of.get(service_id, 0)
        tightness = info.room.tightness(need) if info.room else 0
        return risk(info, now), of_service, tightness, info.active, info.load

    return packing if pack else spreading


class _Group:
    """Chooses nodes that meet `rules`, for tasks that are identical to `first`.

    If `among` is given, only these nodes are considered. `avoided` has ids of nodes to leave out.
    """

    def __init__(
        self,
        *,
        nodes: NodeSet,
        first: Task,
        rules: tuple[AffinityRule, ...],
        now: dt.datetime,
        choices: NodeOrderCache | None,
        pack: bool,
        room: RoomNeed,
        among: list[NodeInfo] | None = None,
        avoided: frozenset[str] = frozenset(),
    ) -> None:
        self._nodes, self._now, self._choices, self._pack = nodes, now, choices, pack
        self._need = nodes.required_resources(first)
        self._filters = filters_for_task(first, self._need, nodes, rules)
        if avoided:
            is_heard = NodeFilter(FilterKind.READY, lambda info, _: info.id not in avoided, "")
            self._filters.append(is_heard)
        self._service_id, self._spec = first.service_id, service_version_key(first)
        self._order: OrderKey = (self._spec, rules, pack, room, avoided)
        self._keys = spread_descriptors(first.spec.placement)
        self._rules = rules
        self._is_one_of_many = bool(first.service_id and first.spec_version is not None)
        self._among = among
        self._rank = _ranking(self._spec, now, room, pack=pack)
        self._fits: Fits = functools.partial(passes_filters, self._filters)
        if room.must_fit:
            self._fits = lambda info: passes_filters(self._filters, info) and _fits(room, info)

    def _chooser(self) -> BestNodeQueue | PreferenceBranch | SortedNodes:
        nodes, among = self._nodes, self._among
        if self._keys:
            known = nodes.all() if among is None else among
            return build_preference_tree(
                self._keys, known, self._service_id, self._rank, self._fits
            )
        few = _few(nodes, self._rules) if among is None else among
        if few is not None:
            return BestNodeQueue(self._rank, self._fits, few)
        if self._choices is not None and self._is_one_of_many:
            kept = self._choices.find(
                self._order,
                lambda: SortedNodes(nodes=nodes, rank=self._rank, fits=self._fits, now=self._now),
                self._now,
            )
            if kept is not None:
                return kept
        return BestNodeQueue(
            self._rank,
            self._fits,
            nodes.least_loaded(last=self._pack),
            fewest=lambda: nodes.min_task_count(self._service_id),
        )

    def _note(self, chooser: BestNodeQueue | PreferenceBranch | SortedNodes) -> None:
        if isinstance(chooser, BestNodeQueue) and chooser.was_long and self._choices is not None:
            self._choices.enable_for(self._order)

    def has_place(self) -> bool:
        """Whether there is a node for one more task."""
        chooser = self._chooser()
        info = chooser.pop_best()
        if info is not None and isinstance(chooser, SortedNodes):
            chooser.put_back(info)
        self._note(chooser)
        return info is not None

    def place(self, tasks: Sequence[Task]) -> dict[str, str]:
        """Choose nodes for as many of `tasks` as possible, in order.

        Return task id -> node id.

        The tasks are added to the records of the nodes.
        """
        chooser = self._chooser()
        # A `BestNodeQueue` is not used again after the last task, so its node need not be put back.
        last = tasks[-1] if isinstance(chooser, BestNodeQueue) else None
        nodes, need = self._nodes, self._need
        placed: dict[str, str] = {}
        for task in tasks:
            info = chooser.pop_best()
            if info is None:
                break
            placed[task.id] = info.id
            nodes.add_task(task.id, info.id, need)
            if task is last:
                break
            chooser.put_back(info)
        self._note(chooser)
        return placed


def _few(nodes: NodeSet, rules: Sequence[AffinityRule]) -> list[NodeInfo] | None:
    """Return the nodes near a service, if one of `rules` requires tasks to be near it.

    Return None if there is no such rule, or if more than NEAR_MAX nodes are near the service.
    """
    for rule in rules:
        if not rule.apart and (found := nodes.nodes_for_affinity(rule, NEAR_MAX)) is not None:
            return found
    return None


def check_preassigned_task(view: View, nodes: NodeSet, task: Task) -> Cause:
    """Check whether `task`, which is bound to a node, can run there.

    If it can, record the task there and return NO_CAUSE. Otherwise, return why not.
    """
    need = nodes.required_resources(task)
    asked = filters_for_task(task, need, nodes)
    info = nodes.get(task.node_id)
    if info is None or info.node is None:
        return Cause(Reason.NODES_UNFIT, f"no suitable node (node {task.node_id} does not exist)")
    if not passes_filters(asked, info):
        others = [each for each in asked if each.need is not FilterKind.HOST_PORTS]
        if passes_filters(others, info) and nodes.will_free_ports(info.id, need):
            text = "waiting for the earlier task of the service to stop: it has the host-mode port"
            return Cause(Reason.PREDECESSOR_STOPPING, text)
        return explain_no_suitable_node(asked, [info])
    if room_for_task(view, nodes, task).must_fit:
        return ROOM_IS_COMING
    nodes.add_task(task.id, info.id, need)
    return NO_CAUSE


def is_replacement_unplaceable(view: View, nodes: NodeSet, task: Task) -> bool:
    """Whether `task` would still find no node if the task that it replaces were stopped."""
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    old = [one for one in slot if one.desired_state.to_run and nodes.has_task(one.id)]
    if not old:
        return False
    need = nodes.required_resources(task)
    rules = () if task.node_id else nodes.placement_rules(task.service_id).must
    own = [rule for rule in rules if rule.service_id == task.service_id]
    asked = filters_for_task(task, need, nodes, (rule for rule in rules if rule not in own))
    asked = [each for each in asked if each.need is not FilterKind.VOLUMES]
    asked.append(
        NodeFilter(
            FilterKind.VOLUMES, lambda _, at: nodes.volumes.may_attach_after_stop(old, task, at), ""
        )
    )
    lasting = [each for each in asked if each.need not in _HELD_BY_TASKS]
    for one in old:
        info = nodes.get(one.node_id)
        if (
            info is not None
            and passes_filters(lasting, info)
            and nodes.has_capacity_without(one.id, need)
        ):
            return False
    # With a cluster volume or a zone, the old task may also keep the new one from other nodes.
    blocks_others = cluster_mounts(task.spec) or any(rule.label or not rule.apart for rule in own)
    return not (blocks_others and any(passes_filters(asked, info) for info in nodes.ready_nodes()))


def room_for_task(view: View, nodes: NodeSet, task: Task) -> RoomNeed:
    """Return the estimate for `task`, which is binding only if stopping its old task is a way out.

    So no measurement leaves a slot without a task.
    """
    need = estimate_room(view, nodes, task)
    home = nodes.get(need.home)
    if home is None or home.room is None or _fits(need, home):
        return need
    if home.room.free_with_swap + memory_of_pulling_tasks(view, home.room, home.id) >= need.memory:
        return need
    return replace(need, must_fit=_can_take_its_place(view, nodes, task))


def fits_only_after_predecessor(view: View, nodes: NodeSet, task: Task, need: RoomNeed) -> bool:
    """Whether `task` should start beside the old task, but has memory only in its place.

    That is so for two copies of the present size, and for two reservations.
    """
    if need.must_fit:
        return True
    home = nodes.get(need.home)
    reserved = ResourceAmount(memory_bytes=nodes.required_resources(task).amount.memory_bytes)
    if home is None or home.has_capacity(reserved):
        return False
    return _can_take_its_place(view, nodes, task)


def _can_take_its_place(view: View, nodes: NodeSet, task: Task) -> bool:
    old = serving_predecessor(view, task)
    if old is None or old.leaving:
        return False
    return not is_replacement_unplaceable(view, nodes, task)


def _fits(need: RoomNeed, info: NodeInfo) -> bool:
    """Whether the node has the memory for a second copy. Swap will do for so short a time."""
    return info.room is None or info.room.free_with_swap >= need.memory
