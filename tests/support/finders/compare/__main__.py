"""Gives generated cases to Docker Engine and to Shoal, and prints the differences: `make compare`.

A kind of cases has the functions `generate`, `observe`, `compare`, `smaller` and `text`. Shoal gets
as many machines as its `MACHINES` says, and Docker one.
"""

import argparse
import contextlib
import itertools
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

from bench.docker_swarm import DockerCluster
from lab import images
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.compare import KINDS, RECORDED
from tests.support.lab.hidden_files import hide_from_machines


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
        """Return a smaller case that still differs. What could not be left out once, stays."""
        needed = 0
        while less := next(itertools.islice(self._kind.smaller(case), needed, None), None):
            if self.differences(less):
                case = less
            else:
                needed += 1
        return case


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


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kind", choices=KINDS, action="append", help="default: all, in turn")
    parser.add_argument("--seed", type=int, help="the first seed; default: a random one")
    parser.add_argument("--count", type=int, help="default: 1 with --seed, or else without end")
    parser.add_argument("--minutes", type=float, default=math.inf, help="end after this time")
    parser.add_argument("--shrink", action="store_true", help="make cases that differ smaller")
    parser.add_argument("--record", action="store_true", help=f"renew the answers in {RECORDED}")
    given = parser.parse_args()
    failed = False
    os.environ["DOCKER_SERVICE_PREFER_OFFLINE_IMAGE"] = "1"  # or dockerd asks a registry for tasks
    first = random.randrange(10**9) if given.seed is None else given.seed
    count = given.count or (sys.maxsize - first if given.seed is None else 1)
    with contextlib.ExitStack() as stack, contextlib.suppress(KeyboardInterrupt):
        docker = _start(stack, DockerCluster(f"compare{os.getpid()}-d"))
        version = docker.machines[0].api.get("/version")["Version"]
        if int(version.partition(".")[0]) < 28:
            sys.exit(f"dockerd is {version}: put one of release 28 or newer first on the PATH")
        kinds = {name: KINDS[name] for name in given.kind or KINDS}
        shoal = {
            size: _start(stack, hide_from_machines(Cluster(f"compare{os.getpid()}-s{size}")), size)
            for size in {kind.MACHINES for kind in kinds.values()}
        }
        pairs = {name: Pair(kind, docker, shoal[kind.MACHINES]) for name, kind in kinds.items()}
        if given.record:
            for name, pair in pairs.items():
                _record(pair, RECORDED / f"{name}.jsonl")
            return 0
        end = time.monotonic() + given.minutes * 60
        for seed in range(first, first + count):
            for name, pair in pairs.items():
                failed |= not _is_same(pair, name, seed, shrink=given.shrink)
            if time.monotonic() > end:
                break
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
