"""Checks that a task continues, and gets no second container, if its container's record is lost."""

import pytest

from lab import images
from lab.api import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
RECORDS = ("container.json", "container.json.copy")


def states(machine, service):
    found = machine.api.get("/tasks", filters={"service": [service]})
    return {task["ID"]: task["Status"]["State"] for task in found}


def run_service(machine, name):
    """Create a service, and return the id of its task and its container as the API lists it."""
    spec = {"ContainerSpec": {"Image": images.web_name(1)}}
    machine.api.post("/services/create", {"Name": name, "TaskTemplate": spec})
    wait_until(lambda: list(states(machine, name).values()) == ["running"], f"{name} runs", 30)
    return next(iter(states(machine, name))), containers(machine)[0]


def containers(machine):
    return machine.api.get("/containers/json", all="1")


def test_a_task_continues_without_the_record_of_its_container(cluster):
    cluster.up(1)
    [machine] = cluster.machines
    cluster.load(images.web_archive(cluster.directory, 1))
    task, before = run_service(machine, "web")
    directory = machine.state_dir / "containers" / before["Id"]
    machine.kill_daemon()
    for name in RECORDS:
        (directory / name).write_bytes(b"")
    machine.start_daemon()
    wait_until(lambda: machine.api.get("/swarm/unlockkey") is not None, "it leads", 30)
    # when this second task runs, the agent has received all tasks of the node
    run_service(machine, "other")
    assert states(machine, "web") == {task: "running"}
    machine.api.delete("/services/other")
    wait_until(lambda: len(containers(machine)) == 1, "the other one is gone", 30)
    [now] = containers(machine)
    assert [now[key] for key in ("Id", "State", "Names")] == [
        before[key] for key in ("Id", "State", "Names")
    ]
    assert "is damaged" in machine.api.get(f"/containers/{now['Id']}/json")["State"]["Error"]
    machine.api.delete("/services/web")
    wait_until(lambda: containers(machine)[0]["State"] == "dead", "its task is gone", 30)
    assert machine.api.post("/containers/prune")["ContainersDeleted"] is None
    machine.api.delete(f"/containers/{now['Id']}")
    assert containers(machine) == []
