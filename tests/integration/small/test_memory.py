"""When an app or a build takes all memory of a small machine, only the offender is killed.

A task that needs only what is available is never killed.
"""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest

from lab import greedy
from lab.api import wait_until
from lab.size import MB, Size

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SIZE = Size(memory=860 * MB)
WAIT_S = 60
# Each of these is one process, and larger than any of the offender's.
BYSTANDERS = {"db": 130, "site": 150}


@pytest.fixture(scope="module")
def machine(cluster):
    cluster.up(1)
    cluster.load(greedy.archive(cluster.directory))
    [machine] = cluster.machines
    pipes = cluster.directory / "pipes"
    pipes.mkdir()
    os.mkfifo(pipes / "result")
    shared = {"Type": "bind", "Source": str(pipes), "Target": "/pipes", "ReadOnly": True}
    uploads = {"Type": "volume", "Target": "/uploads"}
    create(machine, "app", "exec sleep 999", mounts=[uploads, shared])
    for name, size in BYSTANDERS.items():
        create(machine, name, f"exec eat-memory {size}", stateful=name == "db", mounts=[shared])
        wait_until(partial(is_whole, machine, name), f"{name} has its memory", WAIT_S)
    return machine


def create(machine, name, script, *, stateful=False, mounts=()):
    container = {"Image": greedy.NAME, "Command": ["sh", "-c", script], "Mounts": mounts}
    container["StopGracePeriod"] = 10**8
    task = {"ContainerSpec": container, "RestartPolicy": {"Condition": "none"}}
    labels = {"shoal.stateful": "on" if stateful else "off"}
    machine.api.post("/services/create", {"Name": name, "Labels": labels, "TaskTemplate": task})
    wait_until(lambda: bool(container_of(machine, name)), f"{name} runs", WAIT_S)


def container_of(machine, service):
    running = machine.api.get("/containers/json")
    return next((c["Id"] for c in running if c["Names"][0].startswith(f"/{service}.")), "")


def held(machine, service):
    path = f"/containers/{container_of(machine, service)}/stats"
    stat = machine.api.get(path, stream=0, **{"one-shot": 1})["memory_stats"]["stats"]
    return stat.get("anon", stat.get("rss"))


def is_whole(machine, name):
    return held(machine, name) > 0.95 * BYSTANDERS[name] * MB


def bystanders_are_whole(machine):
    return all(is_whole(machine, name) for name in BYSTANDERS)


def shoal(machine, *words):
    command = [sys.executable, "-m", "cli.main", "-H", machine.host, *words]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)


def limited_slots(machine):
    """Return the number of slots that have a limit, as the machine sees them."""
    script = (
        "cd /sys/fs/cgroup; cd memory 2>/dev/null; "
        "cat shoal/task-*/memory.max shoal/task-*/memory.limit_in_bytes 2>/dev/null; true"
    )
    limits = machine.exec("sh", "-c", script).split()
    assert limits
    return sum(limit != "max" and int(limit) < 1 << 62 for limit in limits)


def available_mb(machine):
    program = "from worker.runtime.cgroups.machine_memory import *; print(available_memory())"
    return int(machine.exec(sys.executable, "-c", program)) // MB


def run_in(machine, service, script, *flags):
    """Run `script` in the service's task, and return its exit code."""
    container = container_of(machine, service)
    return shoal(machine, "exec", *flags, container, "sh", "-c", script).returncode


def test_a_task_can_use_nearly_all_that_is_available(machine):
    assert run_in(machine, "app", f"ONCE=1 eat-memory {available_mb(machine) - 60}") == 0
    assert bystanders_are_whole(machine)


@pytest.mark.parametrize("neighbor", ["db", "site"])
@pytest.mark.release_check
def test_a_task_can_take_what_a_neighbor_has_just_freed(machine, neighbor):
    eat = f"ONCE=1 eat-memory {available_mb(machine) - 80}"
    for _ in range(3):
        assert run_in(machine, neighbor, f"{eat}; echo $? >/pipes/result", "-d") == 0
        assert run_in(machine, "app", f'[ "$(cat /pipes/result)" = 0 ] && {eat}') == 0
    assert bystanders_are_whole(machine)


def test_fifty_small_processes_are_killed_instead_of_a_large_neighbor(machine):
    app = container_of(machine, "app")
    assert shoal(machine, "exec", "-d", app, "eat-memory", "1000", "50").returncode == 0
    wait_until(lambda: "shortage: node-memory" in machine.log_tail(200), "a kill", WAIT_S)
    machine.api.delete("/services/app")
    wait_until(lambda: not container_of(machine, "app"), "the app has ended", WAIT_S)
    assert bystanders_are_whole(machine)


def test_the_stages_of_a_build_share_one_limit_that_its_error_names(machine, tmp_path: Path):
    (tmp_path / "Dockerfile").write_text(
        f"FROM {greedy.NAME} AS a\nRUN eat-memory 280 4\n"
        f"FROM {greedy.NAME} AS b\nRUN eat-memory 900 1\n"
        f"FROM {greedy.NAME}\nCOPY --from=a /bin/entry /a\nCOPY --from=b /bin/entry /b\n"
    )
    done = shoal(machine, "build", str(tmp_path))
    assert done.returncode != 0
    assert "Shoal limits all builds on this node to" in done.stdout + done.stderr
    assert "add swap" in done.stdout + done.stderr
    assert bystanders_are_whole(machine)


@pytest.mark.release_check
def test_a_deployment_whose_build_runs_out_of_memory_changes_nothing(machine, tmp_path: Path):
    (tmp_path / "Dockerfile").write_text(f"FROM {greedy.NAME}\nRUN eat-memory 2000\n")
    file = tmp_path / "compose.yaml"
    file.write_text(json.dumps({"services": {"web": {"build": "."}}}))
    done = shoal(machine, "stack", "deploy", "--resolve-image", "never", "-c", str(file), "built")
    assert done.returncode == 1
    assert "out of memory" in done.stdout + done.stderr
    assert machine.api.get("/services", filters={"name": ["built_web"]}) == []
    assert bystanders_are_whole(machine)


def test_a_task_that_the_node_has_no_room_for_says_so(machine):
    create(machine, "leak", "exec eat-memory 2000 1 300")

    def errors():
        return [task["Status"].get("Err", "") for task in machine.api.get("/tasks")]

    wait_until(lambda: any("the node had no more" in e for e in errors()), "it fails", WAIT_S)
    assert bystanders_are_whole(machine)


@pytest.mark.release_check
def test_a_preview_that_calls_itself_stateful_is_killed_like_any_task(machine, tmp_path: Path):
    service = {"image": greedy.NAME, "command": "eat-memory 2000 1 100", "restart": "no"}
    service["deploy"] = {"labels": {"shoal.stateful": "on"}}
    file = tmp_path / "compose.yaml"
    file.write_text(json.dumps({"services": {"app": service}}))
    flags = "--resolve-image", "never", "--detach", "--expires", "1d", "-c", str(file)
    done = shoal(machine, "stack", "deploy", *flags, "pr-9")
    assert done.returncode == 0, done.stderr

    def errors():
        tasks = machine.api.get("/tasks", filters={"service": ["pr-9_app"]})
        return [task["Status"].get("Err", "") for task in tasks]

    wait_until(lambda: any("the node had no more" in e for e in errors()), "it fails", WAIT_S)
    assert bystanders_are_whole(machine)


def test_no_limit_outlasts_the_daemon(machine):
    create(machine, "slow", "exec eat-memory 300 1 10")
    wait_until(lambda: held(machine, "slow") > 100 * MB, "it is the grower", WAIT_S)
    assert limited_slots(machine) == 1
    machine.kill_daemon()
    wait_until(lambda: not limited_slots(machine), "the limit is lifted", WAIT_S)
    machine.start_daemon()
    assert bystanders_are_whole(machine)
