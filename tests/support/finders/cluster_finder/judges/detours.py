"""A detour changes nothing: `stop` and `start` end like nothing, `down` and `up` like `up`.

The scenario is played again without its first detour. Later steps have to end alike, too.
"""

import dataclasses
import itertools
from collections.abc import Iterator

from tests.support.finders.cluster_finder.history import History, StepEnd
from tests.support.finders.cluster_finder.judges.expectations import Finding, is_sound
from tests.support.finders.cluster_finder.recorder import record
from tests.support.scenarios.text_format import Action, Step

CHANGED = "scope: a detour changes the result"
KINDS = (CHANGED,)
_NOTHING = Step([Action("wait 0s")])


def findings(history: History) -> Iterator[Finding]:
    steps = history.scenario.steps
    for index, (first, second) in enumerate(itertools.pairwise(steps)):
        if (direct := _direct(history, first, second)) and _is_calm(history, index + 1):
            shortcut = [*steps[:index], *direct, *steps[index + 2 :]]
            calm = itertools.takewhile(lambda at: _is_calm(history, at), range(len(steps)))
            scenario = dataclasses.replace(history.scenario, steps=shortcut[: max(calm) + 1])
            other = record(scenario, to_rest=False)
            yield from _differences(history.ends[index + 1 :], other.ends[index + 1 :])
            return


def _direct(history: History, first: Step, second: Step) -> list[Step] | None:
    """Return two steps that have to end like these, if these are a detour."""
    if len(first.actions) > 1 or len(second.actions) > 1:
        return None
    there, back = first.actions[0].text, second.actions[0].text
    if there.startswith("shoal stack stop shop") and back == there.replace("stop", "start"):
        return [_NOTHING, _NOTHING]
    # Without a volume, a removed stack leaves nothing behind.
    has_volume = any(spec.has_volume for spec in history.specs)
    if (there, back) == ("shoal stack down shop", "shoal stack up shop") and has_volume:
        return [_NOTHING, second]
    return None


def _is_calm(history: History, index: int) -> bool:
    """Whether all has gone well up to this step, one command at a time, on unchanged nodes."""
    at_s = history.ends[index].at_s
    commands = history.commands_within(0, at_s)
    is_serial = all(one.ended_s <= later.began_s for one, later in itertools.pairwise(commands))
    is_plain = all(one.has_waited and one.request.command.startswith("stack") for one in commands)
    is_well = all(is_sound(spec) for spec in history.specs if spec.since_s <= at_s)
    return is_serial and is_plain and is_well and not history.faults_within(0, at_s)


def _differences(detoured: list[StepEnd], direct: list[StepEnd]) -> Iterator[Finding]:
    for found, wanted in zip(detoured, direct, strict=False):
        if facts := _facts(found) ^ _facts(wanted):
            yield Finding(CHANGED, found.at_s, f"only one play has {sorted(facts)}")


def _facts(end: StepEnd) -> set[tuple[str, str]]:
    """Leave out what anonymous volumes have, because `down` renews them."""
    return {
        (task.name if task.name[-2] == "." else task.service, text)
        for task in end.outcome.running
        for text in (task.image, *task.variables, *map(str, task.files.items()))
        if not task.image.startswith(("wiki:", "redis:")) or "/data/" not in text
    }
