"""Tests restores of stacks and of single paths, and what is refused before a service stops."""

import asyncio
import contextlib

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.node import NodeState
from common.model.service import ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.task import ContainerSpec, ContainerStatus, Task
from common.protocol import backups as actions
from common.protocol.local_volumes import REPLACE_PATH, SWAP
from common.waiting import at_most
from manager.backups.restore.request import RestoreRequest
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.volume_change_problems import volume_change_problems
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]
PGDATA = "/var/lib/postgresql/data"
ALL = {"shop_db", "shop_files", "shop_logs"}


async def deploy(disks, stack):
    for name, node, *volumes in (("pg", "n1", "db"), ("web", "n2", "files", "logs")):
        own = (f"{stack}_{one}" for one in (name, *volumes))
        await disks.create(*own, labels={STACK: stack}, constraints=[f"node.id=={node}"])


@pytest.fixture
async def shop(disks, nodes):
    await deploy(disks, "shop")
    await nodes.enable()
    assert await nodes.run() == ""


def replaced(disks):
    names = (name for disk in disks.on.values() for name in disk)
    return {name.partition(".")[0] for name in names if name.endswith(".before-restore")}


def all_run(disks):
    return all(disks.where(one) for one in disks.world.store.view().find(Service))


async def test_a_stack_comes_back_on_all_its_nodes(disks, nodes, shop):
    assert await nodes.restore("shop") == ""
    assert (replaced(disks), all_run(disks)) == (ALL, True)
    assert await error_of(disks.moves.runner.follow_progress("shop")) == ""


async def test_only_the_restore_of_a_database_speaks_of_passwords(disks, nodes):
    for name, image in (("db", "postgres:17"), ("jobs", "redis:7"), ("web", "web:1")):
        mounts = (Mount(source=f"shop_{name}-data", target="/data"),)
        container = ContainerSpec(image=image, mounts=mounts)
        await disks.world.create(f"shop_{name}", container_spec=container, labels={STACK: "shop"})
    await disks.rest()
    await nodes.enable()
    assert await nodes.run() == ""

    async def notes(name):
        steps = await nodes.restores.restore(RestoreRequest(name=name))
        return [step.step async for step in steps if "password" in step.step]

    note = "accounts and passwords in {} are those of the backup again"
    first, advice = await notes("shop_db")
    assert first == note.format("shop_db")
    assert advice.endswith(": shoal stack reset-password shop db")
    assert await notes("shop_jobs") == [note.format("shop_jobs")]
    assert await notes("shop_web") == []


async def test_staging_gets_a_queue_only_by_name(disks, nodes):
    for stack in ("shop", "stage"):
        for name, image in (("db", "postgres:17"), ("jobs", "redis:7")):
            mounts = (Mount(source=f"{stack}_{name}-data", target="/data"),)
            container = ContainerSpec(image=image, mounts=mounts)
            await disks.world.create(
                f"{stack}_{name}", container_spec=container, labels={STACK: stack}
            )
    await disks.rest()
    await nodes.enable()
    assert await nodes.run() == ""
    steps = await nodes.restores.restore(RestoreRequest(name="stage", source="shop"))
    said = [step.step async for step in steps]
    assert replaced(disks) == {"stage_db-data"}
    assert any(line.endswith(": shoal backup restore --from shop stage_jobs-data") for line in said)
    assert any("stage_db now has the accounts and passwords of shop" in line for line in said)
    assert any(line.endswith(": shoal stack reset-password stage db") for line in said)
    steps = await nodes.restores.restore(RestoreRequest(name="stage_jobs-data", source="shop"))
    assert await error_of(steps) == ""
    assert replaced(disks) == {"stage_db-data", "stage_jobs-data"}


async def test_staging_leaves_shared_volumes(disks, nodes, shop):
    await deploy(disks, "stage")
    await disks.create("stage_mail", "stage_mails", "shop_files", labels={STACK: "stage"})
    steps = await nodes.restores.restore(RestoreRequest(name="stage", source="shop"))
    said = "\n".join([step.step async for step in steps])
    assert replaced(disks) == {"stage_db", "stage_files", "stage_logs"}
    assert "passwords" not in said  # none of these images is a database
    assert "volume shop_files is not restored" in said
    assert "volume stage_mails is not restored, because it has no backup" in said


@pytest.mark.parametrize("slow", ["n1", "n2"])
@pytest.mark.parametrize("end", ["error", "cancel", "disconnect"])
async def test_no_volume_of_a_stack_is_replaced_unless_all_are(disks, nodes, shop, slow, end):
    ask, runner = nodes.request, disks.moves.runner

    async def fail(node_id, request, progress):
        if (node_id, request.backup.action) == (slow, actions.RESTORE):
            await asyncio.sleep(100)
            raise Conflict("damaged")
        return await ask(node_id, request, progress)

    nodes.request = fail
    steps = await nodes.restores.restore(
        RestoreRequest(name="shop"), background=end != "disconnect"
    )
    async with contextlib.aclosing(steps):
        id = (await anext(steps)).id
        await asyncio.sleep(50)
    if end == "cancel":
        await runner.cancel("shop", id)
    assert ("damaged" if end == "error" else "cancelled") in await error_of(
        runner.follow_progress("shop")
    )
    await runner.cancel("shop", id)
    await disks.rest()
    assert (replaced(disks), all_run(disks)) == (set(), True)
    assert not [*volume_change_problems(ClusterSnapshot(nodes.store.view(), LoopClock().now()))]


async def test_nothing_stops_without_room_for_all_volumes_of_a_node(disks, nodes, shop):
    nodes.sizes = dict.fromkeys(ALL, 600_000_000)
    await nodes.run()
    tasks = disks.world.tasks()
    with pytest.raises(Conflict, match=r"shop_files, shop_logs needs 1.2 ?GB, but n2 has room"):
        await nodes.restore("shop")
    assert disks.world.tasks() == tasks
    assert await nodes.restore("shop_files") == ""


@pytest.mark.parametrize(
    ("name", "path"), [("shop", "/1/a/b"), ("shop_web", "/1//a/./b/"), ("shop_logs", "./a/b")]
)
async def test_a_path_is_found_in_its_volume(disks, nodes, shop, name, path):
    asked = []
    disks.refuses = asked.append
    assert await nodes.restore(name, path=path) == ""
    [one] = (one for one in asked if one.action in (SWAP, REPLACE_PATH))
    assert (one.action, one.name, one.paths) == (REPLACE_PATH, "shop_logs", ("a/b",))
    assert all_run(disks)


async def test_an_unclear_path_is_refused(nodes, shop):
    for more, words in (
        ({"path": "/0/a"}, "name one of the volumes shop_db, shop_files$"),
        ({"path": "a"}, "name one of the volumes"),
        ({"path": "/10"}, "shop_logs at /1"),
        ({"path": "/1/../a"}, "must have no"),
        ({"path": "/1/a", "to": "n3"}, "leave out --to"),
    ):
        with pytest.raises(Invalid, match=words):
            await nodes.restore("shop", **more)


async def test_files_can_be_copied_without_their_service_and_node(disks, nodes, shop):
    await disks.remove(*nodes.store.view().find(Service, name="shop_web"))
    await disks.node("n2", state=NodeState.DOWN)
    node, wanted = await nodes.restores.prepare_download(RestoreRequest(name="shop_logs", path="a"))
    assert (node != "n2", wanted.snapshot.name, wanted.path) == (True, "shop_logs", "a")


async def test_a_stack_with_its_own_backup_job_is_restored_by_that(disks, nodes):
    mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=0, total_completions=0))
    job = ServiceSpec(
        name="job", labels={"shoal.backup.restore": "x"}, task_template=build.task_spec(), mode=mode
    )
    await disks.world.services.create(job)
    labels = {STACK: "shop", "shoal.backup": "@yearly", "shoal.backup.by": "job"}
    for name in ALL:
        await disks.create(f"{name}_user", name, labels=labels)
    assert await nodes.restore("shop") == ""
    assert replaced(disks) == ALL


@pytest.mark.parametrize("target", ["/var/lib/postgresql", "/dumps", PGDATA])
async def test_no_restore_stops_a_database_whose_rows_end_with_its_task(disks, nodes, shop, target):
    container = ContainerSpec(image="postgres:17", mounts=(Mount(source="shop_a", target=target),))
    db = await disks.world.create("shop_old", container_spec=container, labels={STACK: "shop"})
    await disks.rest()
    [task] = disks.world.store.view().find(Task, service_id=db.id)
    status = replace(task.status, container_status=ContainerStatus(), image_volumes=(PGDATA,))
    await disks.world.store.update(lambda tx: tx.put(replace(task, status=status)))
    assert await nodes.run() == ""
    if target != PGDATA:
        with pytest.raises(Conflict, match=f"{PGDATA}.*shoal service scale shop_old=0"):
            await nodes.restore("shop")
        await disks.update(db, replicas=0)
    assert await nodes.restore("shop") == ""


@pytest.mark.parametrize("late_s", [0.0, 0.2, 0.7])
@pytest.mark.parametrize("writes", range(1, 9))
async def test_a_new_leader_finishes_all_parts_of_a_stack_or_none(
    disks, nodes, shop, writes, late_s
):
    """The leader is lost at each write to a service, while one node is a little slower."""
    ask = nodes.request

    async def delay(node_id, request, progress=None):
        await asyncio.sleep(late_s * (node_id == "n2"))
        return await ask(node_id, request, progress)

    nodes.request = delay
    steps = await nodes.restores.restore(RestoreRequest(name="shop"), background=True)
    async with contextlib.aclosing(nodes.store.events(frozenset({Service}))) as events:
        following = asyncio.get_running_loop().create_task(error_of(steps))
        async with at_most(60):
            for _ in range(writes):
                await anext(events)
    await disks.change_leader()
    await following
    assert all_run(disks)
    error = await error_of(disks.moves.runner.follow_progress("shop"))
    assert replaced(disks) == (set() if "Nothing was restored" in error else ALL)


async def test_a_part_whose_node_refuses_the_swap_is_tried_until_it_works(disks, nodes, shop):
    disks.refuses = lambda request: (request.action, request.name) == (SWAP, "shop_db")
    restoring = asyncio.get_running_loop().create_task(nodes.restore("shop"))
    await disks.rest()
    assert not restoring.done()
    disks.refuses = lambda _: False
    assert (await restoring, replaced(disks)) == ("", ALL)
