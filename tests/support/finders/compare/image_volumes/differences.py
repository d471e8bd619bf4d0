"""Judges a life cycle by those of three oracles. Does no I/O.

Shoal keeps each written file that Compose or 0.7.0 keeps. All other files are those of 0.6.0, which
gives each task a new volume. Where nothing was written, it fails no request unless 0.6.0 does.
Beside an edited file that the image changes, too, the files of its own image may stay.
A case with a shop has its own judge.
"""

from collections.abc import Iterator, Mapping

from tests.support.finders.compare.image_volumes import cases
from tests.support.finders.compare.image_volumes.cases import DUMP, MOUNTS, Case, Step
from tests.support.finders.compare.image_volumes.seen import (
    COMPOSE,
    KEEPING,
    ORACLES,
    RENEWING,
    Seen,
)
from tests.support.finders.compare.image_volumes.shop.judge import ShopJudge


def compare(case: Case, answers: Mapping[str, list[Seen]], ours: list[Seen]) -> list[str]:
    """Return the faults of the first step that has any, and the output of its commands."""
    judge = ShopJudge(case.shop, case.steps) if case.shop else _Judge(case)
    for number, seen in enumerate(ours):
        theirs = {oracle: answers[oracle][number] for oracle in ORACLES}
        everyone = {"Shoal": seen, **theirs}
        errors = [f"{name} fails: {one.error}" for name, one in everyone.items() if one.error]
        if faults := errors or list(judge.faults(number, theirs, seen)):
            return [*(f"step {number}: {fault}" for fault in faults), seen.output.strip()]
    return []


class _Judge:
    """Remembers what the tasks have written, from step to step."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self._written: dict[str, str | None] = {}  # None stands for a deleted file
        if case.content == "filled at start":
            self._written[cases.COPIED_FILE] = "build 1"
        self._excused: set[str] = set()
        self._beside_edit: set[str] = set()
        self._dump_format = 0
        self._node = ""

    def faults(self, number: int, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        step = self._case.steps[number]
        if write := step.write:
            self._written[write.path] = None if write.command == "delete" else f"write {number}"
            self._excused.discard(write.path)
            if write.path == "/data/changing.yml":
                self._beside_edit.add(f"build {self._case.steps[number - 1].version.build}")
            self._dump_format = cases.DUMP_FORMATS[self._case.steps[number - 1].version.build]
        # Compose has no second node, so only 0.7.0 can say that a task has to wait for its files.
        if step.action == "drain" and ours.node != self._node and not theirs[KEEPING].waited:
            self._excused |= self._written.keys()
        self._node = ours.node
        if DUMP in self._written:
            yield from self._wrong_dumps(step, ours)
        yield from self._lost_writes(theirs, ours)
        yield from self._wrong_files(theirs, ours)
        yield from self._outages(theirs, ours)

    def _wrong_dumps(self, step: Step, ours: Seen) -> Iterator[str]:
        """No oracle sets a dump aside. With them, the stand-in ignores one that is too new."""
        last = self._written[DUMP]
        if ours.files.get(DUMP, last) != last:
            yield f"Redis is back at an older dump: {ours.files[DUMP]!r}"
        if self._dump_format > cases.DUMP_FORMATS[step.version.build]:
            if DUMP in ours.files:
                yield "Redis has a dump that it cannot read"
            elif DUMP not in self._excused and last not in ours.files.values():
                yield "a write is lost: the dump of a newer Redis is not set aside"
            self._excused.add(DUMP)

    def _lost_writes(self, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        for path, text in self._written.items():
            keepers = [one for one in (COMPOSE, KEEPING) if theirs[one].files.get(path) == text]
            if keepers and path not in self._excused and ours.files.get(path) != text:
                yield f"a write is lost: {_contrast(path, ours, keepers[0], theirs)}"

    def _wrong_files(self, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        paths = {path for seen in (ours, *theirs.values()) for path in seen.files}
        for path in sorted(paths - self._written.keys()):
            if path.startswith("/data/set-aside-"):
                continue
            if path not in theirs[RENEWING].files and self._is_beside_edit(path, ours):
                continue
            # A stateful service also keeps the files of its first image.
            oracle = KEEPING if self._case.kind == "database" and path not in MOUNTS else RENEWING
            if ours.files.get(path) != theirs[oracle].files.get(path):
                what = "a mount point" if path in MOUNTS else "an image's file"
                yield f"{what} differs: {_contrast(path, ours, oracle, theirs)}"

    def _is_beside_edit(self, path: str, ours: Seen) -> bool:
        """Say whether `path` is a file from the image of an edited file, or has such a file."""
        within = (text for file, text in ours.files.items() if f"{file}/".startswith(f"{path}/"))
        return not self._beside_edit.isdisjoint(within)

    def _outages(self, theirs: Mapping[str, Seen], ours: Seen) -> Iterator[str]:
        oracle = KEEPING if self._written else RENEWING
        if ours.waited and not theirs[oracle].waited:
            yield f"the task waits for the drained node: it does not with {oracle}"
        # How many requests meet an outage depends on the computer's load.
        if ours.failed_requests and not (self._written or theirs[RENEWING].failed_requests):
            yield f"requests fail: {ours.failed_requests} of {ours.requests}, none with {RENEWING}"


def _contrast(path: str, ours: Seen, oracle: str, theirs: Mapping[str, Seen]) -> str:
    def state(seen: Seen) -> str:
        return repr(seen.files[path]) if path in seen.files else "missing"

    return f"{path} is {state(ours)}, but {state(theirs[oracle])} with {oracle}"
