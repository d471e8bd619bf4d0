"""Reads Shoal's messages and files with another implementation of MessagePack."""

from typing import Any

import msgpack

from common.protocol.dispatcher import Assign, encode
from manager.raft.wal import Record, RecordKind, RecordWriter
from tests.support import build


def unpack(data: bytes) -> Any:
    return msgpack.unpackb(data, strict_map_key=False)


def test_another_implementation_reads_messages_between_nodes() -> None:
    task = build.task(build.service("web"))
    said = unpack(encode(Assign(sequence=3, complete=True, tasks=(task,))))
    assert said["type"] == "assign"
    assert said["sequence"] == 3
    assert said["tasks"][0]["ID"] == task.id


def test_another_implementation_reads_records_of_the_raft_log() -> None:
    """A record is an array: checksum, chained checksum, kind, term, index and payload."""
    records = [Record(RecordKind.ENTRY, 2, 7, b"first"), Record(RecordKind.ENTRY, 2, 8, b"second")]
    writer = RecordWriter()
    for record in records:
        array = unpack(writer.encode([record]).lstrip(b"\0"))
        assert array[-3:-1] == [record.term, record.index]
        assert record.payload in array[-1]
