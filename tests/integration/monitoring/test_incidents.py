"""After crashes and the loss of the leader, the logs and the incidents say what has happened."""

import json
import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until
from tests.support.lab.docker_cli import CLIENTS

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SHOAL = (sys.executable, "-m", "cli.main", "-H")
WAIT_S = 90


@pytest.fixture(scope="module")
def lab(cluster):
    cluster.up(3)
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    return cluster


def shoal(machine, *words):
    done = subprocess.run(
        [*SHOAL, machine.host, *words], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done


def spec(name, machine, script):
    container = {"Image": "busybox", "Command": ["sh", "-c", script], "StopGracePeriod": 10**8}
    task = {
        "ContainerSpec": container,
        "RestartPolicy": {"Delay": 10**8},
        "Placement": {"Constraints": [f"node.hostname=={machine.name}"]},
    }
    return {"Name": name, "TaskTemplate": task, "UpdateConfig": {"Order": "stop-first"}}


def test_the_log_of_a_good_release_outlasts_the_crashes_of_the_next(lab):
    first, second, third = lab.machines
    api = first.api
    api.post("/services/create", spec("app", second, "echo good; exec sleep 999"))
    wait_until(lambda: "good" in shoal(third, "service", "logs", "app").stdout, "a line", WAIT_S)
    [good] = api.get("/tasks")
    version = api.get("/services/app")["Version"]["Index"]
    api.post("/services/app/update", spec("app", third, "echo bad; exit 1"), version=version)
    wait_until(lambda: not second.api.get("/containers/json", all=1), "it is deleted", WAIT_S)

    log = shoal(third, "service", "logs", "--since=24h", "app")
    assert log.stdout.startswith(f"app.1.{good['ID'][:12]}@{second.name} | good\n")
    assert "Note: these logs begin at" in log.stderr
    assert "app had a task fail" in shoal(third, "why", "app").stdout

    # Docker's client looks up the task of each line, here after that task was deleted.
    for docker in CLIENTS[:1]:
        command = [docker, "-H", third.host, "service", "logs", "app"]
        line = subprocess.check_output([*command, "--no-trunc"], text=True).splitlines()[0]
        id = line.partition("@")[0].rpartition(".")[2]
        wait_until(lambda it=id: it not in [t["ID"] for t in api.get("/tasks")], "deletion", WAIT_S)
        assert api.get(f"/tasks/{id}")["Slot"] == 1
    api.delete("/services/app")


def test_a_followed_log_and_the_incidents_go_on_under_a_new_leader(lab, tmp_path):
    old = lab.leader()
    other = next(one for one in lab.machines if one is not old)
    script = "i=0; while true; do echo $((i+=1)); sleep 0.1; done"
    other.api.post("/services/create", spec("count", other, script))
    other.api.post("/services/create", spec("solo", old, "exec sleep 999"))
    wait_until(
        lambda: [t["Status"]["State"] for t in other.api.get("/tasks")] == ["running"] * 2,
        "both run",
        WAIT_S,
    )
    path = tmp_path / "log"

    def numbers():
        return [int(line) for line in path.read_text().split("\n")[:-1]]

    def incidents(*, are_over):
        found = map(json.loads, shoal(other, "incidents", "--format=json").stdout.splitlines())
        return {(one["Name"], one["Kind"]) for one in found if bool(one["End"]) == are_over}

    wanted = {(old.name, "silent"), ("solo", "no-task")}
    command = [*SHOAL, other.host, "service", "logs", "-f", "--raw", "--tail=3", "count"]
    with path.open("w") as file, subprocess.Popen(command, stdout=file) as follower:
        try:
            wait_until(numbers, "the first lines", WAIT_S)
            old.cut()
            wait_until(lambda: wanted <= incidents(are_over=False), "they begin", WAIT_S, 1)
            count = len(numbers())
            wait_until(lambda: len(numbers()) > count + 5, "more lines", WAIT_S)
        finally:
            follower.terminate()
    found = numbers()
    assert found == list(range(found[0], found[-1] + 1))
    old.heal()
    wait_until(lambda: wanted <= incidents(are_over=True), "they end", WAIT_S, 1)
    assert "incidents in the last 24 hours" in shoal(other, "why").stdout
