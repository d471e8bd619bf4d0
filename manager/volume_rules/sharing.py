"""Decides which tasks have to run where the files of a volume are, and whether they wait."""

import enum
from collections import Counter
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import Placement, TaskSpec
from common.model.volume import CopyState, VolumeRecord
from manager.specs import constraint, defaults, extensions, local_volumes, update_order
from manager.specs.local_volumes import ANYWHERE, HOME, SHARED, Scope
from manager.specs.task_dirty import constraints
from manager.store.view import Tx, View
from manager.volume_rules import records, users


class Sharing(enum.Enum):
    """What the replicas of a service mean by the name of a volume."""

    ONE = enum.auto()  # one directory: all tasks run at the home
    # Nobody has said it. Uploads need one directory, and a Galera cluster one on each node. So slot
    # 1 runs at the home, and the others anywhere.
    UNSAID = enum.auto()
    EACH = enum.auto()  # a directory on each node


def cluster_policy(view: View) -> str:
    """Return the policy for services without the label shoal.volumes."""
    for cluster in view.all(Cluster):
        default = HOME if cluster.waits_for_homes else ANYWHERE
        return cluster.spec.labels.get(extension_labels.VOLUMES, default)
    return ANYWHERE


def label_of(service: Service) -> str:
    return extensions.parse_stored(service.spec).volumes


def policy(view: View, service: Service) -> str:
    """Return whether tasks of `service` wait for their home (HOME), or not (ANYWHERE)."""
    label = label_of(service)
    return label if label == ANYWHERE else HOME if label in (HOME, SHARED) else cluster_policy(view)


def of(view: View, service: Service, record: VolumeRecord, spec: TaskSpec | None = None) -> Sharing:
    """Return how the tasks of `service` share a volume that they mount with `spec`."""
    if _is_meant_for_each(service, record.id, spec):
        return Sharing.EACH
    if local_volumes.most_tasks(service) <= 1 or label_of(service) in (HOME, SHARED):
        return Sharing.ONE
    if not record.is_path and local_volumes.scope_of(service, record.id, spec) is Scope.SLOT:
        return Sharing.ONE
    own = [c for c in record.having(CopyState.USED) if users.name_of(service) in c.users]
    if record.is_path:  # only a directory that one replica had to itself has a home
        return Sharing.UNSAID if own else Sharing.EACH
    others = sharers(view, service, record.id)
    if others and spread_by(view, service, others):
        return Sharing.EACH
    is_shared = others or record.is_shared
    if is_shared and len(own) <= 1 and not spread_by(view, service, ()):
        return Sharing.ONE
    is_written = others or users.written(service, record.id, spec=spec)
    return Sharing.UNSAID if is_written else Sharing.EACH


def _is_meant_for_each(service: Service, volume: str, spec: TaskSpec | None) -> bool:
    return local_volumes.is_on_each_node(service, volume, spec) or users.is_visitor(service.spec)


def sharers(view: View, service: Service, volume: str) -> list[Service]:
    """Return the other services of the stack of `service` that mount `volume`."""
    stack = users.stack_of(service.spec)
    found = users.services_of(view, volume) if stack else ()
    return [one for one in found if one.id != service.id and users.stack_of(one.spec) == stack]


def spread_by(view: View, service: Service, others: Sequence[Service]) -> str:
    """Return the setting that keeps the tasks of `service` and `others` from one node, or ""."""
    spec, most = service.spec, local_volumes.most_tasks(service)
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
    return "its constraints" if any(are_apart(view, spec.task_template, o) for o in others) else ""


def _avoids(spec: ServiceSpec, other: ServiceSpec) -> bool:
    wishes = extensions.parse_stored(spec)
    names = (wish.name for wish in (*wishes.apart, *wishes.apart_preferred))
    return any(other.name.lower() in extensions.candidates(spec, name) for name in names)


def are_apart(view: View, spec: TaskSpec, other: Service) -> bool:
    """Whether `spec` and `other` have constraints, and no node meets them all."""
    ours, theirs = constraints(spec), constraints(other.spec.task_template)
    both = (*ours, *theirs)
    return bool(ours and theirs) and not any(constraint.fits(both, n) for n in view.all(Node))


def tracked(
    view: View, service: Service, slot: int, spec: TaskSpec | None = None
) -> list[tuple[VolumeRecord, bool]]:
    """Return the records that note the task in `slot`, each with whether it runs at the home."""
    volumes = local_volumes.volumes_of(service, slot, spec)
    names = (*(v.name for v in volumes if v.is_plain), *local_volumes.paths_of(service, spec))
    found = []
    for record in (records.get(view, name) for name in names):
        kind = of(view, service, record, spec)
        if kind is Sharing.ONE or (kind is Sharing.UNSAID and slot == 1):
            found.append((record, True))
        elif record.is_path or _is_meant_for_each(service, record.id, spec):
            continue
        elif kind is Sharing.UNSAID or users.written(service, record.id, spec=spec):
            found.append((record, False))
    return found


def with_homes(view: View, service: Service, slot: int, spec: TaskSpec | None = None) -> list[str]:
    """Return the volumes at whose home the task in `slot` has to run."""
    return [record.id for record, is_bound in tracked(view, service, slot, spec) if is_bound]


def stays(view: View, service: Service) -> bool:
    """Whether tasks of `service` run nowhere but at the home of their volumes."""
    last = local_volumes.slots_of(service)[-1]
    return bool(with_homes(view, service, last)) and policy(view, service) == HOME


def shared_at_update(view: View, service: Service, *, rollback: bool = False) -> list[str]:
    """Return the volumes and directories to which an old and a new task both write.

    Those without a home are often meant for several writers, so they count only with a database.
    """
    if not update_order.starts_first(service, rollback=rollback):
        return []
    volumes = local_volumes.volumes_of(service, 1)
    names = [v.name for v in volumes if v.scope is not Scope.TASK] + local_volumes.paths_of(service)
    bound = set(with_homes(view, service, 1))
    if local_volumes.most_tasks(service) > 1 and label_of(service) != HOME:
        bound &= {volume.name for volume in volumes if volume.scope is Scope.SLOT}
    return [
        name
        for name in names
        if (name in bound and users.written(service, name)) or users.has_database_in(service, name)
    ]


def note_stack(tx: Tx, specs: Iterable[ServiceSpec]) -> None:
    """Store which volumes several of a stack's services mount, before the first one is placed."""
    services = (Service(id="", spec=spec) for spec in specs)
    volumes = (volume for service in services for volume in local_volumes.volumes_of(service, 1))
    counts = Counter(v.name for v in volumes if v.is_plain and v.scope is Scope.SERVICE)
    for name in sorted(name for name in counts if counts[name] > 1 and records.are_stored(tx)):
        records.put(tx, replace(records.get(tx, name), is_shared=True))
