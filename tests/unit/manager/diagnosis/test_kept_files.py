"""Tests that the leader keeps a stack's tasks with the files that are in no named volume."""

import json

import pytest
import yaml
from aiohttp.test_utils import TestServer
from msgspec.structs import replace

from common.model.cluster import Cluster as ClusterObject
from common.model.node import EngineDescription
from common.model.service import Service
from common.model.task import ContainerStatus, Task, TaskState, TaskStatus
from common.release_versions import FLOOR
from common.version import VERSION
from common.volumes import anonymous_volumes
from manager.api import admission
from manager.specs import defaults, local_volumes, update_order
from node.api.app import make_app
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.diagnosis.cluster import Cluster

pytestmark = pytest.mark.real_time  # the command line runs in a thread, and uses a socket

DATA = "/var/lib/postgresql/data"
DECLARED = {
    "postgres:16": (DATA,),
    "postgres:17": (DATA,),
    "ledger:1": ("/store", "/tmp"),
    "ledger:2": (),
    "redis:7": ("/data",),
    "kafka:4": (),
    "site:1": ("/code",),
}
STATEFUL = "deploy: {labels: {shoal.stateful: 'on'}}"
ROUTED = "deploy: {labels: {shoal.route: 'a.example.com:80'}}"
START_FIRST = "deploy: {update_config: {order: start-first}}"


def runs(task):
    """Report what a node would, which names new volumes after their task."""
    container = task.spec.container_spec
    paths = DECLARED.get(container.image, ())  # the proxy has none
    given = anonymous_volumes.given_names(container)
    kept = [path for path in paths if path != "/code"]
    return TaskStatus(
        state=TaskState.RUNNING,
        container_status=ContainerStatus(),
        image_volumes=paths,
        anonymous_volumes={path: given.get(path, f"of-{task.id}") for path in kept},
    )


class Stacks(Cluster):
    async def deploy(self, text, *, flags="", **keys):
        """Deploy the service `db`, and return the command's result."""
        self.file.write_text(json.dumps({"services": {"db": yaml.safe_load(text)}, **keys}))
        result = await self.attempt(
            f"stack deploy -d --resolve-image never {flags} -f {self.file} s"
        )
        await self.wait(40)
        return result

    def task(self):
        [task] = (one for one in self.store.view().find(Task) if one.desired_state.to_run)
        return task

    def volumes(self):
        return anonymous_volumes.given_names(self.task().spec.container_spec)

    def service(self):
        [service] = self.store.view().find(Service, name="s_db")
        return service

    async def remove(self):
        await self.run("service rm s_db")
        # This cluster has no reaper.
        gone = [*self.store.view().find(Task), *self.store.view().find(Service)]
        await self.store.update(lambda tx: [tx.delete(type(one), one.id) for one in gone])

    async def install(self, release):
        for name in ("m1", "m2", "m3"):
            await self.describe(name, engine=EngineDescription(engine_version=release))


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon, TestServer(make_app(daemon)) as server:
        cluster = Stacks(daemon, f"tcp://127.0.0.1:{server.port}")
        monkeypatch.setattr(LoopClock, "now", lambda _: cluster.now)
        await cluster.begin()
        await cluster.install(VERSION)
        cluster.outcome, cluster.file = runs, tmp_path / "compose.yaml"
        yield cluster


async def test_an_images_volume_outlasts_a_release_without_it_and_a_lost_node(cluster):
    await cluster.deploy(f"{{image: 'ledger:1', {STATEFUL}}}")
    first = cluster.task()
    assert cluster.volumes() == {"/store": f"of-{first.id}"}
    assert "/store" not in (await cluster.deploy(f"{{image: 'ledger:1', {STATEFUL}}}")).stderr
    assert cluster.task().id == first.id

    await cluster.deploy(f"{{image: 'ledger:2', {STATEFUL}}}")
    assert not local_volumes.volume_record_names(cluster.service())
    await cluster.run("service rollback s_db")
    assert cluster.volumes() == {"/store": f"of-{first.id}"}

    await cluster.power(first.node_id, on=False)
    assert not cluster.task().node_id
    assert f"of-{first.id}" in str(await cluster.problems("s"))
    await cluster.power(first.node_id, on=True)
    assert cluster.task().node_id == first.node_id


async def test_the_volume_of_a_running_task_is_kept_after_an_upgrade(cluster):
    async def work_as(release):
        [stored] = cluster.store.view().find(ClusterObject)
        await cluster.put(replace(stored, release=release))

    await work_as(FLOOR)
    with pytest.MonkeyPatch.context() as earlier:
        # Releases up to 0.6.0 have kept no volume.
        earlier.setattr("manager.queries.kept_files.stays_with_files", lambda _: False)
        await cluster.deploy("image: 'postgres:17'")
        first = cluster.task()
        assert not cluster.volumes()
        assert "loses the files" in str(await cluster.problems("s"))

    await work_as(VERSION)
    assert cluster.volumes() == {DATA: f"of-{first.id}"}
    assert "loses the files" not in str(await cluster.problems("s"))
    await cluster.deploy("{image: 'postgres:17', environment: {A: b}}")
    assert cluster.task().id != first.id
    assert cluster.volumes() == {DATA: f"of-{first.id}"}


async def test_only_one_replica_has_the_volume_after_scaling_up(cluster):
    await cluster.deploy("image: 'ledger:1'")
    volumes = cluster.volumes()
    await cluster.run("service scale -d s_db=3", "service update --force s_db")
    tasks = [task for task in cluster.store.view().find(Task) if task.desired_state.to_run]
    given = {task.slot: anonymous_volumes.given_names(task.spec.container_spec) for task in tasks}
    assert given == {1: volumes, 2: {}, 3: {}}
    await cluster.run("service scale -d s_db=0", "service scale -d s_db=1")
    assert cluster.volumes() == volumes


@pytest.mark.parametrize(("labels", "advises_a_name"), [(STATEFUL, False), ("init: true", True)])
async def test_scaling_up_says_which_replica_keeps_the_files(cluster, labels, advises_a_name):
    await cluster.deploy(f"{{image: 'ledger:1', {labels}}}")
    result = await cluster.attempt("service scale -d s_db=2")
    assert result.exit_code == 0, result.exception
    [warning] = (line for line in result.stderr.splitlines() if " in /store " in line)
    assert "keeps the files in /store only for replica 1" in warning
    assert ("db-store:/store" in warning) is advises_a_name
    await cluster.wait(40)
    assert "loses the files in /store" not in str(await cluster.problems("s"))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("image: 'postgres:17'", "cannot read"),
        (f"{{image: 'postgres:16', volumes: ['/srv/new:{DATA}']}}", "--accept-losses"),
    ],
)
async def test_a_database_is_guarded_as_on_a_named_volume(cluster, text, said):
    await cluster.deploy("image: 'postgres:16'")
    first = cluster.task()
    result = await cluster.deploy(text)
    assert result.exit_code != 0
    assert said in str(result.exception)
    assert cluster.task().id == first.id


@pytest.mark.parametrize(
    ("text", "waits"),
    [
        ("image: 'kafka:4'", True),
        ("{image: 'kafka:4', deploy: {labels: {shoal.volumes: anywhere}}}", False),
        ("{image: 'ledger:1', deploy: {labels: {shoal.volumes: anywhere}}}", False),
        ("image: 'ledger:2'", False),
        ("image: 'ledger:1'", False),
        ("{image: 'ledger:1', deploy: {labels: {shoal.volumes: home}}}", True),
        ("image: 'postgres:17'", True),
        ("{image: 'postgres:17', command: sleep 1d}", False),
        ("image: 'redis:7'", False),
        ("{image: 'redis:7', command: '--appendonly yes'}", True),
    ],
)
async def test_only_a_task_with_data_waits_for_its_node(cluster, text, waits):
    await cluster.deploy(text)
    node = cluster.task().node_id
    await cluster.power(node, on=False)
    assert bool(cluster.task().node_id) is not waits
    assert (f"waits for {node}" in str(await cluster.problems("s"))) is waits
    await cluster.power(node, on=True)
    assert (cluster.task().node_id == node) is waits


@pytest.mark.parametrize(
    ("text", "starts_first"),
    [
        (f"{{image: 'ledger:1', {START_FIRST}}}", True),
        (f"{{image: 'site:1', {ROUTED}}}", True),
        (f"{{image: 'postgres:17', command: sleep 1d, {START_FIRST}}}", True),
        (f"{{image: 'kafka:4', {START_FIRST}}}", True),
        (f"{{image: 'postgres:17', {START_FIRST}}}", False),
    ],
)
async def test_only_a_database_on_its_volume_stops_first_unasked(cluster, text, starts_first):
    await cluster.deploy(text)
    await cluster.run("service update --force s_db")
    assert update_order.is_start_first(cluster.service()) is starts_first


@pytest.mark.parametrize("order", ["", "start-first"])
@pytest.mark.parametrize("volumes", [[], ["data:/store"]], ids=["anonymous", "named"])
async def test_with_a_route_two_tasks_share_a_volume_only_by_choice(cluster, volumes, order):
    deploy = yaml.safe_load(ROUTED)["deploy"] | {"update_config": {"order": order} if order else {}}
    service = {"image": "ledger:1", "volumes": volumes, "deploy": deploy}
    await cluster.deploy(json.dumps(service), volumes={"data": {}})
    again = await cluster.deploy(json.dumps(service), volumes={"data": {}})
    assert "Nothing differs" in again.output
    changed = await cluster.deploy(json.dumps(service | {"user": "a"}), volumes={"data": {}})
    assert ("stops before its new task starts" in changed.stderr) is not bool(order)
    assert update_order.is_start_first(cluster.service()) is bool(order)
    assert order or not update_order.is_start_first(cluster.service(), rollback=True)
    shown = defaults.with_defaults(cluster.service()).spec.update_config
    assert shown.order == (order or "stop-first")


async def test_a_stored_default_order_ends_once_a_volume_is_kept(cluster):
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr(
            admission, "_with_stored_order", lambda _, s: defaults.with_default_update_order(s)
        )
        await cluster.deploy(f"{{image: 'ledger:1', {ROUTED}}}")
    assert update_order.is_start_first(cluster.service())
    await cluster.deploy(f"{{image: 'ledger:1', user: a, {ROUTED}}}")
    assert not update_order.is_start_first(cluster.service())


async def test_a_database_gets_no_empty_second_server(cluster):
    await cluster.deploy("image: 'postgres:17'")
    first, volume = cluster.task(), cluster.volumes()[DATA]
    scaled = await cluster.attempt("service scale -d s_db=2")
    deployed = await cluster.deploy("{image: 'postgres:17', deploy: {replicas: 2}}")
    for result in (scaled, deployed):
        assert result.exit_code != 0
        said = f"{result.exception}{result.stderr}"
        assert f"cannot have several replicas: its data is in volume {volume} on " in said
    assert cluster.task().id == first.id


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("replicas: 2", "replicas: 3"),
        ("replicas: 1", "replicas: 2, placement: {max_replicas_per_node: 1}"),
        ("labels: {shoal.volumes: anywhere}", "replicas: 2, labels: {shoal.volumes: anywhere}"),
    ],
)
async def test_servers_that_are_meant_to_have_their_own_data_are_scaled(cluster, before, after):
    for deploy in (before, after):
        result = await cluster.deploy(f"{{image: 'postgres:17', deploy: {{{deploy}}}}}")
        assert result.exit_code == 0, result.exception


async def test_an_app_serves_beside_its_successor_in_an_update_and_a_drain(cluster):
    def wanted():
        return [task for task in cluster.store.view().find(Task) if task.desired_state.to_run]

    await cluster.deploy(f"{{image: 'ledger:1', {START_FIRST}}}")
    first, volumes = cluster.task(), cluster.volumes()
    cluster.outcome = lambda task: TaskStatus(state=TaskState.STARTING)
    await cluster.run("service update --env-add A=b s_db")
    assert [task.node_id for task in wanted()] == [first.node_id] * 2
    cluster.outcome = runs
    await cluster.wait(40)
    assert cluster.task().id != first.id
    assert cluster.volumes() == volumes

    cluster.outcome = lambda task: TaskStatus(state=TaskState.STARTING)
    await cluster.run(f"node update --availability drain {first.node_id}")
    assert sorted(task.status.state for task in wanted()) == [TaskState.STARTING, TaskState.RUNNING]
    cluster.outcome = runs
    await cluster.wait(40)
    assert cluster.task().node_id != first.node_id


async def test_a_service_starts_with_new_volumes_after_its_removal(cluster):
    await cluster.deploy("image: 'postgres:17'")
    before = cluster.volumes()
    await cluster.remove()
    assert (await cluster.deploy("image: 'postgres:16'")).exit_code == 0
    assert cluster.volumes()[DATA].startswith("s_db-var-lib-postgresql-data-")
    assert cluster.volumes() != before


@pytest.mark.parametrize("starts_empty", [True, False])
async def test_the_deployment_after_a_removal_says_how_to_mount_the_old_volume(
    cluster, starts_empty
):
    text = f"{{image: 'ledger:1', {STATEFUL}}}"
    assert "its removal" not in (await cluster.deploy(text)).stderr
    old, node = cluster.volumes()["/store"], cluster.task().node_id
    await cluster.remove()
    if starts_empty:
        said = (await cluster.deploy(text)).stderr
        assert f"before its removal, which stay in volume {old} on {node}" in said
        assert f'"- {old}:/store"' in said
        assert f'"{old}: {{external: true}}"' in said
        assert "its removal" not in (await cluster.deploy(text)).stderr
    mounted = f"{{image: 'ledger:1', volumes: ['{old}:/store'], {STATEFUL}}}"
    result = await cluster.deploy(mounted, volumes={old: {"external": True}})
    assert result.exit_code == 0, result.exception
    assert "its removal" not in result.stderr
    assert [mount.source for mount in cluster.task().spec.container_spec.mounts] == [old]
    assert cluster.task().node_id == node


async def test_an_app_gets_a_named_volume_in_place_of_its_images(cluster):
    await cluster.deploy("image: 'ledger:1'")
    result = await cluster.deploy("{image: 'ledger:1', volumes: ['/srv/new:/store']}")
    assert result.exit_code == 0, result.exception


async def test_a_volume_that_its_node_renews_is_named_as_lost(cluster):
    await cluster.deploy("image: 'site:1'")
    assert not cluster.volumes()
    assert "loses the files in /code" in str(await cluster.problems("s"))


async def test_the_label_ends_the_wait_for_a_containers_own_files(cluster):
    await cluster.deploy("image: 'kafka:4'")
    await cluster.power(cluster.task().node_id, on=False)
    assert "shoal.volumes=anywhere" in cluster.task().status.err
    await cluster.run("service update --label-add shoal.volumes=anywhere s_db")
    assert cluster.task().status.state is TaskState.RUNNING


async def test_services_of_other_clients_keep_nothing(cluster):
    stack = "--label com.docker.stack.namespace=s"
    await cluster.run(f"service create --name s_db {stack} postgres:17")
    assert not cluster.volumes()
    await cluster.power(cluster.task().node_id, on=False)
    assert cluster.task().status.state is TaskState.RUNNING
