"""Upgrades a cluster in the order of docs/upgrading.md, while a service is used."""

import pytest

from lab.release import LAST
from lab.upgrade import PRESENT, Upgrade
from tests.upgrade.stored_volume import Database

pytestmark = [pytest.mark.root, pytest.mark.timeout(170)]


def test_an_upgrade_loses_no_request_task_or_data(upgrade: Upgrade) -> None:
    upgrade.up(LAST, machines=4, managers=3)
    upgrade.serve(replicas=3)
    database = Database(upgrade)
    tasks = upgrade.tasks()
    with upgrade.requests(upgrade.cluster.machines) as loads:
        for machine in upgrade.documented_order():
            upgrade.change(machine, PRESENT)
    assert {
        name: load.answers.failures for name, load in loads.items() if load.answers.failed
    } == {}
    assert all(load.answers.answered for load in loads.values())
    back = upgrade.documented_order()[0]
    for version in (LAST, PRESENT):
        upgrade.change(back, version)
    assert upgrade.tasks() == tasks
    assert upgrade.lost_nodes() == []

    database.update()  # the cluster still works as the last release
    upgrade.finish()
    database.update()
    homes = upgrade.shoal(upgrade.manager, "volume", "homes").splitlines()
    assert homes[1].split()[:4] == ["data", "db", database.home, "home"]
