"""Reads the record of a volume from what releases before 0.4.0 have stored.

Release 0.3.0 has a home for each pair of volume and service, and a list of names for each node.
Earlier ones have neither, so their tasks show where the files are.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeHome, VolumeRecord
from common.release_versions import is_older
from manager.queries import nodes
from manager.specs import extensions, local_volumes
from manager.store.view import View
from manager.volume_rules import consumers

MOVED = ".moved-to-"  # a move renames the old copy to NAME.moved-to-NODE
_HOMES_RELEASE = "0.3.0"
_RECORDS_RELEASE = "0.4.0"


def volume_names(view: View, node_id: str = "") -> set[str]:
    """Return the volumes that are stored in this form, on one node or on all."""
    found = {h.volume for h in view.all(VolumeHome) if node_id in ("", h.node_id, *h.left)}
    for node in filter(None, [view.get(Node, node_id)]) if node_id else view.all(Node):
        if node.volumes is not None:
            found.update(node.volumes.plain, node.volumes.mounted)
    return found


def read(view: View, name: str) -> VolumeRecord:
    """Return the record of the volume `name`. Each running task is a user of its node's copy."""
    homes = view.find(VolumeHome, volume=name)
    is_given_up = bool(homes) and not any(home.node_id for home in homes)
    copies, moved_from = {}, []
    for node in view.all(Node):
        if (has := node.volumes) is None:
            continue
        found = VolumeCopy(
            node_id=node.id, hostname=nodes.hostname_or_id(node), state=CopyState.FOUND
        )
        if name in has.mounted:
            copies[node.id] = replace(found, state=CopyState.MOUNTED)
        elif name in has.plain:
            state = CopyState.OLD if is_given_up else CopyState.FOUND
            copies[node.id] = replace(found, state=state, stack=has.stacks.get(name, ""))
        elif any(other.startswith(name + MOVED) for other in has.plain):
            moved_from.append(node.id)

    def note(node_id: str, hostname: str, state: CopyState, user: str = "", **more: bool) -> None:
        copy = copies.get(node_id) or VolumeCopy(node_id=node_id, hostname=hostname, state=state)
        if copy.state is not CopyState.MOUNTED:
            known = tuple(sorted({*copy.users, user} - {""}))
            copies[node_id] = replace(copy, state=state, users=known, **more)

    services, stored = consumers.services_mounting(view, name), {home.service for home in homes}
    tasks = list(_tasks(view, name, services, stored, set(copies)))
    for home in homes:
        for node_id, hostname in home.left.items():
            if node_id in copies or _knows_nothing(view, node_id):
                note(node_id, hostname, CopyState.LEFT)
    for _, _, node, is_last in tasks:
        if not is_last:
            note(node.id, nodes.hostname_or_id(node), CopyState.LEFT)
    for home in (home for home in homes if home.node_id):
        is_absent = home.node_id not in copies and not _knows_nothing(view, home.node_id)
        is_lost = home.is_lost or (home.node_id in moved_from and home.is_new)
        is_missing = (home.is_new and home.node_id not in copies) or (is_lost and is_absent)
        note(home.node_id, home.hostname, CopyState.USED, home.service)
        note(home.node_id, home.hostname, CopyState.USED, is_lost=is_lost, is_missing=is_missing)
    for service, _, node, is_last in tasks:
        if is_last and not is_given_up:
            note(
                node.id,
                nodes.hostname_or_id(node),
                CopyState.USED,
                consumers.consumer_name(service),
            )
    places = [home.node_id for home in homes if home.node_id]
    places += [node.id for _, _, node, is_last in tasks if is_last and not is_given_up]
    places = [id for id in places if copies[id].state is CopyState.USED]
    key = next(iter((*(home.service_id for home in homes), *(t.id for _, t, _, _ in tasks))), "")
    return VolumeRecord(
        id=name,
        copies=tuple(copy for _, copy in sorted(copies.items())),
        home=next(iter(places), ""),
        key=key or name * bool(homes),
        generation=int(bool(homes or tasks)),
        together=_together(view, name, list(copies.values())),
        moved_from=tuple(sorted(moved_from)),
    )


def _is_data_older(view: View, release: str) -> bool:
    """Whether the data is older than `release`. That ends with `cluster_upgrade.raise_to_floor`."""
    return any(is_older(cluster.release, release) for cluster in view.all(Cluster))


def _knows_nothing(view: View, node_id: str) -> bool:
    node = view.get(Node, node_id)
    return node is None or node.volumes is None


def _tasks(
    view: View, name: str, services: list[Service], stored: set[str], holders: set[str]
) -> Iterator[tuple[Service, Task, Node, bool]]:
    """Yield the tasks that show a copy, and whether each is the last one of its slot."""
    has_homes = not _is_data_older(view, _HOMES_RELEASE)
    for service in services:
        if not any(map(nodes.was_ever_placed, view.find(Task, service_id=service.id))):
            continue
        is_at_home = consumers.consumer_name(service) in stored and (
            local_volumes.max_concurrent_tasks(service) <= 1
            or extensions.parse_stored(service.spec).volumes
        )
        if is_at_home or local_volumes.is_on_each_node(service, name):
            continue
        tasks = filter(nodes.was_ever_placed, consumers.tasks_mounting(view, service, name))
        by_slot = sorted(tasks, key=lambda task: task.slot)
        last = {task.slot: task for task in by_slot}
        for task in by_slot:
            node, is_last = view.get(Node, task.node_id), last[task.slot] is task
            if node is None:
                continue
            may_have = node.id in holders or (node.volumes is None and not has_homes)
            is_history = may_have and consumers.consumer_name(service) not in stored
            if nodes.is_placed(task) or is_history:
                yield service, task, node, is_last or nodes.is_placed(task)


def _together(view: View, name: str, copies: list[VolumeCopy]) -> tuple[str, ...]:
    """Return the twins that have been on one node. Those without a home have only their tasks."""
    services = consumers.all_services_mounting(view, name)
    if len(services) < 2:
        return ()
    twins = [
        s
        for s in services
        if consumers.is_always_on(s) and consumers.duplicate_services(name, s, services)
    ]
    by_node: dict[str, list[Service]] = {}
    is_earlier = _is_data_older(view, _RECORDS_RELEASE)
    for service in twins:
        ids = {copy.node_id for copy in copies if consumers.consumer_name(service) in copy.users}
        own = consumers.volume_record_name(service, name)
        # A global task has a node while it waits, and is shut down there without having run.
        tasks = filter(nodes.was_ever_placed, consumers.tasks_mounting(view, service, own))
        ids |= {t.node_id for t in tasks if is_earlier or t.status.state is not TaskState.SHUTDOWN}
        for id in ids:
            by_node.setdefault(id, []).append(service)
    found = (
        s
        for there in by_node.values()
        for s in there
        if consumers.duplicate_services(name, s, there)
    )
    return tuple(sorted(set(map(consumers.consumer_name, found))))


def without_volumes(inventory: VolumeInventory, names: set[str]) -> VolumeInventory:
    return VolumeInventory(
        plain=tuple(name for name in inventory.plain if name not in names),
        mounted=tuple(name for name in inventory.mounted if name not in names),
        stacks={name: stack for name, stack in inventory.stacks.items() if name not in names},
    )
