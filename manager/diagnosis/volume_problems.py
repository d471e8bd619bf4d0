"""Explains what the homes of local volumes mean for a service, with remedies that lose no data."""

from collections.abc import Iterator, Sequence

import msgspec

from common.model import extension_labels
from common.model.node import Availability, Node, NodeState
from common.model.service import Service
from common.model.task import Task
from common.model.volume import VolumeHome
from manager.specs import constraint, homes, local_volumes
from manager.specs.homes import Location, name_of
from manager.specs.local_volumes import Scope
from manager.specs.task_dirty import constraints
from manager.store.view import View


class Finding(msgspec.Struct, frozen=True):
    """What is wrong with a service's volumes, and what to do."""

    text: str
    remedy: str
    reasons: tuple[str, ...] = ()


def waiting(view: View, service: Service, task: Task) -> Finding | None:
    """Return why `task` gets no node, if that has to do with the files of its volumes."""
    if task.status.state.has_node or task.waits_for or not task.status.err:
        return None
    if service.volume_move is not None and task.status.err == service.volume_move.waiting_reason:
        return None
    if moved := homes.moved_out_of_reach(view, service, task.slot, task.spec):
        return Finding(homes.waiting_reason(view, [moved], task.spec), homes.ways_to_reach(moved))
    found = homes.locate_all(view, service, task.slot, task.spec)
    known = [location for location in found if location.node_id]
    text = homes.waiting_reason(view, found, task.spec) or task.status.err
    for location in found:
        in_the_way = [c for c in location.copies if not known or c.id == known[0].node_id]
        if location.doubt or in_the_way:
            return Finding(text, _choose(service, location))
    if len({location.node_id for location in known}) > 1:
        first, other = known[0], next(k for k in known if k.node_id != known[0].node_id)
        return Finding(text, f"shoal volume move {other.volume} {first.hostname}")
    if known and not homes.obstacle(view, known[0].node_id, task.spec):
        return None  # the home lacks something else, which `placement_advice.py` finds
    if known:
        return Finding(text, _reach_home(view, service, task, known))
    return _kept_by_constraints(view, service, task)


def _choose(service: Service, location: Location) -> str:
    volume = location.volume
    ways = [f"shoal volume set-home {volume} {name_of(node)}" for node in location.copies]
    use = f"use the files of one node: {', or '.join(ways)}; or " if ways else ""
    if not location.doubt:
        return f"{use}delete them there: shoal volume rm {volume}"
    if extension_labels.BACKUP_BY in service.spec.labels:
        use += f"from a backup: shoal volume restore {service.spec.name} --to NODE; or "
    return f"{use}start empty: shoal volume forget {volume}"


def _reach_home(view: View, service: Service, task: Task, known: list[Location]) -> str:
    home, volume = known[0].hostname, known[0].volume
    node = view.get(Node, known[0].node_id)
    move = f"move the files: shoal volume move {volume} NODE"
    if node is not None and node.status.state is NodeState.UNKNOWN:
        return f"wait until {home} has connected to the new leader"
    if node is not None and node.status.state is NodeState.READY:
        if node.spec.availability is not Availability.ACTIVE:
            return f"shoal node activate {home}; or {move}"
        return f"let {home} meet the constraint again, or remove the constraint; or {move}"
    ways = [f"start {home}"] if node is not None else []
    if extension_labels.BACKUP_BY in service.spec.labels:
        ways.append(f"from a backup: shoal volume restore {service.spec.name} --to NODE")
    ways += [
        f"use the copy on {name_of(copy)}, which may be older: shoal volume set-home {volume} "
        f"{name_of(copy)}"
        for copy in homes.holders(view, volume)
        if copy.id != known[0].node_id
    ][:1]
    ways.append(f"start empty: shoal volume forget {' '.join(k.volume for k in known)}")
    return "; or ".join(ways)


def _kept_by_constraints(view: View, service: Service, task: Task) -> Finding | None:
    """Explain a task whose files have no home, but whose constraints keep it where they are.

    Removing the constraint, the usual remedy, would start it without them.
    """
    if not task.slot or not constraints(task.spec) or not local_volumes.has_local_data(task.spec):
        return None
    fitting = [node for node in view.find(Node) if constraint.fits(constraints(task.spec), node)]
    if not fitting or not all(homes.obstacle(view, node.id, task.spec) for node in fitting):
        return None
    name, why = name_of(fitting[0]), homes.obstacle(view, fitting[0].id, task.spec)
    is_up = fitting[0].status.state is NodeState.READY
    remedy = f"shoal node activate {name}" if is_up else f"start {name}"
    plain = [v.name for v in local_volumes.volumes_of(service, task.slot) if v.is_plain]
    if is_up and plain:
        remedy += f"; or move the files: shoal volume move --from {name} {plain[0]} NODE"
    return Finding(
        f"waits for {name}, which {why}; on another node it would lack its files", remedy
    )


def left_behind(view: View, service: Service, tasks: Sequence[Task]) -> Iterator[Finding]:
    """Yield a finding for each volume whose files `service` has lost, or had to leave behind."""
    for home in view.find(VolumeHome, service_id=service.id):
        slot = local_volumes.slot_with(service, home.volume)
        if slot is None or home.volume not in local_volumes.with_homes(service, slot):
            continue
        if home.is_lost and homes.policy(view, service) != local_volumes.HOME:
            yield _lost(service, home)
        if home.left:
            yield _left(home.volume, home.hostname, list(home.left.values()))
    if not homes.are_stored(view):
        yield from _left_by_tasks(view, service, tasks)


def _left_by_tasks(view: View, service: Service, tasks: Sequence[Task]) -> Iterator[Finding]:
    """Find the same in the history of tasks, as long as the cluster cannot store homes."""
    for task in filter(homes.was_on_node, tasks):
        node = view.get(Node, task.node_id)
        if node is None or not task.desired_state.to_run:
            continue
        for volume in local_volumes.with_homes(service, task.slot, task.spec):
            if left := list(homes.earlier_nodes(view, service, task, volume).values()):
                found = _left(volume, name_of(node), left)
                remedy = f"first: shoal swarm update --upgrade finish; then {found.remedy}"
                yield Finding(found.text, remedy, found.reasons)


def _lost(service: Service, home: VolumeHome) -> Finding:
    has_backups = extension_labels.BACKUP_BY in service.spec.labels
    restore = f"from a backup: shoal volume restore {service.spec.name}; or " * has_backups
    return Finding(
        text=f"has lost the files of its volume {home.volume}, and starts with an empty one",
        reasons=(
            "the volume was missing when its node returned, and the policy for volumes is anywhere",
            *["it gets no backups meanwhile, because they would replace good ones"] * has_backups,
        ),
        remedy=f"{restore}keep the present files: shoal volume set-home {home.volume} "
        f"{home.hostname}",
    )


def _left(volume: str, now: str, left: list[str]) -> Finding:
    return Finding(
        text=f"runs on {now}, but the earlier files of its volume {volume} are on "
        f"{' and '.join(left)}",
        reasons=("their node could not take the task, and the policy for volumes is anywhere",),
        remedy=f"go back to them: shoal volume set-home {volume} {left[0]}; or keep the present "
        f"ones: shoal volume set-home {volume} {now}. To let tasks wait for their files from now "
        "on: shoal swarm update --volumes home",
    )


def without_backups(service: Service) -> Finding | None:
    """Return which volumes of a service with backups are not in them."""
    if extension_labels.BACKUP not in service.spec.labels:
        return None
    scratch = {v.name for v in local_volumes.volumes_of(service, 1) if v.scope is Scope.TASK}
    left_out = local_volumes.not_in_backups(service)
    if not local_volumes.backup_obstacle(service):
        left_out = {name: why for name, why in left_out.items() if name not in scratch}
    if not left_out:
        return None
    text = f"gets no backups of {', '.join(left_out)}"
    return Finding(text, "change the service", tuple(left_out.values()))
