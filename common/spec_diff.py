"""Describes the differences between two specs as readable texts."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

from common.printable import printable

SHOWN_MAX = 60  # maximum length of a value in characters
_ORDER = "order of variables"
_DIGEST = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}\Z")


def _differences(old: Any, new: Any, name: str = "") -> Iterator[tuple[str, Any, Any]]:
    """Yield the name and both values of each field in which two JSON values differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key in sorted({*old, *new}):
            if (name, key) != ("ContainerSpec", "RestrictedImage"):  # it only follows the image
                yield from _differences(old.get(key), new.get(key), key)
    elif old != new:
        yield name, old, new


def changed(old: Any, new: Any) -> Iterator[str]:
    """Return the names of the fields in which two JSON values differ."""
    return (name for name, _, _ in _differences(old, new))


def described(old: Any, new: Any) -> Iterator[str]:
    """Yield each difference as text, with both values if these are short, and not lists or objects.

    The values of environment variables and the data of secrets and configs are never shown.
    """
    for name, before, after in _differences(old, new):
        # A label may have the name Env, too, but its value is a text
        if name == "Env" and isinstance(before or after, list):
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
