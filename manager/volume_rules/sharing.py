"""Decides which tasks have to run where the files of a volume are, and whether they wait."""

import enum
from collections import defaultdict
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import Placement, TaskSpec
from common.model.volume import CopyState, VolumeRecord
from manager.queries import nodes
from manager.specs import constraint, defaults, extensions, local_volumes, update_order
from manager.specs.local_volumes import ANYWHERE, HOME, SHARED, VolumeScope
from manager.specs.outdated_tasks import constraints
from manager.store.view import Tx, View
from manager.volume_rules import consumers, records


class SharingMode(enum.Enum):
    """What the replicas of a service mean by the name of a volume."""

    ONE = enum.auto()  # one directory: all tasks run at the home
    # Slot 1 runs at the home, and the others anywhere: outside of stacks, as in Swarm; if the file
    # spreads them, or they have files on several nodes already; and for a database's servers.
    UNSAID = enum.auto()
    EACH = enum.auto()  # a directory on each node


def cluster_policy(view: View) -> str:
    """Return the policy for services without the label shoal.volumes."""
    for cluster in view.all(Cluster):
        default = HOME if cluster.waits_for_homes else ANYWHERE
        return cluster.spec.labels.get(extension_labels.VOLUMES, default)
    return ANYWHERE


def policy_label(service: Service) -> str:
    has_label = extension_labels.VOLUMES in service.spec.labels
    return extensions.parse_stored(service.spec).volumes if has_label else ""


def service_policy(view: View, service: Service) -> str:
    """Return whether tasks of `service` wait for their home (HOME), or not (ANYWHERE)."""
    if local_volumes.has_only_image_volumes(service):
        return ANYWHERE  # an image's VOLUME alone is no reason for an outage
    label = policy_label(service)
    if not label and local_volumes.may_be_cache(service.spec):
        return ANYWHERE  # even if its image has no VOLUME
    return label if label == ANYWHERE else HOME if label in (HOME, SHARED) else cluster_policy(view)


def sharing_mode(
    view: View, service: Service, record: VolumeRecord, spec: TaskSpec | None = None
) -> SharingMode:
    """Return how the tasks of `service` share a volume that they mount with `spec`."""
    if _is_meant_for_each(service, record.id, spec):
        return SharingMode.EACH
    if local_volumes.max_concurrent_tasks(service) <= 1 or policy_label(service) in (HOME, SHARED):
        return SharingMode.ONE
    if (
        not record.is_bind_mount
        and local_volumes.volume_scope(service, record.id, spec) is VolumeScope.SLOT
    ):
        return SharingMode.ONE
    own = [
        c
        for c in record.copies_in_state(CopyState.USED)
        if consumers.consumer_name(service) in c.users
    ]
    if len(own) <= 1 and _stays_together(view, service, record, spec):
        return SharingMode.ONE
    if record.is_bind_mount:  # only a directory that one replica had to itself has a home
        return SharingMode.UNSAID if own else SharingMode.EACH
    others = services_sharing(view, service, record.id)
    if others and colocation_blocker(view, service, others):
        return SharingMode.EACH
    is_shared = others or record.is_shared
    if is_shared and len(own) <= 1 and not colocation_blocker(view, service, ()):
        return SharingMode.ONE
    is_written = others or consumers.writable_mounts(service, record.id, spec=spec)
    return SharingMode.UNSAID if is_written else SharingMode.EACH


def shares_by_default(view: View, service: Service, record: VolumeRecord) -> bool:
    """Whether replicas of `service` mean one directory by the volume, as they do under Compose."""
    if not consumers.service_stack(service.spec) or record.copies_in_state(CopyState.MOUNTED):
        return False
    if consumers.is_server_on_volume(service, record.id):
        return False
    if has_scratch_per_node(view, service, record):
        return False
    if record.is_bind_mount and consumers.mounts_only_settings(service, record.id):
        return False
    others = () if record.is_bind_mount else services_sharing(view, service, record.id)
    return not colocation_blocker(view, service, others)


def has_scratch_per_node(view: View, service: Service, record: VolumeRecord) -> bool:
    """Whether the volume holds only logs or caches, so that each node may have its own copy."""
    if record.is_shared or policy_label(service) or not consumers.service_stack(service.spec):
        return False
    return (
        local_volumes.has_only_logs_or_caches(service.spec.task_template)
        and bool(consumers.writable_mounts(service, record.id))
        and not consumers.is_server_on_volume(service, record.id)
        and not services_sharing(view, service, record.id)
    )


def _stays_together(
    view: View, service: Service, record: VolumeRecord, spec: TaskSpec | None
) -> bool:
    """Whether `shares_by_default` holds, and the replicas are not spread already."""
    if not shares_by_default(view, service, record):
        return False
    is_used = any(consumers.consumer_name(service) in copy.users for copy in record.copies)
    if record.is_bind_mount:
        # The path may be on NFS, and the record has only the first replica's node, so check tasks.
        tasks = filter(nodes.is_placed, consumers.tasks_mounting(view, service, record.id))
        return record.is_shared and is_used and all(t.node_id == record.home for t in tasks)
    if record.is_shared:
        return True
    # Several copies that nobody has claimed are those of replicas, as after a move from Swarm, or
    # the user has given each node the files to read.
    if len(record.copies_in_state(CopyState.USED, CopyState.FOUND)) > 1:
        return False
    return is_used or bool(consumers.writable_mounts(service, record.id, spec=spec))


def _is_meant_for_each(service: Service, volume: str, spec: TaskSpec | None) -> bool:
    return local_volumes.is_on_each_node(service, volume, spec) or consumers.is_helper_job(
        service.spec
    )


def services_sharing(view: View, service: Service, volume: str) -> list[Service]:
    """Return the other services of the stack of `service` that mount `volume`."""
    stack = consumers.service_stack(service.spec)
    found = consumers.services_mounting(view, volume) if stack else ()
    return [
        one for one in found if one.id != service.id and consumers.service_stack(one.spec) == stack
    ]


def colocation_blocker(view: View, service: Service, others: Sequence[Service]) -> str:
    """Return the setting that keeps the tasks of `service` and `others` from one node, or ""."""
    spec, most = service.spec, local_volumes.max_concurrent_tasks(service)
    placement = spec.task_template.placement or Placement()
    if spec.mode.global_ is not None or spec.mode.global_job is not None:
        return "its mode global"
    if 0 < placement.max_replicas < most:
        return "max_replicas_per_node"
    if most > 1 and any(port.published_port for port in defaults.host_ports(spec)):
        return "a port in host mode"
    if most > 1 and placement.preferences:
        return "a placement preference"
    for other in (service, *others) if most > 1 else others:
        if _avoids(spec, other.spec) or _avoids(other.spec, spec):
            return f"the label {extension_labels.APART}"
    return (
        "its constraints"
        if any(have_disjoint_constraints(view, spec.task_template, o) for o in others)
        else ""
    )


def _avoids(spec: ServiceSpec, other: ServiceSpec) -> bool:
    settings = extensions.parse_stored(spec)
    names = (rule.name for rule in (*settings.apart, *settings.apart_preferred))
    return any(
        other.name.lower() in extensions.candidate_service_names(spec, name) for name in names
    )


def have_disjoint_constraints(view: View, spec: TaskSpec, other: Service) -> bool:
    """Whether `spec` and `other` have constraints, and no node meets them all."""
    ours, theirs = constraints(spec), constraints(other.spec.task_template)
    both = (*ours, *theirs)
    return bool(ours and theirs) and not any(
        constraint.are_satisfied(both, n) for n in view.all(Node)
    )


def volume_records_for_slot(
    view: View, service: Service, slot: int, spec: TaskSpec | None = None
) -> list[tuple[VolumeRecord, bool]]:
    """Return the records that note the task in `slot`, each with whether it runs at the home."""
    volumes = local_volumes.task_volumes(service, slot, spec)
    names = (
        *(v.name for v in volumes if v.is_plain),
        *local_volumes.bind_record_names(service, spec),
    )
    found = []
    for record in (records.get(view, name) for name in names):
        kind = sharing_mode(view, service, record, spec)
        if kind is SharingMode.ONE or (kind is SharingMode.UNSAID and slot == 1):
            found.append((record, True))
        elif record.is_bind_mount or _is_meant_for_each(service, record.id, spec):
            continue
        elif kind is SharingMode.UNSAID or consumers.writable_mounts(service, record.id, spec=spec):
            found.append((record, False))
    return found


def pinned_volumes(
    view: View, service: Service, slot: int, spec: TaskSpec | None = None
) -> list[str]:
    """Return the volumes at whose home the task in `slot` has to run."""
    return [
        record.id
        for record, is_bound in volume_records_for_slot(view, service, slot, spec)
        if is_bound
    ]


def is_pinned_to_home(view: View, service: Service) -> bool:
    """Whether tasks of `service` run nowhere but at the home of their volumes."""
    last = local_volumes.initial_slots(service)[-1]
    volumes = set(pinned_volumes(view, service, last)) - local_volumes.unwritten_names(service)
    return bool(volumes) and service_policy(view, service) == HOME


def volumes_holding_all_tasks(view: View, service: Service) -> set[str]:
    """Return the named volumes that keep all tasks of `service` on one node."""
    if service_policy(view, service) != HOME:
        return set()
    last = local_volumes.initial_slots(service)[-1]
    first_slot = set(pinned_volumes(view, service, 1))
    return {
        record.id
        for record, is_bound in volume_records_for_slot(view, service, last)
        if is_bound and record.id in first_slot
        if not record.is_bind_mount and not records.is_remote_storage(record)
    }


def shared_during_update(view: View, service: Service, *, rollback: bool = False) -> list[str]:
    """Return the volumes and directories to which an old and a new task both write.

    Those without a home are often meant for several writers, so they count only with a database.
    """
    if not update_order.is_start_first(service, rollback=rollback):
        return []
    volumes = local_volumes.task_volumes(service, 1)
    names = [
        v.name for v in volumes if v.scope is not VolumeScope.TASK
    ] + local_volumes.bind_record_names(service)
    names = [name for name in names if name not in local_volumes.unwritten_names(service)]
    bound = set(pinned_volumes(view, service, 1))
    if local_volumes.max_concurrent_tasks(service) > 1 and policy_label(service) != HOME:
        bound &= {volume.name for volume in volumes if volume.scope is VolumeScope.SLOT}
    return [
        name
        for name in names
        if (name in bound and consumers.writable_mounts(service, name))
        or consumers.has_database_on_volume(service, name)
    ]


def record_shared_volumes(
    tx: Tx, specs: Iterable[ServiceSpec], left_out: Iterable[ServiceSpec] = ()
) -> None:
    """Store which volumes of a stack are one directory, before its first task is placed.

    These are the volumes of several services, and those that replicas can read only on one node.
    """
    users: dict[str, list[Service]] = defaultdict(list)
    for service in (Service(id="", spec=spec) for spec in specs):
        for volume in local_volumes.task_volumes(service, 1):
            if volume.is_plain and volume.scope is VolumeScope.SERVICE:
                users[volume.name].append(service)
    for service in (Service(id="", spec=spec) for spec in left_out):
        for volume in local_volumes.task_volumes(service, 1):
            if volume.name in users and volume.scope is VolumeScope.SERVICE:
                users[volume.name].append(service)
    for name, services in sorted(users.items()):
        if len(services) > 1 or _reads_only_copy(tx, services[0], name):
            records.put(tx, replace(records.get(tx, name), is_shared=True))


def _reads_only_copy(view: View, service: Service, volume: str) -> bool:
    if local_volumes.is_on_each_node(service, volume) or consumers.writable_mounts(service, volume):
        return False
    if local_volumes.max_concurrent_tasks(service) <= 1:
        return False
    record = records.get(view, volume)
    return len(records.existing_copies(record)) == 1 and shares_by_default(view, service, record)
