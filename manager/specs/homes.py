"""Decides on which node a task finds the files of its local volumes. Does no I/O.

A local volume is a directory on one node, and a node that lacks it creates an empty one. So the
cluster stores a *home* for each volume of a service (`local_volumes.py` says which volumes
get one). The scheduler, plans, moves, backups and `shoal why` all read it through `locate`.

With the policy `home`, a task runs only at the home of its volumes, and waits for it. With
`anywhere`, it leaves if the home cannot take it; the new home then remembers the one that was left.

Each service has its own record of a volume, because services that are constrained to different
nodes may use one name for different volumes.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from common.errors import Conflict
from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.node import Availability, Node, NodeState, VolumeInventory
from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskSpec, TaskState
from common.model.volume import VolumeHome
from common.releases import is_older
from manager.specs import constraint, extensions, local_volumes
from manager.specs.local_volumes import ANYWHERE, HOME
from manager.specs.node_release import VOLUME_HOMES
from manager.specs.task_dirty import constraints
from manager.store.view import Tx, View

MOVED = ".moved-to-"  # a move renames the old copy to NAME.moved-to-NODE
WAITS = "waits for "  # each result of `waiting_reason` begins like this
NOBODY = Service(id="", spec=ServiceSpec())  # has the home of a moved volume without a service


class Location(msgspec.Struct, frozen=True, kw_only=True):
    """Where the files of one volume are.

    With `node_id`, they are on that node. With `doubt`, only the user can say which of the nodes in
    `copies` has them. With neither, there are no files yet, and `copies` has files that the user
    has given up.
    """

    volume: str
    node_id: str = ""
    hostname: str = ""
    doubt: str = ""
    copies: tuple[Node, ...] = ()


def name_of(node: Node) -> str:
    """Return the hostname of `node`, or its id if it has none."""
    return node.description.hostname or node.id


def names_of(nodes: Iterable[Node]) -> str:
    return " and ".join(sorted(map(name_of, nodes)))


def cluster_policy(view: View) -> str:
    """Return the policy for services without the label shoal.volumes."""
    for cluster in view.all(Cluster):
        default = HOME if cluster.waits_for_homes else ANYWHERE
        return cluster.spec.labels.get(extension_labels.VOLUMES, default)
    return ANYWHERE


def policy(view: View, service: Service) -> str:
    """Return whether tasks of `service` wait for their home (HOME), or not (ANYWHERE)."""
    return extensions.parse_stored(service.spec).volumes or cluster_policy(view)


def stays(view: View, service: Service) -> bool:
    """Whether tasks of `service` run nowhere but at the home of their volumes."""
    return bool(local_volumes.with_homes(service, 1)) and policy(view, service) == HOME


def are_stored(view: View) -> bool:
    """Whether homes can be stored. Until then, they follow from tasks and from nodes' reports."""
    return all(not is_older(cluster.release, VOLUME_HOMES) for cluster in view.all(Cluster))


def home_of(view: View, service: Service, volume: str) -> VolumeHome | None:
    return view.get(VolumeHome, _id(service, volume))


def is_at_home(view: View, service: Service, task: Task) -> bool:
    """Whether no volume of `task` has a home on another node than the task's, or is gone."""
    names = local_volumes.with_homes(service, task.slot, task.spec)
    found = (home_of(view, service, name) for name in names)
    return all(
        home is None or (home.node_id == task.node_id and not home.is_lost) for home in found
    )


def has_files(node: Node | None, volume: str) -> bool:
    """Whether `node` has reported a volume of this name, without options or a driver."""
    return node is not None and node.volumes is not None and volume in node.volumes.plain


def lacks(node: Node | None, volume: str) -> bool:
    """Whether `node` is known to have no such volume. A node that is away may have got one."""
    if node is None or node.volumes is None or node.status.state is not NodeState.READY:
        return False
    return volume not in node.volumes.plain


def gave_away(node: Node | None, volume: str) -> bool:
    """Whether `node` has only the old copy that a move of `volume` left there."""
    if node is None or node.volumes is None or volume in node.volumes.plain:
        return False
    return any(name.startswith(volume + MOVED) for name in node.volumes.plain)


def holders(view: View, volume: str) -> list[Node]:
    """Return the nodes that have a volume of this name, or had one when they were last heard."""
    return sorted((node for node in view.all(Node) if has_files(node, volume)), key=name_of)


def only_on(view: View, node: Node) -> list[str]:
    """Return the volumes whose files the cluster would lose with `node`.

    Volumes of replicas and of global services have no home, but each node has its own files.
    """
    names = {home.volume for home in view.all(VolumeHome) if node.id in (home.node_id, *home.left)}
    for task in filter(was_on_node, view.find(Task, node_id=node.id)):
        if (service := view.get(Service, task.service_id)) is not None:
            used = local_volumes.volumes_of(service, task.slot, task.spec, node)
            names |= {
                volume.name
                for volume in used
                if volume.is_plain and (node.volumes is None or has_files(node, volume.name))
            }
    return sorted(name for name in names if not gave_away(node, name))


def locate_all(
    view: View, service: Service, slot: int, spec: TaskSpec | None = None
) -> list[Location]:
    """Return the locations of those volumes of the task in `slot` that have or get a home."""
    spec = spec or service.spec.task_template
    names = local_volumes.with_homes(service, slot, spec)
    found = (locate(view, service, slot, name, spec) for name in names)
    return [location for location in found if location is not None]


def locate(view: View, service: Service, slot: int, volume: str, spec: TaskSpec) -> Location | None:
    """Return where the task in `slot` with `spec` finds `volume`.

    Return None if somebody has created the volume with options or a driver, such as for NFS.
    """
    own = home_of(view, service, volume)
    if own is not None and not is_void(view, own):
        return _at_home(view, service, own)
    if own is None and (last := _last_user(view, service, slot, volume)) is not None:
        return _at(view, volume, last.node_id, last.node_id)

    def fits(node: Node | None) -> bool:
        return node is None or constraint.fits(constraints(spec), node)

    homes = view.find(VolumeHome, volume=volume)
    void = [home for home in homes if is_void(view, home)]
    shared = [
        home
        for home in homes
        if home not in void
        and fits(view.get(Node, home.node_id))
        and (own is None or home.updated_at >= own.updated_at)
    ]
    shared = [home for home in shared if _owner(view, home) is not None] or shared
    if len({home.node_id for home in shared}) == 1:
        return _at_home(view, service, shared[0])
    copies = tuple(filter(fits, holders(view, volume)))
    mounted = [n for n in view.all(Node) if n.volumes and volume in n.volumes.mounted and fits(n)]
    if mounted and not copies:
        return None
    if not copies or (not shared and any(not home.node_id for home in void)):
        return Location(volume=volume, copies=copies)
    if void and not shared:
        doubt = f"is gone from {void[0].hostname}, and may be older on {names_of(copies)}"
    elif mounted:
        doubt = f"is on {names_of(copies)}, and has options or a driver on {names_of(mounted)}"
    elif len(copies) == 1:
        return _at(view, volume, copies[0].id, "")
    else:
        doubt = f"is on {names_of(copies)}"
    return Location(volume=volume, doubt=doubt, copies=copies)


def _at_home(view: View, service: Service, home: VolumeHome) -> Location | None:
    volume = home.volume
    found = _at(view, volume, home.node_id, home.hostname)
    is_missing = home.is_lost or (not home.is_new and lacks(view.get(Node, home.node_id), volume))
    if found is None or found.doubt or not is_missing or policy(view, service) != HOME:
        return found
    copies = tuple(holders(view, volume))
    return Location(volume=volume, doubt=f"is gone from {found.hostname}", copies=copies)


def _at(view: View, volume: str, node_id: str, hostname: str) -> Location | None:
    node = view.get(Node, node_id)
    if node is None:
        return Location(volume=volume, node_id=node_id, hostname=hostname)
    if node.volumes is not None and volume in node.volumes.mounted:
        return None
    if gave_away(node, volume):  # as after the restore of a cluster's backup from before the move
        doubt = f"was moved away from {name_of(node)}"
        return Location(volume=volume, doubt=doubt, copies=tuple(holders(view, volume)))
    return Location(volume=volume, node_id=node_id, hostname=name_of(node))


def is_void(view: View, home: VolumeHome) -> bool:
    """Whether there are no files at `home` that its service has to wait for.

    The user may have given them up, or deleted them. Or the node has rejected the first task before
    it created the volume. In other cases, the node's report may be late, or its disk may be lost.
    """
    if not home.node_id:
        return True
    node = view.get(Node, home.node_id)
    if not home.is_new or not lacks(node, home.volume) or gave_away(node, home.volume):
        return False
    return not any(
        task.node_id == home.node_id and task.status.state is not TaskState.REJECTED
        for task in view.find(Task, service_id=home.service_id)
    )


def note_changes(tx: Tx, node: Node, now: VolumeInventory | None, *, was_connected: bool) -> None:
    """Record in the homes on `node` which volumes it no longer has, according to `now`.

    If the node was connected, a user has deleted them, and the next task may create them again.
    Otherwise its disk may be lost. That has to be stored, because any container that mounts such a
    volume creates an empty one.
    """
    if node.volumes is None or now is None or now == node.volumes:
        return
    before, after = set(node.volumes.plain), set(now.plain)
    for name in sorted(before ^ after):
        # Moves and restores rename a volume, and keep its name in front.
        if any(new.startswith(f"{name}.") for new in after - before):
            continue
        for home in tx.find(VolumeHome, volume=name):
            if home.node_id != node.id:
                continue
            if not was_connected:  # if the volume is back, so is its disk
                tx.put(replace(home, is_lost=name in before and not home.is_new))
            elif name in before and not home.is_lost:
                tx.put(replace(home, is_new=True))


def _owner(view: View, home: VolumeHome) -> Service | None:
    service = view.get(Service, home.service_id)
    return None if service is None or service.pending_delete else service


def _last_user(view: View, service: Service, slot: int, volume: str) -> Task | None:
    """Return the newest task of `slot` that had `volume`, if it may still be on the task's node."""
    last = next(iter(reversed(earlier_users(view, service, slot, volume))), None)
    return None if last is None or gave_away(view.get(Node, last.node_id), volume) else last


def earlier_users(view: View, service: Service, slot: int, volume: str) -> list[Task]:
    """Return the tasks of `slot` that have or had `volume` on a node, oldest first."""
    tasks = view.find(Task, slot=(service.id, slot))
    return [task for task in tasks if was_on_node(task) and uses(service, task, volume)]


def earlier_nodes(view: View, service: Service, task: Task, volume: str) -> dict[str, str]:
    """Return id -> hostname of other nodes on which tasks before `task` have left `volume`."""
    nodes = (view.get(Node, t.node_id) for t in earlier_users(view, service, task.slot, volume))
    return {
        node.id: name_of(node)
        for node in nodes
        if node is not None and node.id != task.node_id and not lacks(node, volume)
    }


def was_on_node(task: Task) -> bool:
    """Whether `task` has a node on which it may have written files, or may do so soon."""
    state = task.status.state
    return bool(task.node_id) and state.has_node and state is not TaskState.REJECTED


def uses(service: Service, task: Task, volume: str) -> bool:
    return any(v.name == volume for v in local_volumes.volumes_of(service, task.slot, task.spec))


def moved_out_of_reach(view: View, service: Service, slot: int, spec: TaskSpec) -> Location | None:
    """Return a volume without a home that was moved from a node that `spec` allows to another.

    The constraints of `spec` are then older than the move, and its task would start empty.
    """
    if not constraints(spec) or not local_volumes.has_local_data(spec):
        return None
    with_homes = local_volumes.with_homes(service, slot, spec)
    for volume in local_volumes.volumes_of(service, slot, spec):
        if not volume.is_plain or volume.name in with_homes:
            continue
        copies = tuple(holders(view, volume.name))
        if not copies or any(constraint.fits(constraints(spec), node) for node in copies):
            continue
        for node in view.find(Node):
            if constraint.fits(constraints(spec), node) and gave_away(node, volume.name):
                doubt = f"was moved from {name_of(node)} to {names_of(copies)}"
                return Location(
                    volume=volume.name, hostname=name_of(node), doubt=doubt, copies=copies
                )
    return None


def ways_to_reach(moved: Location) -> str:
    """Return the remedy for a result of `moved_out_of_reach`."""
    there, volume = name_of(moved.copies[0]), moved.volume
    return (
        f"change the constraint so that it allows {there}; or move the files back: shoal volume "
        f"move --from {there} {volume} {moved.hostname}; or, to start empty, run on "
        f"{moved.hostname}: shoal volume create {volume}"
    )


def obstacle(view: View, node_id: str, spec: TaskSpec) -> str:
    """Return why a node takes no task with `spec`, such as "is down"; "" if it may take one."""
    node = view.get(Node, node_id)
    if node is None:
        return "was removed from the cluster"
    if node.status.state is not NodeState.READY:
        return "is down" if node.status.state is NodeState.DOWN else "is not connected yet"
    if node.spec.availability is not Availability.ACTIVE:
        return "is drained" if node.spec.availability is Availability.DRAIN else "is paused"
    unmet = (text for text in constraints(spec) if not constraint.fits((text,), node))
    return next((f"does not meet the constraint {text}" for text in unmet), "")


def waiting_reason(view: View, found: list[Location], spec: TaskSpec) -> str:
    """Return why a task with `spec` cannot run at the home of its volumes, or ""."""
    for location in found:
        if location.doubt:
            return f"waits for a choice: its volume {location.volume} {location.doubt}"
    known = [location for location in found if location.node_id]
    if len({location.node_id for location in known}) > 1:
        places = ", ".join(f"{location.volume} is on {location.hostname}" for location in known)
        return f"waits for its volumes to be on one node: {places}"
    if known and (why := obstacle(view, known[0].node_id, spec)):
        return f"waits for {known[0].hostname}, which {why} and has its {volumes_text(known)}"
    return ""


def volumes_text(found: list[Location]) -> str:
    """Return a text such as "volume a" or "volumes a, b"."""
    return f"volume{'s' * (len(found) > 1)} {', '.join(location.volume for location in found)}"


def record(tx: Tx, service: Service, task: Task, location: Location, node: Node) -> None:
    """Store that `task` uses the volume on `node`. `location` is where the files were."""
    if not are_stored(tx):
        return
    old = home_of(tx, service, location.volume)
    stays = old is not None and old.node_id == node.id
    left = dict(old.left) if old else earlier_nodes(tx, service, task, location.volume)
    if location.node_id:
        left[location.node_id] = location.hostname
    elif location.doubt:
        left |= {copy.id: name_of(copy) for copy in location.copies}
    left.pop(node.id, None)
    is_new = old.is_new if old is not None and stays else not has_files(node, location.volume)
    # Only the user can say that the loss is dealt with. Until then, `shoal why` reports it.
    is_lost = old is not None and old.is_lost
    put_home(tx, service, location.volume, node, is_new=is_new, left=left, is_lost=is_lost)
    # Services that share the volume keep sharing it, unless they wait for the old home.
    if location.node_id not in ("", node.id) and obstacle(tx, location.node_id, TaskSpec()):
        for home in tx.find(VolumeHome, volume=location.volume):
            other = _owner(tx, home)
            if home.node_id != location.node_id or other is None or policy(tx, other) == HOME:
                continue
            if constraint.fits(constraints(other.spec.task_template), node):
                put_home(tx, other, location.volume, node, is_new=is_new, left=left)


def put_home(
    tx: Tx,
    service: Service,
    volume: str,
    node: Node,
    *,
    is_new: bool,
    left: dict[str, str],
    is_lost: bool = False,
) -> None:
    """Make `node` the home of a service's volume. Writes nothing if nothing changes."""
    empty = VolumeHome(
        id=_id(service, volume),
        volume=volume,
        service=service.spec.name.lower(),
        service_id=service.id,
        node_id=node.id,
    )
    home = tx.get(VolumeHome, empty.id) or empty
    tx.delete(VolumeHome, _id(NOBODY, volume))
    tx.put(
        replace(
            home,
            service_id=service.id,
            node_id=node.id,
            hostname=name_of(node),
            is_new=is_new,
            is_lost=is_lost,
            left=left,
        )
    )


def _id(service: Service, volume: str) -> str:
    return f"{service.spec.name.lower()}/{volume}"


def check_constraints(view: View, service: Service) -> None:
    """Raise Conflict if a constraint of `service` keeps its tasks away from their files.

    With the policy `anywhere`, this is refused only after a move, whose old constraint is still in
    the user's compose file.
    """
    spec = service.spec.task_template
    replicated = service.spec.mode.replicated
    if not constraints(spec) or (replicated is not None and replicated.replicas == 0):
        return
    if moved := moved_out_of_reach(view, service, local_volumes.slots_of(service)[0], spec):
        raise Conflict(
            f"service {service.spec.name}: its volume {moved.volume} {moved.doubt}, which its "
            f"constraints exclude; {ways_to_reach(moved)}"
        )
    for node, volume, text in excluded_homes(view, service):
        allowed = (n for n in view.all(Node) if constraint.fits(constraints(spec), n))
        if policy(view, service) == HOME or any(gave_away(n, volume) for n in allowed):
            raise Conflict(
                f"service {service.spec.name}: its volume {volume} is on {name_of(node)}, which "
                f"does not meet the constraint {text}; change the constraint, or move the files "
                f"first: shoal volume move {volume} NODE; or start empty: shoal volume forget "
                f"{volume}"
            )


def excluded_homes(view: View, service: Service) -> Iterable[tuple[Node, str, str]]:
    """Yield node, volume and constraint for each home that a constraint of `service` excludes.

    The home of another service does not count if that service is constrained to other nodes than
    this one, because then each is meant to have a volume of its own.
    """
    spec = service.spec.task_template
    for slot in local_volumes.slots_of(service):
        names = local_volumes.with_homes(service, slot)
        if not names:
            return
        for volume in names:
            own = home_of(view, service, volume)
            found = [own] if own is not None else view.find(VolumeHome, volume=volume)
            nodes = [
                node
                for home in found
                if not is_void(view, home) and (home is own or not _are_apart(view, home, spec))
                if (node := view.get(Node, home.node_id)) is not None
            ]
            if not found and any(gave_away(node, volume) for node in view.all(Node)):
                nodes = holders(view, volume)  # moved by a release that stored no homes
            if nodes and not any(constraint.fits(constraints(spec), node) for node in nodes):
                unmet = (t for t in constraints(spec) if not constraint.fits((t,), nodes[0]))
                yield nodes[0], volume, next(unmet)


def _are_apart(view: View, home: VolumeHome, spec: TaskSpec) -> bool:
    """Whether no node meets the constraints of both `spec` and the service of `home`."""
    owner = _owner(view, home)
    theirs = constraints(owner.spec.task_template) if owner is not None else ()
    both = (*theirs, *constraints(spec))
    return bool(theirs) and not any(constraint.fits(both, node) for node in view.all(Node))
