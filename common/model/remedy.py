"""Defines a remedy: text for people, with commands that are lists of arguments.

Only `program` and `command` make a command. Every string is text, whatever it looks like, so a
label or an error cannot become a button. Build a remedy with `+`:

    "go back: " + command("service", "rollback", name) + OR + "correct the cause"
"""

import shlex
from collections.abc import Iterable
from itertools import groupby
from typing import NoReturn, TypeAlias

from common.model.base import Model


class Part(Model, frozen=True):
    """A piece of a remedy. The `text` of a command is its arguments, quoted for a shell."""

    text: str
    command: tuple[str, ...] = ()
    separates: bool = False  # whether it stands between two alternatives


class Remedy(Model, frozen=True):
    """What to do about a problem. `str` returns it as prose."""

    parts: tuple[Part, ...] = ()

    def __add__(self, other: "Words") -> "Remedy":
        return Remedy(self.parts + parts_of(other))

    def __radd__(self, other: str) -> "Remedy":
        return Remedy(parts_of(other) + self.parts)

    def __str__(self) -> str:
        return "".join(part.text for part in self.parts)

    def __format__(self, _: str) -> NoReturn:
        raise TypeError("an f-string would turn the commands of a remedy into text; use + or str")


Words: TypeAlias = str | Remedy
OR = Remedy((Part("; or ", separates=True),))


def program(*words: object) -> Remedy:
    """Return the command with the arguments `words`."""
    arguments = tuple(map(str, words))
    return Remedy((Part(shlex.join(arguments), arguments),))


def command(*words: object) -> Remedy:
    """Return a `shoal` command."""
    return program("shoal", *words)


def parts_of(words: Words) -> tuple[Part, ...]:
    if isinstance(words, Remedy):
        return words.parts
    return (Part(words),) if words else ()


def joined(between: Words, pieces: Iterable[Words]) -> Remedy:
    """Return `pieces` with `between` between them, like `str.join`."""
    parts = [part for piece in pieces for part in (*parts_of(between), *parts_of(piece))]
    return Remedy(tuple(parts[len(parts_of(between)) :]))


def alternatives(words: Words) -> tuple[Remedy, ...]:
    """Return the ways that `OR` separates in `words`."""
    groups = groupby(parts_of(words), lambda part: part.separates)
    return tuple(Remedy(tuple(parts)) for separates, parts in groups if not separates)
