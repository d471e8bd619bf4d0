"""Plays drawn scenarios, and saves one for each kind of finding; or plays files, in detail."""

# ruff: noqa: T201

import argparse
import collections
import dataclasses
import gc
import logging
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.support.finders.arguments import SEEDS_HELP, parse_seeds
from tests.support.finders.cluster_finder.generator import generate
from tests.support.finders.cluster_finder.judges import KINDS, judge
from tests.support.finders.cluster_finder.judges.expectations import Finding
from tests.support.finders.cluster_finder.kept import known_kinds
from tests.support.finders.cluster_finder.shrinking import shrink
from tests.support.finders.cluster_finder.timeline import timeline
from tests.support.finders.pools import forked_pool
from tests.support.scenarios.text_format import Scenario, ScenarioError, read, to_text

_USAGE_ERROR = 2


@dataclasses.dataclass(frozen=True)
class _Found:
    seed: int
    finding: Finding
    scenario: Scenario  # up to the step of the finding


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="make cluster-finder ARGS=", description=__doc__)
    parser.add_argument("files", nargs="*", type=Path, help="scenarios to play, with a timeline")
    parser.add_argument("--seeds", type=parse_seeds, default="100", help=SEEDS_HELP)
    parser.add_argument("--kind", default="", help="look only for kinds that contain this text")
    parser.add_argument("--known", action="store_true", help="also fail for known faults")
    parser.add_argument("--no-shrink", action="store_true")
    parser.add_argument("--processes", type=int)
    parser.add_argument("--directory", type=Path, default=Path("build/cluster-finder"))
    options = parser.parse_args(arguments)
    if not options.seeds:
        parser.error("--seeds names no seed; write 0-0 for seed 0")
    if options.processes is not None and options.processes < 1:
        parser.error("--processes has to be 1 or more")
    if not any(options.kind in kind for kind in KINDS):
        parser.error("\n  ".join([f"no kind contains {options.kind!r}; there are:", *KINDS]))
    if not options.files:
        return _search(options)
    try:
        return max(_replay(read(path)) for path in options.files)
    except (OSError, ScenarioError) as error:
        print(f"Error: {error}", file=sys.stderr)
        return 2


def _replay(scenario: Scenario) -> int:
    verdict = judge(scenario)
    if verdict.history:
        print(*timeline(verdict.history), sep="\n")
        if mistyped := [one for one in verdict.history.commands if one.exit_code == _USAGE_ERROR]:
            raise ScenarioError(f"{mistyped[0]} is no valid command")
    for finding in verdict.findings:
        print(f"{finding.at_s:7.1f}  BROKEN {finding.kind}: {finding.text}")
    if not verdict.findings:
        print("The guarantees have held.")
    return int(bool(verdict.findings))


def _search(options: argparse.Namespace) -> int:
    excused = set() if options.known else known_kinds()
    by_kind: dict[str, list[_Found]] = collections.defaultdict(list)
    with forked_pool(options.processes) as pool:
        for found in (one for some in pool.map(_try_seed, options.seeds) for one in some):
            if options.kind in found.finding.kind:
                by_kind[found.finding.kind].append(found)
                print(f"seed {found.seed}: {found.finding.kind}: {found.finding.text}", flush=True)
        print(f"\nSeeds: {len(options.seeds)}. Kinds of finding: {len(by_kind)}.")
        for kind, some in sorted(by_kind.items()):
            seeds = ",".join(str(found.seed) for found in some[:8])
            print(f"{len(some):5} {kind}{' (known)' * (kind in excused)}; seeds {seeds}")
        new = [some for kind, some in sorted(by_kind.items()) if kind not in excused]
        shortest = [min(some, key=lambda found: len(to_text(found.scenario))) for some in new]
        if shortest and not options.no_shrink:
            print("Shrinking; each kind takes a minute or two.", flush=True)
        for found in shortest if options.no_shrink else pool.map(_shrunk, shortest):
            print(f"make cluster-finder ARGS={_save(found, options.directory)}", flush=True)
    return int(bool(new))


def _try_seed(seed: int) -> list[_Found]:
    scenario = generate(seed)
    verdict = judge(scenario)
    if verdict.history is None:
        return [_Found(seed, finding, scenario) for finding in verdict.findings]
    found = []
    for finding in verdict.findings:
        steps = scenario.steps[: verdict.history.step_at(finding.at_s) + 1]
        found.append(_Found(seed, finding, dataclasses.replace(scenario, steps=steps)))
    return found


def _shrunk(found: _Found) -> _Found:
    smallest = found

    def fails(scenario: Scenario) -> bool:
        nonlocal smallest
        try:
            findings = judge(scenario, only=found.finding.kind).findings
        except ScenarioError:  # a step needs one that was left out
            return False
        same = [finding for finding in findings if finding.kind == found.finding.kind]
        if same:
            smallest = _Found(found.seed, same[0], scenario)
        return bool(same)

    shrink(found.scenario, fails)
    return smallest


def _save(found: _Found, directory: Path) -> Path:
    kind = found.finding.kind
    details = f"Seed {found.seed}: {found.finding.text}".splitlines()
    header = [f"# Finding: {kind}", *(f"# {line}" for line in details), ""]
    path = directory / f"{re.sub(r'[^a-z0-9]+', '-', kind.lower()).strip('-')}.txt"
    directory.mkdir(parents=True, exist_ok=True)
    path.write_text(to_text(dataclasses.replace(found.scenario, header=header)))
    return path


if __name__ == "__main__":
    logging.root.addHandler(logging.NullHandler())
    gc.freeze()  # or the collector reads all modules again and again
    sys.exit(main())
