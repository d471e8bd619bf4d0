"""Tests restores of volumes, and what becomes of backups during a restore or move."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.ids import IdGenerator
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import NodeState
from common.model.service import Service, VolumeMove, VolumeSwap
from common.model.task import ContainerSpec, RestartPolicy, Task, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.dispatcher import LogLine
from common.protocol.local_volumes import SWAP
from manager.backups.jobs.pre_backup_hooks import PreBackupHooks
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.backups.restore.empty_volume_guard import VolumeSizes, unexpected_empty_volumes
from manager.backups.restore.request import RestoreRequest
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.jobs.job_cluster import (
    HOURLY,
    Containers,
    backup_template,
    database_settings,
    task_states,
    wait_for_job,
    world,
)
from tests.unit.manager.volume_operations.move_cluster import Moving, said_by

__all__ = ["world"]


class Restoring:
    """A cluster in which restore jobs create their volumes, and write a log."""

    def __init__(self, moving: Moving) -> None:
        self.moving, self.world, self.disk = moving, moving.world, moving.volumes.on["n1"]
        self.sizes: dict[str, int] = {}  # of the restored volumes; default: 7
        self._ids = IdGenerator(random.Random(7))

    @property
    def restores(self) -> RestoreCoordinator:
        store, moves = self.world.store, self.moving.moves
        return RestoreCoordinator(
            store=store,
            repository=Mock(),
            moves=moves,
            clock=LoopClock(),
            ids=self._ids,
            logs=self._logs,
        )

    async def _logs(self, *, task_id: str, tail: int) -> AsyncIterator[LogLine]:
        yield LogLine(task_id=task_id, stream=1, time_ns=0, data=b"restored monday.tar\n")

    async def fill(self) -> None:
        async for event in self.world.store.events(frozenset({Task})):
            task = event.object
            for mount in task.spec.container_spec.mounts:
                name, is_new, _ = mount.source.partition(".restored-")
                if is_new and task.status.state is TaskState.ASSIGNED:
                    self.moving.volumes.add(
                        task.node_id, mount.source, size=self.sizes.get(name, 7)
                    )

    async def service(self, *volumes: str, **labels: str) -> Service:
        await self.world.services.create(backup_template(**{"shoal.backup.restore": "restore $X"}))
        mounts = tuple(Mount(source=name, target=f"/{name}") for name in volumes or ["data"])
        for mount in mounts:
            self.moving.volumes.add("n1", mount.source)
        made = await self.world.create(
            "db",
            container_spec=ContainerSpec(image="db:1", mounts=mounts),
            labels=HOURLY | labels,
            constraints=["node.hostname==n1"],
        )
        await self.moving.runs(made)
        return made

    async def start(self, *may_be_empty: str) -> Any:
        return await self.restores.restore(
            RestoreRequest(
                name="db", version="snapshot-7", may_be_empty=may_be_empty, prefers_job=True
            ),
            background=True,
        )

    async def restore(self, *may_be_empty: str) -> list[str]:
        return await said_by(await self.start(*may_be_empty))

    async def start_and_leave(self) -> None:
        """Start a restore that takes ten minutes, and disconnect while its job runs."""
        self.world.agents.works_s = 600
        async with contextlib.aclosing(await self.start()) as steps:
            await anext(steps)
        await asyncio.sleep(60)
        assert len(self.disk) == 2

    def files(self) -> dict[str, int]:
        return {name: volume.size for name, volume in self.disk.items()}

    def why(self) -> str:
        view = self.world.store.view()
        found = run_checks(ClusterSnapshot(view, LoopClock().now()))
        return "\n".join(f"{p.name}: {p.text} | {p.reasons} | {p.remedy}" for p in found)


@pytest.fixture
async def cluster(moving: Moving) -> AsyncIterator[Restoring]:
    restoring = Restoring(moving)
    filling = asyncio.get_running_loop().create_task(restoring.fill())
    yield restoring
    filling.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await filling


async def test_restored_volumes_replace_the_old_volumes(cluster: Restoring) -> None:
    service = await cluster.service()
    said = asyncio.get_running_loop().create_task(cluster.restore())
    container = (await wait_for_job(cluster.world, "db-restore")).spec.task_template.container_spec
    assert not [t for t in cluster.world.tasks(service.id) if t.status.state.on_node]
    assert container.command == ("sh", "-c", "restore $X")
    assert container.env[-1] == "SHOAL_BACKUP_VERSION=snapshot-7"
    steps = await said
    await cluster.moving.runs(service, "n1")
    assert cluster.files() == {"data": 7, "data.before-restore": 1000}
    assert steps[2:4] == ["db-restore | restored monday.tar", "restored data: 7 bytes"]
    assert steps[-1].endswith(" data.before-restore")
    assert not cluster.world.store.view().find(Service, name="db-restore")


@pytest.mark.usefixtures("world")  # it creates the backup job
async def test_a_failed_restore_changes_nothing(cluster: Restoring) -> None:
    service = await cluster.service()
    cluster.world.agents.fails["restic:1"] = TaskState.FAILED
    *_, log, error = await cluster.restore()
    [left] = cluster.files().keys() - {"data"}
    assert log == "db-restore | restored monday.tar"
    assert "see: shoal service logs db-restore" in error
    assert error.endswith(f"shoal volume rm --node n1 {left}")
    assert "Service db starts again on n1. Nothing was restored" in error
    await cluster.moving.runs(service, "n1")
    assert cluster.files()["data"] == 1000
    assert "try again: shoal volume restore --version snapshot-7 db;" in cluster.why()
    said = [
        one.remedy
        for one in run_checks(ClusterSnapshot(cluster.world.store.view(), LoopClock().now()))
    ]
    assert ("repeat the restore of db" in said[0], "--force" in "".join(said)) == (True, False)
    cluster.world.agents.fails.clear()
    await cluster.restore()
    await cluster.moving.runs(service, "n1")
    assert (cluster.files()["data"], cluster.why()) == (7, "")


async def test_a_restore_that_hits_its_time_limit_is_not_forced(cluster: Restoring) -> None:
    await cluster.service()
    template = cluster.world.services.get(backup_template().name)
    await cluster.world.update(template, labels=template.spec.labels | {"shoal.time_limit": "1m"})
    cluster.world.agents.works_s = 600
    await cluster.restore()
    [said] = [line for line in cluster.why().splitlines() if line.startswith("db-restore:")]
    assert "its time limit" in said
    assert ("repeat the restore of db" in said, "--force" in said) == (True, False)


async def test_a_restore_that_leaves_a_volume_empty_replaces_nothing(cluster: Restoring) -> None:
    service = await cluster.service("data", "uploads")
    cluster.sizes["uploads"] = 0
    error = (await cluster.restore())[-1]
    assert error.startswith("the restore command has left volume uploads empty")
    assert "run: shoal volume restore --version snapshot-7 --allow-empty uploads db." in error
    await cluster.moving.runs(service, "n1")
    assert (cluster.files()["data"], cluster.files()["uploads"]) == (1000, 1000)
    with pytest.raises(Invalid, match="db has no such volume, only data, uploads"):
        await cluster.restore("upload")
    await cluster.restore("uploads")
    assert (cluster.files()["data"], cluster.files()["uploads"]) == (7, 0)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        ([("data", 0, 5)], ["data"]),
        ([("data", 0, 0)], ["data"]),  # as in a new cluster
        ([("data", -1, 5)], []),  # too many files to count
        ([("data", 5, 5), ("spool", 0, 0)], []),
        ([("data", 5, 5), ("spool", 0, 5)], ["spool"]),
        ([("data", 5, -1), ("spool", 0, -1)], ["spool"]),  # the old node is down
    ],
)
def test_a_volume_is_rightly_empty_only_if_it_was_before(found, expected) -> None:
    sizes = [VolumeSizes(*one) for one in found]
    assert (unexpected_empty_volumes(sizes, ()), unexpected_empty_volumes(sizes, expected)) == (
        expected,
        [],
    )


async def test_a_restore_goes_on_without_its_client(cluster: Restoring) -> None:
    service = await cluster.service()
    await cluster.start_and_leave()
    assert "shoal volume wait data" in cluster.why()
    with pytest.raises(Conflict, match="shoal volume wait data"):
        await cluster.restores.restore(
            RestoreRequest(name="db", version="snapshot-8", may_be_empty=(), prefers_job=True),
            background=True,
        )
    said = await cluster.restore()  # follows the one that runs
    await cluster.moving.runs(service, "n1")
    assert cluster.files() == {"data": 7, "data.before-restore": 1000}
    assert (await said_by(cluster.moving.moves.runner.follow_progress("db")))[1:] == said


@pytest.mark.parametrize("is_cancelled", [True, False], ids=["cancelled", "leader lost"])
@pytest.mark.usefixtures("world")  # it creates the backup job
async def test_an_interrupted_restore_leaves_nothing(cluster: Restoring, is_cancelled) -> None:
    service = await cluster.service()
    await cluster.start_and_leave()
    if is_cancelled:
        assert "was cancelled" in await cluster.moving.moves.runner.cancel("db")
    else:
        await cluster.moving.lead()
    await cluster.moving.runs(service, "n1")
    await asyncio.sleep(30)
    assert cluster.files() == {"data": 1000}
    assert not cluster.world.store.view().find(Service, name="db-restore")
    assert ("the restore of volume data on n1 has failed" in cluster.why()) != is_cancelled
    await cluster.moving.moves.runner.cancel("data")
    assert cluster.why() == ""


async def test_a_restore_ends_if_its_node_is_lost(cluster: Restoring) -> None:
    await cluster.service()
    await cluster.start_and_leave()
    await cluster.world.node("n1", state=NodeState.DOWN)
    error = (await said_by(cluster.moving.moves.runner.follow_progress("db")))[-1]
    assert error.startswith("node n1 was lost")
    assert "data.restored-" in error


@pytest.mark.parametrize(("state", "size"), [("copying", 1000), ("placing", 7)])
async def test_a_restore_that_an_earlier_release_began_comes_to_an_end(
    cluster: Restoring, state: str, size: int
) -> None:
    service = await cluster.service("data", "wal")
    swaps = tuple(
        VolumeSwap(name=name, new_name=f"{name}.restored-r1", old_name=f"{name}.before-restore")
        for name in ("data", "wal")
    )
    for swap in swaps:
        cluster.moving.volumes.add("n1", swap.new_name, size=7)
    stored = VolumeMove(
        id="r1",
        volume="data, wal",
        source="n1",
        destination="n1",
        old_name="data.before-restore wal.before-restore",
        state=state,
        swaps=swaps,
    )
    await cluster.world.put(replace(cluster.world.services.get("db"), volume_move=stored))
    said = await said_by(cluster.moving.moves.runner.follow_progress("wal"))
    await cluster.moving.runs(service, "n1")
    assert (cluster.files()["data"], cluster.files()["wal"]) == (size, size)
    assert all(name in said[-1] for name in cluster.files().keys() - {"data", "wal"})


async def test_a_restore_needs_a_backup_job_with_a_restore_command(cluster: Restoring) -> None:
    service = await cluster.moving.service()
    with pytest.raises(Conflict, match="no job for backups; name one in its label"):
        await cluster.restore()
    await cluster.world.services.create(backup_template())
    await cluster.world.update(service, labels=HOURLY)
    with pytest.raises(Conflict, match="job restic has no command for restoring"):
        await cluster.restore()


async def test_the_volumes_of_a_service_whose_tasks_have_failed_can_be_restored(
    cluster: Restoring,
) -> None:
    """The files may be damaged, so that the service cannot start."""
    world = cluster.world
    await world.services.create(backup_template(**{"shoal.backup.restore": "restic restore"}))
    world.agents.fails = {"db:1": TaskState.FAILED}
    await world.create("db", restart=RestartPolicy(condition="none"), **database_settings())
    await asyncio.sleep(60)
    await cluster.restore()
    assert SWAP in [action for _, action in cluster.moving.volumes.asked]


@pytest.mark.parametrize("change", ["restore", "move"])
@pytest.mark.parametrize("trouble", ["hangs", "fails", "its command fails"])
async def test_a_backup_in_trouble_is_stopped_and_does_not_count(
    cluster: Restoring, world: Any, trouble: str, change: str
) -> None:
    containers: Any = Containers(*[int(trouble == "its command fails")] * 100)
    commands = asyncio.get_running_loop().create_task(PreBackupHooks(world.store, containers).run())
    service = await cluster.service(**{"shoal.backup.before": "dump"})
    job = await wait_for_job(world)
    world.agents.works_s = 10**6
    world.agents.fails = {"restic:1": TaskState.FAILED} if trouble == "fails" else {}
    await asyncio.sleep(3590)
    count = 2 if trouble == "fails" else 1  # the second task is the next attempt
    await until(world.store, lambda _: len(world.tasks(job.id)) == count, "the backup is due")
    await asyncio.sleep(1)
    assert any(task.desired_state.to_run for task in world.tasks(job.id))
    world.agents.works_s, world.agents.fails = 1, {}
    await (cluster.restore() if change == "restore" else cluster.moving.move())
    await cluster.moving.runs(service, "n1" if change == "restore" else "n3")
    dumps = len(containers.asked)
    await asyncio.sleep(1800)
    assert (set(task_states(world, job)), len(containers.asked)) == ({TaskState.FAILED}, dumps)
    assert f"the run was stopped for the {change} of volume data" in cluster.why()
    containers.codes = [0]
    await asyncio.sleep(1800)
    assert (task_states(world, job).count(TaskState.COMPLETE), cluster.why()) == (1, "")
    commands.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await commands


async def test_a_backup_that_is_due_during_a_restore_does_not_skip_its_command(
    cluster: Restoring, world: Any
) -> None:
    containers: Any = Containers(0)
    commands = asyncio.get_running_loop().create_task(PreBackupHooks(world.store, containers).run())
    await cluster.service(**{"shoal.backup.before": "dump"})
    job = await wait_for_job(world)
    await asyncio.sleep(3400)
    await cluster.start_and_leave()
    world.agents.works_s = 1
    await asyncio.sleep(300)
    assert [state.has_node for state in task_states(world, job)] == [False]
    await asyncio.sleep(1200)
    assert (task_states(world, job), len(containers.asked)) == ([TaskState.COMPLETE], 1)
    commands.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await commands


@pytest.mark.parametrize("how", ["in the spec", "on the node"])
async def test_a_restore_does_not_make_a_file_servers_volume_local(cluster: Restoring, how) -> None:
    service, wal = await cluster.service(), Mount(source="wal", target="/wal")
    if how == "in the spec":
        nfs = DriverConfig(options={"type": "nfs", "device": ":/wal"})
        wal = replace(wal, volume_options=VolumeOptions(driver_config=nfs))
    else:
        copy = VolumeCopy(node_id="n1", state=CopyState.MOUNTED)
        await cluster.world.put(VolumeRecord(id="wal", copies=(copy,)))
    cluster.moving.volumes.add("n1", "wal")

    async def mount(*mounts: Mount) -> None:
        container = ContainerSpec(image="db:1", mounts=mounts)
        await cluster.world.update(service, task={"container_spec": container})
        await asyncio.sleep(60)

    await mount(Mount(source="data", target="/data"), wal)
    said = await cluster.restore()
    assert cluster.files() == {"data": 7, "data.before-restore": 1000, "wal": 1000}
    assert "volume wal is not restored" in "".join(said)
    await mount(wal)
    with pytest.raises(Conflict, match="volume wal is not restored"):
        await cluster.restore()


async def test_no_service_stops_for_a_volume_that_cannot_be_replaced(cluster: Restoring) -> None:
    await cluster.service("data", "logs")
    cluster.moving.volumes.add("n1", "logs", swap_obstacle="container shell runs")
    with pytest.raises(Conflict, match="cannot restore volume logs on n1: container shell runs"):
        await cluster.restores.prepare(RestoreRequest(name="db"))


async def test_no_service_stops_without_room_for_files_like_the_present(cluster: Restoring) -> None:
    service = await cluster.service()
    cluster.moving.volumes.free_bytes, cluster.moving.volumes.is_slow = 999, True
    with pytest.raises(Conflict, match=r"nothing was stopped.*shoal service scale db=0"):
        await cluster.restore()
    await cluster.world.update(service, mode=build.service(replicas=0).spec.mode)
    await cluster.restore()
    assert cluster.files()["data"] == 7
