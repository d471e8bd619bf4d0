"""Defines a remedy: text for people, with commands that are lists of arguments.

Only `shell_command` and `command` make a command. Every string is text, whatever it looks like, so
a label or an error cannot become a button. Build a remedy with `+`:

    "go back: " + command("service", "rollback", name) + OR + "correct the cause"
"""

import shlex
from collections.abc import Iterable
from itertools import groupby
from typing import NoReturn, TypeAlias

from msgspec.structs import replace

from common.model.base import Model


class RemedyPart(Model, frozen=True):
    """A piece of a remedy. The `text` of a command is its arguments, quoted for a shell."""

    text: str
    command: tuple[str, ...] = ()
    separates: bool = False  # whether it stands between two alternatives
    is_guess: bool = False  # see `guess`


class Remedy(Model, frozen=True):
    """What to do about a problem. `str` returns it as prose."""

    parts: tuple[RemedyPart, ...] = ()

    def __add__(self, other: "Words") -> "Remedy":
        return Remedy(self.parts + to_remedy_parts(other))

    def __radd__(self, other: str) -> "Remedy":
        return Remedy(to_remedy_parts(other) + self.parts)

    def __str__(self) -> str:
        return "".join(part.text for part in self.parts)

    def __format__(self, _: str) -> NoReturn:
        raise TypeError("an f-string would turn the commands of a remedy into text; use + or str")


Words: TypeAlias = str | Remedy
OR = Remedy((RemedyPart("; or ", separates=True),))


def shell_command(*words: object) -> Remedy:
    """Return the command with the arguments `words`."""
    arguments = tuple(map(str, words))
    return Remedy((RemedyPart(shlex.join(arguments), arguments),))


def command(*words: object) -> Remedy:
    """Return a `shoal` command."""
    return shell_command("shoal", *words)


def guess(words: Words) -> Remedy:
    """Mark a way out that misleads if the node lacks memory or disk space. It is then dropped."""
    return Remedy(tuple(replace(part, is_guess=True) for part in to_remedy_parts(words)))


def to_remedy_parts(words: Words) -> tuple[RemedyPart, ...]:
    if isinstance(words, Remedy):
        return words.parts
    return (RemedyPart(words),) if words else ()


def join_remedies(between: Words, pieces: Iterable[Words]) -> Remedy:
    """Return `pieces` with `between` between them, like `str.join`."""
    parts = [
        part for piece in pieces for part in (*to_remedy_parts(between), *to_remedy_parts(piece))
    ]
    return Remedy(tuple(parts[len(to_remedy_parts(between)) :]))


def split_alternatives(words: Words) -> tuple[Remedy, ...]:
    """Return the ways that `OR` separates in `words`."""
    groups = groupby(to_remedy_parts(words), lambda part: part.separates)
    return tuple(Remedy(tuple(parts)) for separates, parts in groups if not separates)


def upgrade_remedy(*, is_trial: bool = False) -> Remedy:
    """Return the one advice for nodes with different releases, for leaders and for the command."""
    upgrade = command("node", "upgrade")
    if is_trial:  # its daemons run the code of the command that has started it
        upgrade = command("dev", "stop") + "; " + command("dev", "start")
    return "use the command of the newest release, and run: " + upgrade
