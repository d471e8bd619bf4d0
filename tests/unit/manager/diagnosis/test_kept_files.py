"""Tests that the leader keeps a stack's tasks with the files that are in no named volume."""

import json

import pytest
import yaml
from msgspec.structs import replace

from common.model.cluster import Cluster as ClusterObject
from common.model.service import Service
from common.model.task import Task, TaskState
from common.release_versions import FLOOR
from common.version import VERSION
from common.volumes import anonymous_volumes
from manager.api import admission
from manager.specs import defaults, local_volumes, update_order
from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.cluster import Cluster
from tests.unit.manager.diagnosis.situations import (
    HEALTH_CHECK,
)

DATA = "/var/lib/postgresql/data"
DECLARED = {
    "postgres:16": (DATA,),
    "postgres:17": (DATA,),
    "ledger:1": ("/store", "/tmp"),
    "ledger:2": (),
    "redis:7": ("/data",),
    "kafka:4": (),
}
WRITER = Program(on_start=lambda process: process.write("/store/rows", "1"))
STATEFUL = "deploy: {labels: {shoal.stateful: 'on'}}"
ROUTED = "deploy: {labels: {shoal.route: 'a.example.com:80'}}"
START_FIRST = "deploy: {update_config: {order: start-first}}"


class Stacks(Cluster):
    async def deploy(self, text, *, flags="", **keys):
        """Deploy the service `db`, and return the command's result."""
        self.file.write_text(json.dumps({"services": {"db": yaml.safe_load(text)}, **keys}))
        result = await self.attempt(
            f"stack deploy -d --resolve-image never {flags} -f {self.file} s"
        )
        await self.rest()
        return result

    async def deploy_on_m2(self, text):
        """Start the task on a node that can fail, while it is free to go to another."""
        await self.add_workers("m2")
        await self.run("node update --availability pause m1")
        await self.deploy(text)
        await self.run("node activate m1")

    def mounted(self):
        """Return the names of the volumes that the container really has, by path."""
        [process] = self.simulation.running("s_db")
        return {mount.destination: mount.name for mount in process.record.mounts}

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


@pytest.fixture
async def cluster():
    async with Stacks() as cluster:
        for name, paths in DECLARED.items():
            cluster.registry.push(name, WRITER if "/store" in paths else Program(), volumes=paths)
        cluster.registry.push("site:1", volumes=("/code",), files={"/code/index.php": "<?php"})
        yield cluster


async def test_an_images_volume_outlasts_a_release_without_it_and_a_lost_node(cluster):
    await cluster.deploy_on_m2(f"{{image: 'ledger:1', {STATEFUL}}}")
    first = cluster.task()
    volume = cluster.mounted()["/store"]
    assert cluster.volumes() == {"/store": volume}
    assert "/store" not in (await cluster.deploy(f"{{image: 'ledger:1', {STATEFUL}}}")).stderr
    assert cluster.task().id == first.id

    await cluster.deploy(f"{{image: 'ledger:2', {STATEFUL}}}")
    assert not local_volumes.volume_record_names(cluster.service())
    await cluster.run("service rollback s_db")
    assert cluster.volumes() == {"/store": volume}

    await cluster.power("m2", on=False)
    assert not cluster.task().node_id
    assert volume in str(await cluster.problems("s"))
    await cluster.power("m2", on=True)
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
        volume = cluster.mounted()[DATA]
        assert not cluster.volumes()
        assert "loses the files" in str(await cluster.problems("s"))

    await work_as(VERSION)
    assert cluster.volumes() == {DATA: volume}
    assert "loses the files" not in str(await cluster.problems("s"))
    await cluster.deploy("{image: 'postgres:17', environment: {A: b}}")
    assert cluster.task().id != first.id
    assert cluster.volumes() == {DATA: volume}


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
    assert result.exit_code == 0, result.output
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
    assert said in result.stderr
    assert cluster.task().id == first.id


@pytest.mark.long_matrix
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
    await cluster.deploy_on_m2(text)
    node = cluster.task().node_id
    await cluster.power("m2", on=False)
    assert bool(cluster.task().node_id) is not waits
    assert ("waits for m2" in str(await cluster.problems("s"))) is waits
    await cluster.power("m2", on=True)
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
        said = result.stderr
        assert f"cannot have several replicas: its data is in volume {volume} on " in said
    assert cluster.task().id == first.id


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("replicas: 2", "replicas: 3"),
        ("replicas: 1", "replicas: 2, placement: {max_replicas_per_node: 1}"),
        ("labels: {shoal.volumes: anywhere}", "replicas: 2, labels: {shoal.volumes: anywhere}"),
    ],
)
async def test_servers_that_are_meant_to_have_their_own_data_are_scaled(cluster, before, after):
    await cluster.add_workers("m2")
    for deploy in (before, after):
        result = await cluster.deploy(f"{{image: 'postgres:17', deploy: {{{deploy}}}}}")
        assert result.exit_code == 0, result.output


async def test_an_app_serves_beside_its_successor_in_an_update_and_a_drain(cluster):
    def wanted():
        return [task for task in cluster.store.view().find(Task) if task.desired_state.to_run]

    check = HEALTH_CHECK | {"StartPeriod": 60 * 10**9}
    cluster.registry.push("ledger:1", Program(boot_s=3), volumes=("/store",), Healthcheck=check)
    await cluster.deploy_on_m2(f"{{image: 'ledger:1', {START_FIRST}}}")
    first, volumes = cluster.task(), cluster.volumes()
    await cluster.run("service update --env-add A=b s_db", rest_s=2)
    assert [task.node_id for task in wanted()] == [first.node_id] * 2
    await cluster.wait(40)
    assert cluster.task().id != first.id
    assert cluster.volumes() == volumes

    await cluster.run(f"node update --availability drain {first.node_id}", rest_s=2)
    assert sorted(task.status.state for task in wanted()) == [TaskState.STARTING, TaskState.RUNNING]
    await cluster.wait(40)
    assert cluster.task().node_id != first.node_id


async def test_a_service_starts_with_new_volumes_after_its_removal(cluster):
    await cluster.deploy("image: 'postgres:17'")
    before = cluster.volumes()
    await cluster.remove()
    assert (await cluster.deploy("image: 'postgres:16'")).exit_code == 0
    assert cluster.volumes()[DATA].startswith("s_db-var-lib-postgresql-data-")
    assert cluster.volumes() != before


@pytest.mark.parametrize(("image", "may_go"), [("redis:7", True), ("postgres:17", False)])
async def test_the_deployment_after_a_removal_says_if_the_old_volume_may_go(cluster, image, may_go):
    await cluster.deploy(f"image: '{image}'")
    await cluster.run("stack rm --detach s")
    await cluster.rest()
    said = (await cluster.deploy(f"image: '{image}'")).stderr
    assert "before its removal, which stay in volume" in said
    assert ("the next removal of the stack may delete it" in said) == may_go


@pytest.mark.long_matrix
@pytest.mark.parametrize("starts_empty", [True, False])
async def test_the_deployment_after_a_removal_says_how_to_mount_the_old_volume(
    cluster, starts_empty
):
    text = f"{{image: 'ledger:1', {STATEFUL}}}"
    await cluster.add_workers("m2")
    assert "its removal" not in (await cluster.deploy(text)).stderr
    old, node = cluster.volumes()["/store"], cluster.host_of(cluster.task())
    await cluster.remove()
    if starts_empty:
        said = (await cluster.deploy(text)).stderr
        assert f"before its removal, which stay in volume {old} on {node}" in said
        assert f'"- {old}:/store"' in said
        assert f'"{old}: {{external: true}}"' in said
        assert "its removal" not in (await cluster.deploy(text)).stderr
    mounted = f"{{image: 'ledger:1', volumes: ['{old}:/store'], {STATEFUL}}}"
    result = await cluster.deploy(mounted, volumes={old: {"external": True}})
    assert result.exit_code == 0, result.output
    assert "its removal" not in result.stderr
    assert [mount.source for mount in cluster.task().spec.container_spec.mounts] == [old]
    assert cluster.host_of(cluster.task()) == node


async def test_an_app_gets_a_named_volume_in_place_of_its_images(cluster):
    await cluster.deploy("image: 'ledger:1'")
    result = await cluster.deploy(
        "{image: 'ledger:1', volumes: ['new:/store']}", volumes={"new": {}}
    )
    assert result.exit_code == 0, result.output


async def test_the_label_ends_the_wait_for_a_containers_own_files(cluster):
    await cluster.deploy_on_m2("image: 'kafka:4'")
    await cluster.power("m2", on=False)
    assert "shoal.volumes=anywhere" in cluster.task().status.err
    await cluster.run("service update --label-add shoal.volumes=anywhere s_db")
    assert cluster.task().status.state is TaskState.RUNNING


async def test_services_of_other_clients_keep_nothing(cluster):
    stack = "--label com.docker.stack.namespace=s"
    await cluster.add_workers("m2")
    await cluster.run("node update --availability pause m1")
    await cluster.run(f"service create --name s_db {stack} postgres:17", "node activate m1")
    assert not cluster.volumes()
    await cluster.power("m2", on=False)
    assert cluster.task().status.state is TaskState.RUNNING
