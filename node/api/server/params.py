"""Reads and checks request bodies and query parameters.

A field that is null counts as missing, as in Go's JSON. Docker's clients send all fields of their
structures, so an unknown field is only refused if it has a value.
"""

import base64
import datetime as dt
import enum
import functools
import json
import re
import types
from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, Union, get_origin

import msgspec
from aiohttp import web

from common.cpu_offload import run_cpu_bound
from common.docker import value_syntax
from common.errors import Invalid, NotSupported
from common.model.caller_context import non_admin_caller
from common.model.container import EndpointConfig
from common.model.image import RegistryAuth
from common.model.mounts import Mount
from node.api.server import api_versions

T = TypeVar("T")

# Commas and opening brackets in the JSON of a role below admin. Each value takes time and memory.
VALUES_MAX = 100_000
# Of objects and lists in JSON. The decoder's own limit depends on Python's version.
_LEVELS_MAX = 100
_TOO_DEEP = f"is nested too deeply; send at most {_LEVELS_MAX} levels of JSON"
_NOTHING: tuple[object, ...] = (None, False, 0, -1, "", "default")
# Fields that describe a container's existing connection to a network. Tools that copy a container
# send these fields, too.
_OUTCOME = (
    "EndpointID", "Gateway", "IPPrefixLen", "IPv6Gateway", "GlobalIPv6PrefixLen", "DNSNames"
)  # fmt: skip


async def read_body(request: web.Request, kind: type[T]) -> T:
    """Return the JSON body of `request` as an object of type `kind`.

    Raises Invalid, NotSupported for a value in a field that Shoal does not know, and Forbidden for
    one that the sender's role may not set.
    """
    raw = await request.read()
    if request.content_type != "application/json" and (raw or "Content-Type" in request.headers):
        # Browsers let any web page send other content types to this daemon. Before they send JSON,
        # they ask the daemon for permission.
        sent = request.headers.get("Content-Type", "")[:80]
        raise Invalid(f"unsupported Content-Type header ({sent}): must be 'application/json'")
    values = raw.count(b",") + raw.count(b"{") + raw.count(b"[")
    if values > VALUES_MAX and non_admin_caller() is not None:
        raise Invalid(f"the request has more than {VALUES_MAX:,} values; send a smaller one")
    return await run_cpu_bound(values, lambda: _body(request, raw, kind))


def _body(request: web.Request, raw: bytes, kind: type[T]) -> T:
    data = _without_parameters(_cleaned(_decoded(raw), kind), kind)
    body = _made(
        api_versions.drop_unsupported_fields(api_versions.client_version(request), kind, data), kind
    )
    if caller := non_admin_caller():
        # Imported on first use, because only managers need them.
        from manager.access import field_permissions, stack_ownership

        for path in (
            field_permissions.forbidden_fields(body)
            if isinstance(body, field_permissions.REQUESTS)
            else ()
        ):
            raise stack_ownership.admin_only_error(caller, f"use {path}")
    return body


def _without_parameters(data: object, kind: Any) -> object:
    """Remove dockerode's own options, such as `name` and `hijack`, from the body.

    This client for Node.js sends its options together with Docker's fields. The name of an option
    begins with a lower-case letter, and is not that of a field of `kind`.
    """
    if not isinstance(data, dict):
        return data
    fields, _ = _members(kind)
    return {name: v for name, v in data.items() if name.lower() in fields or not name[:1].islower()}


def _decoded(raw: bytes) -> object:
    if not raw:
        raise Invalid("the request has no body; send a JSON object")
    try:
        return msgspec.json.decode(raw)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Invalid(f"the request's body is not JSON: {error}") from error
    except RecursionError as error:
        raise Invalid(f"the request's body {_TOO_DEEP}") from error


def _made(data: object, kind: type[T]) -> T:
    try:
        value = msgspec.convert(data, kind)
    except msgspec.ValidationError as error:
        raise Invalid(_what_is_wrong(str(error), kind)) from error
    for path, found in unknown_fields(data, kind):
        raise NotSupported(
            f"{path} = {json.dumps(found)[:80]} is not supported by this version of Shoal; "
            "leave it out"
        )
    return value


def _cleaned(data: object, kind: Any, path: str = "", level: int = 1) -> object:
    """Return `data` without null fields, and with the right upper and lower case in field names.

    Go accepts field names in any case. Raises Invalid for integers outside of Go's int64, and for
    too many levels.
    """
    if level > _LEVELS_MAX and isinstance(data, dict | list):
        raise Invalid(f"{path[:40]}… {_TOO_DEEP}")
    if isinstance(data, dict):
        fields, others = _members(kind)
        cleaned = {}
        for key, value in data.items():
            name, inner = fields.get(key.lower(), (key, others))
            if value is None and key.lower() not in fields:
                value = _nothing(others)
            if value is not None:
                cleaned[name] = _cleaned(value, inner, f"{path}.{key}" if path else key, level + 1)
        if kind is Mount and not cleaned.get("Type"):
            # Docker Swarm then binds a path. It refuses a name, which Shoal takes as a volume.
            cleaned["Type"] = "bind" if str(cleaned.get("Source")).startswith("/") else "volume"
        return cleaned
    if isinstance(data, list):
        inner = _items(kind)
        return [
            _cleaned(value, inner, f"{path}[{place}]", level + 1)
            for place, value in enumerate(data)
        ]
    if isinstance(data, int) and not -(2**63) <= data < 2**63:
        raise Invalid(f"{path or 'the body'} = {str(data)[:40]} is out of range")
    return data


def _nothing(kind: Any) -> object:
    """Return the empty value for a null in a mapping, as in {"Volumes": {"/data": null}}.

    In such a mapping, a key has a meaning even without a value, so it must not be removed.
    """
    if kind is str:
        return ""
    kinds = {get_origin(option) for option in _options(kind)}
    if dict in kinds or any(map(_is_struct, _options(kind))):
        return {}
    return [] if tuple in kinds else None


@functools.cache
def _members(kind: Any) -> tuple[dict[str, tuple[str, Any]], Any]:
    """Return the fields of `kind`. If `kind` is a mapping, also return the type of its values.

    The first value has the fields: name in lower case -> (name, type).
    """
    fields: dict[str, tuple[str, Any]] = {}
    others: Any = None
    for option in _options(kind):
        if _is_struct(option):
            found = msgspec.structs.fields(option)
            fields |= {f.encode_name.lower(): (f.encode_name, f.type) for f in found}
        elif getattr(option, "__origin__", None) is dict:
            others = option.__args__[1]
    return fields, others


@functools.cache
def _items(kind: Any) -> Any:
    """Return the type of the items if `kind` is a tuple (the type for JSON lists), or else None."""
    tuples = (o for o in _options(kind) if getattr(o, "__origin__", None) is tuple)
    return next((option.__args__[0] for option in tuples), None)


def _what_is_wrong(text: str, kind: object) -> str:
    """Turn an error text of msgspec into one for users.

    The new text begins with the field's name. For an enum, it ends with the possible values.
    """
    message, _, place = text.partition(" - at `$")
    place = place.rstrip("`").removeprefix(".") or "the request's body"
    message = message[:1].lower() + message[1:].replace("`", "")
    # matches text: msgspec's
    if message.startswith("invalid enum value") and (known := _choices(kind, place)):
        message += f"; use {' or '.join(known)}"
    return f"{place}: {message}"


def _choices(kind: Any, place: str) -> list[str]:
    """Return the possible values of the field at `place` if it is an enum."""
    for name in re.findall(r"[^.\[\]]+|\[[^\]]*\]", place):
        options = _options(kind)
        if name.startswith("["):
            kind = next((o.__args__[0] for o in options if getattr(o, "__args__", ())), None)
            continue
        struct = next((option for option in options if _is_struct(option)), None)
        fields = {f.encode_name: f.type for f in msgspec.structs.fields(struct)} if struct else {}
        kind = fields.get(name)
    return [
        str(member.value)
        for option in _options(kind)
        if isinstance(option, type) and issubclass(option, enum.Enum)
        for member in option
    ]


def unknown_fields(data: object, kind: Any, path: str = "") -> Iterator[tuple[str, object]]:
    """Yield the path and value of each field in `data` that `kind` does not have.

    `data` comes from `_cleaned`. Empty fields are left out. In an EndpointConfig, the fields in
    `_OUTCOME` are left out, too.
    """
    if isinstance(data, dict):
        fields, others = _members(kind)
        for name, value in data.items():
            at = f"{path}.{name}" if path else name
            if name.lower() in fields:
                yield from unknown_fields(value, fields[name.lower()][1], at)
            elif others is not None:
                yield from unknown_fields(value, others, at)
            elif fields and not _empty(value) and not (name in _OUTCOME and _is_endpoint(kind)):
                yield at, value
    elif isinstance(data, list) and (inner := _items(kind)) is not None:
        for position, value in enumerate(data):
            yield from unknown_fields(value, inner, f"{path}[{position}]")


def _is_endpoint(kind: Any) -> bool:
    return EndpointConfig in _options(kind)


def _options(kind: Any) -> tuple[Any, ...]:
    return getattr(kind, "__args__", (kind,)) if _is_union(kind) else (kind,)


def _is_union(kind: Any) -> bool:
    return get_origin(kind) in (Union, types.UnionType)


def _is_struct(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, msgspec.Struct)


def _empty(value: object) -> bool:
    if isinstance(value, list):
        return all(_empty(item) for item in value)
    if isinstance(value, dict):
        return all(_empty(item) for item in value.values())
    return value in _NOTHING


Filters = dict[str, list[str]]


def filters(request: web.Request) -> Filters:
    """Return the `filters` parameter. Raises Invalid.

    Both forms are accepted: `{"name": ["a"]}` and the older `{"name": {"a": true}}`.
    """
    text = request.query.get("filters", "")
    if not text:
        return {}
    try:
        data = json.loads(text)
        if not isinstance(data, dict):
            raise ValueError("not an object")
        return {key: _filter_values(value) for key, value in data.items()}
    except (ValueError, RecursionError) as error:
        raise Invalid(f"filters = {text[:80]!r} is not valid: {error}") from error


def _filter_values(value: object) -> list[str]:
    # As in Docker, a key with `false` counts, too. Without it, a prune would have no filter.
    if isinstance(value, Mapping | list):
        return [str(item) for item in value]
    raise ValueError("each filter is a list of texts")


def flag(request: web.Request, name: str, default: bool = False) -> bool:
    """Return a boolean parameter.

    As in Docker, 0, false, no, none and an empty text are false. All other values are true.
    """
    value = request.query.get(name)
    if value is None:
        return default
    return value.strip().lower() not in ("", "0", "no", "false", "none")


def strict_flag(request: web.Request, name: str) -> bool:
    """Return a boolean parameter (default: false). Accepts true, t, 1, false, f and 0.

    Capital letters are accepted, too, and an empty text is false. Raises Invalid for other values.
    """
    value = request.query.get(name, "")
    if (found := value_syntax.parse_bool(value or "false")) is None:
        raise Invalid(f"invalid value for {name}: {value[:80]!r}; write true or false")
    return found


def reject_unsupported(request: web.Request, *names: str) -> None:
    """Raise NotSupported if one of the parameters `names` has a value other than 0 or false."""
    for name in names:
        value = request.query.get(name, "")
        if value.strip().lower() not in ("", "0", "false"):
            raise NotSupported(
                f"{name} = {value[:80]!r} is not supported by this version of Shoal; leave it out"
            )


def number(request: web.Request, name: str, default: int | None = None) -> int | None:
    """Return a whole number from a parameter, or `default` if it is not given. Raises Invalid."""
    value = request.query.get(name, "")
    if value == "":
        return default
    if not re.fullmatch(r"-?[0-9]{1,18}", value):
        raise Invalid(f"{name} = {value[:80]!r} is not a whole number, or out of range")
    return int(value)


def time_ns(request: web.Request, name: str) -> int:
    """Return the time in a parameter as nanoseconds since 1970, or 0 if it is not given.

    The parameter is a number of seconds, with up to 9 decimal places. Raises Invalid.
    """
    value = request.query.get(name, "")
    if value in ("", "0"):
        return 0
    if not re.fullmatch(r"[0-9]{1,11}(\.[0-9]{1,9})?", value):
        raise Invalid(f"{name} = {value[:80]!r} is not a time in seconds since 1970")
    seconds, _, fraction = value.partition(".")
    # Messages to other nodes have integers of 64 bits, which last until the year 2262.
    return min(int(seconds) * 1_000_000_000 + int(fraction.ljust(9, "0")), 2**63 - 1)


def parse_filter_time(text: str, now: dt.datetime) -> dt.datetime:
    """Return the time in a filter: RFC 3339, a date, seconds since 1970, or an age such as 1h30m.

    Raises Invalid.
    """
    try:
        if re.fullmatch(r"\d+(\.\d+)?", text):
            return dt.datetime.fromtimestamp(float(text), dt.UTC)
        if text[-1:] in "smhdw":
            return now - dt.timedelta(microseconds=value_syntax.parse_duration(text) / 1000)
        found = dt.datetime.fromisoformat(text)
        return found if found.tzinfo else found.astimezone()  # local time, as in Docker
    except (Invalid, ValueError, OverflowError, OSError):
        raise Invalid(
            f"until = {text[:80]!r} is not a time: write 24h, or 2024-01-31T00:00:00Z"
        ) from None


def object_version(request: web.Request) -> int:
    """Return the `version` parameter of an update of a cluster's object. Raises Invalid."""
    value = number(request, "version")
    if value is None:
        raise Invalid("the version parameter is missing: send the object's Version.Index")
    return value


def registry_auth(request: web.Request) -> RegistryAuth | None:
    """Return the registry login in the `X-Registry-Auth` header, or None.

    An unreadable header counts as no login, as with Docker: some clients send a placeholder.
    """
    try:
        return json_header(request, "X-Registry-Auth", RegistryAuth)
    except Invalid:
        return None


def json_header(request: web.Request, name: str, kind: type[T]) -> T | None:
    """Decode the base64 of JSON in a header as `kind`. Return None if it is not given.

    Unknown fields are ignored. Raises Invalid.
    """
    text = request.headers.get(name, "")
    try:
        standard = text.replace("-", "+").replace("_", "/")  # clients also send URL-safe base64
        raw = base64.b64decode(standard + "=" * (-len(text) % 4))
        data = _cleaned(msgspec.json.decode(raw or b"null"), kind)
        return None if data is None else msgspec.convert(data, kind)
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"{name} is not base64 of a JSON object") from error


def json_param(request: web.Request, name: str, kind: type[T]) -> T | None:
    """Decode the JSON in a parameter as `kind`. Return None if it is not given. Raises Invalid."""
    text = request.query.get(name, "")
    try:
        return msgspec.json.decode(text, type=kind | None) if text else None
    except (msgspec.DecodeError, RecursionError) as error:
        raise Invalid(f"{name} = {text[:80]!r} is not valid: {error}") from error
