"""Reads and writes the text of a scenario."""

import dataclasses
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from tests.support.scenarios.images import IMAGES

INDENT = "    "
REPAIR_OF = {
    **dict.fromkeys(("power-off", "shut-down", "kill-daemon", "stop-daemon"), "start"),
    "freeze": "thaw",
    "cut-off": "reconnect",
}
FAULTS = tuple(REPAIR_OF)
REPAIRS = ("start", "thaw", "reconnect")
COMMAND_VERBS = ("shoal", "on", "as", "for")  # their last argument is a command line
INSTANT_VERBS = ("file", "edit", "set", "put", "push", "write", "watch")  # no daemon notices these

_MACHINE = r"[mw][1-9]"
_PROJECT_FILE = r"(?!/|\S*\.\.)[\w./-]+"
# The usage of each verb, and the pattern of its arguments.
_GRAMMAR = {
    "shoal": ("ARGUMENTS", r"(.+)"),
    "on": ("MACHINE: shoal ARGUMENTS", rf"({_MACHINE}): shoal (.+)"),
    "as": ("ci: shoal ARGUMENTS", r"ci: shoal (.+)"),
    "for": ("SECONDSs: shoal ARGUMENTS", r"(\d+)s: shoal (.+)"),
    "join": ("MACHINE", rf"({_MACHINE})"),
    "file": ("NAME", rf"({_PROJECT_FILE})"),
    "edit": ("NAME: OLD -> NEW", rf"({_PROJECT_FILE}): (.+) -> (.+)"),
    "set": ("NAME: KEY.KEY = VALUE", rf"({_PROJECT_FILE}): (\S+) = (.+)"),
    "put": ("NAME: TEXT", rf"({_PROJECT_FILE}): (.+)"),
    "push": ("IMAGE as TAG", r"(\S+) as ([a-z]+:[\w.]+)"),
    "write": ("TASK /PATH: TEXT", r"(\S+) (?!\S*\.\.)(/\S+): (.+)"),
    "watch": ("SERVICE /PATH", r"(\S+) (?!\S*\.\.)(/\S+)"),
    "crash": ("TASK", r"(\S+)"),
    "wait": ("SECONDSs", r"(\d+)s"),
    **dict.fromkeys(FAULTS + REPAIRS, ("MACHINE", rf"({_MACHINE})")),
}


class ScenarioError(Exception):
    """The scenario itself is wrong. The message begins with its file and line."""


@dataclasses.dataclass(frozen=True)
class Action:
    text: str
    delay_s: int = 0  # from the beginning of its step
    place: str = dataclasses.field(default="", compare=False)  # FILE:LINE

    @property
    def verb(self) -> str:
        return self.text.partition(" ")[0]

    def arguments(self) -> tuple[str, ...]:
        """Raises ScenarioError."""
        if self.verb not in _GRAMMAR:
            raise self.error(f"unknown action {self.verb!r}; there are: {', '.join(_GRAMMAR)}")
        usage, pattern = _GRAMMAR[self.verb]
        match = re.fullmatch(f"{self.verb} {pattern}", self.text)
        if match is None:
            raise self.error(f"expected `{self.verb} {usage}`")
        if self.verb == "push" and match[1] not in IMAGES:
            raise self.error(f"unknown image {match[1]!r}; there are: {', '.join(IMAGES)}")
        if self.verb in COMMAND_VERBS:
            try:
                shlex.split(self.text)
            except ValueError as error:
                raise self.error(str(error).lower()) from error
        return match.groups()

    def error(self, message: str) -> ScenarioError:
        return ScenarioError(f"{self.place}: {message}")


@dataclasses.dataclass
class Step:
    actions: list[Action]
    body: list[str] = dataclasses.field(default_factory=list)  # its result, or a file's content
    comments: list[str] = dataclasses.field(default_factory=list)  # above it, with empty lines

    @property
    def is_file(self) -> bool:
        return self.actions[0].verb == "file"


@dataclasses.dataclass
class Scenario:
    managers: int
    workers: int
    steps: list[Step]
    header: list[str] = dataclasses.field(default_factory=list)
    footer: list[str] = dataclasses.field(default_factory=list)

    @property
    def machines(self) -> list[str]:
        managers = [f"m{number + 1}" for number in range(self.managers)]
        return managers + [f"w{number + 1}" for number in range(self.workers)]


def read(path: Path) -> Scenario:
    """Raises ScenarioError."""
    data = path.read_bytes()
    try:
        return parse(data.decode(), str(path))
    except UnicodeDecodeError as error:
        number = data.count(b"\n", 0, error.start) + 1
        raise ScenarioError(f"{path}:{number}: this is not UTF-8") from error


def parse(text: str, file_name: str = "scenario") -> Scenario:
    """Raises ScenarioError."""
    scenario = None
    comments: list[str] = []
    lines = text.removeprefix("\N{BYTE ORDER MARK}").rstrip().split("\n")
    for number, line in enumerate(map(str.rstrip, lines), start=1):
        place = f"{file_name}:{number}"
        if not line or line.startswith("#"):
            comments.append(line)
            continue
        if scenario is None:
            scenario = _parse_machines(line, comments, place)
        elif line[0].isspace():
            _add_to_body(scenario.steps, line, comments, place)
        elif line.startswith("+"):
            _add_delayed_action(scenario.steps, line, comments, place)
        else:
            scenario.steps.append(Step([_parse_action(line, 0, place)], comments=comments))
        comments = []
    if scenario is None:
        raise ScenarioError(f"{file_name}:{len(lines)}: expected a line like `machines m1 w1 w2`")
    scenario.footer = comments
    return scenario


def _parse_machines(line: str, header: list[str], place: str) -> Scenario:
    scenario = Scenario(line.count(" m"), line.count(" w"), [], header)
    if not scenario.managers or line.split() != ["machines", *scenario.machines]:
        raise ScenarioError(f"{place}: expected a line like `machines m1 w1 w2`")
    return scenario


def _parse_action(text: str, delay_s: int, place: str) -> Action:
    action = Action(text, delay_s, place)
    action.arguments()
    return action


def _add_to_body(steps: list[Step], line: str, comments: list[str], place: str) -> None:
    if not steps or any(comments):
        raise ScenarioError(f"{place}: an indented line has to follow its step")
    if not line.startswith(INDENT):
        raise ScenarioError(f"{place}: indent by four spaces")
    word = line.split()[0]
    if not steps[-1].is_file and (word in _GRAMMAR or word.startswith(("+", "#"))):
        # It would count as a result, so --rewrite would delete it.
        raise ScenarioError(f"{place}: do not indent an action or a comment")
    steps[-1].body += [*comments, line.removeprefix(INDENT)]


def _add_delayed_action(steps: list[Step], line: str, comments: list[str], place: str) -> None:
    match = re.fullmatch(r"\+(\d{1,6})s +(.+)", line)
    if match is None:
        raise ScenarioError(f"{place}: expected `+SECONDSs ACTION`")
    if not steps or comments or steps[-1].body:
        raise ScenarioError(f"{place}: a delayed action has to follow another action")
    action = _parse_action(match[2], int(match[1]), place)
    if steps[-1].is_file or action.verb == "file":
        raise action.error("a file is a step of its own")
    steps[-1].actions.append(action)


def to_text(scenario: Scenario) -> str:
    return "".join(f"{line.rstrip()}\n" for line in _lines(scenario))


def _lines(scenario: Scenario) -> Iterator[str]:
    yield from scenario.header
    yield " ".join(["machines", *scenario.machines])
    for step in scenario.steps:
        yield from step.comments
        yield step.actions[0].text
        yield from (f"+{action.delay_s}s {action.text}" for action in step.actions[1:])
        yield from (INDENT + line for line in step.body)
    yield from scenario.footer
