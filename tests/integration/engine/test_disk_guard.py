"""Checks what the guard of the disk deletes and what it keeps, with real containers on a tmpfs."""

import asyncio
import datetime as dt
import os
import random
import subprocess
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from common.clock import SystemClock
from common.config import SWARM_DIRECTORY
from common.disk.disk_space import DiskSpace, read_disk_space
from common.errors import ShoalError
from common.ids import IdGenerator
from common.model.alert import ShortageKind
from common.model.container import ContainerCreate, HostConfig
from common.model.mounts import Mount
from common.model.task import Task
from common.protocol.backups import CREATE, SAVE, BackupVolume
from tests.support import build
from tests.support.backups.backup_node import BackupNode, backup_node
from worker.engine.model.container import Container
from worker.pressure import disk_policy, disk_writers
from worker.pressure.disk_guard import DiskGuard
from worker.pressure.disk_reclaim import DiskReclaimer
from worker.pressure.disk_tasks import AgentTasks, TaskFiles
from worker.pressure.shortage_log import ShortageLog

pytestmark = [pytest.mark.root, pytest.mark.timeout(200)]
MIB = 1 << 20
RESERVE = 5 * MIB  # of 100 MiB
PHOTO = "echo photo >/uploads/photo"


class SmallDisk:
    """A node's guard and its reclaimer. The image of all containers could be pulled again."""

    def __init__(self, backups: BackupNode, *, is_guarded: bool = True) -> None:
        self.backups = backups
        self.engine = backups.node.engine
        self.directory = backups.node.config.state_dir
        self.log = ShortageLog(IdGenerator(random.Random(1)))
        self.images = self._images()
        self.reclaimer = DiskReclaimer(
            config=replace(backups.node.config, resource_guards=is_guarded),
            engine=self.engine,
            images=self.images,
            builds=AsyncMock(free_cache=AsyncMock(return_value=False)),
            last_use=lambda _: 0.0,
            shortages=self.log,
            clock=SystemClock(),
        )
        self._tasks: dict[str, Task] = {}
        self.waiting: list[Task] = []
        agent = AgentTasks(self._tasks.get, self._unfinished, self._remove)
        self.reclaimer.tasks = TaskFiles(self.engine, agent)
        self.guard = self.new_guard()
        backups.restic.make_room = self.reclaimer.make_room
        self.reclaimer.delete_kept_copies = backups.kept.delete_each

    def new_guard(self) -> DiskGuard:
        return DiskGuard(
            state_dir=self.directory,
            directories=list,
            engine=self.engine,
            reclaimer=self.reclaimer,
            shortages=self.log,
            clock=SystemClock(),
        )

    def _images(self) -> Mock:
        image_id = self.backups.node.images.get("busybox").id
        record = Mock(id=image_id, pulled=True, layers=[Mock(diff_id="layer")])
        images = Mock(directory=self.directory, shared_names=dict, service_image_ids=set)
        images.records.return_value = {image_id: record}
        images.get_record.return_value = record
        images.name_of.return_value = "busybox"
        images.remove = AsyncMock()
        images.shared.expendable = AsyncMock(return_value=Mock(unneeded=[], old=[]))
        images.incoming = Mock(collect_garbage=AsyncMock(), is_pinned=lambda _: False)
        return images

    def _unfinished(self) -> list[Task]:
        running = [self._tasks[each.task_id] for each in self.engine.list() if each.task_id]
        return running + self.waiting

    async def _remove(self, task_id: str) -> None:
        await self.engine.remove(task_id, force=True, volumes=True)  # as the agent does

    async def start(
        self, name: str, script: str, *, stateful: str = "off", like: Task | None = None
    ) -> Container:
        """Start a task with an anonymous volume at /uploads."""
        task = replace(like, id=name) if like else build.task(build.service(name), id=name)
        annotations = replace(task.service_annotations, labels={"shoal.stateful": stateful})
        self._tasks[name] = replace(task, service_annotations=annotations)
        host = HostConfig(mounts=(Mount(type="volume", target="/uploads"),))
        labels = {"com.docker.swarm.service.id": task.service_id}
        command = ("sh", "-c", script)
        body = ContainerCreate(image="busybox", cmd=command, host_config=host, labels=labels)
        await self.engine.start(await self.engine.create(body, name, owner=name))
        return self.engine.find(name)

    async def leave_files(self, megabytes: int) -> Container:
        """Let a task write files of its own, and end."""
        script = f"{PHOTO}; head -c {megabytes * MIB} /dev/zero >/tmp/export"
        container = await self.start("ended", script)
        await self.engine.wait(container.id)
        return container

    def successor(self, container: Container, **changes: int) -> Task:
        task = self._tasks[container.task_id]
        later = task.created_at + dt.timedelta(seconds=1)
        return replace(task, id="next", created_at=later, spec=replace(task.spec, **changes))

    def own_files(self, container: Container) -> set[str]:
        layer = self.engine.files.upper_dir(container.id)
        return {path.name for path in layer.rglob("*") if path.is_file() and path.stat().st_size}

    def fill(self, *, leaving: int) -> None:
        """Take space as a program of the host does."""
        with (self.directory / "filler").open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, read_disk_space(self.directory).free - leaving)

    async def run_away(self, path: str) -> Container:
        """Let a task beside a database append to a file until it is stopped."""
        await self.guard.open()
        await self.start("db", "exec sleep 999", stateful="on")
        app = await self.start("app", f"{PHOTO}; exec sleep 999")
        self.fill(leaving=3 * RESERVE)
        while app.has_process:
            append(f"/proc/{app.pid}/root{path}", bytes(MIB // 4))
            await self.look()
        return app

    def has_export(self, container: Container) -> bool:
        return (self.engine.files.upper_dir(container.id) / "tmp/export").exists()

    async def look(self) -> None:
        """Let the guard look once. The tests write in between, so that no race decides."""
        await self.guard._look()

    async def close(self) -> None:
        await self.guard._background.close()
        await self.reclaimer.close()


@pytest.fixture
async def disk(tmp_path: Path) -> AsyncIterator[SmallDisk]:
    state = tmp_path / "state"
    state.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=100m", "tmpfs", state)
    try:
        async with backup_node(tmp_path) as backups:
            disk = SmallDisk(backups)
            yield disk
            await disk.close()
    finally:
        run("umount", "--lazy", state)


def run(*command: str | Path) -> None:
    subprocess.run(command, check=True)


def append(path: str, data: bytes) -> None:
    with open(path, "ab") as file:
        file.write(data)


def can_write(container: Container, path: str) -> bool:
    return not os.statvfs(f"/proc/{container.pid}/root{path}").f_flag & os.ST_RDONLY


def photo(container: Container) -> str:
    [volume] = container.record.mounts
    return Path(volume.source, "photo").read_text()


async def test_the_ballast_is_given_back_when_the_disk_runs_full(disk: SmallDisk) -> None:
    database = await disk.start("db", "exec sleep 999", stateful="on")
    await disk.look()
    disk.fill(leaving=0)
    await disk.look()
    assert read_disk_space(disk.directory).free >= RESERVE // 2
    assert database.has_process


async def test_an_anonymous_volume_survives_all_steps(disk: SmallDisk) -> None:
    ended = await disk.leave_files(2)
    disk.fill(leaving=MIB)
    await disk.reclaimer.make_room(disk.directory, 0)
    assert not disk.has_export(ended)
    assert photo(ended) == "photo\n"
    disk.images.remove.assert_not_called()


async def test_an_anonymous_volume_survives_an_eviction(disk: SmallDisk) -> None:
    app = await disk.run_away("/tmp/export")
    assert not disk.has_export(app)
    assert ShortageKind.DISK_EVICTION in [entry.latest.kind for entry in disk.log.entries]
    assert can_write(await disk.start("next", "exec sleep 999", like=disk.successor(app)), "/")
    await disk.reclaimer.make_room(disk.directory, 50 * MIB)
    assert photo(app) == "photo\n"


async def test_an_ended_task_keeps_all_but_its_temporary_files(
    disk: SmallDisk, tmp_path: Path
) -> None:
    (tmp_path / "host/cache").mkdir(parents=True)
    (tmp_path / "host/cache/index").touch()
    script = f"echo a >/notes; echo b >/tmp/export; rm -rf /var; ln -s {tmp_path}/host /var"
    ended = await disk.start("ended", script)
    await disk.engine.wait(ended.id)
    disk.waiting = [disk.successor(ended)]
    disk.fill(leaving=MIB)
    await disk.reclaimer.make_room(disk.directory, 0)
    assert disk.own_files(ended) == {"notes"}
    assert not await disk.reclaimer.tasks.remove(ended)
    disk.waiting = [disk.successor(ended, force_update=1)]
    await disk.reclaimer.make_room(disk.directory, 0)
    assert disk.own_files(ended) == {"notes"}
    [incident] = disk.log.entries
    assert incident.latest.detail == "temporary files of ended tasks"
    assert (tmp_path / "host/cache/index").exists()


async def test_own_files_stay_and_the_successor_reads_until_there_is_room(disk: SmallDisk) -> None:
    app = await disk.run_away("/metabase.mv.db")
    assert disk.own_files(app) == {"metabase.mv.db"}
    await disk.guard._background.close()
    disk.guard = disk.new_guard()
    await disk.guard.open()
    await disk.look()
    successor = await disk.start("next", "exec sleep 999", like=disk.successor(app))
    assert not can_write(successor, "/")
    assert can_write(successor, "/tmp")
    assert can_write(successor, "/uploads")
    [warning] = disk.guard.warnings
    assert warning.endswith(f"shoal rm {app.id[:12]}")
    forced = await disk.start("forced", "exec sleep 999", like=disk.successor(app, force_update=1))
    assert can_write(forced, "/")

    await disk.engine.remove(app.id)
    await disk.look()
    assert can_write(successor, "/")
    assert not disk.guard.warnings


async def test_without_guards_a_successor_writes_again(disk: SmallDisk) -> None:
    app = await disk.run_away("/export")
    successor = await disk.start("next", "exec sleep 999", like=disk.successor(app))
    assert not can_write(successor, "/")
    await disk.new_guard().clean_up()
    assert can_write(successor, "/")


async def test_nobody_is_stopped_where_no_data_needs_the_disk(disk: SmallDisk) -> None:
    app = await disk.start("app", "exec sleep 999")
    disk.fill(leaving=3 * RESERVE)
    while read_disk_space(disk.directory).free > MIB // 4:
        append(f"/proc/{app.pid}/root/export", bytes(MIB // 4))
        await disk.look()
    assert app.has_process


@pytest.mark.parametrize(
    ("goes_on", "is_late"),
    [(True, True), (False, True), pytest.param(False, False, marks=pytest.mark.release_check)],
    ids=["runaway", "the host writes after a dump", "the app overwrites, and there is time"],
)
async def test_a_stop_does_not_wait_for_a_scan_that_stalls(
    disk: SmallDisk, monkeypatch: pytest.MonkeyPatch, goes_on: bool, is_late: bool
) -> None:
    await disk.start("db", "exec sleep 999", stateful="on")
    app = await disk.start("app", "exec sleep 999")
    export = f"/proc/{app.pid}/root/export"
    await disk.look()
    disk.fill(leaving=2 * RESERVE - MIB // 4)
    for _ in range(26):
        append(export, bytes(MIB // 4))
        await asyncio.sleep(0.1)  # at a higher rate, the stop would be due already
        await disk.look()
    assert app.has_process

    scan_may_end = threading.Event()
    take_sample, count_writes = disk_writers.take_sample, disk_writers.count_writes

    def stalled_scan(*args, **named):
        scan_may_end.wait(30)
        return take_sample(*args, **named)

    def write_and_count(*args):
        monkeypatch.setattr(disk_policy, "STOP_S", 60 if is_late else 0)
        if read_disk_space(disk.directory).free > MIB // 4:
            append(export if goes_on else f"{disk.directory}/filler", bytes(MIB // 8))
        else:
            scan_may_end.set()
        return count_writes(*args)

    monkeypatch.setattr(disk_writers, "take_sample", stalled_scan)
    monkeypatch.setattr(disk_writers, "count_writes", write_and_count)
    # The kernel does not count writes to a tmpfs.
    counted = export if is_late else f"{disk.directory}/filler"
    monkeypatch.setattr(disk_writers, "_written_bytes", lambda _: os.stat(counted).st_size)
    append(f"{disk.directory}/filler", bytes(MIB // 2))
    await disk.look()
    assert scan_may_end.is_set() != goes_on
    scan_may_end.set()
    assert app.has_process != goes_on
    assert not (disk.directory / "ballast").exists()


async def test_a_preview_is_stopped_although_it_is_stateful(disk: SmallDisk) -> None:
    database = await disk.start("db", "exec sleep 999", stateful="on")
    task = replace(build.task(build.service("preview")), is_preview=True)
    preview = await disk.start("preview", "exec sleep 999", stateful="on", like=task)
    disk.fill(leaving=3 * RESERVE)
    while preview.has_process:  # or until the disk is full, which raises an error
        append(f"/proc/{preview.pid}/root/export", bytes(MIB // 4))
        await disk.look()
    assert database.has_process


async def test_the_raft_log_can_use_the_space_that_is_kept_for_root(
    disk: SmallDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def as_on_ext4(directory: Path) -> DiskSpace:
        room = read_disk_space(directory)
        return room._replace(free=max(room.free - RESERVE, 0))

    monkeypatch.setattr("worker.pressure.disk_guard.read_disk_space", as_on_ext4)
    (disk.directory / SWARM_DIRECTORY / "raft").mkdir(parents=True)
    await disk.guard.open()
    app = await disk.start("app", "exec sleep 999")
    disk.fill(leaving=RESERVE + MIB)
    while app.has_process:
        append(f"/proc/{app.pid}/root/export", bytes(MIB // 4))
        await disk.look()
    assert 0 < read_disk_space(disk.directory).free < RESERVE // 4
    successor = await disk.start("next", "exec sleep 999", like=disk.successor(app))
    assert not can_write(successor, "/")
    await disk.engine.remove(app.id)
    await disk.look()
    assert can_write(successor, "/")


async def test_the_image_of_a_service_without_tasks_stays(disk: SmallDisk) -> None:
    disk.fill(leaving=MIB)
    disk.images.service_image_ids = lambda: set(disk.images.records())
    await disk.reclaimer.make_room(disk.directory, 0)
    disk.images.remove.assert_not_called()
    disk.images.service_image_ids = set
    await disk.reclaimer.make_room(disk.directory, 0)
    [incident] = disk.log.entries
    assert incident.latest.detail == "images that can be pulled again: busybox"


async def test_the_ballast_is_not_why_a_pull_is_refused(disk: SmallDisk) -> None:
    await disk.start("db", "exec sleep 999", stateful="on")
    await disk.look()
    disk.fill(leaving=RESERVE + MIB)
    await disk.guard.make_room(disk.directory, 2 * MIB)
    assert read_disk_space(disk.directory).free >= RESERVE + 2 * MIB


async def test_a_backup_gets_room_only_with_guards(disk: SmallDisk) -> None:
    await disk.backups.do(CREATE)
    ended = await disk.leave_files(30)
    await disk.backups.volume("data", rows=os.urandom(4 * MIB))
    disk.fill(leaving=RESERVE + MIB)
    unguarded = SmallDisk(disk.backups, is_guarded=False)
    unguarded.reclaimer.tasks = disk.reclaimer.tasks
    with pytest.raises(ShoalError, match="Make room"):
        await disk.backups.save("data")
    await unguarded.close()
    assert disk.has_export(ended)

    disk.backups.restic.make_room = disk.reclaimer.make_room
    assert (await disk.backups.save("data")).snapshots
    assert not disk.has_export(ended)


async def test_the_copy_for_the_next_backup_is_the_first_to_go(disk: SmallDisk) -> None:
    await disk.backups.do(CREATE)
    ended = await disk.leave_files(2)
    await disk.backups.volume("data", rows=os.urandom(8 * MIB))
    now = dt.datetime.now(dt.UTC)
    await disk.backups.do(SAVE, volumes=(BackupVolume(name="data"),), made_at=now, keep_copy_s=999)
    assert disk.backups.leftovers()
    disk.fill(leaving=RESERVE)
    await disk.reclaimer.make_room(disk.directory, 0)
    assert not disk.backups.leftovers()
    assert disk.has_export(ended)
