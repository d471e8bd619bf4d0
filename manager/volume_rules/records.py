"""Reads and writes the records of local volumes."""

from msgspec.structs import replace

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task
from common.model.volume import (
    CopyState,
    VolumeCopy,
    VolumeHome,
    VolumeRecord,
    original_volume_name,
)
from manager.queries import nodes
from manager.specs import local_volumes
from manager.store.view import Tx, View
from manager.volume_rules import consumers, legacy_format


def get(view: View, name: str) -> VolumeRecord:
    """Return the record of the volume `name`. That of an unknown volume has no copies."""
    return view.get(VolumeRecord, name) or legacy_format.read(view, name)


def put(tx: Tx, record: VolumeRecord) -> None:
    """Store `record`, or delete it if it says nothing. Writes nothing if nothing changes."""
    for home in tx.find(VolumeHome, volume=record.id):
        tx.delete(VolumeHome, home.id)
    # Without a record, `get` would conclude from tasks that are still stopping.
    if (
        record.copies
        or record.is_shared
        or (record.key and consumers.services_mounting(tx, record.id))
    ):
        tx.put(record)
    else:
        tx.delete(VolumeRecord, record.id)


def with_copy(record: VolumeRecord, copy: VolumeCopy) -> VolumeRecord:
    """Return `record` with `copy` in the place of the one on its node."""
    copies = (*without_copy(record, copy.node_id).copies, copy)
    return replace(record, copies=tuple(sorted(copies, key=lambda one: one.node_id)))


def without_copy(record: VolumeRecord, node_id: str) -> VolumeRecord:
    return replace(record, copies=tuple(one for one in record.copies if one.node_id != node_id))


def list_all(view: View) -> list[VolumeRecord]:
    """Return all records, sorted by name."""
    names = {record.id for record in view.all(VolumeRecord)} | legacy_format.volume_names(view)
    return [get(view, name) for name in sorted(names)]


def list_on_node(view: View, node_id: str) -> list[VolumeRecord]:
    """Return the records that have a copy on a node, sorted by name."""
    names = {record.id for record in view.find(VolumeRecord, node_id=node_id)}
    found = (get(view, name) for name in sorted(names | legacy_format.volume_names(view, node_id)))
    return [record for record in found if record.find_copy(node_id) is not None]


def has_any_on_node(view: View, node_id: str) -> bool:
    """Whether `list_on_node` may return a record."""
    is_stored = view.has(VolumeRecord, node_id=node_id)
    return is_stored or bool(legacy_format.volume_names(view, node_id))


def list_for_service(view: View, service: Service) -> list[VolumeRecord]:
    """Return the records of the plain volumes and the directories that `service` mounts."""
    return [get(view, name) for name in local_volumes.volume_record_names(service)]


def list_retained_copies(view: View, name: str) -> list[VolumeRecord]:
    """Return the records of the copies of `name` that moves and restores have set aside."""
    names = {record.id for record in view.find(VolumeRecord, origin=name)}
    names |= {
        other for other in legacy_format.volume_names(view) if original_volume_name(other) == name
    }
    return [get(view, other) for other in sorted(names)]


def list_for_other_owners(view: View, record: VolumeRecord) -> list[VolumeRecord]:
    """Return the records that other stacks or services have for the directory of `record`."""
    found = (
        view.find(VolumeRecord, path=record.id.partition(":")[2]) if record.is_bind_mount else ()
    )
    return [other for other in found if other.id != record.id and existing_copies(other)]


def existing_copies(record: VolumeRecord) -> list[VolumeCopy]:
    """Return the copies that have files, or had them when their nodes were last heard."""
    return [c for c in record.copies if not c.is_missing and c.state is not CopyState.MOUNTED]


def has_driver_or_options(view: View, name: str, node_id: str) -> bool:
    """Whether a node has the volume `name` with options or a driver."""
    copy = get(view, name).find_copy(node_id)
    return copy is not None and copy.state is CopyState.MOUNTED


def is_remote_storage(record: VolumeRecord) -> bool:
    """Whether each node that knows the volume has it with options or a driver, as for NFS."""
    return 0 < len(record.copies_in_state(CopyState.MOUNTED)) == len(record.copies)


def has_no_needed_data(view: View, record: VolumeRecord, copy: VolumeCopy) -> bool:
    """Whether `copy` has no files that a task has to wait for.

    The user may have deleted them, or the node has rejected the first task before it created the
    volume. In other cases, the node's report may be late.
    """
    node = view.get(Node, copy.node_id)
    if not copy.is_missing or copy.is_lost or node is None or not nodes.is_ready(view, node.id):
        return False
    if node.volumes is None and not record.is_bind_mount:
        return False
    services = consumers.services_mounting(view, record.id, removed=True)
    services += (service for user in copy.users for service in view.find(Service, name=user))
    tasks = (task for service in services for task in view.find(Task, service_id=service.id))
    return not any(task.node_id == node.id and nodes.was_ever_placed(task) for task in tasks)


def copies_in_use(view: View, record: VolumeRecord) -> list[VolumeCopy]:
    """Return the copies that tasks come back to, the home first. With several, it is split."""
    found = (
        copy
        for copy in record.copies_in_state(CopyState.USED)
        if not has_no_needed_data(view, record, copy)
    )
    return sorted(found, key=lambda copy: copy.node_id != record.home)
