"""Converts the state of the store to a stream of bytes and back, and compares two states.

    state  = magic, record..., end
    record = length (4 bytes) and MessagePack of [kind, object]
    end    = length 0 and the number of objects (4 bytes)

The spec is the largest part of a task. If the task and its service share one spec object, the spec
is left out, and the record has another kind.

The state is written and read record by record. So the whole encoded state is never in memory, and
no step blocks other threads for long. All functions can run in another thread, if their tables do
not change any more.

Format 1, used by the first release, is the MessagePack array [1, objects]. It can still be read,
but only as a whole.
"""

import struct
import zlib
from collections.abc import Generator, Iterable, Iterator
from typing import Any

import msgspec
from msgspec.structs import replace

from common.model.base import Object, Version
from common.model.service import Service
from common.model.task import Task, TaskSpec
from common.wire.messagepack import UNREADABLE
from manager.store.change import Event, UnreadableEntry
from manager.store.new_fields import check_cluster_release
from manager.store.persistent_map import STEP
from manager.store.tables import KINDS, Table, Tables

MAGIC = b"SHOALSTATE 2\n"
PIECE_BYTES = 32 << 10
# Maximum size of a record in bytes; more than any entry of the log can contain
RECORD_MAX = 64 << 20
# Kind of the records for tasks that share the spec object of their service. The spec is left out,
# and read from the record of the service, which comes first.
_OF_SERVICE = "task of its service"
_NO_SPEC = TaskSpec()
_FORMAT_1 = 0x92  # first byte of format 1: a MessagePack array with two items
_BUCKETS = 256
_LENGTH = struct.Struct(">I")

_encoder = msgspec.msgpack.Encoder()
_record_decoder = msgspec.msgpack.Decoder(tuple[str, msgspec.Raw])
_format_1_decoder = msgspec.msgpack.Decoder(tuple[int, list[tuple[str, msgspec.Raw]]])
_decoders: dict[str, msgspec.msgpack.Decoder[Any]] = {
    kind.name: msgspec.msgpack.Decoder(kind.type) for kind in KINDS
}


def in_stable_order(objects: Iterable[Object]) -> Iterator[Object]:
    """Yield the objects in an order that is the same on all managers, without one long sort."""
    buckets: list[list[Object]] = [[] for _ in range(_BUCKETS)]
    for object in objects:
        buckets[zlib.crc32(object.id.encode()) % _BUCKETS].append(object)
    for bucket in buckets:
        bucket.sort(key=_id)
        yield from bucket


def encode_chunks(tables: Tables) -> Iterator[bytes]:
    """Yield the encoded state in pieces of about PIECE_BYTES.

    A piece with a large object may be larger.
    """
    piece, count = bytearray(MAGIC), 0
    for kind in KINDS:
        for object in in_stable_order(tables.table(kind.type).all()):
            record = _encoder.encode(_written(tables, kind.name, object))
            piece += _LENGTH.pack(len(record))
            piece += record
            count += 1
            if len(piece) >= PIECE_BYTES:
                yield bytes(piece)
                piece.clear()
    yield bytes(piece + _LENGTH.pack(0) + _LENGTH.pack(count))


def _written(tables: Tables, name: str, object: Object) -> tuple[str, Object]:
    if isinstance(object, Task):
        service = tables.get(Service, object.service_id)
        if isinstance(service, Service) and service.spec.task_template is object.spec:
            return _OF_SERVICE, replace(object, spec=_NO_SPEC)
    return name, object


class SnapshotDecoder:
    """Decodes a state of the store that arrives in pieces of any size.

    All methods raise UnreadableEntry, or ClusterTooNew if the cluster uses a later release than
    this daemon.
    """

    def __init__(self) -> None:
        self._objects: dict[str, dict[str, Object]] = {kind.name: {} for kind in KINDS}
        # (Service id, spec version) -> spec that the service's tasks share.
        self._specs: dict[tuple[str, Version | None], TaskSpec] = {}
        self._rest = bytearray()  # received bytes that are not a complete record yet
        self._started = self._ended = self._is_format_1 = False
        self._count = 0

    def add_chunk(self, piece: bytes | memoryview) -> None:
        self._rest += piece
        if not self._started:
            self._start()
        if self._started and not self._is_format_1:
            self._take_records()

    def end(self) -> Generator[None, None, Tables]:
        """Finish the decoding in small steps, and return the whole state.

        Raises UnreadableEntry if the state is incomplete.
        """
        if self._is_format_1:
            self._take_format_1()
        elif not self._ended:
            raise _unreadable("it is incomplete")
        tables = {}
        for kind in KINDS:
            tables[kind.type] = yield from Table.build_incrementally(
                kind, self._objects.pop(kind.name)
            )
        return Tables(tables)

    def _start(self) -> None:
        if self._rest[:1] == bytes((_FORMAT_1,)):
            self._started = self._is_format_1 = True
        elif not MAGIC.startswith(self._rest[: len(MAGIC)]):
            raise _unreadable("it has a format that this version does not know")
        elif len(self._rest) >= len(MAGIC):
            del self._rest[: len(MAGIC)]
            self._started = True

    def _take_records(self) -> None:
        data, place, end = bytes(self._rest), 0, len(self._rest)
        view = memoryview(data)
        while place + 4 <= end and not self._ended:
            (length,) = _LENGTH.unpack_from(data, place)
            if length > RECORD_MAX:
                raise _unreadable("a record is too long")
            begin, after = place + 4, place + 4 + (length or 4)
            if after > end:
                break
            if length:
                self._take_record(view[begin:after])
            else:
                self._take_end(_LENGTH.unpack_from(data, begin)[0])
            place = after
        if self._ended and place < end:
            raise _unreadable("something follows its end")
        del self._rest[:place]

    def _take_record(self, record: memoryview) -> None:
        try:
            name, body = _record_decoder.decode(record)
        except UNREADABLE as error:
            raise _unreadable(repr(error)) from error
        self._put(name, body)

    def _take_end(self, count: int) -> None:
        if count != self._count:
            raise _unreadable(f"it has {self._count} of {count} objects")
        self._ended = True

    def _take_format_1(self) -> None:
        try:
            form, objects = _format_1_decoder.decode(self._rest)
        except UNREADABLE as error:
            raise _unreadable(repr(error)) from error
        if form != 1:
            raise _unreadable(f"it has format {form}; this version reads 1 and 2")
        for name, body in objects:
            self._put(name, body)

    def _put(self, name: str, body: msgspec.Raw) -> None:
        if is_of_service := name == _OF_SERVICE:
            name = "task"
        try:
            object = _decoders[name].decode(body)
        except (*UNREADABLE, KeyError) as error:
            raise _unreadable(repr(error)) from error
        check_cluster_release(object)
        if isinstance(object, Task):
            spec = self._spec_of_service(object) if is_of_service else self._shared_spec(object)
            object = replace(object, spec=spec)
        if self._objects[name].setdefault(object.id, object) is not object:
            raise _unreadable(f"the {name} {object.id} is in it twice")
        self._count += 1

    def _spec_of_service(self, task: Task) -> TaskSpec:
        service = self._objects["service"].get(task.service_id)
        if not isinstance(service, Service):
            raise _unreadable(f"it has no service for the task {task.id}")
        return service.spec.task_template

    def _shared_spec(self, task: Task) -> TaskSpec:
        """Return the spec of `task`. Tasks with equal specs share one object, to save memory."""
        known = self._specs.setdefault((task.service_id, task.spec_version), task.spec)
        return known if known == task.spec else task.spec


def diff_states(before: Tables, after: Tables) -> Generator[None, None, list[Event]]:
    """Return the events that change the state `before` into `after`. Removals come first."""
    removed: list[Event] = []
    written: list[Event] = []
    for kind in KINDS:
        old, new = before.table(kind.type), after.table(kind.type)
        removed += _removed(old, new)
        for count, object in enumerate(in_stable_order(new.all())):
            if not count % STEP:
                yield
            was = old.objects.get(object.id)
            if was != object:
                written.append(Event("create" if was is None else "update", object, was))
    return removed + written


def _removed(old: Table, new: Table) -> Iterator[Event]:
    gone = (object for object in old.all() if new.objects.get(object.id) is None)
    return (Event("remove", object, object) for object in in_stable_order(gone))


def _unreadable(why: str) -> UnreadableEntry:
    return UnreadableEntry(f"the snapshot of the store cannot be read: {why}")


def _id(object: Object) -> str:
    return object.id
