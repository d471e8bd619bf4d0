"""Finds the steps in what `why` or a failed command has printed. Does no I/O."""

import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

Words = tuple[str, ...]

# These end no problem. The admin runs them, and reads on.
SHOWING = (
    "why",
    "top",
    "check",
    "incidents",
    "service logs",
    "service ps",
    "stack logs",
    "system df",
    "volume homes",
    "certificate ls",
)
_FOR_A_PERSON = re.compile(r"\b[Ss]tart m3\b|repair the network|free (disk )?space|larger disk")
_IF_LOST = re.compile(r"[Ii]f it is (lost|permanently gone)|start empty")
_ELSEWHERE = re.compile(r"fix \S+ first")
_IN_ERROR = re.compile(r"(?<=: )shoal (.*?)(?:[;.](?= )|$)", re.MULTILINE)
_AFTER_RESTORE = re.compile(r"restored, but .*\s+Error: (?:unverified: )?(?:route )?([\w-]+?)[_.]")
_LOG_LINE = re.compile(r"^\s+\|.*$", re.MULTILINE)


class Way(NamedTuple):
    """One of the alternatives of a remedy."""

    text: str
    commands: tuple[Words, ...]  # without "shoal"

    @property
    def changes(self) -> tuple[Words, ...]:
        return tuple(words for words in self.commands if not only_shows(words))

    @property
    def is_for_a_person(self) -> bool:
        return bool(_FOR_A_PERSON.search(self.text))

    @property
    def is_for_a_lost_machine(self) -> bool:
        return bool(_IF_LOST.search(self.text))

    @property
    def is_for_an_admin(self) -> bool:
        return "an admin" in self.text

    @property
    def needs_a_correction(self) -> bool:
        return "correct the cause" in self.text


def only_shows(words: Words) -> bool:
    return any(words[: name.count(" ") + 1] == tuple(name.split()) for name in SHOWING)


def ways_of_problems(problems: Sequence[Mapping[str, Any]]) -> Iterator[Way]:
    """Yield the ways in the order in which `why` prints them.

    A summary refers to its entries for more choices, so these follow it.
    """
    shown = (each for entry in problems for each in (entry.get("Summary"), entry) if each)
    for problem in shown:
        ways: list[list[Mapping[str, Any]]] = [[]]
        for part in problem.get("RemedyParts", ()):
            if part.get("Separates") or part["Text"].startswith(". If "):
                ways.append([])
            if not part.get("Separates"):
                ways[-1].append(part)
        for parts in ways:
            if problem["Severity"] != "error" and any(part.get("IsGuess") for part in parts):
                continue  # such as that a page which was slow once hangs
            commands = (tuple(part.get("Command", [""])) for part in parts)
            text = "".join(part["Text"] for part in parts)
            yield Way(text, tuple(words[1:] for words in commands if words[0] == "shoal"))
            if _ELSEWHERE.match(text):
                break  # nobody tries the alternatives while the cause is another finding


def ways_of_error(output: str) -> Iterator[Way]:
    """Yield a way for each command in the last error of `output`."""
    error = _LOG_LINE.sub("", output[max(output.rfind("Error"), 0) :])
    start = 0
    for found in _IN_ERROR.finditer(error):
        start = max(start, error.rfind("\n", 0, found.start()) + 1)
        yield Way(error[start : found.end()], (tuple(shlex.split(found[1])),))
        start = found.end()


def is_only_about(output: str, stacks: Collection[str]) -> bool:
    """Whether a recovery has restored the volumes, and then failed for one of `stacks`."""
    found = _AFTER_RESTORE.search(output)
    return found is not None and found[1] in stacks


def describe(problems: Sequence[Mapping[str, Any]]) -> str:
    lines = []
    for problem in problems:
        lines.append(f"{problem['Severity']} {problem['Name']}: {problem['Text']}")
        lines += [f"  why: {reason}" for reason in problem["Reasons"]]
        lines.append(f"  do:  {problem['Remedy']}")
    return "\n".join(lines) or "no problems"
