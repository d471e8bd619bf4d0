"""Checks that an upgrade keeps running containers apart, and that they answer at each step."""

from pathlib import Path

import pytest

from lab.release import COMMITS, LAST
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.reachability import Walk, World, prepare

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]


def test_running_containers_get_the_rules(upgrade: Upgrade, tmp_path: Path) -> None:
    prepare(upgrade.cluster)
    upgrade.up("0.2.0", machines=3, managers=1)
    world = World(upgrade.cluster, tmp_path)
    tasks = upgrade.tasks()
    # Each kind of probe finds a hole in this release. So their silence below means something.
    ways = {"TCP", "UDP", "frame", "VXLAN", "echoed VXLAN", "forged", "forged VXLAN"}
    assert {leak.how for leak in Walk(world).leaks} == ways
    for version in list(COMMITS)[2:]:  # managers cannot skip a release
        for node in world.nodes:
            upgrade.change(node, version)
    for node in world.nodes:
        upgrade.change(node, PRESENT)
        # Connections from before the upgrade go on, and the last walk has left some.
        for each in world.nodes:
            each.exec("conntrack", "--flush")
        walk = Walk(world)
        assert not walk.leaks, "\n".join(map(str, walk.leaks))
    upgrade.change(world.nodes[1], LAST)
    assert Walk(world).tried == walk.tried
    assert upgrade.tasks() == tasks
