"""Creates JSON input for a type of the data model. Most of it is valid, but some values are wrong.

The same seed always gives the same values.
"""

import datetime as dt
import enum
import random
import types
import typing
from typing import Any

import msgspec

_TEXTS = (
    "", "x", "web", "a/b", "../../etc", "\x00", "é\u202e", "x" * 5000, "1", "-1", "80/tcp", "0/udp",
    "99999-1/tcp", "10.0.0.0/8", "::1/200", "{{.Node.ID}}", "{{", "%s%n", "host", "container:",
    "container:web", "sha256:" + "0" * 64, "*", "[", "(", "true", "a=b", "=", "\n", "2020-01-01",
    "1h", "9" * 400, "overlay", "bridge", "local", "no", "CMD", "tmpfs", "bind", "volume", "/",
)  # fmt: skip
_NUMBERS = (0, 1, -1, 7, 80, 65536, 10**9, 2**31, 2**63 - 1, -(2**63), 2**64, 10**40)
_ODD: tuple[Any, ...] = (
    None, True, [], {}, "", 0, -1, 1.5, 1e308, 10**40, "x", ["x"], [None], {"x": None}, [[[]]],
    {"": {"": {}}}, "\ud800".encode("utf-8", "surrogatepass").decode("latin-1"),
)  # fmt: skip


# valid values of fields that are checked first, so that other fields are checked, too
_USUAL = {"image": "web", "name": "box", "target": "/data"}


def odd(rng: random.Random) -> Any:
    return rng.choice(_ODD)


def text(rng: random.Random) -> str:
    return rng.choice(_TEXTS)


def number(rng: random.Random) -> int:
    return rng.choice(_NUMBERS)


def value(kind: Any, rng: random.Random, mistakes: float = 0.03, depth: int = 0) -> Any:
    """Return JSON data for the type `kind`.

    `mistakes`: probability that a value is wrong, also for each value inside a struct or list.
    """
    if rng.random() < mistakes:
        return odd(rng)
    origin, arguments = typing.get_origin(kind), typing.get_args(kind)
    if origin in (typing.Union, types.UnionType):
        return value(rng.choice(arguments), rng, mistakes, depth)
    if origin is tuple:
        size = rng.randrange(3) if arguments[-1] is Ellipsis else len(arguments)
        return [value(arguments[0], rng, mistakes, depth + 1) for _ in range(size)]
    if origin is dict:
        return {
            text(rng): value(arguments[1], rng, mistakes, depth) for _ in range(rng.randrange(3))
        }
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return _struct(kind, rng, mistakes, depth)
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return rng.choice(list(kind)).value
    plain = {
        bytes: lambda _: "eA==",
        str: text,
        int: number,
        bool: lambda r: r.random() < 0.5,
        type(None): lambda _: None,
    }
    if kind is dt.datetime:
        return "2020-01-01T00:00:00Z"
    return plain.get(kind, odd)(rng)  # type: ignore[arg-type]


def _struct(kind: type[msgspec.Struct], rng: random.Random, mistakes: float, depth: int) -> Any:
    """Return a few fields of a struct, because one wrong field can hide other wrong ones."""
    fields = msgspec.structs.fields(kind)
    count = min(len(fields), rng.randrange(4))
    names = {field.name for field in fields if field.required}
    names |= {field.name for field in rng.sample(fields, count)}
    made = {}
    for field in fields:
        if field.name in names:
            usual = _USUAL.get(field.name) if rng.random() < 0.9 else None
            made[field.encode_name] = usual or value(field.type, rng, mistakes, depth + 1)
    return made
