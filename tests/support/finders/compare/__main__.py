"""Gives generated cases to Docker Engine and to Shoal, and prints the differences: `make compare`.

A kind of cases has the functions `generate`, `observe`, `compare`, `smaller` and `text`. Shoal gets
as many machines as its `MACHINES` says, and Docker one. Life cycles, also those of image volumes,
reboot or drain their machines, so they run in batches on their own labs, and are not shrunk.
So do the sequences of daily commands.
"""

import argparse
import contextlib
import json
import math
import os
import random
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from bench.docker_swarm import DockerCluster
from lab import images
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.compare import KINDS, RECORDED
from tests.support.finders.compare.daily_commands import batches as daily_batches
from tests.support.finders.compare.daily_commands import cases as daily_cases
from tests.support.finders.compare.image_volumes import batches as volume_batches
from tests.support.finders.compare.image_volumes import cases as volume_cases
from tests.support.finders.compare.life_cycles import batches, cases
from tests.support.finders.shrinking import shrink_case
from tests.support.lab.hidden_files import hide_from_machines

_LIFE_CYCLES = "life-cycles"
_IMAGE_VOLUMES = "image-volumes"
_DAILY_COMMANDS = "daily-commands"


class Pair:
    """A lab with Docker and one with Shoal."""

    def __init__(self, kind: Any, docker: Cluster, shoal: Cluster) -> None:
        self._kind, self._docker, self._shoal = kind, docker, shoal

    def answer(self, case: dict[str, Any]) -> dict[str, Any]:
        return self._kind.observe(case, self._docker, is_oracle=True)

    def differences(self, case: dict[str, Any]) -> list[str]:
        try:
            with ThreadPoolExecutor(1) as thread:
                answer = thread.submit(self.answer, case)
                seen = self._kind.observe(case, self._shoal, is_oracle=False)
            return self._kind.compare(case, answer.result(), seen)
        except (LabError, subprocess.TimeoutExpired) as error:
            return [f"a daemon hangs or fails: {error}"]

    def shrunk(self, case: dict[str, Any]) -> dict[str, Any]:
        """Return a smaller case that still differs."""
        return shrink_case(case, lambda other: bool(self.differences(other)), self._kind.smaller)


def _start(stack: contextlib.ExitStack, cluster: Cluster, machines: int = 1) -> Cluster:
    stack.callback(cluster.down)
    cluster.up(machines)
    with tempfile.TemporaryDirectory() as directory:
        cluster.load(images.busybox(Path(directory, "box.tar"), name="box:1"))
    return cluster


def _say(*lines: str) -> None:
    print(*lines, sep="\n", flush=True)  # noqa: T201


def _record(pair: Pair, file: Path) -> None:
    entries = [json.loads(line) for line in file.read_text().splitlines()]
    answered = [entry | {"docker": pair.answer(entry["case"])} for entry in entries]
    file.write_text("".join(f"{json.dumps(entry)}\n" for entry in answered))


def _is_same(pair: Pair, name: str, seed: int, *, shrink: bool) -> bool:
    """Try one case, and print the result."""
    case = KINDS[name].generate(seed)
    if not (found := pair.differences(case)):
        _say(f"{name} {seed}: the same")
        return True
    if shrink:
        case = pair.shrunk(case)
        found = pair.differences(case)
        _say(f"As a test: {json.dumps({'name': f'shrunk {seed}', 'case': case})}")
    again = f"make compare SEED={seed} ARGS='--kind {name} --shrink'"
    _say(f"{name} {seed} differs. Repeat it: {again}", KINDS[name].text(case), *found[:8], "")
    return False


def _life_cycles_agree(seeds: range, machines: int) -> bool:
    """Try the life cycles of `seeds`, and print the results."""
    agree = True
    for seed, verdict in batches.verdicts(seeds, machines):
        if verdict.faults:
            agree = False
            again = f"make compare SEED={seed} ARGS='--kind {_LIFE_CYCLES} --machines {machines}'"
            case = cases.text(cases.generate(seed))
            _say(f"{_LIFE_CYCLES} {seed} differs. Repeat it: {again}", case, *verdict.faults, "")
        else:
            _say(", but Shoal ".join([f"{_LIFE_CYCLES} {seed}: the same", *verdict.deliberate]))
    return agree


def _image_volumes_agree(seeds: range, release: str) -> bool:
    """Try the life cycles of images with a VOLUME, and print the results."""
    agree = True
    options = f"--kind {_IMAGE_VOLUMES}" + (f" --release {release}" if release else "")
    for seed, faults in volume_batches.faults(seeds, release):
        if faults:
            agree = False
            again = f"make compare SEED={seed} ARGS='{options}'"
            case = volume_cases.text(volume_cases.generate(seed))
            _say(f"{_IMAGE_VOLUMES} {seed} differs. Repeat it: {again}", case, *faults, "")
        else:
            _say(f"{_IMAGE_VOLUMES} {seed}: the same")
    return agree


def _daily_commands_agree(seeds: range, release: str) -> bool:
    """Try sequences of up, down, stop, start and restart, and print the results."""
    agree = True
    options = f"--kind {_DAILY_COMMANDS}" + (f" --release {release}" if release else "")
    for seed, verdict in daily_batches.verdicts(seeds, release):
        title = f"{_DAILY_COMMANDS} {seed}"
        if verdict.faults:
            agree = False
            again = f"make compare SEED={seed} ARGS='{options}'"
            case = daily_cases.text(daily_cases.generate(seed))
            _say(f"{title} differs. Repeat it: {again}", case, *verdict.faults, "")
        else:
            _say(", but Shoal ".join([f"{title}: the same", *sorted(verdict.deliberate)]))
    return agree


_BATCHED = {_IMAGE_VOLUMES: _image_volumes_agree, _DAILY_COMMANDS: _daily_commands_agree}


def _record_life_cycles(file: Path) -> None:
    entries = [json.loads(line) for line in file.read_text().splitlines()]
    batch = [msgspec.convert(entry["case"], cases.Case) for entry in entries]
    for entry, answer in zip(entries, batches.observe(batch, is_oracle=True), strict=True):
        entry["docker"] = msgspec.to_builtins(answer)
    file.write_text("".join(f"{json.dumps(entry)}\n" for entry in entries))


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = [*KINDS, _LIFE_CYCLES, _IMAGE_VOLUMES, _DAILY_COMMANDS]
    parser.add_argument("--kind", choices=kinds, action="append", help="default: all, in turn")
    parser.add_argument("--seed", type=int, help="the first seed; default: a random one")
    parser.add_argument("--count", type=int, help="default: 1 with --seed, or else without end")
    parser.add_argument("--minutes", type=float, default=math.inf, help="end after this time")
    parser.add_argument("--machines", type=int, default=1, help="Shoal's, for life cycles")
    parser.add_argument(
        "--release", default="", help="or a commit: Shoal's, for image volumes and daily commands"
    )
    parser.add_argument("--shrink", action="store_true", help="make cases that differ smaller")
    parser.add_argument("--record", action="store_true", help=f"renew the answers in {RECORDED}")
    given = parser.parse_args()
    given.kind = given.kind or kinds
    return given


def main() -> int:
    given = _arguments()
    failed = False
    os.environ["DOCKER_SERVICE_PREFER_OFFLINE_IMAGE"] = "1"  # or dockerd asks a registry for tasks
    first = random.randrange(10**9) if given.seed is None else given.seed
    count = given.count or (sys.maxsize - first if given.seed is None else 1)
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        docker = _start(stack, DockerCluster(f"compare{os.getpid()}-d"))
        version = docker.machines[0].api.get("/version")["Version"]
        if int(version.partition(".")[0]) < 28:
            sys.exit(f"dockerd is {version}: put one of release 28 or newer first on the PATH")
        kinds = {name: KINDS[name] for name in given.kind if name in KINDS}
        shoal = {
            size: _start(stack, hide_from_machines(Cluster(f"compare{os.getpid()}-s{size}")), size)
            for size in {kind.MACHINES for kind in kinds.values()}
        }
        pairs = {name: Pair(kind, docker, shoal[kind.MACHINES]) for name, kind in kinds.items()}
        if given.record:
            for name, pair in pairs.items():
                _record(pair, RECORDED / f"{name}.jsonl")
            if _LIFE_CYCLES in given.kind:
                _record_life_cycles(RECORDED / f"{_LIFE_CYCLES}.jsonl")
            if _IMAGE_VOLUMES in given.kind:
                volume_batches.record()
            return 0
        end = time.monotonic() + given.minutes * 60
        untried = first  # life cycles run when there are enough seeds for full batches
        for seed in range(first, first + count):
            for name, pair in pairs.items():
                failed |= not _is_same(pair, name, seed, shrink=given.shrink)
            is_last = seed == first + count - 1 or time.monotonic() > end
            seeds = range(untried, seed + 1)
            if _LIFE_CYCLES in given.kind and (is_last or batches.is_full(seeds)):
                failed |= not _life_cycles_agree(seeds, given.machines)
                untried = seeds.stop
            seeds = range(seed - (seed - first) % volume_batches.SIZE, seed + 1)
            for name, agree in _BATCHED.items():
                if name in given.kind and (is_last or len(seeds) == volume_batches.SIZE):
                    failed |= not agree(seeds, given.release)
            if is_last:
                break
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
