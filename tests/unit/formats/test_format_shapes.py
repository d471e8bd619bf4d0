"""Tests which changes of a format the comparison of releases reports."""

import enum
from typing import Any, Literal, NamedTuple

import msgspec
import pytest

from tests.support.formats.format_shapes import Example, Keywords, Settings, describe, differences


class Color(enum.Enum):
    RED = "red"
    BLUE = "blue"


class MoreColors(enum.Enum):
    RED = "red"
    BLUE = "blue"
    GREEN = "green"


class OneColor(enum.Enum):
    RED = "red"


def struct(fields: list[Any], name: str = "Thing", **config: Any) -> type[msgspec.Struct]:
    return msgspec.defstruct(name, fields, frozen=True, kw_only=True, **config)


def changes(old: object, new: object) -> list[str]:
    """Return the reported differences if the type of format `it` changes from `old` to `new`."""
    written = msgspec.json.decode(msgspec.json.encode(describe({"it": old})))
    return differences(written, {"it": new})


ID = ("id", str)
START, STOP = (struct([ID], name, tag=name) for name in ("start", "stop"))
THING = struct([ID, ("size", int, 0)])
LARGER_THING = struct([ID, ("size", int, 0), ("name", str, "")])


@pytest.mark.parametrize(
    ("old", "new", "reported"),
    [
        (THING, struct([ID]), "it: size: the field is gone"),
        (THING, struct([ID, ("size", str, 0)]), "it: size: the type was int, is now str"),
        (THING, struct([ID, ("size", int, 1)]), "it: size: the default was 0, is now 1"),
        (THING, struct([ID, ("size", int)]), "it: size: the default was 0, is now none"),
        (struct([ID]), struct([("id", str, "")]), "it: id: the default was none, is now ''"),
        (struct([ID]), struct([ID, ("name", str)]), "it: name: the new field has no default"),
        (
            struct([ID], forbid_unknown_fields=True),
            struct([ID, ("name", str, "")], forbid_unknown_fields=True),
            "it: name: the field is new, and the release refuses unknown fields",
        ),
        (START, struct([ID], tag="begin"), "it: 'tag' was {'type': 'start'}, is now {'type': 'b"),
        (
            START,
            struct([ID], tag="start", tag_field="kind"),
            "it: 'tag' was {'type': 'start'}, is now {'kind': 'start'}",
        ),
        (THING, struct([ID, ("size", int, 0)], array_like=True), "it: 'array' was None, is now T"),
        (
            struct([ID, ("size", int, 0)], array_like=True),
            struct([("size", int, 0), ID], array_like=True),
            "it: the fields of the array were ['id', 'size'], are now ['size', 'id']",
        ),
        (START | STOP, START, "it: the type was union(object, object), is now object"),
        (START | STOP | None, START | None, "it: message 'stop' is gone"),
        (START | None, START | None | int, "it: int is a new type here"),
        (str, str | None, "it: the type was str, is now union(str, none)"),
        (Color, OneColor, "it: the value 'blue' is gone"),
        (Literal["a", "b"], Literal["a"], "it: the value 'b' is gone"),
        (dict[str, int], dict[str, str], "it: the type was int, is now str"),
        (tuple[int, int], tuple[int], "it: the type was tuple(int, int), is now tuple(int)"),
        (list[int], int, "it: the type was list(int), is now int"),
    ],
)
def test_incompatible_changes_are_reported(old: object, new: object, reported: str) -> None:
    [line] = changes(old, new)
    assert line.startswith(reported)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (THING, struct([ID, ("size", int, 0)], "RenamedThing")),
        (THING, struct([("size", int, 0), ID])),
        (THING, LARGER_THING),
        (
            struct([ID], array_like=True),
            struct([ID, ("size", int, 0)], array_like=True),
        ),
        (START | None, START | STOP | None),
        (Color, MoreColors),
        (list[int], tuple[int, ...]),
        (
            struct([("inner", THING, THING(id="a"))]),
            struct([("inner", LARGER_THING, LARGER_THING(id="a"))]),
        ),
    ],
)
def test_compatible_changes_are_not_reported(old: object, new: object) -> None:
    assert changes(old, new) == []


class Record(NamedTuple):
    pid: int


class LongerRecord(NamedTuple):
    pid: int
    name: str = ""


def test_new_fields_of_objects_read_by_keywords_are_reported() -> None:
    assert changes(Keywords(Record), Keywords(Record)) == []
    [line] = changes(Keywords(Record), Keywords(LongerRecord))
    assert line == "it: name: the field is new, and the release refuses unknown fields"


def test_new_settings_of_the_daemon_are_not_reported() -> None:
    fewer = struct([("port", int, 1)], forbid_unknown_fields=True)
    more = struct([("port", int, 1), ("host", str, "")], forbid_unknown_fields=True)
    assert changes(Settings(fewer), Settings(more)) == []
    assert changes(Settings(more), Settings(fewer)) == ["it: host: the field is gone"]


class Tree(msgspec.Struct):
    name: str
    children: "tuple[Tree, ...]" = ()


class SmallerTree(msgspec.Struct):
    children: "tuple[SmallerTree, ...]" = ()


def test_recursive_types_can_be_compared() -> None:
    assert changes(Tree, Tree) == []
    assert changes(Tree, SmallerTree) == ["it: name: the field is gone"]


def test_a_removed_format_is_reported() -> None:
    assert differences(describe({"it": THING}), {}) == ["it: the format is gone"]


def test_examples_are_compared_field_by_field() -> None:
    old = Example(lambda: {"op": "start", "args": [1, 2]})
    assert changes(old, Example(lambda: {"op": "start", "args": [1, 2], "more": True})) == []
    assert changes(old, Example(lambda: {"args": [1, 3]})) == [
        "it: written.op: the field is gone",
        "it: written.args.1: was 2, is now 3",
    ]


def test_examples_that_are_read_differently_are_reported() -> None:
    old = Example(lambda: {"size": "5"}, lambda given: int(given["size"]))
    other = Example(old.write, lambda given: 2 * int(given["size"]))
    failing = Example(old.write, lambda given: given["length"])
    assert changes(old, old) == []
    assert changes(old, other) == ["it: read: was 5, is now 10"]
    assert changes(old, failing) == ["it: what the release wrote can't be read: KeyError('length')"]
    assert changes(old, Example(old.write)) == ["it: the reader is gone"]
