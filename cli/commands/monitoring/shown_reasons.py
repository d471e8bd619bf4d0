"""Keeps `shoal why` from repeating a reason.

A task's error is quoted by its service, its deployment, an incident and events, each time after a
colon. The API keeps all of them, because an alert or a script may get only one.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cli.client.api_types import Problem

_WORDS_MIN = 3  # shorter endings, such as a node's name, can be equal by chance
_COUNT = re.compile(r" \(\d+ \w+\)$")  # such as " (2 tasks)"


class ShownReasons:
    """The reasons that were printed for each service."""

    def __init__(self) -> None:
        self._shown: set[tuple[str, str]] = set()  # a service's name, and the ending of a reason

    def add(self, problem: Problem) -> Problem:
        """Remember the reasons of `problem`, and return it without those that were shown before."""
        name, reasons = problem["Name"], problem["Reasons"]
        if problem["Kind"] == "stack":  # its reasons begin with the name of a service
            return problem | {"Reasons": [self.shorten(r.partition(": ")[0], r) for r in reasons]}
        if problem["Kind"] != "service":
            return problem
        shortened = [self.shorten(name, reason) for reason in reasons]
        self._shown.update((name, ending) for reason in reasons for ending in _endings(reason))
        return problem | {"Reasons": shortened}

    def shorten(self, service: str, text: str) -> str:
        """Return `text`, with a reference in place of a reason that was shown for `service`."""
        for ending in _endings(text):
            if (service, ending) in self._shown:
                return text.replace(ending, "see above")
        return text


def _endings(text: str) -> list[str]:
    """Return `text` and each suffix after a colon, longest first, without a final "(2 tasks)"."""
    parts = _COUNT.sub("", text).split(": ")
    endings = (": ".join(parts[start:]) for start in range(len(parts)))
    return [ending for ending in endings if len(ending.split()) >= _WORDS_MIN]
