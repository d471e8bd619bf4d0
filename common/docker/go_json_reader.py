"""Reads JSON with the rules of Go, for servers that were only tested with clients in Go.

Docker accepts answers that a strict JSON reader refuses, so Shoal has to accept them too:

  - field names with other capital letters, such as `err` in place of `Err`
  - `null` for a missing value
  - line ends in base64
  - texts that are not UTF-8
  - data after the first JSON value, which is ignored
"""

import json
from functools import cache
from typing import Any, TypeVar

import msgspec
from msgspec import inspect

T = TypeVar("T")


def decode(data: bytes, type: type[T]) -> T:
    """Decode JSON as `type`. Raises msgspec.DecodeError, UnicodeDecodeError, RecursionError."""
    return convert(_first_value(data), type)


def _first_value(data: bytes) -> Any:
    """Return the first JSON value in `data`. Raises the errors of `decode`."""
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError):
        try:
            text = data.decode(errors="replace").lstrip(" \t\r\n")
            _, end = json.JSONDecoder().raw_decode(text)
            # Decode again, because Python's json module accepts more than Go, such as NaN
            return msgspec.json.decode(text[:end])
        except ValueError:
            pass
        raise


def convert(value: Any, type: type[T]) -> T:
    """Convert a decoded JSON value to `type`, with the rules of `decode`."""
    kind: Any = type
    return msgspec.convert(_tidy(value, _info(kind)), type)


@cache
def _info(kind: Any) -> inspect.Type:
    return inspect.type_info(kind)


@cache
def _fields(kind: Any) -> tuple[dict[str, inspect.Field], dict[str, inspect.Field]]:
    """Return two mappings to the fields of a struct: by name, and by name in lower case."""
    info = _info(kind)
    assert isinstance(info, inspect.StructType)
    exact = {field.encode_name: field for field in info.fields}
    return exact, {name.lower(): field for name, field in exact.items()}


def _tidy(value: Any, info: inspect.Type) -> Any:
    """Return `value` with field names spelled as in `info`, and without what Go ignores."""
    if isinstance(info, inspect.UnionType):
        if value is None:
            return None
        info = next((one for one in info.types if not isinstance(one, inspect.NoneType)), info)
    match info:
        case inspect.StrType() if value is None:
            return ""
        case inspect.DictType() if value is None:
            return {}
        case inspect.StructType(cls=kind) if isinstance(value, dict):
            exact, folded = _fields(kind)
            found = {}
            for name, inner in value.items():
                field = exact.get(name) or folded.get(name.lower())
                if field is not None and inner is not None:
                    found[field.encode_name] = _tidy(inner, field.type)
            return found
        case inspect.DictType(value_type=inner) if isinstance(value, dict):
            return {name: _tidy(one, inner) for name, one in value.items()}
        case inspect.ListType(item_type=inner) | inspect.VarTupleType(item_type=inner) if (
            isinstance(value, list)
        ):
            return [_tidy(one, inner) for one in value]
        case inspect.BytesType() if isinstance(value, str):
            return value.replace("\r", "").replace("\n", "")
    return value
