"""Causes one failure after the other, and checks the whole cluster after each.

`make chaos` causes more failures, in other orders.
"""

import random
from collections.abc import Iterator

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
IN_CI = ["leader killed in update", "daemon and keeper killed", "all off"]


@pytest.fixture(scope="module")
def chaos(cluster: Cluster) -> Iterator[Chaos]:
    chaos = Chaos(cluster, random.Random(SEED), lambda line: print(line, flush=True))  # noqa: T201
    chaos.begin()
    yield chaos
    chaos.end()


@pytest.mark.release_check
def test_the_cluster_recovers_from_kills_and_a_power_failure(chaos: Chaos) -> None:
    """After each failure, the cluster returns to a correct state.

    Each slot has one running task. Only the containers of tasks run. Exactly these tasks are in
    DNS, and answer at the virtual IP and at the published port of each machine. No two tasks have
    the same address. No daemon logs an error or uses more and more memory.
    """
    chaos.run(IN_CI)


@pytest.mark.release_check
def test_the_cluster_recovers_from_a_storm_and_each_other_failure(chaos: Chaos) -> None:
    """After the storm, all acknowledged data exists, and each volume had one writer at a time."""
    chaos.faults = sorted(set(FAULTS) - ELSEWHERE)
    names = sorted(set(chaos.steps) - {STORM, *FAULTS, *IN_CI} - ELSEWHERE - LONG - CONTAINED)
    chaos.run([STORM, *random.Random(SEED).sample(names, len(names))])


def test_the_check_of_a_volume_finds_lost_lines_and_a_second_writer() -> None:
    assert damage(["a 1", "b 1"], ["a 1", "a 2", "b 1"]) == []
    assert "lacks 1 acknowledged" in damage(["a 1", "b 1"], ["b 1"])[0]
    assert "two writers" in damage([], ["a 1", "b 1", "a 2"])[0]
