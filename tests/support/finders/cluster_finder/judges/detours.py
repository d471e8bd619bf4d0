"""A detour changes nothing. The scenario is played again without it, and has to go on alike.

the detour                       has to end like
stop and start                   nothing
down and up                      up
deploying each service alone     one deployment
"""

import dataclasses
import itertools
from collections.abc import Iterator, Sequence

from tests.support.finders.cluster_finder.history import History, StepEnd
from tests.support.finders.cluster_finder.judges.expectations import (
    Finding,
    is_all_well,
    is_disturbed,
    is_sound,
)
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.text_format import Action, Step

CHANGED = "scope: a detour changes the result"
KINDS = (CHANGED,)
_NOTHING = Step([Action("wait 0s")])
_DEPLOY = "shoal stack deploy shop"


def findings(history: History) -> Iterator[Finding]:
    steps = history.scenario.steps
    for first in range(1, len(steps)):
        direct = _direct(history, steps[first:], history.ends[first - 1])
        indexes = range(first, len(steps))
        calm = list(itertools.takewhile(lambda index: _is_calm(history, index), indexes))
        if (
            not direct
            or len(calm) < len(direct)
            or not is_all_well(history, history.ends[first - 1])
        ):
            continue
        after = first + len(direct)
        later = steps[after : calm[-1] + 1]
        if steps[first].actions[0].text.startswith(_DEPLOY):  # the history has other deployments
            later = list(itertools.takewhile(_is_no_rollback, later))
        shortcut = dataclasses.replace(history.scenario, steps=[*steps[:first], *direct, *later])
        yield from _differences(history, record(shortcut, to_rest=False), after)
        return  # each further play would cost as much as another seed


def _direct(history: History, steps: Sequence[Step], before: StepEnd) -> list[Step]:
    """If `steps` begin with a detour, return as many steps that have to end like it."""
    plain = itertools.takewhile(lambda step: len(step.actions) == 1, steps)
    lines = [step.actions[0].text for step in plain]
    there, back, *_ = *lines, "", ""
    if there.startswith("shoal stack stop") and back == there.replace("stop", "start"):
        return [_NOTHING, _NOTHING]
    # Without a volume, a removed stack leaves nothing behind.
    has_volume = any(spec.has_volume for spec in history.servers(before.at_s))
    # The removal also makes room for an update that would wait for it.
    is_alike = has_volume and not any(spec.may_lack_room for spec in history.servers(before.at_s))
    if (there, back) == ("shoal stack down shop", "shoal stack up shop") and is_alike:
        return [_NOTHING, steps[1]]
    each = {f"{_DEPLOY} {service.removeprefix('shop_')}" for service in before.needs}
    if each and set(lines[: len(each)]) == each:
        return [*[_NOTHING] * (len(each) - 1), Step([Action(_DEPLOY)])]
    return []


def _is_no_rollback(step: Step) -> bool:
    return not any("rollback" in action.text for action in step.actions)


def _is_calm(history: History, index: int) -> bool:
    """Whether the step has at most one command, which goes well and meets no fault."""
    end = history.ends[index]
    commands = history.commands_within(end.began_s, end.at_s)
    is_plain = len(commands) < 2 and all(one.has_waited for one in commands)
    is_good = all(map(is_sound, history.servers(end.at_s)))
    return is_plain and is_good and not is_disturbed(history, end.began_s, end.at_s)


def _differences(detoured: History, direct: History, after: int) -> Iterator[Finding]:
    for index in range(after - 1, len(direct.ends)):
        found, wanted = detoured.ends[index], direct.ends[index]
        facts = _facts(found) ^ _facts(wanted)
        if index >= after:
            facts |= _effects(detoured, found) ^ _effects(direct, wanted)
        if facts:
            yield Finding(CHANGED, found.at_s, f"only one play has {sorted(facts)}")


def _effects(history: History, end: StepEnd) -> set[tuple[str, str]]:
    started = (run for run in history.runs if end.began_s <= run.started_s <= end.at_s)
    return {
        ("exit codes", str(end.outcome.exit_codes)),
        *((run.service, "starts") for run in started),
    }


def _facts(end: StepEnd) -> set[tuple[str, str]]:
    """Leave out what anonymous volumes have, because `down` renews them."""
    return {
        (task.name if task.name[-2] == "." else task.service, text)
        for task in end.outcome.running
        for text in (task.image, *task.variables, *map(str, task.files.items()))
        if not task.image.startswith(("wiki:", "redis:")) or "/data/" not in text
    }
