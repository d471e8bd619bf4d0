"""Checks that an overloaded machine keeps its tasks, and that a dead one loses them quickly."""

import signal

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.scenario import SERVICE, Scenario

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
REPLICAS = 32  # many tasks, which start at once, each with a health check every 50 ms


@pytest.fixture
def story(cluster: Cluster) -> Scenario:
    cluster.up(4, managers=1)
    story = Scenario(cluster, lambda _: None)
    cluster.load(images.web_archive(cluster.directory / "images", 1))
    story.shoal(
        cluster.machines[0], "service", "create", "--name", SERVICE, "--replicas", str(REPLICAS),
        "--detach", images.web_name(1),
    )  # fmt: skip
    return story


def _nodes(manager: Machine) -> dict[str, dict[str, str]]:
    """Return the id and state of each node, by the name of its machine."""
    return {
        node["Description"]["Hostname"]: {"id": node["ID"], "state": node["Status"]["State"]}
        for node in manager.api.get("/nodes")
    }


@pytest.mark.release_check
def test_an_overloaded_machine_keeps_its_tasks_longer_than_a_dead_one(story: Scenario) -> None:
    """While the overloaded machine is silent, the other one is switched off twice.

    That one is reported as down each time.
    """
    manager, _, busy, dead = story.cluster.machines
    story.wait_running(REPLICAS)
    nodes = _nodes(manager)

    def tasks() -> set[str]:
        return {task["ID"] for task in story.running() if task["NodeID"] == nodes[busy.name]["id"]}

    before = tasks()
    assert busy.daemon is not None
    # as if the daemon got no CPU time; the machine's kernel continues
    busy.daemon.signal(signal.SIGSTOP)
    try:
        for _ in range(2):
            story.bring_back(dead)
            dead.cut()
            wait_until(lambda: _nodes(manager)[dead.name]["state"] == "down", "one is down", 30)
    finally:
        busy.daemon.signal(signal.SIGCONT)
    story.wait_replaced(dead, REPLICAS)
    assert before <= tasks()
    story.bring_back(dead)
    lines = [line for line in manager.log.read_text().splitlines() if "nodes are down" in line]
    assert [nodes[dead.name]["id"] in line for line in lines] == [True, True]
    assert not any(nodes[busy.name]["id"] in line for line in lines)
