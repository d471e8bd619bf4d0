"""Changes the record of a volume when a task is placed, or when the user chooses its files."""

import datetime as dt
from collections.abc import Collection, Iterable, Mapping

from msgspec.structs import replace

from common.model.node import Node
from common.model.service import Service
from common.model.stack import Stack
from common.model.task import Task, TaskSpec, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.volumes import anonymous_volumes
from manager.queries import nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import HOME
from manager.store.view import Tx, View
from manager.volume_rules import (
    consumers,
    homes,
    newer_copies,
    records,
    sharing,
    stack_boundaries,
    unwritten_volumes,
)
from manager.volume_rules.homes import VolumeLocation
from manager.volume_rules.sharing import SharingMode

USED, LEFT, AWAY, OLD = CopyState.USED, CopyState.LEFT, CopyState.AWAY, CopyState.OLD


def record_placement(
    tx: Tx, service: Service, task: Task, node: Node, found: Iterable[VolumeLocation]
) -> None:
    """Store that `task` uses the copies on `node`. `found` is where its files were before."""
    before, name = (
        {location.volume: location for location in found},
        consumers.consumer_name(service),
    )
    for record, is_bound in sharing.volume_records_for_slot(tx, service, task.slot, task.spec):
        copy, at = record.find_copy(node.id), before.get(record.id)
        if record.is_bind_mount and at is None:  # a volume has decided, and may lead away from it
            is_own = not homes.is_used_only_by_others(tx, service, record)
            at = homes.locate(tx, service, task.slot, record, task.spec) if is_own else None
            at = at or VolumeLocation(volume=record.id)
        if (is_bound and at is None) or (copy is not None and copy.state is CopyState.MOUNTED):
            continue
        if not is_bound and not any(name in one.users for one in records.copies_in_use(tx, record)):
            record = _kept_for_first(tx, record, service, task)
        if at is not None and (at.doubt or at.node_id not in ("", node.id)):
            record = _leave(tx, record, service, at, node)
        records.put(tx, _used(tx, record, service, task, node, may_be_home=is_bound))


def _kept_for_first(view: View, record: VolumeRecord, service: Service, task: Task) -> VolumeRecord:
    """Give `service` the copy for slot 1, which would otherwise follow `task` in another slot."""
    at = homes.locate(view, service, 1, record, task.spec)
    copy = record.find_copy(record.home if at.doubt else at.node_id) if at is not None else None
    if copy is None or copy.state not in (USED, CopyState.FOUND):
        return record
    names = tuple(sorted({*copy.users, consumers.consumer_name(service)}))
    home = record.home if copy.state is USED else copy.node_id
    return replace(records.with_copy(record, replace(copy, state=USED, users=names)), home=home)


def record_running_task(tx: Tx, service: Service, task: Task) -> None:
    """Store that `task` runs, in case its service has changed, or it is older than the records."""
    node = tx.get(Node, task.node_id)
    for record, is_bound in (
        sharing.volume_records_for_slot(tx, service, task.slot, task.spec) if node else ()
    ):
        copy = record.find_copy(task.node_id)
        if node is None or record.is_outdated:
            continue
        is_noted = copy is not None and copy.state is not CopyState.FOUND
        if copy and is_noted and (copy.state not in (USED, OLD) or _has_successor(tx, task)):
            continue
        if copy and copy.state is OLD and unwritten_volumes.is_unwritten(tx, record.id):
            # Its successor was called off, and has left nothing at the home.
            record = _leave(
                tx, record, service, VolumeLocation(volume=record.id, node_id=record.home), node
            )
        records.put(tx, _used(tx, record, service, task, node, may_be_home=is_bound))


def _has_successor(view: View, task: Task) -> bool:
    """Whether a later task is to take over the slot. Its placement says which copy counts."""
    others = view.find(Task, slot=(task.service_id, task.slot)) if task.slot else ()
    return any(one.desired_state.to_run and _turn(one) > _turn(task) for one in others)


def _turn(task: Task) -> tuple[dt.datetime, bool]:
    """`stack start` creates the task that resumes and the attempt of its update in one pass."""
    return task.created_at, not task.resumes


def _used(
    view: View, record: VolumeRecord, service: Service, task: Task, node: Node, *, may_be_home: bool
) -> VolumeRecord:
    is_shared = record.is_shared or _is_one_directory(view, service, record, task)
    for void in record.copies_in_state(USED):
        if void.node_id != node.id and records.has_no_needed_data(view, record, void):
            record = records.without_copy(record, void.node_id)
    for found in record.copies_in_state(CopyState.FOUND) if may_be_home and not record.home else ():
        if found.generation and found.node_id != node.id:  # used after the cluster's backup
            record = records.with_copy(record, replace(found, state=LEFT))
    copy = record.find_copy(node.id) or replace(_new(node), is_missing=True)
    # A removed service that came back would otherwise know only its other copies.
    elsewhere = {user for one in record.copies if one != copy for user in one.users}
    known = [user for user in copy.users if user in elsewhere or view.has(Service, name=user)]
    known += _guests(view, service, record.id, copy)
    known += stack_boundaries.remembered_namesakes(service, record.id, copy)
    copy = replace(
        copy, state=USED, users=tuple(sorted({*known, consumers.consumer_name(service)}))
    )
    if record.is_bind_mount and task.status.state in (TaskState.RUNNING, TaskState.COMPLETE):
        copy = replace(copy, is_missing=False)  # a node without the directory rejects the task
    record = records.with_copy(record, copy)
    home = record.find_copy(record.home)
    is_free = home is None or home.state is not USED
    # Of a split volume, the first replica has the home, unless another service counts on it.
    if home is not None and task.slot == 1 and consumers.consumer_name(service) in home.users:
        is_free |= homes.is_sole_consumer(view, service, record, home)
    return replace(
        record,
        home=node.id if may_be_home and is_free else record.home,
        key=record.key or task.id,
        anonymous_path=_anonymous_path(service, task, record.id),
        # So it is higher than that of any earlier volume with this name.
        generation=record.generation or max(view.version, 1),
        is_shared=is_shared,
    )


def _is_one_directory(view: View, service: Service, record: VolumeRecord, task: Task) -> bool:
    """Whether further replicas of `service` have to come to the copy of `task`."""
    if sharing.services_sharing(view, service, record.id):
        return True
    if not consumers.writable_mounts(service, record.id, task.slot, task.spec):
        return False  # other nodes may get the same files to read
    is_one = sharing.sharing_mode(view, service, record, task.spec) is SharingMode.ONE
    return is_one and sharing.shares_by_default(view, service, record)


def _guests(view: View, service: Service, volume: str, copy: VolumeCopy) -> list[str]:
    """Return the users of `copy` that keep it from expiring with the stack of `service`."""
    stack = consumers.service_stack(service.spec)
    if not any(one.expiry and volume in one.expiry.volumes for one in view.find(Stack, name=stack)):
        return []
    return [user for user in copy.users if not user.startswith(f"{stack.lower()}_")]


def _anonymous_path(service: Service, task: Task, volume: str) -> str:
    mounts = local_volumes.mounts_of_volume(service, volume, task.slot, task.spec)
    kept = filter(anonymous_volumes.is_kept, mounts if service.anonymous_volumes else ())
    return next((anonymous_volumes.clean(mount.target) for mount in kept), "")


def _new(node: Node) -> VolumeCopy:
    return VolumeCopy(node_id=node.id, hostname=nodes.hostname_or_id(node), state=USED)


def _leave(
    view: View, record: VolumeRecord, service: Service, at: VolumeLocation, node: Node
) -> VolumeRecord:
    """Return `record` after `service` has gone to `node` without its files.

    Services that share the volume keep sharing it, unless they wait for the old node.
    """
    new = record.find_copy(node.id) or replace(_new(node), is_missing=True)
    for old in at.copies if at.doubt else filter(None, [record.find_copy(at.node_id)]):
        if old.node_id == node.id or old.state is OLD:
            continue
        others = [o for user in old.users for o in view.find(Service, name=user) if o != service]
        if old.node_id == record.home and not record.is_bind_mount:  # new services wait there, too
            placed = {user for copy in record.copies for user in copy.users}
            others += (
                o
                for o in consumers.services_mounting(view, record.id)
                if o != service and consumers.consumer_name(o) not in placed
                if sharing.service_policy(view, o) == HOME
                and record.id in sharing.pinned_volumes(view, o, 1)
            )
        must_go = bool(at.doubt or nodes.placement_blocker(view, old.node_id, TaskSpec()))
        going = [
            other
            for other in others
            if must_go
            and sharing.service_policy(view, other) != HOME
            and nodes.constraints_allow(view, node.id, other.spec.task_template)
        ]
        stay = tuple(consumers.consumer_name(other) for other in others if other not in going)
        new = replace(new, users=(*new.users, *map(consumers.consumer_name, going)))
        if old.node_id == record.home and unwritten_volumes.is_unwritten(view, record.id):
            record = records.with_copy(record, replace(old, state=OLD, users=(), is_lost=False))
        elif old.is_lost and not stay:  # only the user can say that the loss is dealt with
            record, new = records.without_copy(record, old.node_id), replace(new, is_lost=True)
        else:
            record = records.with_copy(
                record, replace(old, state=USED if stay else LEFT, users=stay)
            )
    return _raised(records.with_copy(record, new))


def leave_other_copies(tx: Tx, service: Service, record: VolumeRecord, node_id: str) -> None:
    """Store that all replicas of `service` use the copy on one node from now on."""
    name = consumers.consumer_name(service)
    own = [copy for copy in record.copies_in_state(USED) if name in copy.users]
    others = [copy for copy in own if copy.node_id != node_id]
    if not others or others == own:
        return
    for copy in others:
        rest = (user for user in copy.users if user != name)
        stay = tuple(user for user in rest if tx.has(Service, name=user))
        if copy.is_lost and copy.is_missing and not stay:
            record = records.without_copy(record, copy.node_id)
            continue
        record = records.with_copy(record, replace(copy, state=USED if stay else LEFT, users=stay))
    is_kept = any(copy.node_id == record.home for copy in record.copies_in_state(USED))
    records.put(tx, replace(_raised(record), home=record.home if is_kept else node_id))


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
    _keep_replicas_together(tx, volume)
    record = old = records.get(tx, volume)
    if record.find_copy(source) is None and (earlier := tx.get(Node, source)) is not None:
        # Its machine may have joined again during the move or restore.
        same = (c.node_id for c in record.copies if c.hostname == nodes.hostname_or_id(earlier))
        source = next(same, source)
    gone = [c for c in _concerned(record, source) if c.node_id != node.id]
    here = record.find_copy(node.id) or _new(node)
    names = {user for copy in (here, *gone) for user in copy.users}
    elsewhere = {user for copy in record.copies for user in copy.users} - names
    is_of_home = record.home in ("", source)  # where services wait that have no copy yet
    services = [
        service
        for service in consumers.services_mounting(tx, volume)
        if sharing.sharing_mode(tx, service, old) is not SharingMode.EACH
        and (not source or (consumers.consumer_name(service) not in elsewhere and is_of_home))
        and not stack_boundaries.is_kept_out(tx, service, volume)
    ]
    names |= set(map(consumers.consumer_name, services))
    record = _given_up(tx, record, gone, names)
    # A new mark follows. Until then, the files may have none, or that of a copy from before.
    here = replace(here, state=USED, users=tuple(sorted(names)), generation=0)
    here = replace(here, is_missing=False, is_lost=False, newer_writes=None)
    record = records.with_copy(record, replace(here, size=-1, changed_at=0.0) if is_new else here)
    home, moved_from = record.find_copy(record.home), {*record.moved_from, source * is_new}
    record = replace(
        _raised(record),
        home=record.home if home is not None and home.state is USED else node.id,
        key=record.key or key,
        is_shared=record.is_shared
        or any(sharing.sharing_mode(tx, s, old) is SharingMode.UNSAID for s in services),
        moved_from=tuple(sorted(id for id in moved_from - {node.id} if tx.get(Node, id))),
    )
    records.put(tx, record)


def forget(tx: Tx, volume: str, source: str = "") -> None:
    """Give up the files of `volume`, on the node `source` or on all."""
    _keep_replicas_together(tx, volume)
    record = records.get(tx, volume)
    record = _given_up(tx, record, _concerned(record, source), ())
    home = next((copy.node_id for copy in records.copies_in_use(tx, record)), "")
    records.put(tx, replace(_raised(record), home=home, key=record.key or volume, moved_from=()))


def start_empty(tx: Tx, volumes: Mapping[str, bool], node_id: str) -> None:
    """Let the services of `volumes` go on without a lost node, whose files stay on its disk.

    The value of a volume says whether it needs no backup. Then nobody has to choose between its
    copies if the node returns.
    """
    for name, is_disposable in volumes.items():
        forget(tx, name, node_id)
        record = records.get(tx, name)
        if is_disposable and (copy := record.find_copy(node_id)) is not None:
            records.put(tx, records.with_copy(record, replace(copy, state=OLD)))
        stop_misplaced_tasks(tx, name, is_chosen=False)


def _keep_replicas_together(tx: Tx, volume: str) -> None:
    """Let replicas go on sharing the volumes that they have shared only because of `volume`."""
    for service in consumers.services_mounting(tx, volume):
        if volume not in sharing.volumes_holding_all_tasks(tx, service):
            continue
        for other in records.list_for_service(tx, service):
            is_unsaid = sharing.sharing_mode(tx, service, other) is SharingMode.UNSAID
            if is_unsaid and not other.is_bind_mount and len(records.copies_in_use(tx, other)) == 1:
                records.put(tx, replace(other, is_shared=True))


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
            or records.has_no_needed_data(view, record, copy)
            or record.is_bind_mount
        ):
            record = records.without_copy(record, copy.node_id)
        else:
            # The user could not look at the files of a node that is down.
            is_away = copy.state is USED and not nodes.is_ready(view, copy.node_id)
            old = replace(copy, state=AWAY if is_away else OLD, users=(), is_lost=False)
            record = records.with_copy(record, old)
    return record


def stop_misplaced_tasks(tx: Tx, volume: str, *, is_chosen: bool) -> None:
    """Stop the tasks that have other files than their successors would get.

    `is_chosen`: the user has chosen the files, so that the policy `anywhere` is no reason to stay.
    """
    for service in consumers.services_mounting(tx, volume):
        if not is_chosen and sharing.service_policy(tx, service) != HOME:
            continue
        record = records.get(tx, volume)
        if sharing.sharing_mode(tx, service, record) is SharingMode.EACH:
            continue
        for task in filter(nodes.is_placed, consumers.tasks_mounting(tx, service, volume)):
            copy = record.find_copy(task.node_id)
            is_given_up = copy is None or copy.state is not USED
            if (is_chosen and is_given_up) or not homes.is_at_home(tx, service, task):
                tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def store_inferred_records(tx: Tx) -> None:
    """Store the records of the services' volumes that have none, as many as `tx` has room for.

    What old tasks say about a volume depends on the cluster's release, so this precedes its change.
    """
    for service in tx.find(Service):
        for record in records.list_for_service(tx, service):
            if tx.is_full:
                return
            if not record.is_bind_mount and tx.get(VolumeRecord, record.id) is None:
                prune_record(tx, record.id)


def prune_record(tx: Tx, volume: str) -> None:
    """Store the record of `volume` without what means nothing any more."""
    record = records.get(tx, volume)
    services = consumers.services_mounting(tx, volume)
    for copy in record.copies:
        node = tx.get(Node, copy.node_id)
        if node is None and copy.state not in (USED, LEFT) and not newer_copies.is_newer(copy):
            record = records.without_copy(record, copy.node_id)
        elif node is not None and copy.hostname != nodes.hostname_or_id(node):
            record = records.with_copy(record, replace(copy, hostname=nodes.hostname_or_id(node)))
    if not services and all(records.has_no_needed_data(tx, record, copy) for copy in record.copies):
        record = replace(record, copies=(), is_shared=False)
    together = tuple(name for name in record.together if tx.has(Service, name=name))
    records.put(tx, replace(record, together=together))
