"""Deploys a real PostgreSQL with a slow setup, and services whose image has a server's check."""

import json

import pytest

from lab import images, stand_ins
from lab.api import wait_until
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

DEPLOY = "shoal stack deploy --resolve-image never"
DATABASE = """
services:
  db:
    image: postgres:17
    environment: {{POSTGRES_PASSWORD: secret}}
    volumes: ["data:/var/lib/postgresql/data", "./init.sql:/docker-entrypoint-initdb.d/init.sql:ro"]
    healthcheck: {check}
  migrate:
    image: postgres:17
    command: psql postgresql://postgres:secret@db -c "select * from customers, orders"
    depends_on: {{db: {{condition: service_healthy}}}}
    deploy: {{mode: replicated-job}}
volumes: {{data: }}
"""
# The setup waits until the test creates the file.
HELD_SETUP = r"""create table customers (id int);
\! until test -e /tmp/go; do sleep 0.2; done
create table orders (id int);
"""
TABLES = "create table customers (id int); create table orders (id int);"
SLOW_SETUP = f"select pg_sleep(3); {TABLES}"
ROLES = """
services:
  migrate: {image: app, command: sleep 3}
  worker:
    image: app
    command: sleep 999
    depends_on: {migrate: {condition: service_completed_successfully}}
"""


@pytest.fixture(scope="module")
def shell(cluster):
    shell = LaptopShell(cluster)
    cluster.load(stand_ins.cached(stand_ins.postgres(), stand_ins.cache_directory()))
    return shell


def write_database(shell, stack, check, setup):
    (shell.home / stack).mkdir(exist_ok=True)
    (shell.home / stack / "compose.yaml").write_text(DATABASE.format(check=check))
    (shell.home / stack / "init.sql").write_text(setup)


def tasks(cluster, service):
    listed = cluster.machines[0].api.get("/tasks", filters=f'{{"service": ["{service}"]}}')
    return [(task["ID"], task["Status"]["State"]) for task in listed]


def find_container(cluster, service):
    [found] = [
        (machine, container["Id"])
        for machine in cluster.machines
        for container in machine.api.get("/containers/json")
        if container["Labels"].get("com.docker.swarm.service.name") == service
    ]
    return found


@pytest.mark.release_check
def test_a_setup_that_outlasts_its_check_fails_the_deployment_and_finishes(cluster, shell):
    write_database(shell, "held", "{test: pg_isready -h 127.0.0.1, interval: 1s}", HELD_SETUP)
    deploy = f"cd held; {DEPLOY} held"
    assert "start_period" in shell.run(deploy, 1)
    [(task_id, _)] = tasks(cluster, "held_db")
    host, _ = find_container(cluster, "held_db")
    host.kill_daemon()
    host.start_daemon()
    cluster.wait_ready(len(cluster.machines))
    assert "left running" in shell.run(deploy, 1)
    assert "start_period" in shell.run("shoal why held_db")

    longer = "{test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}"
    write_database(shell, "held", longer, HELD_SETUP)
    assert "held_db has not been healthy yet" in shell.run(deploy, 1)
    assert tasks(cluster, "held_db") == [(task_id, "starting")]

    shell.run("shoal service exec held_db touch /tmp/go")
    wait_until(lambda: tasks(cluster, "held_db") == [(task_id, "running")], "the setup's end", 90)
    shell.run(deploy)  # its migration reads both tables


@pytest.mark.release_check
def test_an_unhealthy_database_is_reported_and_its_successor_is_not_stopped(cluster, shell):
    """The file `busy` stands for a log that takes long to replay."""
    busy = "/var/lib/postgresql/data/busy"
    check = f"{{test: test ! -e {busy} && pg_isready -h 127.0.0.1, interval: 1s, retries: 2}}"
    write_database(shell, "crash", check, TABLES)
    shell.run(f"cd crash; {DEPLOY} --detach crash")
    wait_until(lambda: "running" in dict(tasks(cluster, "crash_db")).values(), "the setup", 90)
    shell.run(f"shoal service exec crash_db touch {busy}")
    wait_until(lambda: "1 task unhealthy" in shell.run("shoal why crash_db"), "the report", 60)

    host, container = find_container(cluster, "crash_db")
    host.api.post(f"/containers/{container}/kill")
    listing = "shoal service ps --no-trunc crash_db"
    wait_until(lambda: "left running" in shell.run(listing), "the successor", 90)
    host, container = find_container(cluster, "crash_db")
    shell.run(f"SHOAL_HOST=ssh://root@{host.ip} shoal exec {container} rm {busy}")
    wait_until(lambda: "running" in dict(tasks(cluster, "crash_db")).values(), "its health", 60)
    assert sorted(dict(tasks(cluster, "crash_db")).values()) == ["failed", "running"]


def test_no_early_check_finds_the_temporary_server_of_a_setup(shell):
    write_database(shell, "early", "{test: pg_isready -U postgres, interval: 1h}", SLOW_SETUP)
    shell.run(f"cd early; {DEPLOY} early")


@pytest.mark.release_check
def test_a_migration_and_a_worker_ignore_the_check_of_their_image(cluster, shell):
    check = {"Test": ["CMD", "false"], "Interval": 10**8, "Retries": 1}
    config = {"Cmd": ["sleep", "999"], "StopSignal": "KILL", "Healthcheck": check}
    layers = [images.base_layer()]
    cluster.load(images.archive(cluster.directory / "app.tar", "app:latest", layers, config))
    (shell.home / "roles.yaml").write_text(ROLES)
    said = shell.run(f"{DEPLOY} -f roles.yaml roles")
    assert said.count("roles_worker: the image's health check is ignored") == 1
    assert [state for _, state in tasks(cluster, "roles_migrate")] == ["complete"]
    assert [state for _, state in tasks(cluster, "roles_worker")] == ["running"]
    assert "is ignored" not in shell.run(f"{DEPLOY} -f roles.yaml roles")

    (shell.home / "server.yaml").write_text("services: {web: {image: app, restart: 'no'}}")
    assert "healthcheck: {disable: true}" in shell.run(f"{DEPLOY} -f server.yaml server", 1)


@pytest.mark.release_check
def test_a_worker_that_crashes_after_its_boot_is_rolled_back(cluster, shell):
    def deploy(script, exit_code):
        worker = {"image": "jobs", "command": ["sh", "-c", script], "restart": "unless-stopped"}
        (shell.home / "jobs.yaml").write_text(json.dumps({"services": {"worker": worker}}))
        return shell.run(f"{DEPLOY} -f jobs.yaml --rollback-on-failure jobs", exit_code)

    config = {"StopSignal": "KILL"}
    layers = [images.base_layer()]
    cluster.load(images.archive(cluster.directory / "jobs.tar", "jobs:latest", layers, config))
    boot = "(while :; do :; done) & sleep 7; kill $$!"
    deploy("sleep 999", 0)
    said = deploy(f"{boot}; exit 7", 1)
    assert "still booting" in said
    assert "The stack runs deployment 1 again" in said
