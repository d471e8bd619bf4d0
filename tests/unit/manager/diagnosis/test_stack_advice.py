"""Tests where stacks with shared volumes run, and the advice that commands give about stacks."""

import json
from dataclasses import replace

import pytest

from common.model.service import Service
from common.model.task import Task
from tests.unit.manager.diagnosis.cluster import Cluster
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    workers,
)

SERVER = {"image": "server", "volumes": ["logs:/logs"]}
WORKER = {"image": "worker", "volumes": ["logs:/logs"], "privileged": True}


class Stacks(Cluster):
    def line(self, command, **services):
        volumes = {"logs": None, "cache": None}
        self.file.write_text(json.dumps({"services": services, "volumes": volumes}))
        return f"stack {command} --resolve-image never -f {self.file} s"

    def nodes_of(self, name):
        view = self.store.view()
        [service] = view.find(Service, name=f"s_{name}")
        return {self.host_of(task) for task in view.find(Task, service_id=service.id)}


@pytest.fixture
async def cluster():
    async with Stacks() as cluster:
        yield cluster


@pytest.mark.long_matrix
@pytest.mark.parametrize("node", ["m1", "m2", "m3"])
async def test_a_shared_volume_goes_to_the_node_that_grants_the_rights(cluster, node):
    await workers(cluster)
    await cluster.describe(node, service_rights=("privileged",))
    worker = WORKER | {"depends_on": ["server"]}
    await cluster.run(cluster.line("plan", server=SERVER, worker=worker))
    await cluster.run(cluster.line("deploy -d", server=SERVER, worker=worker))
    assert cluster.nodes_of("server") == cluster.nodes_of("worker") == {node}


@pytest.mark.long_matrix
@pytest.mark.parametrize("node", ["m1", "m2", "m3"])
async def test_the_rights_of_a_service_that_waits_for_a_migration_count(cluster, node):
    await workers(cluster)
    await cluster.describe(node, service_rights=("privileged",))
    worker = WORKER | {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    await cluster.run(cluster.line("deploy -d", migrate=SERVER, worker=worker))
    assert cluster.nodes_of("migrate") == {node}


async def test_a_plan_fails_if_the_volume_is_on_a_node_without_the_rights(cluster):
    await workers(cluster)
    await cluster.run(cluster.line("deploy -d", server=SERVER))
    [home] = cluster.nodes_of("server")
    await cluster.describe(min({"m1", "m2"} - {home}), service_rights=("privileged",))
    plan = cluster.line("plan", server=SERVER, worker=WORKER)
    result = await cluster.attempt(plan)
    assert result.exit_code == 1
    assert f"s_logs is on {home}, whose service_rights lack privileged" in result.stderr
    await cluster.describe(home, service_rights=("privileged",))
    await cluster.run(plan)


async def test_a_plan_fails_if_a_constraint_excludes_the_node_with_the_rights(cluster):
    await workers(cluster)
    await cluster.describe("m2", service_rights=("privileged",))
    server = SERVER | {"deploy": {"placement": {"constraints": ["node.hostname == m1"]}}}
    result = await cluster.attempt(cluster.line("plan", server=server, worker=WORKER))
    assert result.exit_code == 1
    assert 'on m1, set service_rights = ["privileged"]' in result.stderr


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("image", "volumes", "warns"),
    [
        ("worker", ["cache:/cache", "logs:/logs"], False),
        ("rabbitmq", ["cache:/var/lib/rabbitmq"], True),
        ("rabbitmq", ["cache:/var/lib/rabbitmq", "logs:/logs"], True),
    ],
)
async def test_replicas_that_a_shared_volume_keeps_together_need_no_warning(
    cluster, image, volumes, warns
):
    await workers(cluster)
    worker = {"image": image, "volumes": volumes, "scale": 3}
    for command in ("plan", "deploy -d"):
        result = await cluster.run(cluster.line(command, server=SERVER, worker=worker))
        assert ("on different nodes" in result.stderr) is warns
    if not warns:
        assert cluster.nodes_of("worker") == cluster.nodes_of("server")
        assert "replicas" not in str(await cluster.problems())


@pytest.mark.parametrize("command", ["plan", "deploy -d"])
async def test_a_new_database_with_several_replicas_changes_nothing(cluster, command):
    worker = {"image": "postgres", "volumes": ["cache:/var/lib/postgresql/data"], "scale": 3}
    result = await cluster.attempt(cluster.line(command, server=SERVER, worker=worker))
    assert "s_worker cannot have several replicas" in result.stderr
    assert "s_server" not in (await cluster.run("service ls")).output


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("service", "warns"),
    [
        ({"image": "redis"}, False),
        ({"image": "valkey/valkey", "command": "--maxmemory 1gb"}, False),
        ({"image": "redis", "command": "redis-server --appendonly yes"}, True),
        ({"image": "redis", "command": "redis-server --save 60 1"}, True),
        ({"image": "postgres"}, True),
    ],
)
async def test_only_why_names_the_files_of_a_cache(cluster, service, warns):
    service = service | {"scale": 2}  # A single replica would keep its files.
    cluster.registry.push(service["image"], volumes=("/data",))
    await cluster.run(cluster.line("deploy -d", db=service))
    result = await cluster.run(cluster.line("plan", db=service))
    assert ("loses the files" in result.stderr) is warns
    assert "loses the files" in str(await cluster.problems())


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("log", "is_advised"),
    [
        ("chown: changing ownership of './app.conf': Read-only file system", True),
        ("config file /data/app.conf is not writable: Read-only file system. Exiting...", True),
        ("EROFS: read-only file system, open '/etc/app.conf'", False),
        ("touch: /data/app.conf.new: Read-only file system", False),
        ("/data/app.conf: syntax error", False),
    ],
)
async def test_why_names_the_flag_if_a_task_cannot_write_to_its_copy(cluster, log, is_advised):
    cluster.registry.push("web", replace(CRASH, on_start=lambda process: process.log(log)))
    cluster.simulation.write({"app.conf": ""})
    web = {"image": "web", "volumes": ["./app.conf:/data/app.conf:ro"]}
    await cluster.run(cluster.line("deploy -d --path ./app.conf=copy", web=web))
    [problem] = (each for each in await cluster.problems() if each["Kind"] == "service")
    assert ("--path ./app.conf=volume" in problem["Remedy"]) is is_advised
    assert "shoal service logs" in problem["Remedy"]


async def test_a_stack_that_is_too_large_is_told_its_size_and_the_limit(cluster):
    cluster.file.with_name("all.env").write_text(f"A={'a' * 100_000}")
    services = {f"web{number}": {"image": "web", "env_file": "all.env"} for number in range(50)}
    result = await cluster.attempt(cluster.line("deploy -d", **services))
    assert "bytes, and the limit is 4 MiB" in result.stderr
    assert "env_file once for each service" in result.stderr
