"""Reads files that set variables: .env, and the files in `env_file` of a service."""

import re
from collections import ChainMap
from collections.abc import Mapping
from typing import NamedTuple

from common.compose.variables import substitute
from common.errors import Invalid

LETTERS_MAX = 4 << 20  # maximum length of all values of a file together
_ASSIGNMENT = re.compile(r"(?:export\s+)?([\w.\-\[\]]+)[^\S\n]*([=:]|$)")
_QUOTED = {
    quote: re.compile(rf"[^\\{quote}]*+(?:\\.[^\\{quote}]*+)*+", re.DOTALL) for quote in "'\""
}
_ESCAPE = re.compile(r"\\(0[0-7]{0,3}|.)", re.DOTALL)
_ESCAPES = {"a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"} | {
    '"': '"',
    "\\": "\\",
    "$": "$$",
}


class EnvFile(NamedTuple):
    """The variables that a file sets, and notes for its author."""

    values: dict[str, str]
    notes: list[str]


def parse(
    text: str, outside: Mapping[str, str], earlier: Mapping[str, str] | None = None
) -> EnvFile:
    """Return the variables that a file with this `text` sets, by the rules of compose.

    A value can use the variables in `outside`, which have priority, those of earlier lines, and
    those of `earlier` files. A line with only NAME takes the value from `outside`, and is ignored
    if NAME is not set there. Raises Invalid, with the number of the line.
    """
    found: dict[str, str] = {}
    known = ChainMap(dict(outside), found, dict(earlier or {}))
    notes: dict[str, None] = {}
    place, letters, line = 0, 0, 1
    while place < len(text):
        end = _end_of_line(text, place)
        statement, start = text[place:end].strip(), line
        if not statement or statement.startswith("#"):
            place, line = end + 1, line + 1
            continue
        place += len(text[place:end]) - len(text[place:end].lstrip())
        assignment = _ASSIGNMENT.match(text[place:end])
        if assignment is None:
            raise Invalid(f"line {start}: {statement[:40]!r} is not NAME=VALUE")
        name, after = assignment[1], place + assignment.end()
        if not assignment[2]:
            found |= {name: outside[name]} if name in outside else {}
            place, line = end + 1, line + 1
            continue
        unset: list[str] = []
        try:
            value, after, rest = _value(text, after, end, known, unset)
        except Invalid as error:
            raise Invalid(f"line {start}: {error}") from error
        found[name] = value
        letters += len(value)
        if letters > LETTERS_MAX:
            raise Invalid(f"line {start}: the values take more than {LETTERS_MAX >> 20} MiB")
        for missing in unset:
            why = f"variable {missing} is not set, so it is empty in {name}"
            notes[f"line {start}: {why}; write $$ for a dollar sign"] = None
        if rest:
            notes[f"line {start}: what follows the closing quote of {name} is left out"] = None
        line += text.count("\n", place, after) + 1
        place = after + 1
    return EnvFile(found, list(notes))


def _end_of_line(text: str, place: int) -> int:
    end = text.find("\n", place)
    return len(text) if end < 0 else end


def _value(
    text: str, place: int, end: int, values: Mapping[str, str], unset: list[str]
) -> tuple[str, int, str]:
    """Return the value at `place`, the end of its last line, and the text after a closing quote.

    Comments are left out.
    """
    bare = text[place:end].strip()
    quote = bare[:1]
    if quote not in ("'", '"') or not quote:
        # A comment begins with a # after a space, and not after a tab. As in the manual of
        # compose, but unlike its program, it can also follow an empty value.
        plain = text[place:end].partition(" #")[0].strip()
        return substitute(plain, values, unset.append), end, ""
    first = text.index(quote, place) + 1
    inner = _QUOTED[quote].match(text, first)
    if inner is None or not text.startswith(quote, inner.end()):
        raise Invalid("a quote is not closed")
    end = _end_of_line(text, inner.end())
    rest = text[inner.end() + 1 : end].strip()
    rest = "" if rest.startswith("#") else rest
    if quote == "'":
        return inner[0].replace("\\'", "'"), end, rest
    return substitute(_ESCAPE.sub(_escaped, inner[0]), values, unset.append), end, rest


def _escaped(match: re.Match[str]) -> str:
    code = match[1]
    if code.startswith("0"):
        return chr(int(code, 8))
    return _ESCAPES.get(code, match[0])


def parse_raw(text: str, outside: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that a file with this `text` sets, as for `docker run --env-file`.

    Each value is the whole text after "=". A line with only NAME takes the value from `outside`,
    and is ignored if NAME is not set there.
    """
    lines = [line.lstrip() for line in text.split("\n")]
    parts = [line.partition("=") for line in lines if line and not line.startswith("#")]
    return {
        name: value if equals else outside[name]
        for name, equals, value in parts
        if equals or name in outside
    }
