"""Adds to the problems of crashing services what only their logs show, which the leader lacks."""

from __future__ import annotations

import contextlib
import datetime as dt
from typing import TYPE_CHECKING

from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse
from cli.output.read_only_advice import read_only_copies, read_only_remedy
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Problem, RemedyPart

_SERVICES_MAX = 5  # each costs a request to its node
_LINES = 20
_LOGS = ["shoal", "service", "logs"]


def with_advice_from_logs(client: Client, problems: list[Problem]) -> list[Problem]:
    """Return `problems`, with the flag for a path first if a task has crashed at its copy."""
    crashing = dict.fromkeys(problem["ID"] for problem in problems if _refers_to_logs(problem))
    remedies = {id: _find_remedy(client, id) for id in list(crashing)[:_SERVICES_MAX]}
    return [
        _with_remedy(problem, remedies.get(problem["ID"], ""))
        if _refers_to_logs(problem)
        else problem
        for problem in problems
    ]


def _refers_to_logs(problem: Problem) -> bool:
    if problem.get("ReasonCode") == Reason.NO_ANSWER:
        return False
    commands = (part.get("Command", []) for part in problem.get("RemedyParts", ()))
    return any(command[: len(_LOGS)] == _LOGS for command in commands)


def _find_remedy(client: Client, service_id: str) -> str:
    from cli.output.service_logs import tail_task_log

    with contextlib.suppress(CliError, OSError, MalformedResponse):  # must not hide the problems
        tasks = client.get("/tasks", filters={"service": [service_id]})
        failed = [task for task in tasks if task["Status"]["State"] == "failed"]
        if not failed:
            return ""
        last = max(failed, key=lambda task: dt.datetime.fromisoformat(task["CreatedAt"]))
        if read_only_copies(last):
            return read_only_remedy(last, tail_task_log(client, last, _LINES))
    return ""


def _with_remedy(problem: Problem, remedy: str) -> Problem:
    if not remedy:
        return problem
    first: list[RemedyPart] = [{"Text": remedy}, {"Text": "; or ", "Separates": True}]
    return problem | {
        "Remedy": f"{remedy}; or {problem['Remedy']}",
        "RemedyParts": [*first, *problem["RemedyParts"]],
    }
