"""Keeps the replicas of a service with their files when the user changes its spec."""

from msgspec.structs import replace

from common.errors import Conflict
from common.model.caller_context import non_admin_caller
from common.model.service import Service
from common.model.task import ContainerSpec, Task, TaskState
from common.model.volume import CopyState, VolumeRecord
from common.volumes import anonymous_volumes, replication, service_kind
from common.volumes.database_table import MONGODB, MYSQL, POSTGRESQL, REDIS
from common.volumes.redis_persistence import Persistence, find_persistence
from manager.queries import nodes
from manager.specs import extensions, local_volumes
from manager.specs.local_volumes import HOME, SHARED, VolumeScope
from manager.store.view import Tx, View
from manager.volume_rules import consumers, homes, record_updates, records, sharing
from manager.volume_rules.remedies import set_policy_remedy


def check_database_scale(view: View, old: Service | None, new: Service) -> None:
    """Raise Conflict if a stack's database would get a second server for its only directory.

    On the same node, that server would destroy the files. On another one, it would start empty, and
    take some of the clients.
    """
    had_several = old is not None and local_volumes.max_concurrent_tasks(old) > 1
    if had_several or not consumers.service_stack(new.spec):
        return
    if local_volumes.max_concurrent_tasks(new) <= 1 or sharing.policy_label(new) not in ("", HOME):
        return
    if sharing.colocation_blocker(view, new, ()) or not _is_lone_server(new):
        return
    caller = non_admin_caller()
    for record in _records_of_all_replicas(view, new):
        # The sender must not learn where the volume of another stack is.
        owner = consumers.owning_stack(view, record)
        if caller is not None and owner and not caller.can_access_stack(owner):
            continue
        if _gets_second_server(view, new, record):
            raise _second_server_refusal(view, new, record)
    _check_image_volume(view, old, new)


def _check_image_volume(view: View, old: Service | None, new: Service) -> None:
    """Raise Conflict if the data is in an anonymous volume, which only one replica would get."""
    kept = replace(new, spec=local_volumes.with_kept_volumes(new.spec, old))
    data = service_kind.classify_service(kept).data
    if data is not None and anonymous_volumes.is_kept(data.mount):
        raise _second_server_refusal(view, kept, records.get(view, data.mount.source))


def _is_lone_server(service: Service) -> bool:
    """Whether `service` is a server that further replicas would not join."""
    kind = service_kind.classify_service(service)
    container = service.spec.task_template.container_spec or ContainerSpec()
    is_replicating = replication.is_replicating(service.spec.name, container, kind.database)
    if is_replicating or extensions.parse_stored(service.spec).replicated:
        return False
    if kind.database is None:
        return kind.is_database_server
    if kind.database == REDIS:
        image = service_kind.stored_settings(service.image_env)
        return find_persistence({}, container, image) is Persistence.REQUESTED
    # Equal replicas of the other known databases can find each other.
    return kind.database in (POSTGRESQL, MYSQL, MONGODB)


def _records_of_all_replicas(view: View, service: Service) -> list[VolumeRecord]:
    volumes = local_volumes.task_volumes(service, 1)
    names = [volume.name for volume in volumes if volume.scope is VolumeScope.SERVICE]
    names += local_volumes.bind_record_names(service)
    return [records.get(view, name) for name in names if not consumers.is_in_memory(service, name)]


def _gets_second_server(view: View, service: Service, record: VolumeRecord) -> bool:
    used = records.copies_in_use(view, record)
    if len(used or record.copies_in_state(CopyState.FOUND)) > 1:
        return False  # its replicas have had their own files before
    if consumers.has_database_on_volume(service, record.id):
        return True
    # The volume may have other files than its data, or the program may form a cluster.
    is_unsaid = not sharing.policy_label(service)
    return bool(used) and is_unsaid and consumers.is_server_on_volume(service, record.id)


def _second_server_refusal(view: View, service: Service, record: VolumeRecord) -> Conflict:
    where = "".join(f" on {copy.hostname}" for copy in records.copies_in_use(view, record))
    text = (
        f"service {service.spec.name} cannot have several replicas: its data is in volume "
        f"{record.id}{where}, and a second server would corrupt it or start empty. Keep one "
        "replica; or, if each one has its own data, write max_replicas_per_node: 1 under deploy: "
        "placement:"
    )
    if not consumers.has_database_on_volume(service, record.id):
        text += f"; or, if it is no database, {set_policy_remedy(service, HOME)}"
    return Conflict(text)


def gather_at_home(tx: Tx, service: Service) -> None:
    """Stop the replicas that run away from the home, if the label of `service` asks for one.

    Their successors start at the home. The copies that they leave stay, and `shoal why` names them.
    """
    if not _can_gather(tx, service):
        return
    placed = filter(nodes.is_placed, tx.find(Task, service_id=service.id))
    tasks = sorted(placed, key=lambda task: task.slot)
    for task in tasks:  # under another label, nobody has noted their copies
        record_updates.record_running_task(tx, service, task)
    spec = service.spec.task_template
    found = homes.locate_all(tx, service, 1)
    known = [location for location in found if location.node_id]
    if not known or homes.waiting_reason(tx, found, spec):
        return  # the others are all that serves
    home = known[0].node_id
    if tasks and all(task.node_id != home for task in tasks):
        return  # it may have no room for any of them
    for record in records.list_for_service(tx, service):
        record_updates.leave_other_copies(tx, service, record, home)
    for task in tasks:
        # The update replaces the others, one at a time.
        if task.node_id != home and task.spec.container_spec == spec.container_spec:
            tx.put(replace(task, desired_state=TaskState.SHUTDOWN))


def _can_gather(view: View, service: Service) -> bool:
    if sharing.policy_label(service) not in (HOME, SHARED) or not consumers.is_always_on(service):
        return False
    if local_volumes.max_concurrent_tasks(service) <= 1 or service.volume_move is not None:
        return False
    if service_kind.classify_service(service).data is not None:
        return False  # a second server would corrupt the files at the home
    scopes = {volume.scope for volume in local_volumes.task_volumes(service, 1)}
    return VolumeScope.SLOT not in scopes and not sharing.colocation_blocker(view, service, ())
