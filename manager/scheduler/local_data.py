"""Places a task where its files are: at the home of its volumes, or on its slot's last node."""

import datetime as dt
from collections.abc import Iterator

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from common.model.volume import VolumeHome
from manager.scheduler.nodeinfo import NodeInfo, spec_key
from manager.scheduler.nodeset import NodeSet
from manager.scheduler.placement import place
from manager.specs import constraint, defaults, homes, local_volumes
from manager.specs.homes import Location
from manager.specs.local_volumes import HOME
from manager.specs.task_dirty import constraints
from manager.store.view import Tx, View

SHARERS_MAX = 100  # of the services that are connected by volumes, only so many are considered


def place_with_data(
    tx: Tx, nodes: NodeSet, service: Service, task: Task, now: dt.datetime
) -> tuple[str, str] | None:
    """Return the id of a node for `task` and "", or "" and the reason why the task has to wait.

    The homes of its volumes are written in `tx`. Return None if nothing ties the task to a node.
    """
    if reason := _waits_for_move(tx, service, task):
        return "", reason
    if moved := homes.moved_out_of_reach(tx, service, task.slot, task.spec):
        return "", homes.waiting_reason(tx, [moved], task.spec)
    found = homes.locate_all(tx, service, task.slot, task.spec)
    if not found:
        last = _last_node(tx, nodes, task, now)
        placed = place(nodes, [task], now, among=last)[0] if last else {}
        return (placed[task.id], "") if placed else None
    reason = homes.waiting_reason(tx, found, task.spec)
    node_id = ""
    if not reason and not (_is_rebalanced(tx, task) and homes.policy(tx, service) != HOME):
        node_id, reason = _place_at_home(tx, nodes, service, task, found, now)
    if not node_id and _may_leave(tx, service, task, found):
        node_id, reason = _place_elsewhere(tx, nodes, task, found, now)
    if (node := tx.get(Node, node_id)) is not None:
        for location in found:
            homes.record(tx, service, task, location, node)
    return node_id, reason


def _place_at_home(
    view: View,
    nodes: NodeSet,
    service: Service,
    task: Task,
    found: list[Location],
    now: dt.datetime,
) -> tuple[str, str]:
    known = [location for location in found if location.node_id]
    # A node with files that the user has given up would not let the task start empty.
    unfit = {copy.id: f.volume for f in found if not f.node_id for copy in f.copies}
    for location in found:
        if not location.node_id and homes.home_of(view, service, location.volume) is None:
            gave = (node for node in view.all(Node) if homes.gave_away(node, location.volume))
            if homes.holders(view, location.volume):
                unfit |= {node.id: location.volume for node in gave}
    allowed = _infos(nodes, {known[0].node_id}) if known else nodes.all()
    allowed = [info for info in allowed if info.id not in unfit]
    wishes = (
        () if known else (_last_node(view, nodes, task, now), *_with_sharers(view, nodes, service))
    )
    for wish in wishes:
        among = [info for info in wish if info.id not in unfit]
        if among and (placed := place(nodes, [task], now, among=among)[0]):
            return placed[task.id], ""
    placed, reason = place(nodes, [task], now, among=allowed if known or unfit else None)
    if placed:
        return placed[task.id], ""
    if known:
        reason += f"; {known[0].hostname} has its {homes.volumes_text(known)}"
    if unfit:
        avoided = homes.names_of(node for id in unfit if (node := view.get(Node, id)) is not None)
        reason += f"; {avoided} would not start it with a new, empty {min(unfit.values())}"
    return "", reason


def _may_leave(view: View, service: Service, task: Task, found: list[Location]) -> bool:
    """Whether `task` may run away from its home, which cannot take it now."""
    if homes.policy(view, service) == HOME:
        return False
    for location in found:
        own = homes.home_of(view, service, location.volume) if location.doubt else None
        if own is not None and homes.gave_away(view.get(Node, own.node_id), location.volume):
            # The volume may just have moved back there, which the node has not reported yet.
            return bool(homes.obstacle(view, own.node_id, task.spec))
    ids = {location.node_id for location in found if location.node_id}
    at_home = [node for id in ids if (node := view.get(Node, id)) is not None]
    if any(node.status.state is NodeState.UNKNOWN for node in at_home):
        return False  # the leader is new
    if len(ids) != 1 or _is_rebalanced(view, task) or homes.obstacle(view, min(ids), task.spec):
        return True
    # What the home lacks may be held by the task before this one, which stops first.
    before = view.find(Task, slot=(service.id, task.slot))
    starts_first = defaults.update_rules(service.spec.update_config).start_first
    return not any(
        other.node_id in ids
        and other.status.state.on_node
        and not (starts_first and other.desired_state.to_run)
        for other in before
    )


def _place_elsewhere(
    view: View, nodes: NodeSet, task: Task, found: list[Location], now: dt.datetime
) -> tuple[str, str]:
    """Choose any node, but rather one with an earlier copy of the files than one without."""
    wanted = [location for location in found if location.node_id or location.doubt]
    copies = {node.id for location in wanted for node in homes.holders(view, location.volume)}
    copies = set() if _is_rebalanced(view, task) else copies
    for among in (_last_node(view, nodes, task, now), _infos(nodes, copies), None):
        placed, reason = place(nodes, [task], now, among=among)
        if placed:
            return placed[task.id], ""
    return "", homes.waiting_reason(view, found, task.spec) or reason


def _before(view: View, task: Task) -> Task | None:
    earlier = reversed(view.find(Task, slot=(task.service_id, task.slot)))
    return next(filter(homes.was_on_node, earlier), None)


def _is_rebalanced(view: View, task: Task) -> bool:
    return (last := _before(view, task)) is not None and last.leaving


def _last_node(view: View, nodes: NodeSet, task: Task, now: dt.datetime) -> list[NodeInfo]:
    """Return the node of the task before `task`, unless that should move or keeps failing."""
    last = _before(view, task)
    found = _infos(nodes, {last.node_id}) if last is not None and not last.leaving else []
    return [info for info in found if not info.failures(spec_key(task), now)]


def _with_sharers(view: View, nodes: NodeSet, service: Service) -> Iterator[list[NodeInfo]]:
    """Yield the nodes that suit the services which share volumes with `service`, best first.

    They will all need the same node, also those that are connected only through a third service.
    """
    sharers, names = [service], set[str]()
    for sharer in sharers:
        for name in local_volumes.with_homes(sharer, 1):
            names.add(name)
            others = view.find(Service, volume=name) if len(sharers) < SHARERS_MAX else ()
            known = {each.id for each in sharers}
            sharers += [
                other
                for other in others
                if other.id not in known
                and not other.pending_delete
                and name in local_volumes.with_homes(other, 1)
            ]
    if len(sharers) > 1:
        at = {home.node_id for name in names for home in view.find(VolumeHome, volume=name)}
        yield _infos(nodes, at)
        wanted = [text for sharer in sharers for text in constraints(sharer.spec.task_template)]
        yield [i for i in nodes.all() if i.node is not None and constraint.fits(wanted, i.node)]


def _waits_for_move(view: View, service: Service, task: Task) -> str:
    """Return the reason for waiting, if a volume of `task` is being moved or restored."""
    for volume in local_volumes.volumes_of(service, task.slot, task.spec):
        for other in view.find(Service, moved_volume=volume.name):
            move = other.volume_move
            if move is None or not move.holds_tasks:
                continue
            location = homes.locate(view, service, task.slot, volume.name, task.spec)
            at = location.node_id if location is not None else ""
            if other.id == service.id or at in (move.source, move.destination):
                return move.waiting_reason
    return ""


def _infos(nodes: NodeSet, ids: set[str]) -> list[NodeInfo]:
    found = map(nodes.get, sorted(ids))
    return [info for info in found if info is not None and info.node is not None]
