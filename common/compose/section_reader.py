"""Reads a part of a compose file, with one method for each type of value.

Keys that no caller has read are reported as problems, except extensions (x-…).
"""

import difflib
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from types import MappingProxyType
from typing import Any, TypeVar

from common.compose.decode_text import find_lookalike_char
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.yaml_document import InterpolatedString, UnquotedString, unset_variable_hint
from common.compose.yaml_scalars import normalize_yaml_scalar
from common.docker import value_syntax
from common.errors import Invalid

T = TypeVar("T")
# Errors suggest a similar key for up to this number of unknown keys. They suggest none for unknown
# keys with this number of letters or more.
_COMPARED_MAX = 50
_YES = ("true", "yes", "on", "y")
_NO = ("false", "no", "off", "n")


class Section:
    """A mapping in a compose file. `keys` is the path of keys to this mapping."""

    def __init__(self, value: Any, keys: Keys, problems: ComposeProblems) -> None:
        self.keys = keys
        self.problems = problems
        self._known: set[str] = set()
        if value is not None and not isinstance(value, dict):
            problems.add(keys, "has to be a mapping: names, each with a colon, and values")
            value = None
        self._values: Mapping[str, Any] = value or {}

    def __contains__(self, name: str) -> bool:
        return self._values.get(name) is not None

    def get_raw(self, name: str) -> Any:
        """Return the value of `name` as it is in the file, or None if it is missing."""
        self._known.add(name)
        return self._values.get(name)

    def add_error(self, name: str | int, text: str) -> None:
        """Add a problem with the value of `name`."""
        remark = unset_variable_hint(self._values.get(str(name)))
        self.problems.add((*self.keys, name), text + remark)

    def add_note(self, name: str | int, text: str, *, is_urgent: bool = False) -> None:
        """Add a note about the value of `name`."""
        self.problems.add_note((*self.keys, name), text, is_urgent=is_urgent)

    def add_verbose_note(self, name: str | int, text: str) -> None:
        """Add a note about the value of `name` that needs no action."""
        self.problems.add_verbose_note((*self.keys, name), text)

    def get_string(self, name: str) -> str:
        """Return the text at `name`, or "" if it is missing."""
        value = self.get_raw(name)
        if value is None:
            return ""
        if isinstance(value, dict | list):
            self.add_error(name, "has to be a text")
            return ""
        return str(value)

    def get_strict_string(self, name: str) -> str:
        """Like `text`, for a value that must not be empty just because a variable is not set."""
        value = self.get_raw(name)
        if value == "" and unset_variable_hint(value):
            self.problems.add((*self.keys, name), _why_empty(value))
        return self.get_string(name)

    def get_bool(self, name: str) -> bool | None:
        """Return the flag at `name`, or None if it is missing."""
        return self.get_parsed(name, _flag)

    def get_int(self, name: str) -> int | None:
        """Return the whole number at `name`, or None if it is missing."""
        return self.get_parsed(name, int)

    def get_file_mode(self, name: str) -> int | None:
        """Return the file permissions at `name`.

        The number is octal if it begins with 0, and otherwise decimal.
        """
        found = self.get_parsed(name, _mode)
        if found is not None and not self.get_string(name).startswith("0") and not _is_usual(found):
            self.add_note(
                name, f"is the decimal number of mode {found:04o}; octal ones begin with 0"
            )
        return found

    def get_float(self, name: str) -> float | None:
        """Return the number at `name`, with its fraction."""
        return self.get_parsed(name, _finite)

    def get_duration(self, name: str) -> int | None:
        """Return the duration at `name` in nanoseconds."""
        return self.get_parsed(name, value_syntax.parse_duration)

    def get_size(self, name: str) -> int | None:
        """Return the size at `name` in bytes."""
        return self.get_parsed(name, value_syntax.parse_size)

    def get_nano_cpus(self, name: str) -> int | None:
        """Return the number of CPUs at `name`, in billionths of a CPU."""
        return self.get_parsed(name, value_syntax.parse_nano_cpus)

    def get_choice(
        self, name: str, allowed: tuple[str, ...], meant: Mapping[str, str] = MappingProxyType({})
    ) -> str:
        """Return the value of `name` in lower case, or "" if it is missing.

        For a value that is not in `allowed`, add a problem, and return "". `meant` maps common
        wrong words to the right ones, for the error message.
        """
        value = self.get_string(name)
        if value and value.lower() not in allowed:
            right = meant.get(value.lower()) or ", ".join(allowed)
            self.add_error(name, f"{value!r} is not known; use {right}")
            return ""
        return value.lower()

    def get_lenient_choice(self, name: str, allowed: tuple[str, ...]) -> str:
        """Return the value of `name` if it is one of `allowed`, or "" if it is missing.

        For an unknown value, return the first of `allowed`, as Swarm does, and add a note.
        """
        value = self.get_string(name).lower()
        if value and value not in allowed:
            self.add_note(name, f"{value!r} is not known, and means {allowed[0]} as with docker")
            return allowed[0]
        return value

    def get_strings(self, name: str) -> list[str]:
        """Return the list of texts at `name`. The file may have a single text instead."""
        value = self.get_raw(name)
        if value is None:
            return []
        if isinstance(value, str):
            return [value]
        if not isinstance(value, list) or any(isinstance(item, dict | list) for item in value):
            self.add_error(name, "has to be a list of texts")
            return []
        return ["" if item is None else item for item in value]

    def get_command(self, name: str) -> list[str] | None:
        """Return the words of the command at `name`. A single text is split as in a shell."""
        value = self.get_raw(name)
        if isinstance(value, str):
            odd, place = find_lookalike_char(value.replace("\t", " "))
            if odd:
                self.add_note(
                    name, f"{odd} is letter {place}: it is part of a word, as with docker"
                )
            found = self.get_parsed(name, value_syntax.split_command) if value else []
            if found is not None and "".join(found).count("#") < value.count("#"):
                why = "a word that begins with # is left out, with the rest of its line"
                self.add_note(name, f"{why}; to pass it as compose does, put it in quotes")
            return found
        return None if value is None else self.get_strings(name)

    def get_mapping(self, name: str) -> dict[str, str]:
        """Return the mapping at `name`, such as labels. A missing value in it becomes ""."""
        return {key: value or "" for key, value in self.get_nullable_mapping(name).items()}

    def get_nullable_mapping(self, name: str) -> dict[str, str | None]:
        """Return the mapping at `name`, such as labels. A missing value in it becomes None."""
        value = self.get_raw(name)
        if value is None:
            return {}
        if isinstance(value, list) and all(isinstance(item, str) for item in value):
            parts = [item.partition("=") for item in value]
            return {name: str(text) if equals else None for name, equals, text in parts}
        if not isinstance(value, dict):
            self.add_error(name, "has to be names with values, NAME: VALUE or a list of NAME=VALUE")
            return {}
        if nested := [key for key, text in value.items() if isinstance(text, dict | list)]:
            for key in nested:
                why = "has to be one text, not a list or a mapping; write it on one line, in quotes"
                self.problems.add((*self.keys, name, key), why)
            return {}
        for key, text in value.items():
            if key != key.strip():
                self.add_note(name, f"{key!r} begins or ends with a space, as written; remove it")
            if isinstance(text, UnquotedString) and (other := normalize_yaml_scalar(text)) != text:
                why = f"is {text}, as written; docker would pass {other}: quote it to have it alike"
                self.problems.add_verbose_note((*self.keys, name, key), why)
        return {key: None if text is None else str(text) for key, text in value.items()}

    def section(self, name: str) -> "Section":
        """Return the mapping at `name` as a section."""
        return Section(self.get_raw(name), (*self.keys, name), self.problems)

    def sections(self, name: str) -> dict[str, "Section"]:
        """Return the section below each key of `name`, such as each service under `services`."""
        outer = self.section(name)
        return {each: outer.section(each) for each in outer.key_names()}

    def list_items(self, name: str) -> Iterator[tuple[Any, Keys]]:
        """Yield each item of the list at `name`, with the path of keys to the item."""
        value = self.get_raw(name)
        if value is not None and not isinstance(value, list):
            self.add_error(name, "has to be a list")
            return
        for place, item in enumerate(value or ()):
            yield item, (*self.keys, name, place)

    def key_names(self) -> list[str]:
        """Return all keys of this mapping."""
        return list(self._values)

    def has_value(self, name: str) -> bool:
        """Whether `name` has a value that is neither empty nor false."""
        return self.get_raw(name) not in (None, [], {}, "", "false")

    def reject_keys(self, remedies: Mapping[str, str]) -> None:
        """Add a problem for each key of this section that is in `remedies` and has a value.

        Services do not support these keys. `remedies` says what to do instead.
        """
        for name in self._with_values(remedies):
            text = f"is not supported for services: {remedies[name]}"
            self.problems.add((*self.keys, name), text, is_unsupported=True)

    def note_ignored_keys(self, reasons: Mapping[str, str], *, is_harmless: bool = False) -> None:
        """Add a note for each key of this section that is in `reasons` and has a value.

        Shoal ignores these keys, as `docker stack deploy` does.
        """
        report = self.add_verbose_note if is_harmless else self.add_note
        for name in self._with_values(reasons):
            report(name, f"is left out: {reasons[name]}")

    def _with_values(self, names: Collection[str]) -> list[str]:
        """Return those of `names` that have a value. All of them count as read."""
        self._known.update(names)
        return [name for name in names if name in self._values and self.has_value(name)]

    def report_unknown_keys(self) -> None:
        """Add a problem for each key that no method has read, except extensions (x-…)."""
        unknown = [
            name
            for name in self.key_names()
            if name not in self._known and not name.startswith("x-")
        ]
        for place, name in enumerate(unknown):
            near: list[str] = []
            if place < _COMPARED_MAX and len(name) < _COMPARED_MAX:
                near = difflib.get_close_matches(name.lower(), self._known, 1)
            odd, _ = find_lookalike_char(name)
            why = f"is not known{f': it has {odd}' if odd else ''}"
            self.add_error(name, why + (f"; did you mean {near[0]}?" if near else ""))

    def get_parsed(self, name: str, convert: Callable[[str], T]) -> T | None:
        """Return the text at `name`, converted with `convert`.

        Return None if there is no text. For a wrong value, add a problem, and return None, too.
        """
        value = self.get_raw(name)
        if value is None:
            return None
        text = self.get_string(name)
        if not text:
            if isinstance(value, str):
                self.problems.add((*self.keys, name), _why_empty(value))
            return None
        try:
            return convert(text)
        except Invalid as error:
            self.add_error(name, str(error))
        except ValueError:
            self.add_error(name, f"{text[:80]!r} is not a number")
        return None


def _why_empty(value: str) -> str:
    """Return the reason why a value that is needed is empty."""
    if isinstance(value, InterpolatedString) and value.unset:
        name = value.unset[0]
        return f"is empty, as {name} is not set: set it, or write a default, ${{{name}:-VALUE}}"
    return "is empty: write a value, or remove the key"


def _flag(text: str) -> bool:
    if text.lower() not in _YES + _NO:
        raise Invalid(f"{text!r} is neither true nor false")
    return text.lower() in _YES


def _finite(text: str) -> float:
    if not math.isfinite(number := float(text)):
        raise ValueError(text)
    return number


def _mode(text: str) -> int:
    return int(text.replace("0o", "0"), 8 if text.startswith("0") else 10)


def _is_usual(mode: int) -> bool:
    """Whether `mode` is plausible as file permissions.

    In plausible permissions, other users have at most the group's permissions, and the group has at
    most the owner's. If the group has any permissions, it can read.
    """
    owner, group, others = mode >> 6, mode >> 3 & 7, mode & 7
    return owner | group == owner <= 7 and group | others == group and not {1, 2, 3} & {group}
