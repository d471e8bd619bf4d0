"""Looks for a test that notices each mutant, within a time limit.

Each round runs some more test files without a mutant, the nearest first. Then each mutant that is
left runs those of their tests that have reached it and passed. So the distant files run only if
the near ones miss something, and no file is traced.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial

from tests.support.mutants.changes import Mutant
from tests.support.mutants.runs import Case, Runner

_FIRST_ROUND_FILES = 8
_GROWTH = 4
_FILES_PER_PROCESS = 16
# Of the time that is left: for the run without mutants, and then for the runs with them
_PROBE_SHARE = 0.6
_MUTANT_SHARE, _LAST_MUTANT_SHARE = 0.25, 0.8


class CannotSearch(Exception):
    """The arguments name nothing to work with, or no test passes."""


@dataclass
class Trial:
    """What is known about one mutant."""

    number: int
    mutant: Mutant
    places: Mapping[str, int]  # of the test files, by nearness
    covering: int = 0
    survived: int = 0
    caught_by: str = ""


class Search:
    def __init__(
        self, runner: Runner, trials: Sequence[Trial], jobs: int, say: Callable[[str], None]
    ) -> None:
        self._runner = runner
        self._trials = trials
        self._jobs = jobs
        self._say = say
        self.failing_anyway: set[str] = set()
        self.unfinished_files = set(trials[0].places)

    def run(self, seconds: float) -> None:
        """Fill in the trials. Raises CannotSearch."""
        deadline = time.monotonic() + seconds
        with ThreadPoolExecutor(self._jobs) as pool:
            try:
                self._run_rounds(pool, deadline)
            finally:
                self._runner.cancel()  # after Ctrl-C, the pool would wait for its runs

    def _run_rounds(self, pool: ThreadPoolExecutor, deadline: float) -> None:
        files, size = sorted(self.unfinished_files), _FIRST_ROUND_FILES
        while files and (left := self._uncaught()) and time.monotonic() < deadline:
            files.sort(key=lambda file: min(trial.places[file] for trial in left))
            batch, files = files[:size], files[size:]
            size *= _GROWTH
            self._say(f"Mutants left: {len(left)}. Test files in this round: {len(batch)}.")
            now = time.monotonic()
            probe_deadline = now + _PROBE_SHARE * (deadline - now)
            passed = self._probe(pool, batch, probe_deadline)
            if time.monotonic() >= probe_deadline:
                files = []  # the rest of the time is better spent on what has been found
            reached = [one for one in left if any(one.number in case.reached for case in passed)]
            share = _MUTANT_SHARE if files else _LAST_MUTANT_SHARE
            turns = max(1, len(reached) / self._jobs)
            budget_s = share * (deadline - time.monotonic()) / turns
            attempt = partial(self._try, passed=passed, budget_s=budget_s, deadline=deadline)
            list(pool.map(attempt, reached))

    def _uncaught(self) -> list[Trial]:
        return [trial for trial in self._trials if not trial.caught_by]

    def _probe(self, pool: ThreadPoolExecutor, files: list[str], deadline: float) -> list[Case]:
        """Return the tests of `files` that pass without a mutant."""
        probe = partial(self._runner.probe, deadline=deadline)
        size = min(_FILES_PER_PROCESS, max(1, len(files) // self._jobs))
        parts = [files[start : start + size] for start in range(0, len(files), size)]
        runs = list(pool.map(probe, parts))
        cases = [case for run in runs for case in run.cases]
        if not cases and runs[0].exit_code is not None:
            raise CannotSearch(f"pytest has run no test:\n{runs[0].output}")
        for part, run in zip(parts, runs, strict=True):
            if run.exit_code in (0, 1):
                self.unfinished_files -= set(part)
            else:
                self.unfinished_files -= {c.file for c in run.cases if c.file != run.cases[-1].file}
        self.failing_anyway |= {case.name for case in cases if case.outcome == "failed"}
        return [case for case in cases if case.has_passed]

    def _try(self, trial: Trial, passed: list[Case], budget_s: float, deadline: float) -> None:
        covering = [case for case in passed if trial.number in case.reached]
        covering.sort(key=lambda case: trial.places[case.file])
        trial.covering += len(covering)
        cases = _within(covering, budget_s)
        while cases:
            run = self._runner.repeat(cases, trial.number, deadline)
            done = {c.name for c in run.cases if c.has_ended and c.outcome != "failed"}
            trial.survived += len(done)
            rest = [case for case in cases if case.name not in done]
            if run.exit_code in (0, None) or not rest:
                return
            suspect, *cases = rest
            # It may need an earlier test of its file, which has not run this time.
            control = self._runner.repeat([suspect], None, deadline)
            if control.exit_code == 0:
                trial.caught_by = suspect.name
                return
            if control.exit_code is not None:
                self.failing_anyway.add(suspect.name)
                trial.covering -= 1


def _within(cases: list[Case], budget_s: float) -> list[Case]:
    """Return as many of `cases` as fit, but at least one."""
    chosen = []
    for case in cases:
        if case.seconds <= budget_s or not chosen:
            chosen.append(case)
            budget_s -= case.seconds
    return chosen
