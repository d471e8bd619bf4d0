"""Keeps `shoal why` from repeating the error of a task.

Its service, its deployment, an incident and events all quote it. The API keeps each quotation,
because an alert or a script may get only one.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from cli.client.api_types import Problem


class ShownErrors:
    """The errors that were printed for each service, as the leader has listed them."""

    def __init__(self) -> None:
        self._shown: dict[str, list[str]] = {}  # by the name of the service

    def add(self, problem: Problem) -> Problem:
        """Remember the errors of `problem`, and return it without those that were shown before."""
        name = problem["Name"]
        shown = self._shown.get(name, [])
        if problem["Kind"] == "stack":
            shown = [error for errors in self._shown.values() for error in errors]
        reasons = [_without(shown, reason) for reason in problem["Reasons"]]
        self._shown.setdefault(name, []).extend(problem.get("TaskErrors", ()))
        return problem | {"Reasons": reasons}

    def shorten(self, service: str, text: str) -> str:
        """Return `text`, with a reference in place of an error that was shown for `service`."""
        return _without(self._shown.get(service, []), text)


def _without(errors: list[str], text: str) -> str:
    for error in errors:
        # One error may be the beginning of another, as with the exit codes 1 and 137.
        text = re.sub(rf"{re.escape(error)}(?![\w:])", "see above", text)
    return text
