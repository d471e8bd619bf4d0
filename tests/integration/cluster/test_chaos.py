"""Causes one failure after the other, and checks the whole cluster after each.

`make chaos` causes more failures, in other orders.
"""

import random

import pytest

from lab.cluster import Cluster
from tests.support.lab.chaos import HICCUPS, STORM, VOLUMES, Chaos
from tests.support.lab.faults import FAULTS
from tests.support.lab.users import damage

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
SEED = 1
# names of the failures that test_main_job.py, test_faults.py and the reboot tests already test
ELSEWHERE = {
    "cable cut",
    "daemon killed",
    "leader off",
    "reboot",
    "update",
    "machine frozen",
    HICCUPS,
}
LONG = {"unreliable cable", VOLUMES}
# steps that the users of a storm, or the step "removed and killed", contain
CONTAINED = {"scale", "service recreated"}


def test_the_cluster_recovers_from_each_failure(cluster: Cluster) -> None:
    """After each failure, the cluster returns to a correct state.

    Each slot has one running task. Only the containers of tasks run. Exactly these tasks are in
    DNS, and answer at the virtual IP and at the published port of each machine. No two tasks have
    the same address. No daemon logs an error or uses more and more memory. After the storm, all
    that was acknowledged exists, and each volume had one writer at a time.
    """
    chaos = Chaos(cluster, random.Random(SEED), lambda line: print(line, flush=True))  # noqa: T201
    chaos.faults = sorted(set(FAULTS) - ELSEWHERE)
    names = sorted(set(chaos.steps) - {STORM, *FAULTS} - ELSEWHERE - LONG - CONTAINED)
    chaos.begin()
    chaos.run([STORM, *random.Random(SEED).sample(names, len(names))])
    chaos.end()


def test_the_check_of_a_volume_finds_lost_lines_and_a_second_writer() -> None:
    assert damage(["a 1", "b 1"], ["a 1", "a 2", "b 1"]) == []
    assert "lacks 1 acknowledged" in damage(["a 1", "b 1"], ["b 1"])[0]
    assert "two writers" in damage([], ["a 1", "b 1", "a 2"])[0]
