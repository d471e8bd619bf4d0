"""Compares the two runs of a sequence, and each step with the one before it."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.finders.sequence_finder.play import Outcome
from tests.support.finders.sequence_finder.project import NEEDS
from tests.support.finders.sequence_finder.steps import DETOURS, split


class Finding(NamedTuple):
    rule: str
    text: str


def findings(direct: Sequence[Outcome], detoured: Sequence[Outcome]) -> Iterator[Finding]:
    """Yield the broken rules, those of the earliest step first."""
    for index in range(1, len(direct)):
        yield from _of_step(direct[index - 1], direct[index])
        yield from _of_step(detoured[index - 1], detoured[index])
        yield from _between_runs(direct[index], detoured[index])


def _of_step(before: Outcome, after: Outcome) -> Iterator[Finding]:
    verb, arguments = split(after.step)
    if after.exit_code and verb != "rollback":  # there may be nothing to go back to
        yield Finding("a command fails", after.output)
    if verb in ("deploy", "alone") and arguments:
        needed = (NEEDS[name] for name in arguments if verb == "deploy")
        if others := after.touched.difference(arguments, *needed):
            yield Finding("a left-out service is replaced", f"{after.step}: {sorted(others)}")
    if verb == "set":
        for (_, fact), text in _differences(before, after):
            if fact not in arguments:
                yield Finding("env set changes something else", text)
    if verb == "stop" and after.lost_own_files:
        yield Finding("stop loses files", f"{after.step}: {sorted(after.lost_own_files)}")


def _between_runs(direct: Outcome, detoured: Outcome) -> Iterator[Finding]:
    if direct.exit_code != detoured.exit_code:
        yield Finding("a detour changes an exit code", direct.output + detoured.output)
    for _, text in _differences(direct, detoured):
        yield Finding("a detour changes the result", text)
    if split(direct.step)[0] not in DETOURS and direct.touched != detoured.touched:
        text = f"{direct.step}: {sorted(detoured.touched)}, not {sorted(direct.touched)}"
        yield Finding("a detour changes what is replaced later", text)


def _differences(wanted: Outcome, found: Outcome) -> Iterator[tuple[tuple[str, str], str]]:
    for key in sorted(wanted.facts.keys() | found.facts.keys()):
        right, seen = wanted.facts.get(key), found.facts.get(key)
        if right != seen:
            yield key, f"{found.step}: {key[1]} of {key[0]} is {seen}, not {right}"
