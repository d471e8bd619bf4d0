"""Tells the holder of a role which advised commands take an admin, and would be refused."""

from msgspec.structs import replace

from common.model.access_control import AccessRole, Caller
from common.model.remedy import Remedy, RemedyPart
from common.protocol.problem import Problem

_ASK = RemedyPart("ask an admin to run: ")
# The advised commands that each role may run, by their first words. `check` and `system df` are
# advised for a shell on the machine, where no role applies.
_VIEW = {
    "why",
    "top",
    "check",
    "system df",
    "service logs",
    "service ps",
    "volume homes",
    "certificate ls",
}
_DEPLOY = {
    "stack",
    "service",
    "secret",
    "network create",
    "route maintenance",
    "backup run",
    "backup check",
}


def for_caller(problem: Problem, caller: Caller) -> Problem:
    """Return `problem` for `caller`, who is no admin."""
    parts: list[RemedyPart] = []
    has_asked = False
    for part in problem.remedy_parts:
        has_asked = has_asked and not part.separates
        if not has_asked and _is_refused(part.command, caller.role):
            has_asked = True
            parts.append(replace(_ASK, is_guess=part.is_guess))
        parts.append(part)
    summary = for_caller(problem.summary, caller) if problem.summary else None
    return replace(problem, remedy=Remedy(tuple(parts)), remedy_parts=(), summary=summary)


def _is_refused(command: tuple[str, ...], role: AccessRole) -> bool:
    if command[:1] != ("shoal",):
        return False
    allowed = _VIEW | _DEPLOY if role is AccessRole.DEPLOY else _VIEW
    return allowed.isdisjoint((command[1], " ".join(command[1:3])))
