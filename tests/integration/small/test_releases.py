"""A release on a machine that has no memory for two copies."""

import subprocess
import sys

import pytest

from lab import greedy
from lab.api import wait_until
from lab.routes import Client
from lab.size import MB, Size

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SIZE = Size(memory=860 * MB)
WAIT_S = 60
SERVE = "entry & exec eat-memory 400"
COMPOSE = """
services:
  web:
    image: greedy:1
    command: [sh, -c, "{script}"]
    environment: {{RELEASE: "{release}"}}
    stop_grace_period: 1s
    volumes: ["uploads:/uploads"]
    deploy:
      labels: {{shoal.route: "shop.test:80"}}
      update_config: {{order: start-first, monitor: 1s}}
volumes:
  uploads:
"""


@pytest.fixture(scope="module")
def machine(cluster):
    cluster.up(1)
    cluster.load(greedy.archive(cluster.directory))
    assert deploy(cluster, 1).returncode == 0
    wait_until(lambda: "two copies" in deploy(cluster, 2, "plan").stdout, "it is measured", WAIT_S)
    return cluster.machines[0]


def shoal(cluster, *words):
    command = [sys.executable, "-m", "cli.main", "-H", cluster.machines[0].host, *words]
    done = subprocess.run(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=120,
    )
    sys.stdout.write(f"$ shoal {' '.join(words)}\n{done.stdout}")
    return done


def deploy(cluster, release, command="deploy", script=SERVE):
    path = cluster.directory / "compose.yaml"
    path.write_text(COMPOSE.format(release=release, script=script))
    return shoal(cluster, "stack", command, "--resolve-image", "never", "-c", str(path), "shop")


def running_releases(machine):
    tasks = (task for task in machine.api.get("/tasks") if task["Status"]["State"] == "running")
    variables = (each for task in tasks for each in task["Spec"]["ContainerSpec"].get("Env", ()))
    return [each for each in variables if each.startswith("RELEASE=")]


def assert_site_runs(cluster, machine, release):
    wait_until(lambda: running_releases(machine) == [f"RELEASE={release}"], "it runs", WAIT_S)
    visitor = Client(cluster, machine.ip)
    wait_until(lambda: visitor.get("shop.test/").status == 200, "it answers", WAIT_S)
    assert "shortage: node-memory" not in machine.log_tail(1000)


@pytest.mark.release_check
def test_a_reservation_does_not_wait_for_memory_that_others_only_use(cluster, machine):
    flags = "--no-resolve-image", "--stop-grace-period", "1s", "--reserve-memory", "600M"
    assert shoal(cluster, "service", "create", "--name", "idle", *flags, "greedy:1").returncode == 0
    assert shoal(cluster, "service", "rm", "idle").returncode == 0
    assert_site_runs(cluster, machine, 1)


def test_the_old_task_stops_first_and_the_command_says_so(cluster, machine):
    done = deploy(cluster, 2)
    assert done.returncode == 0
    assert "no room for two copies, so the old task stops first" in done.stdout
    assert_site_runs(cluster, machine, 2)


@pytest.mark.release_check
def test_the_old_release_comes_back_if_the_new_one_fails(cluster, machine):
    done = deploy(cluster, 3, script="exit 1")
    assert done.returncode == 1
    assert "exited with code 1" in done.stdout
    assert "the old task had stopped first" in done.stdout
    assert_site_runs(cluster, machine, 2)


@pytest.mark.release_check
def test_a_release_that_has_grown_and_fits_only_alone_gets_a_second_try(cluster, machine):
    assert shoal(cluster, "stack", "rm", "shop").returncode == 0
    wait_until(lambda: not running_releases(machine), "the stack is gone", WAIT_S)
    assert deploy(cluster, 4, script="entry & exec eat-memory 220").returncode == 0
    done = deploy(cluster, 5, script="ONCE=1 eat-memory 600 && exec entry")
    assert done.returncode == 0
    assert "no room for two copies, so the old task stops first" in done.stdout
    assert "out of memory" in shoal(cluster, "service", "ps", "--no-trunc", "shop_web").stdout
    assert running_releases(machine) == ["RELEASE=5"]
