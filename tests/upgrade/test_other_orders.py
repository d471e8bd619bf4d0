"""Upgrades clusters in other orders than the documented one, also while machines fail.

No daemon may end by itself, and no written object may be lost, whichever release leads.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from common.release_versions import FIRST, FLOOR, is_older
from lab.api import wait_until
from lab.machine import Machine
from lab.release import COMMITS, LAST
from lab.upgrade import PRESENT, Upgrade
from tests.upgrade.stored_objects import storage_plugin, stored, write

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


@pytest.fixture
def first_release() -> str:
    return LAST


@pytest.fixture
def old_cluster(upgrade: Upgrade, first_release: str, tmp_path: Path) -> Iterator[Upgrade]:
    """Start three managers and a worker of an earlier release, with a service."""
    upgrade.up(first_release, machines=4, managers=3)
    upgrade.serve(replicas=3)
    with storage_plugin(upgrade.cluster.machine("m4"), tmp_path):
        yield upgrade


def check(upgrade: Upgrade, written: dict[str, Any]) -> None:
    """Check that all daemons run, and that each manager has all objects in `written`."""
    for machine in upgrade.cluster.machines:  # no machine starts again by itself
        upgrade.wait_back(machine)
    for machine in upgrade.managers():
        found = stored(machine)
        assert {key: found.get(key) for key in written} == written


def labels(upgrade: Upgrade) -> dict[str, str]:
    return upgrade.manager.api.get("/swarm")["Spec"]["Labels"]


@pytest.mark.parametrize("first", ["leader", "worker"])
def test_the_leader_or_the_workers_can_be_upgraded_first(old_cluster: Upgrade, first: str) -> None:
    *managers, worker = old_cluster.documented_order()
    leader = managers.pop()
    order = [leader, *managers, worker] if first == "leader" else [worker, *managers, leader]
    for machine in order:
        old_cluster.change(machine, PRESENT)
        write(managers[0], f"after-{machine.name}")
        check(old_cluster, stored(managers[0]))


@pytest.mark.parametrize("first_release", [FIRST])
def test_a_cluster_of_the_first_release_gets_each_release_in_turn(old_cluster: Upgrade) -> None:
    write(old_cluster.manager, "before")
    for version in [*list(COMMITS)[1:], PRESENT]:
        written = stored(old_cluster.manager)
        for machine in old_cluster.documented_order():
            old_cluster.change(machine, version)
        if version == "0.7.0":  # the first release that drops the `finish` of an earlier upgrade
            assert written["cluster"]["Spec"]["Labels"].pop("shoal.upgrade") == "finish"
            wait_until(lambda: "shoal.upgrade" not in labels(old_cluster), "it is dropped", 30)
        check(old_cluster, written)
        old_cluster.finish()
        old_cluster.wait_running(3)


@pytest.mark.parametrize("first_release", COMMITS)
def test_all_managers_lose_power_and_start_with_the_new_release(
    old_cluster: Upgrade, first_release: str
) -> None:
    managers = old_cluster.managers()
    write(managers[0], "before")
    written = stored(managers[0])
    old_cluster.cluster.each(Machine.kill, managers)
    if is_older(first_release, FLOOR):  # the managers would refuse it
        worker = old_cluster.cluster.machine("m4")
        worker.stop_daemon()
        old_cluster.start(worker, PRESENT)
    old_cluster.cluster.each(lambda machine: old_cluster.start(machine, PRESENT), managers)
    check(old_cluster, written)
    old_cluster.wait_running(3)


def test_managers_can_be_killed_during_an_upgrade(old_cluster: Upgrade) -> None:
    first, second, leader, worker = old_cluster.documented_order()
    old_cluster.change(first, PRESENT)
    old_cluster.install(second, PRESENT)
    second.kill_daemon()
    write(first, "two-of-three")
    written = stored(first)
    old_cluster.start(second, PRESENT)
    second.kill_daemon()
    old_cluster.start(second, PRESENT)
    old_cluster.wait_back(second)
    leader.kill_daemon()
    old_cluster.start(leader, PRESENT)
    check(old_cluster, written)
    old_cluster.change(worker, PRESENT)
    write(leader, "after")
    check(old_cluster, stored(first))


def test_managers_of_both_releases_join_a_mixed_cluster(old_cluster: Upgrade) -> None:
    first, _, leader, _ = old_cluster.documented_order()
    write(leader, "before")
    old_cluster.change(first, PRESENT)
    written = stored(leader)
    old_cluster.join("manager", PRESENT, via=leader)
    old_cluster.join("manager", LAST, via=first)
    check(old_cluster, written)
    for machine in old_cluster.documented_order():
        old_cluster.change(machine, PRESENT)
    check(old_cluster, written)


def test_both_releases_lead_and_write(old_cluster: Upgrade) -> None:
    first, second, leader, worker = old_cluster.documented_order()
    old_cluster.change(first, PRESENT)
    old_cluster.change(second, PRESENT)
    assert old_cluster.cluster.leader() is leader
    write(leader, "old-leads-old")
    write(first, "old-leads-new")
    check(old_cluster, stored(leader))

    old_cluster.change(leader, LAST)
    assert old_cluster.cluster.leader() in (first, second)
    write(leader, "new-leads-old")
    write(first, "new-leads-new")
    check(old_cluster, stored(leader))

    *_, following, leading, _ = old_cluster.documented_order()
    old_cluster.change(following, LAST)
    old_cluster.change(leading, PRESENT)
    assert old_cluster.cluster.leader() in (leader, following)
    write(leading, "old-leads-again")
    check(old_cluster, stored(leading))

    for machine in (leader, following, worker):
        old_cluster.change(machine, PRESENT)
    check(old_cluster, stored(leading))
