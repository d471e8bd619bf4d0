"""Compares what each command has done under Compose and under Shoal. Does no I/O."""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from tests.support.finders.compare.daily_commands.cases import DATABASE, MIGRATION, Case

PLACES = ("own", "anonymous", "named")


class Start(NamedTuple):
    """What a process has printed."""

    mark: str
    settings: str
    found: dict[str, list[str]]  # for each place, the marks of earlier processes


class Seen(NamedTuple):
    """The result of a command."""

    exit_code: int
    output: str
    starts: dict[str, list[Start]]  # of each running container, and of the last migration


class Verdict(NamedTuple):
    faults: list[str]  # of the first step that differs, because later ones follow from it
    deliberate: set[str]  # docs/reference/compose-commands.md and compose-files.md list these


class _Effect(NamedTuple):
    """What a command has made of a service."""

    containers: int = 0
    settings: str = ""
    starts: int = 0  # since the last command, also those of processes that have ended again
    kept: tuple[str, ...] = ()  # the places that have the file of the process before


def compare(case: Case, theirs: Sequence[Seen], ours: Sequence[Seen]) -> Verdict:
    verdict = Verdict([], set())
    effects = zip(case.steps, _effects(theirs), _effects(ours), strict=True)
    before: dict[str, _Effect] = {}
    for number, (step, wanted, found) in enumerate(effects):
        for player, seen in (("Compose", theirs[number]), ("Shoal", ours[number])):
            if seen.exit_code != 0:
                verdict.faults.append(f"step {number}: {player} has failed: {seen.output}")
        is_release = step.verb == "up" and any(
            name in before and before[name].settings != effect.settings
            for name, effect in wanted.items()
        )
        spared = set()
        if step.verb == "restart" and step.services:
            spared = wanted.keys() - {*step.services, *before, *found}
        for name in sorted((wanted.keys() | found.keys()) - spared):
            pair = wanted.get(name, _Effect()), found.get(name, _Effect())
            if pair[0] == pair[1]:
                continue
            if name in before and (reason := _reason(name, *pair, is_release=is_release)):
                verdict.deliberate.add(reason)
            else:
                verdict.faults.append(f"step {number}, {name}: Compose {pair[0]}, Shoal {pair[1]}")
        if spared:
            verdict.deliberate.add(f"leaves a dependent stopped, so step {number} is the last")
        if verdict.faults or spared:
            break
        before = found
    return verdict


def _reason(service: str, wanted: _Effect, found: _Effect, *, is_release: bool) -> str:
    """Return why a service that ran before the command may differ like this, or ""."""
    if service == MIGRATION:
        if not is_release and found == wanted._replace(starts=0, kept=()):
            return "repeats no migration without a change"
        if wanted.starts and found == wanted._replace(kept=("named",)):
            return "runs each migration in a new container"
        return ""
    is_restart = wanted.kept == PLACES
    if is_restart and service != DATABASE and found == wanted._replace(kept=("anonymous", "named")):
        return "restarts a stateless service in a new container"
    return ""


def _effects(results: Sequence[Seen]) -> Iterator[dict[str, _Effect]]:
    last: dict[str, Start] = {}
    for seen in results:
        effects = {}
        for service, (start, *others) in seen.starts.items():
            starts, kept = len(start.found["named"]) + 1, tuple[str, ...]()
            if earlier := last.get(service):
                starts -= len(earlier.found["named"]) + 1
                kept = tuple(place for place in PLACES if earlier.mark in start.found[place])
            effects[service] = _Effect(1 + len(others), start.settings, starts, kept)
            last[service] = start
        yield effects
