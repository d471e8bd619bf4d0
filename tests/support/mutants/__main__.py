"""Exits with 1 if a mutant is not caught, and with 2 if it cannot try them."""

import argparse
import os
import signal
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.support import mutants
from tests.support.mutants.changes import Mutant, draw_sample, find_mutants
from tests.support.mutants.nearness import rank_files
from tests.support.mutants.runs import Runner, copy_with_mutants
from tests.support.mutants.search import CannotSearch, Search, Trial
from tests.support.paths import ROOT
from tests.support.product_source import PACKAGES
from tests.support.working_tree import GitError, list_files, new_lines

_NAME_MAX = 200
_say = partial(print, flush=True)


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number above 0")
    return int(text)


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="mutants", description=mutants.__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("--base", required=True, help="change lines that are new since this commit")
    add("--seed", type=int, default=0, help="chooses the sample (default: 0)")
    add("--count", type=_positive, default=30, help="the size of the sample (default: 30)")
    add("--paths", nargs="+", help="change only these files or directories")
    add("--tests", nargs="+", help="run only these (default: tests/unit tests/sim)")
    add("--minutes", type=_positive, default=55, help="end after this time (default: 55)")
    add("--jobs", type=_positive, default=len(os.sched_getaffinity(0)), help="processes at once")
    add("--list", action="store_true", help="only print the sample")
    options = parser.parse_args(arguments)
    if not options.base:
        parser.error("name a commit: make mutants BASE=main")
    return options


def _python_files(root: Path, places: Sequence[str]) -> list[str]:
    """Return the modules in `places`. Raises CannotSearch if one of them has none."""
    modules = [name for name in list_files(root) if name.endswith(".py")]
    found = set()
    for place in places:
        inside = {name for name in modules if (root / name).is_relative_to(root / place)}
        if not inside:
            raise CannotSearch(f"{place} is no module of the project, and no directory with one")
        found |= inside
    return sorted(found)


def _draw(root: Path, options: argparse.Namespace, new: Mapping[str, set[int]]) -> list[Mutant]:
    possible = [
        mutant
        for path in _python_files(root, options.paths or ["."])
        if path in new and Path(path).parts[0] in PACKAGES
        for mutant in find_mutants(path, (root / path).read_text(), new[path])
    ]
    return draw_sample(possible, options.count, options.seed)


def _read_tests(root: Path, places: Sequence[str]) -> dict[str, str]:
    files = [name for name in _python_files(root, places) if Path(name).name.startswith("test_")]
    if not files:
        raise CannotSearch(f"there is no test file in {', '.join(places)}")
    return {name: (root / name).read_text() for name in files}


def _describe(mutant: Mutant, verdict: str) -> str:
    right, wrong = mutant.source_line.strip(), mutant.line_with(mutant.wrong).strip()
    return f"{mutant.path}:{mutant.line}: {verdict}\n  - {right}\n  + {wrong}"


def _verdict(trial: Trial) -> str:
    if not trial.covering:
        return "NOT REACHED by a test that has passed"
    if trial.survived == trial.covering:
        return f"SURVIVED the tests that reach it ({trial.covering})"
    return (
        f"SURVIVED {trial.survived} of the {trial.covering} tests that reach it; no time for more"
    )


def _report(trials: Sequence[Trial], search: Search) -> Iterator[str]:
    missed = [trial for trial in trials if not trial.caught_by]
    for trial in trials:
        if test := trial.caught_by[:_NAME_MAX]:
            yield f"{trial.mutant.path}:{trial.mutant.line}: caught by {test}"
    for name in sorted(search.failing_anyway):
        yield f"Not counted, because it fails without a mutant: {name[:_NAME_MAX]}"
    for trial in missed:
        yield "\n" + _describe(trial.mutant, _verdict(trial))
    yield f"\nCaught {len(trials) - len(missed)} of {len(trials)} mutants."
    if missed and (count := len(search.unfinished_files)):
        yield f"Test files that have not run to their end, and may catch more: {count}."


def _run(root: Path, options: argparse.Namespace) -> int:
    new = new_lines(root, options.base)
    sample = _draw(root, options, new)
    tests = _read_tests(root, options.tests or ["tests/unit", "tests/sim"])
    if not sample:
        _say(f"No line of the product that is new since {options.base} can be changed.")
        return 0
    if options.list:
        _say("\n".join(_describe(mutant, "not tried") for mutant in sample))
        return 0
    trials = [
        Trial(number, mutant, rank_files(mutant.path, tests, new))
        for number, mutant in enumerate(sample)
    ]
    with tempfile.TemporaryDirectory(prefix="mu", ignore_cleanup_errors=True) as scratch:
        copy = Path(scratch, "code")
        copy_with_mutants(root, copy, sample)
        search = Search(Runner(copy), trials, options.jobs, _say)
        try:
            search.run(60 * options.minutes)
        except KeyboardInterrupt:
            _say("Interrupted. The results so far:")
    _say("\n".join(_report(trials, search)))
    return 0 if all(trial.caught_by for trial in trials) else 1


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    try:
        return _run(root, _parse(arguments))
    except (CannotSearch, GitError) as error:
        sys.stderr.write(f"mutants: {error}\n")
        return 2


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.exit(main(sys.argv[1:]))
