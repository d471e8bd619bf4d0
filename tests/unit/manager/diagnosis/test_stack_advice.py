"""Tests where stacks with shared volumes run, and the advice that commands give about stacks."""

import json

import pytest
from aiohttp.test_utils import TestServer

from cli.output import service_logs
from common.model import project_mounts
from common.model.node import EngineDescription
from common.model.service import Service
from common.model.task import ContainerStatus, Task, TaskState, TaskStatus
from common.reason_codes import Reason
from common.version import VERSION
from node.api.app import make_app
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.diagnosis.cluster import Cluster

pytestmark = pytest.mark.real_time  # the command line runs in a thread, and uses a socket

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
        return {task.node_id for task in view.find(Task, service_id=service.id)}


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon, TestServer(make_app(daemon)) as server:
        cluster = Stacks(daemon, f"tcp://127.0.0.1:{server.port}")
        monkeypatch.setattr(LoopClock, "now", lambda _: cluster.now)
        await cluster.begin()
        cluster.file = tmp_path / "compose.yaml"
        yield cluster


@pytest.mark.parametrize("node", ["m1", "m2", "m3"])
async def test_a_shared_volume_goes_to_the_node_that_grants_the_rights(cluster, node):
    await cluster.describe(node, service_rights=("privileged",))
    worker = WORKER | {"depends_on": ["server"]}
    await cluster.run(cluster.line("plan", server=SERVER, worker=worker))
    await cluster.run(cluster.line("deploy -d", server=SERVER, worker=worker))
    assert cluster.nodes_of("server") == cluster.nodes_of("worker") == {node}


@pytest.mark.parametrize("node", ["m1", "m2", "m3"])
async def test_the_rights_of_a_service_that_waits_for_a_migration_count(cluster, node):
    await cluster.describe(node, service_rights=("privileged",))
    worker = WORKER | {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}
    await cluster.run(cluster.line("deploy -d", migrate=SERVER, worker=worker))
    assert cluster.nodes_of("migrate") == {node}


async def test_a_plan_fails_if_the_volume_is_on_a_node_without_the_rights(cluster):
    await cluster.run(cluster.line("deploy -d", server=SERVER))
    [home] = cluster.nodes_of("server")
    await cluster.describe(min({"m1", "m2"} - {home}), service_rights=("privileged",))
    plan = cluster.line("plan", server=SERVER, worker=WORKER)
    result = await cluster.attempt(plan)
    assert result.exit_code == 1
    assert f"s_logs is on {home}, whose service_rights lack privileged" in str(result.exception)
    await cluster.describe(home, service_rights=("privileged",))
    await cluster.run(plan)


async def test_a_plan_fails_if_a_constraint_excludes_the_node_with_the_rights(cluster):
    await cluster.describe("m2", service_rights=("privileged",))
    server = SERVER | {"deploy": {"placement": {"constraints": ["node.hostname == m1"]}}}
    result = await cluster.attempt(cluster.line("plan", server=server, worker=WORKER))
    assert result.exit_code == 1
    assert 'on m1, write service_rights = ["privileged"]' in str(result.exception)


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
    assert "s_worker cannot have several replicas" in str(result.exception)
    assert "s_server" not in (await cluster.run("service ls")).output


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
    cluster.outcome = lambda _: TaskStatus(
        state=TaskState.RUNNING, container_status=ContainerStatus(), image_volumes=("/data",)
    )
    await cluster.run(cluster.line("deploy -d", db=service))
    result = await cluster.run(cluster.line("plan", db=service))
    assert ("loses the files" in result.stderr) is warns
    assert "loses the files" in str(await cluster.problems())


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
async def test_why_names_the_flag_if_a_task_cannot_write_to_its_copy(
    cluster, monkeypatch, log, is_advised
):
    monkeypatch.setattr(service_logs, "tail_task_log", lambda *_: [log])
    cluster.outcome = lambda _: TaskStatus(state=TaskState.FAILED, reason_code=Reason.CRASHED)
    await cluster.describe("m1", engine=EngineDescription(engine_version=VERSION))
    copy = project_mounts.ProjectMount(
        kind="copy", target="/data/app.conf", source="./app.conf", read_only=True
    )
    label = f"{project_mounts.LABEL}={project_mounts.to_label([copy])}"
    await cluster.run(f"service create --name web --container-label '{label}' web")
    [problem] = await cluster.problems()
    assert ("--path ./app.conf=volume" in problem["Remedy"]) is is_advised
    assert "shoal service logs" in problem["Remedy"]


async def test_a_stack_that_is_too_large_is_told_its_size_and_the_limit(cluster):
    cluster.file.with_name("all.env").write_text(f"A={'a' * 100_000}")
    services = {f"web{number}": {"image": "web", "env_file": "all.env"} for number in range(50)}
    result = await cluster.attempt(cluster.line("deploy -d", **services))
    assert "bytes, and the limit is 4 MiB" in str(result.exception)
    assert "env_file once for each service" in str(result.exception)
