"""Tests the node's side of backups with real containers, restic, sshd and MinIO."""

import asyncio
import contextlib
import glob
import os
import random
import signal
import subprocess
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.errors import Conflict, NotFound, ShoalError
from common.host import restic
from common.model.backups import Repository
from common.model.extension_labels import STACK
from common.protocol.backups import (
    CHECK_REPOSITORY,
    CREATE,
    FORGET,
    LIST,
    OPEN,
    PRUNE,
    SAVE,
    BackupVolume,
)
from tests.support.backups.backup_node import FIRST_NIGHT, BackupNode, backup_node, described
from tests.support.backups.backup_servers import new_ssh_key, s3_server, sftp_server
from worker.backups import restic as commands
from worker.backups import staging_copy
from worker.backups.restic_container import WRITER

pytestmark = pytest.mark.root
NOISE = random.Random(1).randbytes(3 << 20)


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[BackupNode]:
    async with backup_node(tmp_path) as node:
        yield node


@contextlib.contextmanager
def small_disk(path: Path, size: str) -> Iterator[None]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


async def error_of(node: BackupNode, action: str, **changes: str) -> str:
    """Return the error of `action` with a changed repository. It must show no credential."""
    repository = replace(node.repository, **changes)
    with pytest.raises(ShoalError) as caught:
        await node.do(action, repository=repository)
    assert not [one for one in credentials(repository) if one in str(caught.value)]
    return str(caught.value)


def credentials(repository: Repository) -> list[str]:
    found = repository.password, repository.access_key_id, repository.secret_access_key
    return [*filter(None, found), *repository.ssh_key.splitlines()[2:-1]]


@contextlib.asynccontextmanager
async def running(
    work: Coroutine[Any, Any, object], until: Callable[[], object]
) -> AsyncIterator["asyncio.Task[object]"]:
    task = asyncio.get_running_loop().create_task(work)
    try:
        while not until():
            assert not task.done(), task.result()
            await asyncio.sleep(0.005)
        yield task
    finally:
        await cancel_and_wait(task)


def locks(node: BackupNode) -> list[Path]:
    return [path for path in (node.directory / "locks").iterdir() if len(path.name) == 64]


async def test_a_volume_comes_back_with_all_that_its_files_had(node: BackupNode) -> None:
    created = await node.do(CREATE)
    assert "on the same disk" in created.notes[0]
    assert (await node.do(CREATE)).repository_id == created.repository_id != ""
    data = await node.volume("db", table=NOISE, empty=b"")
    (data / "a dir").mkdir(mode=0o500)
    (data / "link").symlink_to("/etc/passwd")
    os.link(data / "table", data / "a dir/again")
    os.mkfifo(data / "pipe")
    os.setxattr(data / "table", "user.kind", b"heap")
    os.setxattr(data, "user.shoal.project", b"stamp")
    for path, mode in ((data, 0o2750), (data / "table", 0o6600)):
        os.chown(path, 999, 998)
        path.chmod(mode)
    await node.volume("new", nothing=b"")
    await node.volume("unused")

    saved = await node.save(
        BackupVolume(name="db", stack="a,b"),
        "new",
        "gone",
        BackupVolume(name="unused", may_be_empty=True),
    )
    assert saved.refused == {
        "new": "the volume has become empty; if that is intended, run: shoal backup run "
        "--allow-empty new new",
        "gone": "the volume is not on this node",
    }
    db, unused = saved.snapshots
    assert (db.name, db.stack, db.size, db.made_at) == ("db", "a,b", len(NOISE), FIRST_NIGHT)
    assert (db.cluster_id, db.plan_id, unused.size) == ("c1", "p1", 0)
    assert saved.sent_bytes >= len(NOISE) == node.copied[-1]

    await node.restore(copy=db, other=unused)
    volumes = (await node.node.restart()).volumes
    assert described(volumes.path("copy")) == described(data)
    assert described(volumes.path("other")) == described(volumes.path("unused"))
    assert (await volumes.inspect("copy"))["Labels"] == {STACK: "shop"}
    assert "/volumes/db/a dir/again" in await node.plain("ls", db.id)


async def test_only_complete_snapshots_of_shoal_are_listed_and_removed(node: BackupNode) -> None:
    await node.do(CREATE)
    data = await node.volume("db", table=NOISE)
    (first,) = (await node.save("db")).snapshots
    (data / "more").write_bytes(b"more")
    second = await node.save("db")
    assert second.sent_bytes < 10_000
    await node.plain("backup", data)
    await node.plain("tag", "--add", "unfinished", first.id)
    assert (await node.do(LIST)).snapshots == second.snapshots

    await node.do(FORGET, snapshot_ids=(second.snapshots[0].id, "0" * 64), plan_id="another")
    assert len(os.listdir(node.directory / "snapshots")) == 2
    await node.do(FORGET)
    await node.do(PRUNE)
    await node.do(CHECK_REPOSITORY)
    assert str(data) in await node.plain("snapshots")
    assert len(os.listdir(node.directory / "snapshots")) == 1


async def test_a_failed_restore_creates_and_replaces_nothing(node: BackupNode) -> None:
    await node.do(CREATE)
    await node.volume("db", table=NOISE)
    (good,) = (await node.save("db")).snapshots
    with pytest.raises(Conflict, match="volume db is on this node already"):
        await node.restore(a=good, db=good)
    with pytest.raises(Conflict, match=r"needs .* make room"):
        await node.restore(a=replace(good, size=1 << 60))
    with pytest.raises(Conflict, match="is incomplete"):
        await node.restore(a=good, b=replace(good, size=good.size + 1))

    volumes = node.node.engine.volumes
    async with running(node.restore(a=good), node.node.engine.list):
        pass
    async with running(node.restore(a=good, b=good), node.node.engine.list) as restoring:
        mine = await node.volume("b", mine=b"mine")
        with pytest.raises(Conflict, match="volume b was created"):
            await restoring
    assert os.listdir(mine) == ["mine"]

    pack = max(node.directory.glob("data/*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    with pytest.raises(ShoalError, match="is damaged"):
        await node.restore(a=good)
    pack.unlink()
    assert "is damaged" in await error_of(node, CHECK_REPOSITORY)
    assert [volume.name for volume in volumes.records()] == ["b", "db"]


async def test_bad_days_of_a_directory(node: BackupNode, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "there is no repository" in await error_of(node, OPEN)
    assert "has no directory" in await error_of(node, CREATE, address=f"{node.directory}/none")
    assert os.listdir(node.directory) == []
    with small_disk(node.directory, "1m"):
        assert (await node.do(CREATE)).notes == ()
        assert "password does not open" in await error_of(node, CREATE, password="wrong-one")
        await node.volume("db", table=NOISE)
        with pytest.raises(ShoalError, match=r"the repository \S+ is full"):
            await node.save("db")
        assert (await node.do(LIST)).snapshots == ()
    monkeypatch.setattr(restic, "PATH", str(node.directory))
    with pytest.raises(NotFound, match="apt install restic"):
        await node.save("db")


async def test_only_locks_of_dead_runs_are_removed(node: BackupNode) -> None:
    await node.do(CREATE)
    await node.volume("db", table=random.Random(2).randbytes(100 << 20))
    async with running(node.save("db"), lambda: any(node.directory.glob("data/*/*"))):
        assert locks(node)
    assert locks(node) == [], "a cancelled restic removes its lock"

    engine = node.node.engine
    async with running(node.save("db"), lambda: locks(node)) as saving:
        (writer,) = (one for one in engine.list() if one.name.startswith(WRITER))
        await engine.kill(writer.id)
        with pytest.raises(ShoalError, match="exit code 137"):
            await saving
    assert locks(node)
    await node.do(PRUNE)
    assert locks(node) == []

    users = await asyncio.create_subprocess_exec(
        *(
            restic.find_binary(),
            "--no-cache",
            "--repo",
            node.directory,
            "backup",
            "--stdin",
            "--quiet",
        ),
        env={"RESTIC_PASSWORD": node.repository.password},
        stdin=subprocess.PIPE,
    )
    async with running(users.wait(), lambda: locks(node)):
        try:
            assert "another program has locked" in await error_of(node, PRUNE)
            assert locks(node)
        finally:
            await users.communicate(b"end")


async def round_trip(node: BackupNode) -> None:
    """Save and restore a volume, and look for credentials while restic runs."""
    assert "there is no repository" in await error_of(node, LIST)
    await node.do(CREATE)
    data, engine = await node.volume("db", table=NOISE), node.node.engine
    async with running(node.save("db"), engine.list) as saving:
        seen = repr([engine.inspect(one.id) for one in engine.list()]).encode()
        for path in (
            *map(Path, glob.glob("/proc/*/cmdline")),
            *node.node.config.state_dir.rglob("*"),
        ):
            with contextlib.suppress(OSError):
                seen += path.read_bytes() if path.is_file() else b""
        await saving
    assert not [one for one in credentials(node.repository) if one.encode() in seen]
    await node.restore(copy=(await node.do(LIST)).snapshots[0])
    assert described(engine.volumes.path("copy")) == described(data)


async def test_sftp(node: BackupNode, tmp_path: Path) -> None:
    with sftp_server(tmp_path / "sftp") as server:
        node.repository = server.repository
        await round_trip(node)
        key, public = new_ssh_key(tmp_path / "other")
        assert "refuses the credentials" in await error_of(node, CREATE, ssh_key=key)
        changed = f"{server.repository.known_hosts.split()[0]} {public}"
        assert "host key of the server" in await error_of(node, CREATE, known_hosts=changed)
        (server.data / "small").mkdir()
        server.stop()
        assert "does not answer" in await error_of(node, CREATE)

        with small_disk(server.data / "small", "1m"):
            server.start()
            address = server.repository.address.replace("/data/", "/data/small/")
            node.repository = replace(server.repository, address=address)
            await node.do(CREATE)
            with pytest.raises(ShoalError, match="is full"):
                await node.save("db")


async def test_s3(node: BackupNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with s3_server(tmp_path / "s3") as server:
        node.repository = server.repository
        await round_trip(node)
        for wrong in ({"secret_access_key": "wrong-one"}, {"access_key_id": "wrong-one"}):
            assert "refuses the credentials" in await error_of(node, CREATE, **wrong)
        assert "does not trust the certificate" in await error_of(node, OPEN, ca_certificate="")
        monkeypatch.setattr(commands, "SHORT_QUIET_S", 3.0)
        server.send(signal.SIGSTOP)
        assert "no progress for 3 s" in await error_of(node, LIST)
        server.stop()
        assert "does not answer" in await error_of(node, CREATE)


async def test_a_linked_file_that_changes_under_restic_spoils_no_snapshot(node, monkeypatch):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 0)
    await node.do(CREATE)
    data = await node.volume("db", index=b"1", table=b"1", photo=NOISE)
    for name in ("table", "photo"):
        os.utime(data / name, (10**9, 10**9))
    os.utime(data / "index", (time.time() - 60,) * 2)
    upload, linked = commands.Restic.backup, []

    async def after_a_write(self, directory, snapshot, **options):
        linked.append({one.name for one in directory.iterdir() if one.stat().st_nlink > 1})
        for name in ("index", "table"):
            (data / name).write_text(str(len(linked) + 1))
        return await upload(self, directory, snapshot, **options)

    monkeypatch.setattr(commands.Restic, "backup", after_a_write)
    [saved] = (await node.save("db")).snapshots
    assert linked == [{"index", "table", "photo"}, {"photo"}]
    assert (await node.do(LIST)).snapshots == (saved,)
    await node.restore(back=saved)
    back = {one.name: one.read_bytes() for one in node.node.engine.volumes.path("back").iterdir()}
    assert back == {"index": b"2", "table": b"2", "photo": NOISE}
    assert ((data / "photo").stat().st_nlink, node.leftovers()) == (1, [])


async def test_a_change_that_keeps_size_and_mtime_is_backed_up(node, monkeypatch):
    monkeypatch.setattr(staging_copy, "COLD_BUDGET", 0)
    await node.do(CREATE)
    table = await node.volume("db", table=b"1") / "table"
    os.utime(table, (10**9, 10**9))
    run, read_all = commands.ResticRunner.run, []

    async def noted(self, repository, command):
        if command.arguments[0] == "backup":
            read_all.append("--ignore-ctime" not in command.arguments)
        return await run(self, repository, command)

    monkeypatch.setattr(commands.ResticRunner, "run", noted)
    await node.save("db")
    await node.save("db")
    await node.do(LIST)  # the clock for ctimes advances in ticks
    table.write_bytes(b"2")
    os.utime(table, (10**9, 10**9))
    [saved] = (await node.save("db")).snapshots
    await node.restore(back=saved)
    assert (node.node.engine.volumes.path("back") / "table").read_bytes() == b"2"
    assert read_all == [True, False, True]


async def test_a_kept_copy_gives_exact_versions(node: BackupNode) -> None:
    await node.do(CREATE)
    volume = await node.volume("data", table=os.urandom(3 << 20), gone=b"soon")
    wanted = {"volumes": (BackupVolume(name="data"),), "pause_s": 10.0}
    await node.do(SAVE, made_at=FIRST_NIGHT, keep_copy_s=600, **wanted)
    assert len(node.leftovers()) == 1
    before = (volume / "table").stat()
    with (volume / "table").open("r+b") as file:
        os.pwrite(file.fileno(), b"changed", 2 << 20)
    os.utime(volume / "table", ns=(before.st_atime_ns, before.st_mtime_ns))
    (volume / "gone").unlink()
    later = FIRST_NIGHT.replace(minute=15)
    await node.do(SAVE, made_at=later, is_interim=True, **wanted)
    regular, interim = (await node.do(LIST)).snapshots
    assert (regular.is_interim, interim.is_interim) == (False, True)
    await node.restore(copy=interim)
    assert described(node.node.engine.volumes.path("copy")) == described(volume)
