"""Lists the homes of local volumes, and changes them when the user says where the files are."""

from collections.abc import Iterator, Sequence

from common.errors import Conflict, NotFound
from common.model.base import Model
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.volume import CopyState, VolumeRecord
from manager.api.nodes import find_node
from manager.queries import nodes
from manager.queries.nodes import hostname_or_id
from manager.specs import constraint, local_volumes
from manager.specs.outdated_tasks import constraints
from manager.store.store import Store, Tx, View
from manager.volume_rules import (
    consumers,
    homes,
    newer_copies,
    record_updates,
    records,
    sharing,
)
from manager.volume_rules.nodes_with_copies import format_node_names
from manager.volume_rules.sharing import SharingMode


class VolumeHomeInfo(Model, frozen=True, kw_only=True):
    """The home of a service's volume, as the API shows it."""

    # These fields have no defaults, because the API leaves out fields that equal their default.
    volume: str
    service: str
    service_id: str  # "" if the service was removed
    node: str  # hostname
    node_id: str
    node_state: str  # ready, down, unknown or removed
    policy: str  # home or anywhere; "" if the service was removed
    copies: tuple[str, ...]  # other nodes that have a volume of this name
    left: tuple[str, ...]  # earlier homes that the service had to leave, with its files
    is_for_all: bool  # False: only one of the service's replicas has to run there


class VolumeHomes:
    """Reads and changes the homes of volumes. No method touches any files."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def list(self) -> Sequence[VolumeHomeInfo]:
        """Return the home of each volume for each of its services, sorted by these."""
        view = self._store.view()
        return [home for record in records.list_all(view) for home in describe_homes(view, record)]

    async def set(self, volume: str, node: str, source: str = "") -> None:
        """Let the services of `volume` use the files that `node` has. Their tasks go there.

        `source` is the present home, if services have the volume on different nodes. Raises
        Conflict, Invalid and NotFound.
        """

        def write(tx: Tx) -> None:
            new = find_node(tx, node)
            names = [volume]
            for name in names:  # a task needs all its volumes on one node
                others = _set(tx, name, new, source if name == volume else "")
                names += [other for other in dict.fromkeys(others) if other not in names]
            for name in names:
                record_updates.stop_misplaced_tasks(tx, name, is_chosen=True)

        await self._store.update(write)

    async def forget(self, volume: str, source: str = "") -> None:
        """Give up the files of `volume`: the next task starts with a new, empty volume.

        For `source`, see `set`. If a restore has left newer files there, only these are given up.
        Raises Conflict, Invalid and NotFound.
        """

        def write(tx: Tx) -> None:
            if newer_copies.give_up(tx, volume, source):
                return
            source_id, services = _concerned(tx, volume, source)
            for service in services:
                for task in filter(nodes.is_placed, consumers.tasks_mounting(tx, service, volume)):
                    node, name = tx.get(Node, task.node_id), service.spec.name
                    is_up = node is not None and node.status.state is not NodeState.DOWN
                    if node is not None and is_up and source_id in ("", node.id):
                        raise Conflict(
                            f"service {name} runs with volume {volume} on "
                            f"{hostname_or_id(node)}; to "
                            f"start it empty, stop it first: shoal service scale {name}=0"
                        )
            record_updates.forget(tx, volume, source_id)
            record_updates.stop_misplaced_tasks(tx, volume, is_chosen=True)

        await self._store.update(write)


def _set(tx: Tx, volume: str, new: Node, source: str) -> list[str]:
    """Make `new` the home of `volume`. Return the other volumes of its tasks that are elsewhere."""
    record = records.get(tx, volume)
    is_a_choice = any(copy.node_id == new.id for copy in record.copies_in_state(CopyState.USED))
    source_id, services = _concerned(tx, volume, source, is_a_choice=is_a_choice)
    existing = records.existing_copies(record)
    if (
        new.volumes is not None
        and not record.is_bind_mount
        and record.find_copy(new.id) not in existing
    ):
        copies = format_node_names(existing)
        raise Conflict(
            f"node {hostname_or_id(new)} has no volume "
            f"{volume}{f', only {copies}' if copies else ''}; to "
            f"copy the files there, run: shoal volume move {volume} {hostname_or_id(new)}"
        )
    for service in services:
        for text in constraints(service.spec.task_template):
            if not constraint.are_satisfied((text,), new):
                raise Conflict(
                    f"service {service.spec.name} may not run on {hostname_or_id(new)}: its "
                    "constraint "
                    f"{text} is not met there; remove the constraint first"
                )
    record_updates.relocate(tx, volume, new, key=new.id, source=source_id)
    others = []
    for service in services:
        for at in homes.locate_all(
            tx, service, local_volumes.first_slot_mounting(service, volume) or 1
        ):
            used = records.copies_in_use(tx, records.get(tx, at.volume))
            is_split = sum(consumers.consumer_name(service) in copy.users for copy in used) > 1
            if at.doubt or at.node_id not in ("", new.id) or is_split:
                others.append(at.volume)
    return others


def _concerned(
    view: View, volume: str, source: str, *, is_a_choice: bool = False
) -> tuple[str, list[Service]]:
    """Return the id of the node `source`, or "", and the services that a command changes."""
    moves = (service.volume_move for service in view.find(Service, moved_volume=volume))
    if any(move is not None and move.locks_volumes for move in moves):
        raise Conflict(f"volume {volume} is being moved or restored; wait until that is done")
    record = records.get(view, volume)
    used = records.copies_in_use(view, record)
    services = consumers.services_mounting(view, volume)
    services = [
        one for one in services if sharing.sharing_mode(view, one, record) is not SharingMode.EACH
    ]
    if source:
        used = [copy for copy in used if source.lower() in (copy.node_id, copy.hostname.lower())]
        services = [
            s for s in services if any(consumers.consumer_name(s) in c.users for c in used[:1])
        ]
    elif not is_a_choice:
        groups = {tuple(u for u in copy.users if view.has(Service, name=u)) for copy in used}
        stacks = {consumers.service_stack(one.spec) for one in services}
        if len(groups - {()}) > 1 and (len(stacks) > 1 or not record.is_shared):
            places = sorted(f"{user} on {copy.hostname}" for copy in used for user in copy.users)
            raise Conflict(
                f"several volumes are named {volume} ({', '.join(places)}); choose one with "
                "--from NODE"
            )
    if not used and not services and (source or not record.key):
        where = f" on {source}" if source else ""
        raise NotFound(f"volume {volume} has no home{where}; see: shoal volume homes")
    return used[0].node_id if source else "", services


def describe_homes(view: View, record: VolumeRecord) -> Iterator[VolumeHomeInfo]:
    used = records.copies_in_use(view, record)
    homes = {user: copy for copy in reversed(used) for user in copy.users or ("",)}
    # A copy keeps the users that have since got another volume, as after a rename.
    for user in list(homes):
        if _has_left(view, user, record):
            copy = homes.pop(user)
            if copy not in homes.values():
                homes[""] = copy
    for user, copy in sorted(homes.items()):
        node, service = (
            view.get(Node, copy.node_id),
            next(iter(view.find(Service, name=user)), None),
        )
        kind = (
            sharing.sharing_mode(view, service, record) if service is not None else SharingMode.ONE
        )
        if kind is SharingMode.EACH:
            continue
        yield VolumeHomeInfo(
            volume=record.id,
            service=service.spec.name if service is not None else user,
            service_id=service.id if service is not None else "",
            node=copy.hostname,
            node_id=copy.node_id,
            node_state=node.status.state.value if node is not None else "removed",
            policy=sharing.service_policy(view, service) if service is not None else "",
            copies=tuple(sorted(c.hostname for c in records.existing_copies(record) if c != copy)),
            left=tuple(left.hostname for left in record.copies_in_state(CopyState.LEFT)),
            is_for_all=kind is SharingMode.ONE,
        )


def _has_left(view: View, user: str, record: VolumeRecord) -> bool:
    """Whether the service `user` exists, but its spec no longer has the volume on any node."""
    nodes_of_copies = [view.get(Node, copy.node_id) for copy in record.copies]
    return any(
        all(
            service not in consumers.services_mounting(view, record.id, node, removed=True)
            for node in nodes_of_copies
        )
        for service in view.find(Service, name=user)
        if not consumers.is_helper_job(service.spec)
    )
