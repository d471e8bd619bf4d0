"""Checks the names and values of Docker's list filters."""

import re
from collections.abc import Collection, Mapping

from common import regex_search
from common.errors import Invalid

_TRUTHS = {"1": True, "true": True, "0": False, "false": False}


def check_filter_names(wanted: Collection[str], known: Collection[str]) -> None:
    """Raise Invalid if a filter in `wanted` is not in `known`."""
    if unknown := set(wanted) - set(known):
        names = ", ".join(sorted(known))
        raise Invalid(f"invalid filter {min(unknown)!r}: use one of {names}")


def has_label(labels: Mapping[str, str], wanted: str) -> bool:
    """Whether `labels` contain `wanted`, which is NAME or NAME=VALUE."""
    name, equals, value = wanted.partition("=")
    return name in labels and (not equals or labels[name] == value)


def id_matches(start: str, id: str) -> bool:
    """Whether `id` begins with `start`. An empty text, as from an unset variable, is no id."""
    return bool(start) and id.startswith(start)


def name_matches(pattern: str, name: str) -> bool:
    """Whether the regular expression `pattern` matches any part of `name`.

    If `pattern` is not a valid expression, search for it as plain text. Raises Invalid if the
    search takes too many steps.
    """
    try:
        return regex_search.search(pattern, name)
    except re.error:
        return pattern in name


def parse_bool(name: str, value: str) -> bool:
    """Return the value of the boolean filter `name`, in any form that Docker accepts.

    Raises Invalid.
    """
    if value not in _TRUTHS:
        raise Invalid(f"invalid filter '{name}={value[:80]}': write true or false")
    return _TRUTHS[value]
