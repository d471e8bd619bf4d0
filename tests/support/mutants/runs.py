"""Runs tests on a copy of the project that has the mutants built in."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.mutants import switch
from tests.support.mutants.changes import SWITCH_MODULE, Mutant, with_switches
from tests.support.working_tree import list_files

# A test hangs if it takes this many times as long as without the mutant, and SLACK_S more. The
# slack is for what the first test of a process has to set up.
SLOWDOWN_MAX = 5
SLACK_S = 20.0
_COLLECTION_SLACKS = 4
_POLL_S = 0.05


@dataclass
class Case:
    """What one test did in one run."""

    name: str
    outcome: str = "passed"
    has_ended: bool = False
    seconds: float = 0.0
    reached: set[int] = field(default_factory=set)

    @property
    def file(self) -> str:
        return self.name.partition("::")[0]

    @property
    def has_passed(self) -> bool:
        return self.has_ended and self.outcome == "passed"


@dataclass(frozen=True)
class Run:
    cases: list[Case]
    exit_code: int | None  # None if the time was up
    output: str


def copy_with_mutants(root: Path, copy: Path, mutants: Sequence[Mutant]) -> None:
    """Copy the working tree. The number of each mutant is its index."""
    for name in list_files(root):
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(root / name, copy / name, follow_symlinks=False)
    for path in {mutant.path for mutant in mutants}:
        own = {number: mutant for number, mutant in enumerate(mutants) if mutant.path == path}
        source = (copy / path).read_text()
        (copy / path).unlink()  # never write through a link
        (copy / path).write_text(with_switches(source, own))
    shutil.copy(switch.__file__, copy / f"{SWITCH_MODULE}.py")


class Runner:
    """Starts pytest in `copy`. Several threads may use it at once."""

    def __init__(self, copy: Path) -> None:
        self._copy = copy
        self._is_cancelled = threading.Event()

    def cancel(self) -> None:
        self._is_cancelled.set()

    def probe(self, files: Iterable[str], deadline: float) -> Run:
        """Run `files` without a mutant, to learn which mutants each test reaches."""
        return self._run(["--continue-on-collection-errors", *files], {}, None, deadline)

    def repeat(self, cases: Sequence[Case], mutant: int | None, deadline: float) -> Run:
        """Run `cases` in their order, until one fails or hangs."""
        limits_s = {case.name: SLACK_S + SLOWDOWN_MAX * case.seconds for case in cases}
        timeout_s = 2 * SLACK_S + max(limits_s.values())  # for a test that waits, and uses no CPU
        files = dict.fromkeys(case.file for case in cases)
        arguments = ["--exitfirst", f"--timeout={timeout_s}", *files]
        return self._run(arguments, {"": _COLLECTION_SLACKS * SLACK_S} | limits_s, mutant, deadline)

    def _run(
        self, arguments: list[str], limits_s: dict[str, float], mutant: int | None, deadline: float
    ) -> Run:
        if self._is_over(deadline):
            return Run([], None, "")
        with tempfile.TemporaryDirectory(dir=self._copy.parent, ignore_cleanup_errors=True) as name:
            log, plan, output = (Path(name, file) for file in ("log", "plan", "output"))
            log.touch()
            plan.write_text(json.dumps(limits_s))
            environment = self._environment() | {"MUTANT_LOG": str(log), "MUTANT_PLAN": str(plan)}
            if mutant is not None:
                environment["MUTANT_ON"] = str(mutant)
            command = [sys.executable, "-m", "pytest", "-q", "--tb=line", "-p", SWITCH_MODULE]
            command += ["-p", "no:cacheprovider", f"--basetemp={name}/t", *arguments]
            exit_code = self._execute(command, environment, output, deadline)
            return Run(_read_cases(log.read_text()), exit_code, output.read_text(errors="replace"))

    def _environment(self) -> dict[str, str]:
        # Simulations read the first two, which `make mutants SEED=7` would pass on.
        unwanted = ("SEED", "SEEDS", "PYTHONDONTWRITEBYTECODE", "SHOAL_TEST_TIMES")
        kept = {
            name: value
            for name, value in os.environ.items()
            if name not in unwanted and not name.startswith(("MUTANT_", "PYTEST_XDIST_"))
        }
        return kept | {"PYTHONPATH": str(self._copy), "PYTHONHASHSEED": "0"}

    def _execute(
        self, command: list[str], environment: dict[str, str], output: Path, deadline: float
    ) -> int | None:
        with output.open("wb") as file:
            process = subprocess.Popen(
                command,
                cwd=self._copy,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        try:
            while process.poll() is None and not self._is_over(deadline):
                time.sleep(_POLL_S)
            return process.returncode
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # also what its tests have left
            process.wait()

    def _is_over(self, deadline: float) -> bool:
        return self._is_cancelled.is_set() or time.monotonic() >= deadline


def _read_cases(log: str) -> list[Case]:
    cases: dict[str, Case] = {}
    reached_by_imports: set[int] = set()
    for line in log.split("\n")[:-1]:  # a killed process may leave half a line
        match json.loads(line):
            case ["began", key, name]:
                cases[key] = Case(name, reached=set(reached_by_imports))
            case ["reached", key, number]:
                (cases[key].reached if key in cases else reached_by_imports).add(number)
            case [outcome, key, [phase, seconds]]:
                case = cases[key]
                case.seconds += seconds
                case.has_ended = phase == "teardown"
                if outcome != "passed":
                    case.outcome = outcome
    return list(cases.values())
