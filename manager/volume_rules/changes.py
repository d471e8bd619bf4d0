"""Changes the record of a volume when a task is placed, or when the user chooses its files."""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskSpec, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.queries import nodes
from manager.specs.local_volumes import HOME
from manager.store.view import Tx, View
from manager.volume_rules import homes, records, sharing, users
from manager.volume_rules.homes import Location
from manager.volume_rules.sharing import Sharing

USED, LEFT, AWAY, OLD = CopyState.USED, CopyState.LEFT, CopyState.AWAY, CopyState.OLD


def note_task(tx: Tx, service: Service, task: Task, node: Node, found: Iterable[Location]) -> None:
    """Store that `task` uses the copies on `node`. `found` is where its files were before."""
    before, name = {location.volume: location for location in found}, users.name_of(service)
    for record, is_bound in sharing.tracked(tx, service, task.slot, task.spec):
        copy, at = record.on(node.id), before.get(record.id)
        if record.is_path and at is None:  # a volume has decided, and may lead away from it
            is_own = not homes.is_of_others(tx, service, record)
            at = homes.locate(tx, service, task.slot, record, task.spec) if is_own else None
            at = at or Location(volume=record.id)
        if (is_bound and at is None) or (copy is not None and copy.state is CopyState.MOUNTED):
            continue
        if not is_bound and not any(name in one.users for one in records.in_use(tx, record)):
            record = _kept_for_first(tx, record, service, task)
        if at is not None and (at.doubt or at.node_id not in ("", node.id)):
            record = _leave(tx, record, service, at, node)
        records.put(tx, _used(tx, record, service, task, node, may_be_home=is_bound))


def _kept_for_first(view: View, record: VolumeRecord, service: Service, task: Task) -> VolumeRecord:
    """Give `service` the copy for slot 1, which would otherwise follow `task` in another slot."""
    at = homes.locate(view, service, 1, record, task.spec)
    copy = record.on(record.home if at.doubt else at.node_id) if at is not None else None
    if copy is None or copy.state not in (USED, CopyState.FOUND):
        return record
    names = tuple(sorted({*copy.users, users.name_of(service)}))
    home = record.home if copy.state is USED else copy.node_id
    return replace(records.with_copy(record, replace(copy, state=USED, users=names)), home=home)


def note_running(tx: Tx, service: Service, task: Task) -> None:
    """Store that `task` runs, in case its service has changed, or it is older than the records."""
    node = tx.get(Node, task.node_id)
    for record, is_bound in sharing.tracked(tx, service, task.slot, task.spec) if node else ():
        copy = record.on(task.node_id)
        if node is None or record.is_outdated:
            continue
        if copy is None or copy.state in (CopyState.FOUND, USED, OLD):
            records.put(tx, _used(tx, record, service, task, node, may_be_home=is_bound))


def _used(
    view: View, record: VolumeRecord, service: Service, task: Task, node: Node, *, may_be_home: bool
) -> VolumeRecord:
    for void in record.having(USED):
        if void.node_id != node.id and records.is_void(view, record, void):
            record = records.without(record, void.node_id)
    for found in record.having(CopyState.FOUND) if may_be_home and not record.home else ():
        if found.generation and found.node_id != node.id:  # used after the cluster's backup
            record = records.with_copy(record, replace(found, state=LEFT))
    copy = record.on(node.id) or replace(_new(node), is_missing=True)
    # A removed service that came back would otherwise know only its other copies.
    elsewhere = {user for one in record.copies if one != copy for user in one.users}
    known = (user for user in copy.users if user in elsewhere or view.has(Service, name=user))
    copy = replace(copy, state=USED, users=tuple(sorted({*known, users.name_of(service)})))
    if record.is_path and task.status.state in (TaskState.RUNNING, TaskState.COMPLETE):
        copy = replace(copy, is_missing=False)  # a node without the directory rejects the task
    record = records.with_copy(record, copy)
    home = record.on(record.home)
    is_free = home is None or home.state is not USED
    # Of a split volume, the first replica has the home, unless another service counts on it.
    if home is not None and task.slot == 1 and users.name_of(service) in home.users:
        is_free |= homes.is_only_for(view, service, record, home)
    return replace(
        record,
        home=node.id if may_be_home and is_free else record.home,
        key=record.key or task.id,
        # So it is higher than that of any earlier volume with this name.
        generation=record.generation or max(view.version, 1),
        is_shared=record.is_shared or bool(sharing.sharers(view, service, record.id)),
    )


def _new(node: Node) -> VolumeCopy:
    return VolumeCopy(node_id=node.id, hostname=nodes.name_of(node), state=USED)


def _leave(
    view: View, record: VolumeRecord, service: Service, at: Location, node: Node
) -> VolumeRecord:
    """Return `record` after `service` has gone to `node` without its files.

    Services that share the volume keep sharing it, unless they wait for the old node.
    """
    new = record.on(node.id) or replace(_new(node), is_missing=True)
    for old in at.copies if at.doubt else filter(None, [record.on(at.node_id)]):
        if old.node_id == node.id or old.state is OLD:
            continue
        others = [o for user in old.users for o in view.find(Service, name=user) if o != service]
        if old.node_id == record.home and not record.is_path:  # new services wait there, too
            placed = {user for copy in record.copies for user in copy.users}
            others += (
                o
                for o in users.services_of(view, record.id)
                if o != service and users.name_of(o) not in placed
                if sharing.policy(view, o) == HOME and record.id in sharing.with_homes(view, o, 1)
            )
        must_go = bool(at.doubt or nodes.obstacle(view, old.node_id, TaskSpec()))
        going = [
            other
            for other in others
            if must_go
            and sharing.policy(view, other) != HOME
            and nodes.fits(view, node.id, other.spec.task_template)
        ]
        stay = tuple(users.name_of(other) for other in others if other not in going)
        new = replace(new, users=(*new.users, *map(users.name_of, going)))
        if old.is_lost and not stay:  # only the user can say that the loss is dealt with
            record, new = records.without(record, old.node_id), replace(new, is_lost=True)
        else:
            record = records.with_copy(
                record, replace(old, state=USED if stay else LEFT, users=stay)
            )
    return _raised(records.with_copy(record, new))


def _raised(record: VolumeRecord) -> VolumeRecord:
    generation = max(record.generation, record.latest) + 1
    return replace(record, generation=generation, latest=0)


def relocate(
    tx: Tx, volume: str, node: Node, *, key: str, source: str = "", is_new: bool = False
) -> None:
    """Let the services of `volume` use the files on `node`: set-home, a move or a restore.

    With `source`, only the users of that node's copy change; otherwise all. `is_new`: a move or
    restore puts the files there. `key` is any unique text, for a volume that no task has used.
    """
    record = old = records.get(tx, volume)
    if record.on(source) is None and (earlier := tx.get(Node, source)) is not None:
        # Its machine may have joined again during the move or restore.
        same = (c.node_id for c in record.copies if c.hostname == nodes.name_of(earlier))
        source = next(same, source)
    gone = [c for c in _concerned(record, source) if c.node_id != node.id]
    here = record.on(node.id) or _new(node)
    names = {user for copy in (here, *gone) for user in copy.users}
    elsewhere = {user for copy in record.copies for user in copy.users} - names
    is_of_home = record.home in ("", source)  # where services wait that have no copy yet
    services = [
        service
        for service in users.services_of(tx, volume)
        if sharing.of(tx, service, old) is not Sharing.EACH
        and (not source or (users.name_of(service) not in elsewhere and is_of_home))
    ]
    names |= set(map(users.name_of, services))
    record = _given_up(tx, record, gone, names)
    # A new mark follows. Until then, the files may have none, or that of a copy from before.
    here = replace(here, state=USED, users=tuple(sorted(names)), generation=0)
    here = replace(here, is_missing=False, is_lost=False)
    record = records.with_copy(record, replace(here, size=-1, changed_at=0.0) if is_new else here)
    home, moved_from = record.on(record.home), {*record.moved_from, source * is_new}
    record = replace(
        _raised(record),
        home=record.home if home is not None and home.state is USED else node.id,
        key=record.key or key,
        is_shared=record.is_shared
        or any(sharing.of(tx, s, old) is Sharing.UNSAID for s in services),
        moved_from=tuple(sorted(id for id in moved_from - {node.id} if tx.get(Node, id))),
    )
    records.put(tx, record)


def forget(tx: Tx, volume: str, source: str = "") -> None:
    """Give up the files of `volume`, on the node `source` or on all."""
    record = records.get(tx, volume)
    record = _given_up(tx, record, _concerned(record, source), ())
    home = next((copy.node_id for copy in records.in_use(tx, record)), "")
    records.put(tx, replace(_raised(record), home=home, key=record.key or volume, moved_from=()))


def _concerned(record: VolumeRecord, source: str) -> list[VolumeCopy]:
    plain = (copy for copy in record.copies if copy.state is not CopyState.MOUNTED)
    return [copy for copy in plain if source in ("", copy.node_id)]


def _given_up(
    view: View, record: VolumeRecord, gone: Collection[VolumeCopy], names: Collection[str]
) -> VolumeRecord:
    """Return `record` without a use for the copies `gone`. The users `names` leave the others."""
    for copy in record.copies:
        stay = tuple(user for user in copy.users if user not in names)
        if copy not in gone:
            state = LEFT if copy.users and not stay else copy.state
            record = records.with_copy(record, replace(copy, state=state, users=stay))
        elif (
            (copy.is_lost and copy.is_missing)
            or records.is_void(view, record, copy)
            or record.is_path
        ):
            record = records.without(record, copy.node_id)
        else:
            # The user could not look at the files of a node that is down.
            is_away = copy.state is USED and not nodes.is_ready(view, copy.node_id)
            old = replace(copy, state=AWAY if is_away else OLD, users=(), is_lost=False)
            record = records.with_copy(record, old)
    return record


def stop_strays(tx: Tx, volume: str, *, is_chosen: bool) -> None:
    """Stop the tasks that have other files than their successors would get.

    `is_chosen`: the user has chosen the files, so that the policy `anywhere` is no reason to stay.
    """
    for service in users.services_of(tx, volume):
        if not is_chosen and sharing.policy(tx, service) != HOME:
            continue
        record = records.get(tx, volume)
        if sharing.of(tx, service, record) is Sharing.EACH:
            continue
        for task in filter(nodes.is_placed, users.tasks_with(tx, service, volume)):
            copy = record.on(task.node_id)
            is_given_up = copy is None or copy.state is not USED
            if (is_chosen and is_given_up) or not homes.is_at_home(tx, service, task):
                tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def tidy(tx: Tx, volume: str) -> None:
    """Store the record of `volume` without what means nothing any more."""
    record = records.get(tx, volume)
    services = users.services_of(tx, volume)
    for copy in record.copies:
        node = tx.get(Node, copy.node_id)
        if node is None and copy.state not in (USED, LEFT):
            record = records.without(record, copy.node_id)
        elif node is not None and copy.hostname != nodes.name_of(node):
            record = records.with_copy(record, replace(copy, hostname=nodes.name_of(node)))
    if not services and all(records.is_void(tx, record, copy) for copy in record.copies):
        record = replace(record, copies=(), is_shared=False)
    together = tuple(name for name in record.together if tx.has(Service, name=name))
    records.put(tx, replace(record, together=together))
