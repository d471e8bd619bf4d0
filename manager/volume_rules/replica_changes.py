"""Keeps the replicas of a service with their files when the user changes its spec."""

from msgspec.structs import replace

from common.errors import Conflict
from common.model.caller_context import non_admin_caller
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import VolumeRecord
from manager.queries import nodes
from manager.specs import local_volumes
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
    if local_volumes.max_concurrent_tasks(new) <= 1 or sharing.policy_label(new):
        return
    if sharing.colocation_blocker(view, new, ()):
        return
    caller = non_admin_caller()
    for record in records.list_for_service(view, new):
        # The sender must not learn where the volume of another stack is.
        if caller is not None and not caller.can_access_stack(consumers.owning_stack(view, record)):
            continue
        used = records.copies_in_use(view, record)
        if len(used) == 1 and _gets_second_server(new, record):
            raise Conflict(
                f"service {new.spec.name} cannot have several replicas: its data is in volume "
                f"{record.id} on {used[0].hostname}, and a second server would corrupt it or start "
                "empty. Keep one replica; or, if each one has its own data, write "
                "max_replicas_per_node: 1 under deploy: placement:; or, if it is no database, "
                f"{set_policy_remedy(new, HOME)}"
            )


def _gets_second_server(service: Service, record: VolumeRecord) -> bool:
    is_per_slot = local_volumes.volume_scope(service, record.id) is VolumeScope.SLOT
    return not is_per_slot and consumers.is_lone_server(service, record.id)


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
    scopes = {volume.scope for volume in local_volumes.task_volumes(service, 1)}
    return VolumeScope.SLOT not in scopes and not sharing.colocation_blocker(view, service, ())
