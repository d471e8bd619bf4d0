"""Tests that an anonymous volume counts as data from its first write on."""

import asyncio
import contextlib
import errno
from pathlib import Path

import pytest

from common.model.backups import BackupPlanCreate
from common.model.cluster import Cluster
from common.model.service import Service
from common.release_versions import FLOOR
from manager.orchestrator import rebalance
from tests.sim.cluster.steps import append_to, deploy
from tests.support.cluster.backup_repository import BackupRepository
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program
from tests.unit.manager.backups.repository import KIT, error_of
from worker.agent.task_manager import TaskManager
from worker.engine.kept_volumes import KeptVolumes

ROUTED = {"labels": {"shoal.route": "a.example.com:80"}}
DUMP = "/data/dump.rdb"
DUMP_OF_8 = b"REDIS0012\xfa\x09redis-ver\x058.0.2"


def refuse_dump_of_8(process):
    dump = process.path(DUMP)
    if dump.exists() and dump.read_bytes() == DUMP_OF_8:
        process.log("# Can't handle RDB format version 12")
        process.exit_after(0.1, 1)


OLD_REDIS = Program(stop_s=3, on_start=refuse_dump_of_8)


@contextlib.asynccontextmanager
async def deployed_on_worker(service, volumes=()):
    async with simulated_cluster(workers=1) as cluster:
        for image in ("app:1", "app:2"):
            cluster.registry.push(image, Program(boot_s=8), volumes=("/data",))
        cluster.registry.push("redis:7", OLD_REDIS, volumes=("/data",))
        cluster.registry.push("redis:8", Program(stop_s=3), volumes=("/data",))
        cluster.write({"redis.conf": "maxmemory 1gb"})
        await cluster.shoal("node update --availability pause m1")
        await deploy(cluster, "s", {"app": service}, volumes=volumes)
        await cluster.shoal("node activate m1")
        yield cluster


def app(cluster):
    return only_process(cluster, "s_app")


def nodes_of(cluster):
    return [process.machine.name for process in cluster.running("s_app")]


async def why(cluster):
    return " ".join((await cluster.attempt("why s_app")).output.split())


async def test_a_write_just_before_an_update_lets_the_old_task_stop_first(monkeypatch):
    monkeypatch.setattr(TaskManager, "awaits_first_write", False)  # no regular check sees it
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        beside = []

        def record_start(process):
            if process.name == "s_app.1":
                beside.append(bool(cluster.running("s_app")))

        cluster.on_start = record_start
        await deploy(cluster, "s", {"app": {"image": "app:2", "deploy": ROUTED}})
        append_to(app(cluster), "/data/app.db", "row")
        await deploy(cluster, "s", {"app": {"image": "app:1", "deploy": ROUTED}})
        assert beside == [True, False]
        assert app(cluster).read("/data/app.db") == "row"


async def test_a_first_write_during_an_update_is_kept_and_ends_the_overlap():
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        old = app(cluster)
        await cluster.shoal("service update -d --image app:2 s_app")
        await cluster.until(lambda: len(cluster.running("s_app")) == 2)
        append_to(old, "/data/app.db", "row")
        await asyncio.sleep(5)
        assert app(cluster) is not old
        assert app(cluster).read("/data/app.db") == "row"


@pytest.mark.parametrize("saves_at_stop", [False, True])
async def test_a_redis_with_settings_waits_for_a_drained_node_once_it_has_saved(saves_at_stop):
    redis = {"image": "redis:7", "volumes": ["./redis.conf:/etc/redis.conf:ro"]}
    async with deployed_on_worker(redis) as cluster:
        await cluster.shoal("node update --availability drain w1")
        await asyncio.sleep(2.5)
        if saves_at_stop:
            append_to(app(cluster), DUMP, "jobs")
        await asyncio.sleep(15)
        assert nodes_of(cluster) == ([] if saves_at_stop else ["m1"])
        assert ("s_app-data" in await why(cluster)) is saves_at_stop


async def test_a_write_on_a_node_that_was_cut_off_is_named_when_it_returns():
    home = {"labels": {"shoal.volumes": "home"}}
    async with deployed_on_worker({"image": "app:1", "deploy": home}) as cluster:
        assert "no backup" not in (await cluster.attempt("why")).output
        cluster["w1"].cut_off()
        append_to(app(cluster), "/data/app.db", "row")
        await cluster.until(lambda: "m1" in nodes_of(cluster))
        assert "earlier files" not in await why(cluster)
        cluster["w1"].reconnect()
        await cluster.until(lambda: nodes_of(cluster) == ["m1"])
        await asyncio.sleep(2)
        assert "earlier files of its volume s_app-data are on w1" in await why(cluster)


async def test_redis_returns_to_an_older_dump_only_by_choice():
    async with deployed_on_worker({"image": "redis:7"}) as cluster:
        append_to(app(cluster), DUMP, "5 jobs")
        await asyncio.sleep(2)
        assert "s_app-data" in (await cluster.attempt("node drain --wait w1")).output
        assert "write shoal.volumes: home" in await why(cluster)
        append_to(app(cluster), DUMP, "2 jobs")
        await cluster.shoal("node activate w1")
        await cluster.shoal("volume set-home s_app-data w1")
        await cluster.until(lambda: nodes_of(cluster) == ["w1"])
        assert app(cluster).read(DUMP) == "5 jobs"

        await asyncio.sleep(2)
        cluster["w1"].power_off()
        await cluster.until(lambda: nodes_of(cluster) == ["m1"])
        [dump] = app(cluster).path("/data").iterdir()
        assert dump.name.startswith("set-aside-")
        assert dump.read_text() == "2 jobs"


async def test_a_rollback_of_redis_sets_the_newer_dump_aside():
    async with deployed_on_worker({"image": "redis:7"}) as cluster:
        await deploy(cluster, "s", {"app": {"image": "redis:8"}})
        app(cluster).path(DUMP).write_bytes(DUMP_OF_8)
        assert "set-aside" in (await cluster.shoal("stack rollback s")).output
        [dump] = app(cluster).path("/data").iterdir()
        assert dump.name.startswith("set-aside-")
        assert "Failed" not in (await cluster.shoal("service ps s_app")).output

        named = {"image": "redis:7", "volumes": ["data:/data"]}
        await deploy(cluster, "s", {"app": named}, volumes=["data"])
        assert "s_app-data" not in (await cluster.attempt("why")).output


async def test_an_upgrade_adopts_the_volume_of_a_running_redis():
    async with simulated_cluster() as cluster:
        for image in ("redis:7", "redis:8"):
            cluster.registry.push(image, volumes=("/data",))
        await cluster.shoal("swarm update --upgrade hold")
        await cluster.manager.store.update(lambda tx: tx.change(tx.find(Cluster)[0], release=FLOOR))
        await deploy(cluster, "s", {"app": {"image": "redis:7"}})
        first = app(cluster)
        assert not cluster.view().find(Service, name="s_app")[0].anonymous_volumes
        await cluster.shoal("swarm update --upgrade finish")
        await asyncio.sleep(15)
        await deploy(cluster, "s", {"app": {"image": "redis:7"}})
        [volume] = cluster.view().find(Service, name="s_app")[0].anonymous_volumes
        assert volume.is_unwritten
        assert app(cluster) is first
        append_to(first, DUMP, "jobs")
        await deploy(cluster, "s", {"app": {"image": "redis:8"}})
        assert app(cluster).read(DUMP) == "jobs"


@pytest.mark.parametrize(("path", "nodes"), [("/var/log/app", 2), ("/uploads", 1)])
async def test_replicas_stay_together_only_for_data_and_are_told_once(path, nodes):
    async with simulated_cluster(workers=1) as cluster:
        service = {"image": "app:1", "volumes": [f"files:{path}"], "deploy": {"replicas": 2}}
        first = await deploy(cluster, "s", {"app": service}, volumes=["files"])
        again = await deploy(cluster, "s", {"app": service}, volumes=["files"])
        assert len(set(nodes_of(cluster))) == nodes
        assert ("Warning" in first) is ("together" in first) is (nodes == 1)
        assert "Warning" not in again


async def enable_backups(cluster, monkeypatch):
    repository = BackupRepository(monkeypatch)
    plan = BackupPlanCreate(kit=KIT, schedule="@yearly")
    assert await error_of(cluster.manager.leader_components.plans.enable(plan)) == ""
    return repository


async def test_a_check_makes_only_the_missing_backups_of_data(monkeypatch):
    async with simulated_cluster() as cluster:
        repository = await enable_backups(cluster, monkeypatch)
        images = {"app": "app:1", "idle": "idle:1", "queue": "redis:7"}
        for image in images.values():
            cluster.registry.push(image, volumes=("/data",))
        await deploy(cluster, "s", {name: {"image": image} for name, image in images.items()})
        app(cluster).write("/data/app.db", "row")
        only_process(cluster, "s_queue").write(DUMP, "jobs")
        await asyncio.sleep(2)
        await cluster.shoal("backup check s")
        assert {one.name for one in repository.snapshots if one.stack} == {"s_app-data"}


async def test_a_recovery_does_not_wait_for_an_unwritten_volume(monkeypatch):
    service = {"image": "plain:1", "volumes": ["files:/files"]}
    async with deployed_on_worker(service, volumes=["files"]) as cluster:
        await enable_backups(cluster, monkeypatch)
        app(cluster).write("/files/upload", "cat")
        await cluster.shoal("backup run s")
        await deploy(cluster, "s", {"app": service | {"image": "app:1"}}, volumes=["files"])
        cluster["w1"].power_off()
        await asyncio.sleep(60)
        await cluster.shoal("node recover --yes --machine-is-off w1")
        await cluster.until(lambda: nodes_of(cluster) == ["m1"])
        assert app(cluster).read("/files/upload") == "cat"


async def test_a_write_just_before_a_power_cut_is_named_when_the_node_returns():
    home = {"labels": {"shoal.volumes": "home"}}
    async with deployed_on_worker({"image": "app:1", "deploy": home}) as cluster:
        append_to(app(cluster), "/data/app.db", "row")
        cluster["w1"].power_off()
        await cluster.until(lambda: "m1" in nodes_of(cluster))
        await cluster["w1"].start()
        await asyncio.sleep(20)
        assert "earlier files of its volume s_app-data are on w1" in await why(cluster)


async def test_a_task_that_would_return_to_its_unwritten_volume_is_not_rebalanced():
    home = {"labels": {"shoal.volumes": "home"}}
    async with deployed_on_worker({"image": "app:1", "deploy": home}) as cluster:
        [service] = cluster.view().find(Service)
        assert not rebalance.movable_tasks(cluster.view(), service)


async def test_the_old_task_keeps_its_empty_directory_while_the_next_is_prepared():
    async with simulated_cluster() as cluster:
        cluster.registry.push("app:7", Program(stop_s=9), volumes=("/data",))
        cluster.registry.push("app:8", volumes=("/data",), files={"/data/readme": "8"})
        await deploy(cluster, "s", {"app": {"image": "app:7"}})
        old = app(cluster)
        await cluster.shoal("service update -d --image app:8 s_app")
        await asyncio.sleep(5)
        assert app(cluster) is old
        assert not old.path("/data/readme").exists()
        await asyncio.sleep(15)
        assert app(cluster).read("/data/readme") == "8"


@pytest.mark.parametrize(
    ("volumes", "has_saved"), [((), True), (("/data",), True), ((), False)], ids=str
)
async def test_redis_returns_to_no_older_dump_from_an_image_without_a_volume(volumes, has_saved):
    async with simulated_cluster() as cluster:
        cluster.registry.push("redis:7", volumes=volumes, WorkingDir="/data")
        cluster.registry.push("redis:8", WorkingDir="/data")
        await deploy(cluster, "s", {"app": {"image": "redis:7"}})
        app(cluster).write(DUMP, "5 jobs")
        await deploy(cluster, "s", {"app": {"image": "redis:8"}})
        if has_saved:
            app(cluster).write(DUMP, "2 jobs")
        await cluster.shoal("stack rollback s")
        [dump] = app(cluster).path("/data").iterdir()
        assert (dump.name.startswith("set-aside-"), dump.read_text()) == (has_saved, "5 jobs")
        app(cluster).write(DUMP, "1 job")
        await cluster.shoal("stack restart s")
        assert app(cluster).read(DUMP) == "1 job"


@pytest.mark.parametrize(
    ("image", "labels", "is_set_aside"),
    [
        ("redis:7", {}, True),
        ("redis:7", {"shoal.stateful": "on"}, False),
        ("valkey:8", {}, False),
    ],
)
async def test_a_redis_that_saves_starts_empty_only_on_its_way_back(image, labels, is_set_aside):
    redis = {"image": "redis:8", "command": "redis-server --appendonly yes"}
    async with simulated_cluster() as cluster:
        cluster.registry.push("redis:8", volumes=("/data",))
        cluster.registry.push(image, OLD_REDIS, volumes=("/data",))
        await deploy(cluster, "s", {"app": redis})
        data = app(cluster).path("/data")
        (data / "appendonlydir").mkdir()
        for name in ("dump.rdb", "appendonlydir/appendonly.aof.2.base.rdb"):
            (data / name).write_bytes(DUMP_OF_8)
        older = redis | {"image": image, "deploy": {"labels": labels}}
        output = await deploy(cluster, "s", {"app": older}, code=int(not is_set_aside))
        assert ("set-aside" in output) == is_set_aside
        assert [path.name.startswith("set-aside-") for path in data.iterdir()] == [is_set_aside] * 2


@pytest.mark.parametrize(
    ("program", "code"),
    [
        pytest.param(Program(), 0, id="reads it"),
        pytest.param(Program(exits_after_s=0.1, exit_code=1), 1, id="mistyped flag"),
        pytest.param(Program(on_start=lambda task: task.exit(137, oom=True)), 1, id="no memory"),
    ],
)
async def test_an_older_redis_keeps_a_dump_that_it_does_not_refuse(program, code):
    async with deployed_on_worker({"image": "redis:8"}) as cluster:
        cluster.registry.push("redis:6", program, volumes=("/data",))
        dump = app(cluster).path(DUMP)
        dump.write_bytes(DUMP_OF_8)
        await deploy(cluster, "s", {"app": {"image": "redis:6"}}, code=code)
        assert dump.read_bytes() == DUMP_OF_8


async def test_a_redis_fails_if_the_dump_that_it_refuses_cannot_be_renamed(monkeypatch):
    def rename(path, target, plain_rename=Path.rename):
        if path.name == "dump.rdb":
            raise OSError(errno.EROFS, "Read-only file system")
        return plain_rename(path, target)

    async with deployed_on_worker({"image": "redis:8"}) as cluster:
        dump = app(cluster).path(DUMP)
        dump.write_bytes(DUMP_OF_8)
        monkeypatch.setattr(Path, "rename", rename)
        output = await deploy(cluster, "s", {"app": {"image": "redis:7"}}, code=1)
        assert "Can't handle RDB format" in output
        assert "non-zero exit (1)" in (await cluster.shoal("service ps --no-trunc s_app")).output
        assert dump.read_bytes() == DUMP_OF_8


async def test_a_change_from_redis_to_valkey_warns_of_the_dump():
    async with deployed_on_worker({"image": "redis:8"}) as cluster:
        cluster.registry.push("valkey:8", volumes=("/data",))
        assert "set-aside" in await deploy(cluster, "s", {"app": {"image": "valkey:8"}})


def push_writer(cluster, name, **behaviour):
    program = Program(on_start=lambda task: append_to(task, "/data/pid", name), **behaviour)
    cluster.registry.push(name, program, volumes=("/data",))


def failed_release_texts(cluster):
    files = cluster["w1"].config.state_dir.glob("volumes/*.failed-release/_data/pid")
    return [path.read_text() for path in files]


@pytest.mark.parametrize("is_overtaken", [False, True])
async def test_the_writes_of_a_task_that_never_serves_stop_no_other(is_overtaken):
    check = {"test": "true", "interval": "2s", "retries": 6}
    service = {"image": "app:1", "healthcheck": check, "deploy": ROUTED}
    async with deployed_on_worker(service) as cluster:
        push_writer(cluster, "app:bad", is_healthy=False, stop_s=5)
        push_writer(cluster, "app:good", boot_s=6)
        old = app(cluster)
        await cluster.shoal("service update -d --image app:bad s_app")
        await asyncio.sleep(5 if is_overtaken else 120)
        await cluster.shoal("service update -d --image app:good s_app")
        await cluster.until(lambda: not old.is_up)
        [new] = [one for one in cluster.running("s_app") if one.is_up]
        assert new.read("/data/pid") == "app:good"
        assert failed_release_texts(cluster) == ["app:bad"]
        await asyncio.sleep(3)
        assert not cluster.view().find(Service, name="s_app")[0].anonymous_volumes[0].is_unwritten


async def test_the_files_of_a_failed_release_are_named_only_until_a_release_works():
    check = {"test": "true", "interval": "2s", "retries": 2}
    service = {"image": "app:2", "healthcheck": check | {"start_period": "10s"}, "deploy": ROUTED}
    async with deployed_on_worker(service) as cluster:
        push_writer(cluster, "app:bad", is_healthy=False, exits_after_s=3, exit_code=1)
        await deploy(cluster, "s", {"app": service | {"image": "app:bad"}}, code=1)
        await asyncio.sleep(5)
        assert "the last failed attempt has written to /data" in await why(cluster)
        await deploy(cluster, "s", {"app": service | {"image": "app:1"}})
        assert failed_release_texts(cluster) == ["app:bad"]
        assert "the last failed attempt" not in await why(cluster)


async def test_the_writes_of_a_task_that_has_served_stay_if_it_ends_first():
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        push_writer(cluster, "app:3")
        old = app(cluster)
        old.program = Program(stop_s=9)
        await cluster.shoal("service update -d --image app:3 s_app")
        await cluster.until(lambda: old.is_stopping)
        await cluster.shoal("service scale -d s_app=0")
        await cluster.until(lambda: not cluster.running("s_app"))
        await cluster.shoal("service scale s_app=1")
        assert app(cluster).read("/data/pid") == "app:3" * 2


async def test_bytecode_caches_change_no_order():
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        old = app(cluster)
        old.write("/data/__pycache__/main.cpython-313.pyc", "1")
        await deploy(cluster, "s", {"app": {"image": "app:2", "deploy": ROUTED}})
        assert old.ended_s >= app(cluster).started_s + app(cluster).program.boot_s
        assert not app(cluster).path("/data/__pycache__").exists()


@pytest.mark.parametrize("image", ["app:1", "redis:7"])
@pytest.mark.parametrize("writes_again", [False, True])
async def test_a_drain_back_to_older_files_warns_too(image, writes_again):
    async with deployed_on_worker({"image": image}) as cluster:
        append_to(app(cluster), DUMP, "old")
        await asyncio.sleep(2)
        await cluster.shoal("node drain --wait w1")
        await cluster.shoal("node activate w1")
        if writes_again:
            append_to(app(cluster), DUMP, "new")
        await asyncio.sleep(2)
        output = (await cluster.shoal("node drain m1")).output
        is_redis = image == "redis:7"
        assert ("s_app-data stays on m1" in output) == (writes_again or is_redis)
        assert ("older files" in output) != is_redis


async def test_a_partition_leaves_one_writer_and_keeps_the_newer_rows(monkeypatch):
    service = {"image": "plain:1", "volumes": ["files:/files"]}
    async with deployed_on_worker(service, volumes=["files"]) as cluster:
        await enable_backups(cluster, monkeypatch)
        old = app(cluster)
        old.write("/files/rows", "saved")
        await cluster.shoal("backup run s")
        old.write("/files/rows", "newer")
        rows = old.path("/files/rows")
        cluster["w1"].cut_off()
        await asyncio.sleep(60)
        assert "shoal node recover w1" in await why(cluster)
        await cluster.shoal("node recover --yes --machine-is-off w1")
        await cluster.until(lambda: "m1" in nodes_of(cluster))
        assert "w1 may have newer files" in await why(cluster)

        cluster["w1"].reconnect()
        await cluster.until(lambda: nodes_of(cluster) == ["m1"], 60)
        assert (app(cluster).read("/files/rows"), rows.read_text()) == ("saved", "newer")


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_the_old_copy_of_an_unwritten_volume_is_deleted_after_the_release(
    is_interrupted, monkeypatch
):
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        node = cluster["w1"]
        with monkeypatch.context() as patch:
            if is_interrupted:
                patch.setattr(KeptVolumes, "_delete_later", lambda *_: None)
            await deploy(cluster, "s", {"app": {"image": "app:2", "deploy": ROUTED}})
            assert await cluster.settle()
        volumes = node.config.state_dir / "volumes"
        assert not list(volumes.glob("*/split"))
        assert len(list(volumes.glob(".*.removing"))) == is_interrupted
        node.power_off()
        await node.start()
        assert not list(volumes.glob(".*.removing"))


async def test_a_release_goes_on_if_the_volumes_directory_is_on_another_disk(monkeypatch):
    rename = Path.rename

    def within_one_disk(source, target):
        if source.name == "split":
            raise OSError(errno.EXDEV, "Invalid cross-device link")
        return rename(source, target)

    monkeypatch.setattr(Path, "rename", within_one_disk)
    async with deployed_on_worker({"image": "app:1", "deploy": ROUTED}) as cluster:
        for image in ("app:2", "app:1"):
            await deploy(cluster, "s", {"app": {"image": image, "deploy": ROUTED}})
        assert await cluster.settle()
        assert not list(cluster["w1"].config.state_dir.glob("volumes/*/split"))
