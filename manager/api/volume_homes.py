"""Lists the homes of local volumes, and changes them when the user says where the files are."""

from collections.abc import Sequence

from msgspec.structs import replace

from common.errors import Conflict, NotFound
from common.model.base import Model
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import VolumeHome
from manager.api.nodes import find_node
from manager.specs import constraint, homes, local_volumes
from manager.specs.homes import name_of
from manager.specs.node_release import VOLUME_HOMES, check_managers
from manager.specs.task_dirty import constraints
from manager.store.store import Store, Tx, View


class ShownHome(Model, frozen=True, kw_only=True):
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


class VolumeHomes:
    """Reads and changes the homes of volumes. No method touches any files."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def list(self) -> Sequence[ShownHome]:
        """Return all homes, sorted by volume and service."""
        view = self._store.view()
        holders: dict[str, list[Node]] = {}
        for node in view.find(Node):
            for name in node.volumes.plain if node.volumes is not None else ():
                holders.setdefault(name, []).append(node)
        found = sorted(view.all(VolumeHome), key=lambda home: (home.volume, home.service))
        return [
            _shown(view, home, holders.get(home.volume, ()))
            for home in found
            if not homes.is_void(view, home)
        ]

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

        await self._store.update(write)

    async def forget(self, volume: str, source: str = "") -> None:
        """Give up the files of `volume`: the next task starts with a new, empty volume.

        For `source`, see `set`. Raises Conflict, Invalid and NotFound.
        """

        def write(tx: Tx) -> None:
            records, services = _concerned(tx, volume, source)
            for home in records:
                tx.put(replace(home, node_id="", is_new=False, is_lost=False, left={}))
            for service in services:
                tasks = _users(tx, service, volume)
                for node in filter(None, (tx.get(Node, task.node_id) for task in tasks)):
                    if node.status.state is not NodeState.DOWN:
                        name = service.spec.name
                        raise Conflict(
                            f"service {name} runs with volume {volume} on {name_of(node)}; to "
                            f"start it empty, stop it first: shoal service scale {name}=0"
                        )
                _stop(tx, tasks)
                homes.put_home(tx, service, volume, Node(id=""), is_new=False, left={})

        await self._store.update(write)


def _set(tx: Tx, volume: str, new: Node, source: str) -> list[str]:
    """Make `new` the home of `volume`. Return the other volumes of its tasks that have files."""
    records, services = _concerned(tx, volume, source)
    if new.volumes is not None and not homes.has_files(new, volume):
        copies = homes.names_of(homes.holders(tx, volume))
        raise Conflict(
            f"node {name_of(new)} has no volume {volume}{f', only {copies}' if copies else ''}; to "
            f"copy the files there, run: shoal volume move {volume} {name_of(new)}"
        )
    for home in records:
        tx.put(
            replace(
                home, node_id=new.id, hostname=name_of(new), is_new=False, is_lost=False, left={}
            )
        )
    others: list[str] = []
    for service in services:
        for text in constraints(service.spec.task_template):
            if not constraint.fits((text,), new):
                raise Conflict(
                    f"service {service.spec.name} may not run on {name_of(new)}: its constraint "
                    f"{text} does not hold there; remove the constraint first"
                )
        homes.put_home(tx, service, volume, new, is_new=False, left={})
        _stop(tx, [task for task in _users(tx, service, volume) if task.node_id != new.id])
        found = homes.locate_all(tx, service, local_volumes.slot_with(service, volume) or 0)
        others += [each.volume for each in found if each.node_id or each.doubt]
    return others


def _concerned(view: View, volume: str, source: str) -> tuple[list[VolumeHome], list[Service]]:
    """Return the homes of `volume` that a command changes, and the services that use them."""
    check_managers(view, VOLUME_HOMES, "homes of volumes")
    if view.has(Service, moved_volume=volume):
        moves = (service.volume_move for service in view.find(Service, moved_volume=volume))
        if any(move is not None and move.holds_tasks for move in moves):
            raise Conflict(f"volume {volume} is being moved or restored; wait until that is done")
    records = view.find(VolumeHome, volume=volume)
    valid = [home for home in records if not homes.is_void(view, home)]
    if source:
        records = [h for h in valid if source.lower() in (h.node_id, h.hostname.lower())]
    elif len({home.node_id for home in valid if view.get(Service, home.service_id)}) > 1:
        places = ", ".join(f"{home.service} on {home.hostname}" for home in valid)
        raise Conflict(
            f"several volumes are named {volume} ({places}); choose one with --from NODE"
        )
    names = {home.service for home in records}
    services = [
        service
        for service in view.find(Service)
        if not service.pending_delete
        and (not source or service.spec.name.lower() in names)
        and (slot := local_volumes.slot_with(service, volume)) is not None
        and volume in local_volumes.with_homes(service, slot)
    ]
    if not records and not services:
        where = f" on {source}" if source else ""
        raise NotFound(f"volume {volume} has no home{where}; see: shoal volume homes")
    return records, services


def _users(view: View, service: Service, volume: str) -> list[Task]:
    return [
        task
        for task in view.find(Task, service_id=service.id)
        if task.desired_state.to_run
        and task.status.state.on_node
        and homes.uses(service, task, volume)
    ]


def _stop(tx: Tx, tasks: list[Task]) -> None:
    for task in tasks:
        tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def _shown(view: View, home: VolumeHome, holders: Sequence[Node]) -> ShownHome:
    node = view.get(Node, home.node_id)
    service = next(iter(view.find(Service, name=home.service)), None)
    return ShownHome(
        volume=home.volume,
        service=service.spec.name if service is not None else home.service,
        service_id=service.id if service is not None else "",
        node=name_of(node) if node is not None else home.hostname,
        node_id=home.node_id,
        node_state=node.status.state.value if node is not None else "removed",
        policy=homes.policy(view, service) if service is not None else "",
        copies=tuple(sorted(name_of(other) for other in holders if other.id != home.node_id)),
        left=tuple(home.left.values()),
    )
