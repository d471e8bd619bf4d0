"""When an app or a build takes all memory of a small machine, only the offender is killed."""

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
    create(machine, "app", "exec sleep 999", mounts=[{"Type": "volume", "Target": "/uploads"}])
    for name, size in BYSTANDERS.items():
        create(machine, name, f"exec eat-memory {size}", stateful=name == "db")
        wait_until(partial(is_whole, machine, name), f"{name} has its memory", WAIT_S)
    # Until the daemon has measured the site, that is a grower, too.
    wait_until(lambda: limits_allow_for_site(machine), "the limits are up to date", WAIT_S)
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


def limits(machine):
    """Return the limits of the fence and of its slots, as the machine sees them."""
    script = (
        "cd /sys/fs/cgroup; cd memory 2>/dev/null; "
        "find shoal/fence -maxdepth 2 -name memory.max -o -maxdepth 2 -name memory.limit_in_bytes"
    )
    return machine.exec("sh", "-c", script + " | xargs cat").split()


def limits_allow_for_site(machine):
    """Whether the app's slot, which is the smallest, ends before the fence is full."""
    sizes = [int(limit) for limit in limits(machine) if not is_unlimited(limit)]
    return max(sizes) - min(sizes) > (BYSTANDERS["site"] + 16) * MB


def is_unlimited(limit):
    return limit == "max" or int(limit) > 1 << 62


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


def test_a_task_that_the_node_has_no_room_for_says_so(machine):
    create(machine, "leak", "exec eat-memory 2000 1 300")

    def errors():
        return [task["Status"].get("Err", "") for task in machine.api.get("/tasks")]

    wait_until(lambda: any("the node had no more" in e for e in errors()), "it fails", WAIT_S)
    assert bystanders_are_whole(machine)


def test_no_limit_outlasts_the_daemon(machine):
    assert not any(map(is_unlimited, limits(machine)))
    machine.kill_daemon()
    wait_until(lambda: all(map(is_unlimited, limits(machine))), "they are lifted", WAIT_S)
    machine.start_daemon()
    assert not any(map(is_unlimited, limits(machine)))
    assert bystanders_are_whole(machine)
