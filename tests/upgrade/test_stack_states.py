"""Checks that stopped, removed and partly deployed stacks of 0.8.0 go on after the upgrade."""

from pathlib import Path

import pytest

from lab import images, release
from lab.api import wait_until
from lab.upgrade import PRESENT, Upgrade
from tests.support.formats.release_stacks import Stacks
from tests.support.lab.hidden_files import hide_from_machines

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

OLD = "0.8.0"  # the first release with these states
HELLO = b"#!/bin/sh\nexec sleep 9999\n"


@pytest.mark.parametrize("is_finalized", [False, True])
def test_stacks_go_on_where_they_were(upgrade: Upgrade, releases: Path, is_finalized: bool) -> None:
    def inside(service: str, script: str) -> str:
        return stacks.shoal(f"service exec {service} sh -ec '{script}'").strip()

    def network_of(service: str) -> str:
        return inside(service, "readlink /proc/self/ns/net")

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(OLD, machines=1, managers=1)
    layers = [images.base_layer(), images.layer({"hello": images.File(HELLO, 0o755)})]
    config = {"Entrypoint": ["/hello"], "Env": [images.PATH]}
    cluster.load(images.archive(cluster.directory / "hello.tar", "hello:1", layers, config))
    stacks = Stacks(cluster, releases / OLD)
    stacks.create()
    tasks = upgrade.tasks()

    upgrade.change(cluster.machines[0], PRESENT)
    if is_finalized:
        upgrade.finish()
        stacks.code = release.PRESENT
    for stack in ("tunnel", "pages"):
        stacks.deploy(stack)
    assert upgrade.tasks() == tasks

    stacks.shoal("stack start stopped")
    assert inside("stopped_db", "cat /note") == "a note"
    assert inside("stopped_app", "echo $COLOR") == "red"

    stacks.deploy("removed")  # its env file still has the value from before `env set`
    assert inside("removed_app", "echo $COLOR $(cat /rows/orders)") == "red an order"
    stacks.shoal("stack rollback --to 1 removed")
    assert inside("removed_app", "echo $COLOR") == "blue"

    stacks.shoal("stack restart partial")
    assert inside("partial_worker", "echo $COLOR") == "blue"
    stacks.deploy("partial")
    assert inside("partial_worker", "echo $COLOR") == "red"

    sidecars = stacks.containers("tunnel_app")
    stacks.shoal("stack kill tunnel vpn")
    wait_until(lambda: set(stacks.containers("tunnel_app")) - set(sidecars), "it follows", 60)
    assert network_of("tunnel_app") == network_of("tunnel_vpn") != network_of("partial_web")

    stacks.write("pages", "site/page", "another page")
    stacks.deploy("pages")
    assert inside("pages_unwritten", "cat /www/page") == "another page"
    assert inside("pages_written", "cat /www/page; echo; cat /www/photo") == "another page\na photo"
