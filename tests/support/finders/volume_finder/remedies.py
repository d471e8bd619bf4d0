"""Reads the first remedy of a problem as a user would: from its text alone."""

import re
import shlex
from typing import NamedTuple

from common.protocol.problem import Problem

_MACHINE = re.compile(r"(?<![\w-])m\d\b")
# Outside quotes, a command ends with a sentence, a comma or a bracket.
_COMMAND = re.compile(
    r"\bshoal ((?:service|stack|node|volume|swarm) (?:'[^']*'|[^'])*?)(?:[,.] | \(|$)"
)


class Action(NamedTuple):
    """`verb` is shoal, label, start or wait. `machine` is where to type it, or what to start."""

    verb: str
    words: tuple[str, ...] = ()
    machine: str = ""


def first_way(problem: Problem, skipped_node: str = "") -> list[Action]:
    """Return the steps of the first remedy that has any, apart from looking at logs."""
    ways = (_actions(way, problem.text) for way in re.split("; or,? ", problem.remedy))
    skipped = Action("shoal", ("node", "activate", skipped_node))
    return next((way for way in ways if way and skipped not in way), [])


def _actions(way: str, named: str) -> list[Action]:
    actions = []
    for part in way.split("; "):
        part = part.removeprefix("then ")
        if found := _COMMAND.search(part):
            named += f" {part[: found.start()]}"
            words = tuple(shlex.split(found[1]))
            there = _MACHINE.findall(named)[-1:] if words[:2] == ("volume", "rm") else []
            actions.append(Action("shoal", words, *there))
        elif found := re.search(r"write (\S+): (\S+) under deploy: labels:", part):
            actions.append(Action("label", found.groups()))
        elif found := re.match(r"(?:start|let(?= m\d join again)) (m\d)\b", part):
            actions.append(Action("start", machine=found[1]))
        elif part.startswith("wait"):
            actions.append(Action("wait"))
    return actions
