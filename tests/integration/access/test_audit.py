"""Acts at a follower and at a worker, loses the leader, and reads who has done what."""

import json
from typing import Any

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.integration.state_backup_commands import running_tasks, shoal

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

PLANTED = "hunter2"


def test_acts_on_all_nodes_are_recorded_and_outlive_the_leader(cluster: Cluster) -> None:
    cluster.up(4, managers=3)
    *managers, worker = cluster.machines
    leader = cluster.leader()
    follower = next(one for one in managers if one is not leader)
    cluster.load(images.web_archive(cluster.directory, 1))
    container = {"Image": images.web_name(1), "Env": [f"KEY={PLANTED}"]}
    placement = {"Constraints": ["node.role==worker"]}
    template = {"ContainerSpec": container, "Placement": placement}
    follower.api.post("/services/create", {"Name": "web", "TaskTemplate": template})
    wait_until(lambda: len(running_tasks(follower)) == 1, "the task runs", 60)
    [box] = worker.api.get("/containers/json")
    follower.api.post("/services/web/exec", {"Cmd": ["echo", PLANTED]})
    worker.api.post(f"/containers/{box['Id']}/exec", {"Cmd": ["echo", PLANTED]})
    follower.api.get("/swarm/unlockkey")
    follower.api.post("/networks/create", {"Name": "shared", "Driver": "overlay"})
    follower.api.post("/networks/create", {"Name": "own"})
    assert shoal(worker, "network", "rm", "bridge", check=False).returncode

    def acts() -> list[tuple[Any, ...]]:
        return sorted(
            (one["Action"], one["Kind"], one["Name"], one["Node"], one["Refused"], one["Count"])
            for one in follower.api.get("/shoal/audit", who="root")
            if one["Kind"] != "image" and one["Action"] not in ("init", "join", "update")
        )

    wanted = [
        ("create", "network", "own", follower.name, False, 1),
        ("create", "network", "shared", "", False, 1),
        ("create", "service", "web", "", False, 1),
        ("exec", "container", box["Names"][0][1:], worker.name, False, 1),
        ("exec", "service", "web", leader.name, False, 1),
        ("remove", "network", "bridge", worker.name, True, 1),
        ("unlock-key", "swarm", "", leader.name, False, 1),
    ]
    wait_until(lambda: set(acts()) >= set(wanted), "all records have arrived", 60)
    worker.api.post("/swarm/leave")
    leader.kill()
    wanted = sorted([*wanted, ("leave", "swarm", "", worker.name, False, 1)])
    wait_until(lambda: cluster.leader() is not leader, "another manager leads", 60)
    # A node repeats a batch if it has not got the answer, so sets are compared.
    wait_until(lambda: set(acts()) == set(wanted), "it has these records and no others", 30)

    shown = shoal(follower, "audit").stdout.decode()
    assert "Env: added KEY" in shown
    assert "Command: echo …" in shown
    assert PLANTED not in shown
    joined = shoal(follower, "audit", "--action", "join", "--since", "1h", "--format", "json")
    assert worker.name in {json.loads(line)["Node"] for line in joined.stdout.splitlines()}
    assert follower.api.get("/services/web/history")[0]["By"] == "root"
