"""Describes how a stored object has changed, without secret values. Does no I/O.

Users put passwords into variables, labels, arguments and the options of drivers. So a text is shown
only if its field is in `_VISIBLE`. Of any other field, also of a future one, only the name is.
"""

import datetime as dt
import enum
import functools
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from common.compose.spec_diff import short_digest
from common.docker.privileges import non_default_fields
from common.model.audit import sanitize_audit_text
from common.model.stack_inputs import StackInputs, changed_variable_names

# Fields whose texts are names, paths, addresses or keywords
_VISIBLE = {
    "aliases", "capability_add", "capability_drop", "condition", "config_name", "constraints",
    "devices", "driver", "failure_action", "groups", "host_ip", "hostname", "hosts", "image",
    "mode", "name", "node_id", "order", "protocol", "publish_mode", "release", "repository",
    "scope", "secret_name", "spread_descriptor", "stacks", "stop_signal", "subnet", "target",
    "type", "user", "volume", "allow", "env_from",
}  # fmt: skip
_VISIBLE_IN_LISTS = _VISIBLE | {
    "source"
}  # that of a mount; the source of a stack is its compose file
# Fields that the cluster keeps for itself, or that repeat others
_SKIPPED = {
    "id", "version", "created_at", "updated_at", "spec_version", "previous_spec",
    "previous_spec_version", "revision", "revisions", "update_status", "job_status", "endpoint",
    "removed_nodes", "isolation", "runtime", "check_duplicate", "service_id", "leftover",
    "displaced",
}  # fmt: skip
# Fields that only group others, and that users need not read before each name
_GROUPS = {"spec", "task_template", "container_spec", "endpoint_spec", "mode", "replicated"}


def diff_objects(old: msgspec.Struct | None, new: msgspec.Struct) -> tuple[str, ...]:
    """Return one line for each field that differs. `old` is None for a new object."""
    return tuple(map(sanitize_audit_text, _diff_structs(old, new, "")))


def _diff_structs(old: Any, new: Any, path: str, parent: str = "") -> Iterator[str]:
    kind: type = type(old if new is None else new)
    for field, label, default in _fields(kind):
        before = None if old is None else getattr(old, field)
        after = None if new is None else getattr(new, field)
        if field == "privileges":  # docker sends NoNewPrivileges: false, which adds nothing
            before, after = (non_default_fields(one or {}) or None for one in (before, after))
        if before == after or (before is None and after == default):
            continue
        if field == "name" and parent == "spec" and old is None:
            continue  # the record has the name
        if field == "labels" and parent == "container_spec":
            label = "ContainerLabels"
        if isinstance(after, StackInputs):
            if names := changed_variable_names(before or StackInputs(), after):
                yield f"Variables: {', '.join(names)}"
        elif isinstance(before if after is None else after, msgspec.Struct):
            inner = path if field in _GROUPS else f"{path}{label}."
            lines = list(_diff_structs(before, after, inner, field))
            yield from lines
            if not lines and None in (before, after) and field not in _GROUPS:
                yield f"{path}{label}: {_verb(before, after)}"
        elif before or after or None not in (before, after) or field == "replicas":
            yield f"{path}{label}: {_diff_values(field, before, after)}"


@functools.cache
def _fields(kind: type[msgspec.Struct]) -> list[tuple[str, str, object]]:
    fields = msgspec.structs.fields(kind)
    return [(one.name, one.encode_name, one.default) for one in fields if one.name not in _SKIPPED]


def _diff_values(field: str, before: Any, after: Any) -> str:
    either = after or before
    if field == "env":
        return _diff_keys(_variables(before), _variables(after))
    if isinstance(either, dict):
        return _diff_keys(before or {}, after or {})
    if isinstance(either, tuple):
        if field in _VISIBLE or isinstance(either[0], msgspec.Struct):
            return _diff_keys(_items(before), _items(after))
    elif (field in _VISIBLE and not isinstance(either, bytes)) or _is_plain(before, after):
        return _text(after) if before is None else f"{_text(before)} → {_text(after)}"
    return _verb(before or None, after or None)


def _verb(before: object, after: object) -> str:
    return "set" if before is None else "removed" if after is None else "changed"


def _diff_keys(old: Mapping[str, object], new: Mapping[str, object]) -> str:
    keys = {
        "added": [key for key in new if key not in old],
        "changed": [key for key in new if key in old and old[key] != new[key]],
        "removed": [key for key in old if key not in new],
    }
    found = (f"{verb} {', '.join(some)}" for verb, some in keys.items() if some)
    return "; ".join(found) or "reordered"


def _variables(lines: tuple[str, ...] | None) -> dict[str, str]:
    return {line.partition("=")[0]: line for line in lines or ()}


def _items(items: tuple[object, ...] | None) -> dict[str, list[object]]:
    found: dict[str, list[object]] = {}
    for item in items or ():
        found.setdefault(_item(item), []).append(item)
    return found


def _item(item: Any) -> str:
    """Return an item of a list in short, such as (Type=bind Source=/etc Target=/host)."""
    if not isinstance(item, msgspec.Struct):
        return _text(item)
    words = (
        f"{label}={_text(value)}"
        for field, label, _ in _fields(type(item))
        if (value := getattr(item, field))
        and (_is_plain(value) or (field in _VISIBLE_IN_LISTS and isinstance(value, str)))
    )
    return f"({' '.join(words)})"


def _is_plain(*values: object) -> bool:
    return all(isinstance(one, int | float | enum.Enum | dt.datetime | None) for one in values)


def _text(value: object) -> str:
    match value:
        case None | "":
            return "none"
        case bool():
            return str(value).lower()
        case enum.Enum():
            return str(value.value)
        case dt.datetime():
            return value.isoformat(timespec="seconds")
    return short_digest(str(value))
