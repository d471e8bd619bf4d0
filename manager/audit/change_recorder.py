"""Records what a client's transaction has changed, in the same transaction. Does no I/O."""

import itertools
from collections.abc import Iterable, Iterator

from common.audit_context import current_audit_context
from common.model.access_control import Caller
from common.model.audit import AuditPage, AuditRecord, sanitize_audit_text
from common.model.base import Object
from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.extension_labels import STACK
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.model.secret import Config, Secret
from common.model.service import RouteMaintenance, Service
from common.model.stack import Stack
from common.model.task import Task
from common.model.volume import VolumeHome, VolumeRecord
from common.model.volume_move_result import VolumeOutcome
from manager.audit import storage
from manager.audit.diff import diff_objects
from manager.specs.revisions import current_revision
from manager.store.change import Event
from manager.store.tables import BY_TYPE
from manager.store.view import Tx, View

# Clients change these only as a consequence of what is recorded.
_NOT_RECORDED = (Task, ContainerAttachment, AuditPage, Deployment, VolumeOutcome)


def record_changes(tx: Tx, caller: Caller) -> None:
    """Add one record for each object that `tx` has changed."""
    events = [event for event in tx.events if not isinstance(event.object, _NOT_RECORDED)]
    if tx.events and not events:
        return  # the request is recorded instead
    records = [one for pair in _pairs(events) if (one := _record(tx, caller, *pair)) is not None]
    by_part = itertools.groupby(
        records, lambda record: storage.partition_for_change(caller, record.stack)
    )
    for part, some in by_part:
        storage.append(tx, part, some)
    current_audit_context().is_stored = True


def _pairs(events: Iterable[Event]) -> Iterable[tuple[Object | None, Object | None]]:
    """Return each object as users saw it before and after the transaction. None: not at all."""
    by_id: dict[tuple[type, str], tuple[Object | None, Object | None]] = {}
    for event in events:
        key = type(event.object), event.object.id
        old = by_id[key][0] if key in by_id else _visible(event.old)
        by_id[key] = old, None if event.action == "remove" else _visible(event.object)
    # The versions of a secret or config are objects with one name.
    pairs: dict[tuple[type, str], tuple[Object | None, Object | None]] = {}
    for key, (old, new) in by_id.items():
        if isinstance(file := new or old, Secret | Config):
            key = type(file), file.spec.name
        before, after = pairs.get(key, (None, None))
        pairs[key] = before or old, after or new
    return pairs.values()


def _visible(object: Object | None) -> Object | None:
    if isinstance(object, Stack) and object.is_removed:
        return None
    is_gone = getattr(object, "pending_delete", False) or getattr(object, "needed_by", ())
    return None if is_gone else object


def _record(tx: Tx, caller: Caller, old: Object | None, new: Object | None) -> AuditRecord | None:
    if (object := new or old) is None:
        return None
    if isinstance(new, VolumeRecord) and new.generation == getattr(old, "generation", 0):
        return None  # only a choice of files is the caller's act
    changes = () if new is None else diff_objects(old, new)
    if isinstance(old, Service) and isinstance(new, Service):
        changes = (*_causes(old, new, bool(changes)), *changes)
    if old is not None and new is not None and not changes:
        return None
    return AuditRecord(
        time=tx.now,
        who=sanitize_audit_text(caller.audit_name),
        via=caller.via,
        action="create" if old is None else "remove" if new is None else "update",
        kind="swarm" if isinstance(object, Cluster) else BY_TYPE[type(object)].name,
        name=sanitize_audit_text(display_name(object)),
        id=sanitize_audit_text(object.id),
        stack=sanitize_audit_text(object_stack(tx, object)),
        changes=changes,
    )


def _causes(old: Service, new: Service, has_changed: bool) -> Iterator[str]:
    if old.stopped_at != new.stopped_at:
        yield "stopped" if new.stopped_at else "started"
    if new.revision is not None and new.revision.number != current_revision(old).number:
        cause = "" if new.revision.cause == "update" else f" ({new.revision.cause})"
        yield sanitize_audit_text(f"Revision: {new.revision.number}{cause}")
    elif not has_changed and old.update_status is not None and new.update_status is None:
        yield f"UpdateStatus: {old.update_status.state} → none"  # continues a paused update


def display_name(object: Object) -> str:
    """Return the name by which users know `object`."""
    if isinstance(object, Node):
        return object.description.hostname or object.spec.name
    if isinstance(object, VolumeHome):
        return object.volume
    if isinstance(object, RouteMaintenance):
        return object.host
    name: str = getattr(getattr(object, "spec", None), "name", "") or getattr(object, "name", "")
    return name or object.id


def object_stack(view: View, object: Object) -> str:
    """Return the name of the stack that `object` belongs to, or ""."""
    if isinstance(object, Stack):
        return object.spec.name
    if isinstance(object, RouteMaintenance):
        return object.stack
    if isinstance(object, VolumeRecord):
        return next((copy.stack for copy in object.copies if copy.stack), "")
    if isinstance(object, VolumeHome | Task):
        service = view.get(Service, object.service_id)
        return "" if service is None else object_stack(view, service)
    if isinstance(object, Node | Cluster):
        return ""
    spec = getattr(object, "spec", None)
    labels: dict[str, str] = getattr(spec, "labels", None) or getattr(object, "labels", {})
    return labels.get(STACK, "")
