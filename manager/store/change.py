"""Defines the entries of the Raft log: lists of changes to objects, encoded as MessagePack.

    entry  = [change, ...]
    change = [action, kind, object]     action 1: put
             [action, kind, id]         action 2: delete
             [action, kind, object]     action 3: update of a task, without its spec

The result of applying an entry depends only on the entry, its index and the tables, never on a
clock or on random numbers. So every manager has the same objects with the same versions.
"""

from typing import Literal

import msgspec
from msgspec.structs import replace

from common.errors import ShoalError
from common.model.base import Annotations, Object, Version
from common.model.cluster import Cluster
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.wire.messagepack import UNREADABLE, encode_array
from manager.store.new_fields import check_cluster_release
from manager.store.tables import BY_NAME, Tables

PUT = 1
DELETE = 2
# Update of a task whose spec and annotations stay the same. They take most of its size, so they are
# left out.
UPDATE = 3

# Objects that are not committed yet have versions from this number on. Committed versions are
# indexes of the log, which are always lower.
PROVISIONAL = 1 << 60

Action = Literal["create", "update", "remove"]


class Event(msgspec.Struct, frozen=True, gc=False):
    """A change of a stored object.

    `old` is None for "create". For "remove", `object` is the removed object.
    """

    action: Action
    object: Object
    old: Object | None


class Put(msgspec.Struct, frozen=True, gc=False):
    object: Object
    # True: `object` is a task without its spec and annotations, which are taken from the existing
    # task.
    is_update: bool = False


class Delete(msgspec.Struct, frozen=True, gc=False):
    kind: type[Object]
    id: str


Change = Put | Delete


class UnreadableEntry(ShoalError):
    """A log entry or a snapshot cannot be read: it is damaged, or a later release wrote it."""


_encoder = msgspec.msgpack.Encoder()
_entry_decoder = msgspec.msgpack.Decoder(list[tuple[int, str, msgspec.Raw]])
_object_decoders = {kind.name: msgspec.msgpack.Decoder(kind.type) for kind in BY_NAME.values()}
_names = {kind.type: kind.name for kind in BY_NAME.values()}
_id_decoder = msgspec.msgpack.Decoder(str)
_TASK, _CLUSTER = _names[Task], _names[Cluster]
_KEPT_SPEC, _KEPT_ANNOTATIONS = TaskSpec(), Annotations()


def encode_put(object: Object) -> bytes:
    """Return the encoded change that creates or replaces `object`."""
    return _encoder.encode((PUT, _names[type(object)], object))


def encode_update(object: Object, old: Object) -> bytes:
    """Return the encoded change that replaces `old` by `object`.

    For tasks, the change may leave out the spec.
    """
    if (
        isinstance(object, Task)
        and isinstance(old, Task)
        and object.spec is old.spec
        and object.service_annotations is old.service_annotations
    ):
        changed = replace(object, spec=_KEPT_SPEC, service_annotations=_KEPT_ANNOTATIONS)
        return _encoder.encode((UPDATE, _TASK, changed))
    return encode_put(object)


def encode_delete(kind: type[Object], id: str) -> bytes:
    """Return the encoded change that deletes an object."""
    return _encoder.encode((DELETE, _names[kind], id))


def encode_entry(changes: list[bytes]) -> bytes:
    """Return an entry that consists of these encoded changes."""
    return encode_array(changes, len(changes))


def decode_entry(data: bytes) -> list[Change]:
    """Return the changes in an entry.

    Raises UnreadableEntry, or ClusterTooNew if the cluster uses a later release than this daemon.
    """
    try:
        return [_decode(*parts) for parts in _entry_decoder.decode(data)]
    except (*UNREADABLE, KeyError) as error:
        raise UnreadableEntry(f"an entry of the log cannot be read: {error!r}") from error


def _decode(action: int, kind: str, body: msgspec.Raw) -> Change:
    if action == PUT:
        object = _object_decoders[kind].decode(body)
        if kind == _CLUSTER:
            check_cluster_release(object)
        return Put(object)
    if action == DELETE:
        return Delete(BY_NAME[kind].type, _id_decoder.decode(body))
    if action == UPDATE:
        return Put(_object_decoders[kind].decode(body), is_update=True)
    raise UnreadableEntry(f"an entry of the log has the unknown action {action}")


def apply_change(tables: Tables, change: Change, version: Version) -> Event | None:
    """Apply `change` to `tables`. Changed objects get the entry's `version`.

    Return the resulting event, or None if there was nothing to delete. Raises UnreadableEntry if an
    update refers to a missing task.
    """
    if isinstance(change, Put):
        object = change.object
        old = tables.get(type(object), object.id)
        if change.is_update:
            object = _completed(object, old)
        return apply_put(tables, object, old, version)
    old = tables.get(change.kind, change.id)
    return None if old is None else apply_delete(tables, old)


def _completed(object: Object, old: Object | None) -> Task:
    if not (isinstance(object, Task) and isinstance(old, Task)):
        raise UnreadableEntry(
            f"an entry of the log changes the task {object.id}, which does not exist"
        )
    return replace(object, spec=old.spec, service_annotations=old.service_annotations)


def apply_delete(tables: Tables, old: Object) -> Event:
    """Delete the existing object `old`."""
    tables.delete(old)
    return Event("remove", old, old)


def apply_put(tables: Tables, object: Object, old: Object | None, version: Version) -> Event:
    """Replace the object `old` by `object`. `old` is None if there is no object with this id."""
    new = _stamped(tables, object, old, version)
    tables.put(new, old)
    return Event("create" if old is None else "update", new, old)


def _stamped(tables: Tables, object: Object, old: Object | None, version: Version) -> Object:
    """Return `object` with the version numbers for its log entry."""
    if isinstance(object, Task):
        return _stamped_task(tables, object, old if isinstance(old, Task) else None, version)
    if isinstance(object, Service):
        return _stamped_service(object, old if isinstance(old, Service) else None, version)
    if isinstance(object, Node):
        same = isinstance(old, Node) and old.spec == object.spec and old.spec_version
        return replace(object, version=version, spec_version=same or version)
    return replace(object, version=version)


def _stamped_task(tables: Tables, task: Task, old: Task | None, version: Version) -> Task:
    """Return `task` with its version numbers.

    If the specs of a new task and its service are equal, both share one spec object. This saves
    nine tenths of a task's memory.
    """
    if old is not None:
        same = task.spec is old.spec and task.spec_version is old.spec_version
        if same and task.version is version:
            return task
        spec = old.spec if old.spec == task.spec else task.spec
        made_from = old.spec_version if _is_provisional(task.spec_version) else task.spec_version
    else:
        service = tables.get(Service, task.service_id)
        shared = service.spec.task_template if isinstance(service, Service) else task.spec
        spec = shared if shared == task.spec else task.spec
        made_from = task.spec_version
        if _is_provisional(made_from):
            # The task was created while a change of its service was still being written, so its
            # spec version is provisional. That change was applied before this one, so the service
            # in the tables has the real version.
            made_from = service.spec_version if isinstance(service, Service) else None
    if task.version is version and task.spec is spec and task.spec_version is made_from:
        return task
    return replace(task, version=version, spec=spec, spec_version=made_from)


def _is_provisional(version: Version | None) -> bool:
    return version is not None and version.index >= PROVISIONAL


def _stamped_service(object: Service, old: Service | None, version: Version) -> Service:
    """Return a service with its version numbers.

    `spec_version` changes only if the spec changes.
    """
    if old is not None and old.spec == object.spec:
        return replace(
            object,
            version=version,
            spec_version=old.spec_version,
            previous_spec_version=old.previous_spec_version,
        )
    return replace(
        object,
        version=version,
        spec_version=version,
        previous_spec_version=None if old is None else old.spec_version,
    )
