"""Compares the encoding of each table of Protocol Buffers with that of Google's library."""

import functools
import random
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory

from common.csi import messages as csi
from common.wire import build_session, protobuf
from common.wire.protobuf import DATA, NUMBER, PATH, TEXT, TEXTS_BY_NAME, Field, Table
from node.buildkit import messages as buildkit
from tests.support.seeds import for_seeds

Theirs = descriptor_pb2.FieldDescriptorProto
TYPES = {
    NUMBER: Theirs.TYPE_INT64,
    TEXT: Theirs.TYPE_STRING,
    PATH: Theirs.TYPE_STRING,
    DATA: Theirs.TYPE_BYTES,
}
ENTRY = {"key": Field(1, TEXT), "value": Field(2, TEXT)}


def tables_in(value: object) -> list[Table]:
    if isinstance(value, dict) and value and all(isinstance(v, Field) for v in value.values()):
        return [value, *tables_in([field.kind for field in value.values()])]
    inner = value.values() if isinstance(value, dict) else value
    is_nested = isinstance(value, dict | tuple | list)
    return [table for item in inner for table in tables_in(item)] if is_nested else []


FOUND = tables_in([vars(module) for module in (build_session, csi, buildkit)])
TABLES = list({id(table): table for table in FOUND}.values())


def describe(table: Table, into: Any, path: str) -> None:
    for name, (number, kind, repeated) in table.items():
        is_map = kind == TEXTS_BY_NAME
        label = Theirs.LABEL_REPEATED if repeated or is_map else Theirs.LABEL_OPTIONAL
        field = into.field.add(name=name, number=number, label=label)
        if is_map or not isinstance(kind, str):
            inner = into.nested_type.add(name=f"{name.title().replace('_', '')}Entry")
            inner.options.map_entry = is_map
            field.type, field.type_name = Theirs.TYPE_MESSAGE, f"{path}.{inner.name}"
            describe(ENTRY if is_map else kind, inner, field.type_name)
        else:
            field.type = TYPES[kind]


@functools.cache
def their_class(index: int) -> Any:
    file = descriptor_pb2.FileDescriptorProto(name="a.proto", syntax="proto3")
    describe(TABLES[index], file.message_type.add(name="M"), ".M")
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("M"))


def some_value(rng: random.Random, kind: Any) -> Any:
    if kind == NUMBER:
        return rng.choice((0, 1, 127, 128, -1, -(1 << 63), rng.getrandbits(rng.randint(1, 63))))
    if kind == DATA:
        return rng.randbytes(rng.choice((0, 1, 200)))
    if kind in (TEXT, PATH):
        return "".join(rng.choices("aé\0/😀", k=rng.choice((0, 1, 130))))
    if kind == TEXTS_BY_NAME:
        return {some_value(rng, TEXT): some_value(rng, TEXT) for _ in range(rng.randrange(3))}
    return {
        name: [some_value(rng, field.kind) for _ in range(rng.randrange(3))]
        if field.repeated
        else some_value(rng, field.kind)
        for name, field in kind.items()
        if rng.random() < 0.8
    }


def check(seed: int) -> None:
    index = seed % len(TABLES)
    table, make = TABLES[index], their_class(index)
    values = some_value(random.Random(seed), table)
    theirs = make(**values)
    assert make.FromString(protobuf.encode(table, values)) == theirs
    assert make(**protobuf.decode(table, theirs.SerializeToString())) == theirs


def test_each_side_reads_what_the_other_writes() -> None:
    assert len(TABLES) > 50
    for_seeds(check, 5 * len(TABLES))


def test_no_table_has_repeated_numbers() -> None:
    """Other programs pack them into one field, which `decode` refuses."""
    assert not [f for table in TABLES for f in table.values() if f.repeated and f.kind == NUMBER]
