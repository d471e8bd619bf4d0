"""Makes a scenario smaller: fewer steps, actions, options and lines of its compose file."""

import copy
import dataclasses
import re
from collections.abc import Callable, Iterator
from typing import Any

import yaml

from tests.support.finders.cluster_finder.requests import SWITCHES
from tests.support.finders.shrinking import shrink_case
from tests.support.scenarios.text_format import COMMAND_VERBS, REPAIR_OF, Action, Scenario, Step

_NEEDED = ("--name", "--image", "--availability", "--label-add", "--label-rm")


def shrink(scenario: Scenario, fails: Callable[[Scenario], bool]) -> Scenario:
    """Return a smaller scenario that still fails. Large parts go first, as that saves plays."""
    for smaller in (_without_a_step, _with_a_simpler_step, _without_a_step):
        scenario = shrink_case(scenario, fails, smaller)
    return scenario


def _without_a_step(scenario: Scenario) -> Iterator[Scenario]:
    for index in reversed(range(len(scenario.steps))):
        if not scenario.steps[index].is_file:
            yield _with_steps(scenario, index, [])


def _with_a_simpler_step(scenario: Scenario) -> Iterator[Scenario]:
    for index, step in enumerate(scenario.steps):
        simpler = _smaller_files(step) if step.is_file else _simpler_actions(step)
        yield from (_with_steps(scenario, index, [one]) for one in simpler)


def _with_steps(scenario: Scenario, index: int, steps: list[Step]) -> Scenario:
    return dataclasses.replace(
        scenario, steps=[*scenario.steps[:index], *steps, *scenario.steps[index + 1 :]]
    )


def _simpler_actions(step: Step) -> Iterator[Step]:
    for action in step.actions:
        verb, _, target = action.text.partition(" ")
        repair = f"{REPAIR_OF.get(verb)} {target}"  # goes with its fault
        rest = [one for one in step.actions if one is not action and one.text != repair]
        if rest and verb not in REPAIR_OF.values():
            yield _with_actions(step, rest)
        for text in _simpler_lines(action):
            simpler = dataclasses.replace(action, text=text)
            yield _with_actions(step, [simpler if one is action else one for one in step.actions])


def _with_actions(step: Step, actions: list[Action]) -> Step:
    first_s = actions[0].delay_s
    moved = [dataclasses.replace(action, delay_s=action.delay_s - first_s) for action in actions]
    return dataclasses.replace(step, actions=moved)


def _simpler_lines(action: Action) -> Iterator[str]:
    if action.verb not in COMMAND_VERBS:
        return
    if action.verb in ("as", "for"):
        yield f"shoal {action.arguments()[-1]}"
    for match in re.finditer(r" (--\S+)(?=( \S+))", action.text):
        if match[1] not in _NEEDED:
            end = match.end(1 if match[1] in SWITCHES else 2)
            yield action.text[: match.start()] + action.text[end:]


def _smaller_files(step: Step) -> Iterator[Step]:
    if not step.actions[0].text.endswith(".yaml"):
        return
    tree = yaml.safe_load("\n".join(step.body))
    for path in _paths(tree):
        smaller = mapping = copy.deepcopy(tree)
        for key in path[:-1]:
            mapping = mapping[key]
        del mapping[path[-1]]
        text = yaml.safe_dump(smaller, sort_keys=False, default_flow_style=None)
        yield dataclasses.replace(step, body=text.splitlines())


def _paths(tree: dict[str, Any]) -> Iterator[tuple[str, ...]]:
    """Yield the path of each key that a compose file can do without, outer ones first."""
    for key, value in tree.items():
        if key not in ("services", "image", "condition", "file"):
            yield (key,)
        if isinstance(value, dict):
            yield from ((key, *path) for path in _paths(value))
