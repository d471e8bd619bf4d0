"""Reads the steps of docs/guides/tutorial.md: commands with their output, files, and edits."""

import re
import textwrap
from typing import NamedTuple

from tests.support.manual import GUIDES

PAGE = GUIDES["tutorial"].read_text()


class Command(NamedTuple):
    line: str
    output: list[str]


class Write(NamedTuple):
    """Writes a file. If it has the first line of `text` already, the lines above that stay."""

    name: str
    text: str

    def apply(self, old: str) -> str:
        return old.partition(self.text.splitlines()[0])[0] + self.text


class Replace(NamedTuple):
    name: str
    words: str
    replacement: str

    def apply(self, old: str) -> str:
        assert old.count(self.words) == 1
        return old.replace(self.words, self.replacement)


Step = Command | Write | Replace

_BLOCK = re.compile(r"^(    .+\n(?:\n*    .+\n)*)", re.MULTILINE)
_FILE = re.compile(r"`(\w+\.(?:py|yaml)|Dockerfile)`")
_INSERT = re.compile(r"in `([\w.]+)`, put `([^`]+)` before `([^`]+)`")
_REPLACE = re.compile(r"in `([\w.]+)`, replace `([^`]+)` with `([^`]+)`")
_IN_SENTENCE = re.compile(r"with `(shoal [^`]+)`")

# A terminal shows these lines while it waits. Which of them it gets depends on timing.
_PROGRESS = re.compile(r"\w+: \d+ of \d+ |The release is live")
# Dates, ages, durations, sizes, and a task's slot with its id
_VARYING = re.compile(
    r"\d{4}-\d\d-\d\d[ T][\d:]+Z?|(\d+|less than a|about a) (second|minute)s? ago"
    r"|\b[\d.]+ (s|[kMG]?B)\b|\b\d+\.[a-z0-9]{25}\b",
    re.IGNORECASE,
)


def steps(page: str) -> list[Step]:
    """Return what the reader does. A block without a prompt goes into the file named last."""
    result: list[Step] = []
    parts = _BLOCK.split(page)
    for prose, indented in zip(parts[::2], [*parts[1::2], ""], strict=True):
        result += [Replace(*words) for words in _REPLACE.findall(prose)]
        result += [Replace(name, at, f"{new} {at}") for name, new, at in _INSERT.findall(prose)]
        result += [Command(line, []) for line in _IN_SENTENCE.findall(prose)]
        block = textwrap.dedent(indented)
        if block.startswith("$ "):
            for typed in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                line, *output = typed.splitlines()
                result.append(Command(line, output))
        elif block:
            result.append(Write(_FILE.findall(prose)[-1], block))
    return result


def missing_lines(shown: list[str], said: str) -> list[str]:
    """Return the lines of the page that the real output does not have."""
    said = _steady(said)
    return [
        line
        for line in shown
        if not _PROGRESS.match(line)
        and not re.search(".*".join(map(re.escape, _steady(line).split("…"))), said)
    ]


def _steady(text: str) -> str:
    return re.sub(" +", " ", _VARYING.sub("*", text)).strip()
