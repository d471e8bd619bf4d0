"""Describes the differences between two specs as readable texts."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

from common.errors import Invalid
from common.model import project_mounts
from common.printable import printable

SHOWN_MAX = 60  # maximum length of a value in characters
_ORDER = "order of variables"
_DIGEST = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}\Z")


def _differences(old: Any, new: Any, name: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the name and both values of each field in which two JSON values differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        if name == "ContainerSpec":
            (rest, before), (new_rest, after) = _split_paths(old), _split_paths(new)
            if before != after:
                old, new = rest, new_rest
                yield from _differences(before, after)
        for key in sorted({*old, *new}):
            if (name, key) != ("ContainerSpec", "RestrictedImage"):  # it only follows the image
                yield from _differences(old.get(key), new.get(key), key)
    elif old != new:
        yield name, old, new


def _split_paths(container: dict[str, Any]) -> tuple[dict[str, Any], dict[str, list[Any]]]:
    """Take the project mounts out of a container's spec, and name them as the compose file does."""
    labels, secrets = dict(container.get("Labels") or {}), container.get("Secrets") or ()
    try:
        mounts = project_mounts.from_label(labels.pop(project_mounts.LABEL, "[]"))
    except Invalid:
        return container, {}
    files = {(one.get("File") or {}).get("Name"): one for one in secrets}
    others, paths = dict(files), dict[str, list[Any]]()
    for mount in mounts:
        own = paths.setdefault(f"path {printable(mount.source or mount.target)[:SHOWN_MAX]}", [])
        own.append(mount)
        for name in mount.secrets:
            own.append(files.get(project_mounts.ARCHIVES + name))
            others.pop(project_mounts.ARCHIVES + name, None)
    return container | {"Labels": labels, "Secrets": list(others.values())}, paths


def changed(old: Any, new: Any) -> Iterator[str]:
    """Return the names of the fields in which two JSON values differ."""
    return (name for name, _, _ in _differences(old, new))


def described(old: Any, new: Any) -> Iterator[str]:
    """Yield each difference as text, with both values if these are short, and not lists or objects.

    The values of environment variables and the data of secrets and configs are never shown.
    """
    for name, before, after in _differences(old, new):
        # A label may have the name Env, too, but its value is a text
        if name == "Env" and isinstance(before or after, list | tuple):
            variables = dict.fromkeys(
                line.partition("=")[0] for line in sorted({*(before or ())} ^ {*(after or ())})
            )
            yield f"Env: {', '.join(variables) or _ORDER}"
        elif name != "Data" and _may_show(before) and _may_show(after):
            yield f"{name}: {_shown(before)} → {_shown(after)}"
        else:
            yield name


def variables_in(texts: Iterable[str]) -> Iterator[str]:
    """Yield the names of the environment variables that differ, from the texts of `described`."""
    for text in texts:
        field, _, names = text.partition(": ")
        if field == "Env" and names != _ORDER:
            yield from names.split(", ")


def _may_show(value: Any) -> bool:
    if isinstance(value, dict | list | tuple):
        return False
    text = _shown(value)
    return len(text) <= SHOWN_MAX and printable(text) == text  # a URL may have a password


def _shown(value: Any) -> str:
    """Return `value` as text. Digests of images are shortened."""
    return "none" if value in (None, "") else short_digest(str(value))


def short_digest(text: str) -> str:
    """Return `text`, with a shorter digest if it is the name of an image that has one."""
    return _DIGEST.sub(r"\1", text)
