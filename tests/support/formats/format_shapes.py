"""Describes stored and sent formats as JSON. Finds changes that other releases can't read.

A format is a type that msgspec encodes, or one of the classes below for data that msgspec doesn't
encode alone. Types are compared by the data they encode, never by the names of classes and modules.
"""

import enum
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import msgspec
from msgspec import NODEFAULT, UNSET, inspect

Json = Any


@dataclass(frozen=True)
class Keywords:
    """A NamedTuple that is stored as a JSON object, and read by `Type(**object)`.

    Older releases fail on fields that they do not know.
    """

    type: Any


@dataclass(frozen=True)
class Settings:
    """A file that users write for the release they run.

    New fields are allowed, although older releases refuse them.
    """

    type: Any


@dataclass(frozen=True)
class Example:
    """A format without a type. The JSON that this code writes for a fixed input describes it.

    `read` is this code's reader, if it can be called alone. For the data that a release wrote, it
    must return the same result as the reader of that release.
    """

    write: Callable[[], Json]
    read: Callable[[Json], Json] | None = None


Formats = Mapping[str, Any]


def describe(formats: Formats) -> Json:
    """Return the JSON document that describes `formats`."""
    document = _written(formats)
    for name, format in formats.items():
        if isinstance(format, Example) and format.read is not None:
            described = document["formats"][name]
            described["read"] = format.read(described["written"])
    return document


def _written(formats: Formats) -> Json:
    """Return the JSON document, but without the results of reading the examples."""
    structs = _Structs()
    return {
        "formats": {name: structs.format(format) for name, format in formats.items()},
        "structs": structs.found,
    }


class _Structs:
    """Describes types. Each struct is described once. Other types refer to it by its name.

    This name is that of its class, for people who read the document. No comparison depends on it.
    """

    def __init__(self) -> None:
        self.found: dict[str, Json] = {}
        self._labels: dict[type, str] = {}

    def format(self, format: object) -> Json:
        match format:
            case Example(write):
                return {"written": write()}
            case Keywords(type):
                return {"type": self._struct(inspect.type_info(type), is_closed=True)}
            case Settings(type):
                return {"type": self._type(inspect.type_info(type)), "settings": True}
        return {"type": self._type(inspect.type_info(format))}

    def _type(self, type: inspect.Type) -> Json:
        match type:
            case inspect.StructType() | inspect.DataclassType() | inspect.TypedDictType():
                return self._struct(type)
            case inspect.NamedTupleType(fields=fields):
                return {"tuple": [self._type(field.type) for field in fields]}
            case inspect.TupleType(item_types=types):
                return {"tuple": [self._type(each) for each in types]}
            case inspect.CollectionType(item_type=item):
                return {"list": self._type(item)}
            case inspect.DictType(key_type=key, value_type=value):
                return {"dict": [self._type(key), self._type(value)]}
            case inspect.UnionType(types=types):
                return {"union": [self._type(each) for each in types]}
            case inspect.EnumType(cls=cls):
                return {"enum": [member.value for member in cls]}
            case inspect.LiteralType(values=values):
                return {"enum": list(values)}
            case inspect.CustomType(cls=cls):
                return cls.__name__.lower()
        return self._plain_type(type)

    def _plain_type(self, type: inspect.Type) -> Json:
        name = type.__class__.__name__.removesuffix("Type").lower()
        limits = {name: getattr(type, name) for name in type.__struct_fields__}
        limits = {name: limit for name, limit in limits.items() if limit is not None}
        return {name: limits} if limits else name

    def _struct(self, type: Any, is_closed: bool = False) -> Json:
        """Describe a struct. `is_closed`: its readers refuse fields that they don't know."""
        if type.cls not in self._labels:
            label = self._labels[type.cls] = self._label(type.cls)
            # added before the struct's fields, because a struct can contain itself
            self.found[label] = {}
            self.found[label] = self._described(type, is_closed)
        return {"struct": self._labels[type.cls]}

    def _label(self, cls: type) -> str:
        count = sum(other.__name__ == cls.__name__ for other in self._labels)
        return f"{cls.__name__} {count + 1}" if count else cls.__name__

    def _described(self, type: Any, is_closed: bool) -> Json:
        found: dict[str, Json] = {}
        if isinstance(type, inspect.StructType):
            if type.tag is not None:
                found["tag"] = {type.tag_field: type.tag}
            if type.array_like:
                found["array"] = True
            is_closed |= type.forbid_unknown_fields
        if is_closed:
            found["closed"] = True
        found["fields"] = {field.encode_name: self._field(field) for field in type.fields}
        return found

    def _field(self, field: inspect.Field) -> Json:
        default = _default(field)
        found = {"type": self._type(field.type)}
        if default is NODEFAULT and not field.required:  # this is how msgspec shows UNSET
            return found | {"optional": True}
        return found if default is NODEFAULT else found | {"default": plain(default)}


def _fields(cls: type[msgspec.Struct]) -> tuple[inspect.Field, ...]:
    info = inspect.type_info(cls)
    assert isinstance(info, inspect.StructType)
    return info.fields


def _default(field: inspect.Field) -> object:
    if field.default_factory is not NODEFAULT:
        return field.default_factory()
    return field.default if not field.required else NODEFAULT


def plain(value: object) -> Json:
    """Return `value` as JSON. Structs are left without fields that have their default value."""
    match value:
        case msgspec.Struct():
            found = {}
            for field in _fields(type(value)):
                if (given := getattr(value, field.name)) != _default(field):
                    found[field.encode_name] = plain(given)
            return found
        case dict():
            return {str(plain(key)): plain(each) for key, each in value.items()}
        case tuple() | list():
            return [plain(each) for each in value]
        case enum.Enum():
            return value.value
        case msgspec.Raw():
            return bytes(value).hex()
        case float() if math.isinf(value):
            return str(value)
    if value is UNSET:
        return "(not sent)"
    return msgspec.json.decode(msgspec.json.encode(value, enc_hook=str))


def differences(released: Json, formats: Formats) -> list[str]:
    """Compare `formats` with the document `released`.

    Return a line for each incompatible change.
    """
    typed = {name: each for name, each in formats.items() if not isinstance(each, Example)}
    present = _written(typed)
    comparison = _Comparison(released["structs"], present["structs"])
    found: list[str] = []
    for name, old in released["formats"].items():
        if name not in formats:
            found.append(f"{name}: the format is gone")
        elif "written" in old:
            found += _examples(name, old, formats[name])
        else:
            new = present["formats"][name]["type"]
            found += comparison.types((name,), old["type"], new, "settings" in old)
    return found


def _examples(name: str, old: Json, new: Example) -> list[str]:
    try:
        written = new.write()
    except Exception as error:  # noqa: BLE001 - such as a new field without a default
        return [f"{name}: the example can't be written: {error!r}"]
    found = list(_values((name, "written"), old["written"], written))
    if "read" not in old:
        return found
    if new.read is None:
        return [*found, f"{name}: the reader is gone"]
    try:
        understood = new.read(old["written"])
    except Exception as error:  # noqa: BLE001 - whatever the reader raises is what was looked for
        return [*found, f"{name}: what the release wrote can't be read: {error!r}"]
    return [*found, *_values((name, "read"), old["read"], understood)]


# the name of a format, and then the names of nested fields, from outside to inside
Path = tuple[str, ...]


def _at(path: Path, problem: str) -> str:
    name, *fields = path
    return f"{name}: {'.'.join(fields)}: {problem}" if fields else f"{name}: {problem}"


def _values(path: Path, old: Json, new: Json) -> Iterator[str]:
    """Compare the JSON values of an example. `new` may have more fields than `old`."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key in new:
                yield from _values((*path, key), value, new[key])
            else:
                yield _at((*path, key), "the field is gone")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for number, (one, other) in enumerate(zip(old, new, strict=True)):
            yield from _values((*path, str(number)), one, other)
    elif type(old) is not type(new) or old != new:
        yield _at(path, f"was {old!r}, is now {new!r}")


class _Comparison:
    """Compares the types in two documents. A struct that several formats use is compared once."""

    def __init__(self, old: Json, new: Json) -> None:
        self._old = old
        self._new = new
        self._done: set[tuple[str, str]] = set()

    def types(self, path: Path, old: Json, new: Json, is_settings: bool = False) -> Iterator[str]:
        kind = _kind(old)
        changed = _at(path, f"the type was {_shown(old)}, is now {_shown(new)}")
        if kind != _kind(new):
            yield changed
        elif kind == "struct":
            yield from self._structs(path, old[kind], new[kind], is_settings)
        elif kind == "union":
            yield from self._unions(path, old[kind], new[kind])
        elif kind == "enum":
            gone = [value for value in old[kind] if value not in new[kind]]
            yield from (_at(path, f"the value {value!r} is gone") for value in gone)
        elif kind == "list":
            yield from self.types(path, old[kind], new[kind], is_settings)
        elif kind in ("tuple", "dict") and len(old[kind]) == len(new[kind]):
            for one, other in zip(old[kind], new[kind], strict=True):
                yield from self.types(path, one, other, is_settings)
        elif old != new:
            yield changed

    def _unions(self, path: Path, old: list[Json], new: list[Json]) -> Iterator[str]:
        """Compare unions of types.

        `new` may have more kinds of messages, but no other new types.
        """
        present = {_member(each, self._new): each for each in new}
        for each in old:
            member = _member(each, self._old)
            if member in present:
                inner = (*path, member) if member.startswith(_MESSAGE) else path
                yield from self.types(inner, each, present.pop(member))
            else:
                yield _at(path, f"{member} is gone")
        for member in present:
            if not member.startswith(_MESSAGE):
                yield _at(path, f"{member} is a new type here")

    def _structs(
        self, path: Path, old_name: str, new_name: str, is_settings: bool
    ) -> Iterator[str]:
        if (old_name, new_name) in self._done:
            return
        self._done.add((old_name, new_name))
        old, new = self._old[old_name], self._new[new_name]
        for part in ("tag", "array"):
            if old.get(part) != new.get(part):
                yield _at(path, f"{part!r} was {old.get(part)}, is now {new.get(part)}")
        names = [*old["fields"]]
        if old.get("array") and names != [*new["fields"]][: len(names)]:
            yield _at(path, f"the fields of the array were {names}, are now {[*new['fields']]}")
            return
        for name, field in old["fields"].items():
            if name in new["fields"]:
                yield from self._fields((*path, name), field, new["fields"][name], is_settings)
            else:
                yield _at((*path, name), "the field is gone")
        for name, field in new["fields"].items():
            if name in old["fields"]:
                continue
            if "default" not in field and "optional" not in field:
                yield _at((*path, name), "the new field has no default")
            elif old.get("closed") and not is_settings:
                yield _at((*path, name), "the field is new, and the release refuses unknown fields")

    def _fields(self, path: Path, old: Json, new: Json, is_settings: bool) -> Iterator[str]:
        yield from self.types(path, old["type"], new["type"], is_settings)
        before, after = (
            f"{field['default']!r}" if "default" in field else "none" for field in (old, new)
        )
        if before != after:
            yield _at(path, f"the default was {before}, is now {after}")


_MESSAGE = "message "


def _member(type: Json, structs: Json) -> str:
    """Return a text for the tag or kind by which readers recognize one type of a union."""
    tag = structs[type["struct"]].get("tag") if _kind(type) == "struct" else None
    return _MESSAGE + repr(next(iter(tag.values()))) if tag else _kind(type)


def _kind(type: Json) -> str:
    return type if isinstance(type, str) else next(iter(type))


def _shown(type: Json) -> str:
    """Return a short description of a type."""
    if isinstance(type, str):
        return type
    kind, inner = next(iter(type.items()))
    if kind in ("list", "tuple", "dict", "union"):
        return f"{kind}({', '.join(map(_shown, inner if isinstance(inner, list) else [inner]))})"
    return "object" if kind == "struct" else f"{kind} {inner}"
