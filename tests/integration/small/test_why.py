"""`shoal why` and `shoal incidents` name a real shortage on a small machine, and its cause."""

import json
import subprocess
import sys

import pytest

from lab import greedy
from lab.api import wait_until
from lab.size import GB, MB, Size

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SIZE = Size(memory=860 * MB, disk=GB)
WAIT_S = 90


@pytest.fixture(scope="module")
def machine(cluster):
    cluster.up(1)
    cluster.load(greedy.archive(cluster.directory))
    return cluster.machines[0]


def shoal(machine, *words):
    command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    return done.stdout


def create(machine, name, script):
    container = {"Image": greedy.NAME, "Command": ["sh", "-c", script], "StopGracePeriod": 10**8}
    task = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
    machine.api.post("/services/create", {"Name": name, "TaskTemplate": task})


def wait_for_problem(machine, text):
    def is_named():
        return any(problem["Text"] == text for problem in machine.api.get("/shoal/problems"))

    wait_until(is_named, f"why says {text}", WAIT_S)


def objects(machine, *words):
    return [json.loads(line) for line in shoal(machine, *words, "--format", "json").splitlines()]


def test_killed_children_are_named_with_a_limit_that_spares_the_node(machine):
    create(machine, "app", "eat-memory 2000 50; exec sleep 999")
    wait_for_problem(machine, "ran out of memory")
    first, *_ = objects(machine, "why", "app")
    assert (first["Severity"], first["Name"]) == ("error", "m1")
    assert "of app was killed" in first["Reasons"][0]
    assert first["Reasons"][-1].startswith("app grew from")
    kills = [one for one in objects(machine, "incidents", "m1") if one["Kind"] == "out-of-memory"]
    assert [incident["Name"] for incident in kills] == ["app"]

    _, *limit = next(part["Command"] for part in first["RemedyParts"] if "Command" in part)
    assert limit[:3] == ["service", "update", "--limit-memory"]
    shoal(machine, *limit, "--detach", "--no-resolve-image")
    wait_for_problem(machine, f"ran out of memory at its limit of {limit[3][:-1]} MiB")
    assert [problem for problem in objects(machine, "why") if problem["Name"] == "m1"] == []
    assert machine.api.get("/shoal/node-resources").popitem()[1]["FreeMemoryBytes"] < SIZE.memory
    machine.api.delete("/services/app")


@pytest.mark.release_check
def test_a_runaway_file_is_named_with_its_writer(machine):
    create(machine, "export", "exec fill-disk /tmp/export.csv 100")
    wait_for_problem(machine, "ran short of disk space")
    first, *_ = objects(machine, "why")
    assert first["Reasons"][0].startswith("export was stopped")
    assert "prune" not in shoal(machine, "why")
    assert "disk-eviction" in [one["Kind"] for one in objects(machine, "incidents", "export")]
