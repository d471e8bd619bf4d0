"""Measures a rolling upgrade: `python -m bench.upgrade [--rounds N]`. Needs root.

Three managers and two workers of the lab have the last release, and run a service with five tasks.
Daemons are restarted in the order of docs/upgrading.md, each when the previous one is ready again.
One cluster is restarted with that release. Another cluster is restarted with the present code, and
then once more. Meanwhile, clients send requests to the published port of every node, and to the
virtual IP of the service. `lost` counts how often the managers declared a node down and replaced
its tasks, which happens on a busy machine.
"""

import argparse
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from lab import release
from lab.cluster import Cluster
from lab.upgrade import PRESENT, Upgrade

PREFIX = "shoal-bench-upgrade"
OLD = release.LAST
# The steps for each cluster, and the release of its machines after each step.
CLUSTERS = (
    {f"restart of {OLD}": OLD},
    {"upgrade to the present code": PRESENT, "restart of it": PRESENT},
)
STEPS = [step for steps in CLUSTERS for step in steps]


class Figures(NamedTuple):
    """The measured values of one restart of all daemons."""

    seconds: float  # seconds from the first stop until the last node is ready
    requests: int
    failed: int
    slowest_s: float
    lost: int  # how often the managers declared a node down, and replaced its tasks


def restart(upgrade: Upgrade, version: str) -> Figures:
    """Restart the daemons of all machines one after the other, with the code of `version`."""
    lost = len(upgrade.lost_nodes())
    with upgrade.requests(upgrade.cluster.machines) as loads:
        order = upgrade.documented_order()
        began = time.monotonic()
        for machine in order:
            upgrade.change(machine, version)
        seconds = time.monotonic() - began
    answers = [load.answers for load in loads.values()]
    failed = sum(one.failed for one in answers)
    requests = failed + sum(one.answered for one in answers)
    slowest_s = max(one.slowest_s for one in answers)
    return Figures(seconds, requests, failed, slowest_s, len(upgrade.lost_nodes()) - lost)


def measure(releases: Path, steps: dict[str, str]) -> dict[str, Figures]:
    """Return the measured values of each step on a new cluster."""
    cluster = Cluster(PREFIX)
    cluster.down()
    try:
        upgrade = Upgrade(cluster, releases)
        upgrade.up(OLD, machines=5, managers=3)
        upgrade.serve(replicas=5)
        return {step: restart(upgrade, version) for step, version in steps.items()}
    finally:
        cluster.down()


def show(rounds: list[dict[str, Figures]]) -> None:
    """Print a row for each step.

    Times are also shown as ratios to the first step of the same round.
    """
    print(f"{'':<30}{'time':>8}{'ratio':>7}{'requests':>10}{'failed':>8}{'slowest':>10}{'lost':>6}")
    for step in STEPS:
        found = [each[step] for each in rounds]
        slowest_ms = 1000 * max(one.slowest_s for one in found)
        ratio = statistics.median(each[step].seconds / each[STEPS[0]].seconds for each in rounds)
        print(
            f"{step:<30}{statistics.median(one.seconds for one in found):>6.1f} s{ratio:>7.2f}"
            f"{sum(one.requests for one in found):>10}{sum(one.failed for one in found):>8}"
            f"{slowest_ms:>7.0f} ms{sum(one.lost for one in found):>6}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=3, help="number of repetitions (default: 3)")
    options = parser.parse_args()
    if os.geteuid() != 0:
        sys.exit("bench.upgrade makes namespaces: run it as root")
    with tempfile.TemporaryDirectory(prefix="shoal-releases-") as directory:
        rounds = []
        for _ in range(options.rounds):
            found: dict[str, Figures] = {}
            for steps in CLUSTERS:
                found |= measure(Path(directory), steps)
            rounds.append(found)
        show(rounds)


if __name__ == "__main__":
    main()
