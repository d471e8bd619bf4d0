"""Moves a volume with unusual files to another node while a service writes into it."""

import hashlib
import os
import signal
import socket
import stat
import struct
import subprocess
import sys
import time
from contextlib import chdir, closing
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from tests.integration.volume_commands import runs_on, shoal, volume

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

BIG = 200 * 1024 * 1024  # size of a file in bytes; copying it takes long enough to be interrupted
MTIME = 1_234_567_890_123_456_000
# What `setfacl -m user:1000:rx` sets: version 2, then tag, permissions and id of each entry.
NOBODY = 0xFFFFFFFF
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHI", *entry)
    for entry in ((1, 7, NOBODY), (2, 5, 1000), (4, 5, NOBODY), (16, 5, NOBODY), (32, 0, NOBODY))
)
WRITER = """
trap 'exit 0' TERM
while :; do echo $(( $(wc -l < /data/log) + 1 )) >> /data/log; sleep 0.05 & wait $!; done
"""


def fill(top: Path) -> None:
    """Create one file of each type."""
    (top / "a/b").mkdir(parents=True)
    (top / "empty").mkdir()
    (top / "a/text").write_text("hello")
    os.link(top / "a/text", top / "a/b/again")
    os.symlink("/etc/passwd", top / "link")
    os.mkfifo(top / "fifo")
    os.mknod(top / "null", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    # the path may be too long for a socket's address
    with closing(socket.socket(socket.AF_UNIX)) as made, chdir(top):
        made.bind("socket")
    for name in (b"not \xff text", b"new\nline"):
        Path(os.fsdecode(os.fsencode(top) + b"/" + name)).write_bytes(name)
    with open(top / "sparse", "wb") as file:
        file.truncate(1 << 26)
        file.seek(1 << 20)
        file.write(b"data")
    os.chown(top / "a/text", 1234, 4321)
    os.chmod(top / "a/text", 0o6750)
    os.setxattr(top / "a/text", "trusted.note", b"\0\1")
    os.setxattr(top / "empty", "system.posix_acl_access", ACL)
    with open(top / "big", "wb") as file:
        for number in range(BIG >> 20):
            file.write(number.to_bytes(4, "big") * (1 << 18))
    for path in (top / "a/b", top / "a", top / "link"):
        os.utime(path, ns=(MTIME, MTIME), follow_symlinks=False)


def listing(top: Path) -> dict[str, tuple[object, ...]]:
    """Return metadata, content digest and link target of each file below `top`, except `log`."""
    found = {}
    for directory, directories, files in os.walk(top):
        for name in (*directories, *files):
            path = os.path.join(directory, name)
            info = os.lstat(path)
            content = ""
            if stat.S_ISREG(info.st_mode) and name != "log":
                with open(path, "rb") as file:
                    content = hashlib.file_digest(file, "sha256").hexdigest()
            xattrs = {
                key: os.getxattr(path, key, follow_symlinks=False)
                for key in os.listxattr(path, follow_symlinks=False)
            }
            if name != "log":
                found[os.path.relpath(path, top)] = (
                    *(info.st_mode, info.st_uid, info.st_gid, info.st_nlink, info.st_rdev),
                    *(info.st_mtime_ns, content, str(xattrs)),
                    os.readlink(path) if stat.S_ISLNK(info.st_mode) else "",
                )
    return found


def numbers(machine, name="data"):
    return [int(line) for line in (volume(machine, name) / "log").read_text().split()]


def test_a_volume_moves_with_its_service(cluster):
    cluster.up(3, managers=1)
    manager, old, new = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    old.api.post("/volumes/create", {"Name": "data", "Labels": {"team": "shop"}})
    (volume(old) / "log").touch()
    fill(volume(old))
    container = {
        "Image": "busybox:latest",
        "Command": ["sh", "-c", WRITER],
        "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}],
    }
    placement = {"Constraints": ["node.hostname==m2"]}
    spec = {"Name": "db", "TaskTemplate": {"ContainerSpec": container, "Placement": placement}}
    manager.api.post("/services/create", spec)
    wait_until(lambda: runs_on(manager) == ["m2"], "db runs", 30)

    plan = shoal(manager, "node", "drain", "--dry-run", "m2")
    assert "shoal volume move data m1" in plan or "shoal volume move data m3" in plan
    assert "db" in plan.partition("stay on m2")[2]

    moving = start(manager, "volume", "move", "data", "m3")
    deadline = time.monotonic() + 30
    while not list(new.state_dir.glob("volumes/.*.incoming/_data/big")):
        assert time.monotonic() < deadline
        assert moving.poll() is None, moving.communicate()[0]
    new.kill_daemon()
    said = moving.communicate(timeout=60)[0]
    assert moving.returncode != 0
    assert "Service db starts again on m2" in said
    wait_until(lambda: runs_on(manager) == ["m2"], "db runs where it was", 30)
    before = numbers(old)[-1]
    wait_until(lambda: numbers(old)[-1] > before, "db writes again", 10)

    # Otherwise, "ready" could still be the state from before the kill.
    wait_until(lambda: manager.api.get("/nodes/m3")["Status"]["State"] == "down", "it is down", 30)
    new.start_daemon()
    cluster.wait_ready(3)
    said = shoal(manager, "volume", "move", "data", "m3")
    assert "shoal volume rm --node m2 data.moved-to-m3" in said
    wait_until(lambda: runs_on(manager) == ["m3"], "db runs on the new node", 30)
    left = numbers(old, "data.moved-to-m3")
    wait_until(lambda: numbers(new)[-1] > left[-1], "db writes there", 10)
    moved = numbers(new)
    assert moved == list(range(1, len(moved) + 1))
    assert listing(volume(new)) == listing(volume(old, "data.moved-to-m3"))
    assert (volume(new) / "sparse").stat().st_blocks < 1000
    assert new.api.get("/volumes/data")["Labels"] == {"team": "shop"}
    assert [v["Name"] for v in old.api.get("/volumes")["Volumes"]] == ["data.moved-to-m3"]

    new.kill()
    assert "no copy data.x" in shoal(
        manager, "volume", "set-home", "--copy", "data.x", "data", "m2", is_refused=True
    )
    assert "m2 is the home of data now" in shoal(manager, "volume", "set-home", "data", "m2")
    wait_until(lambda: runs_on(manager) == ["m2"], "db is back with the old copy", 30)
    wait_until(lambda: numbers(old)[-1] > left[-1], "db continues these files", 10)
    assert numbers(old)[: len(left)] == left


@pytest.mark.release_check
def test_volumes_are_backed_up_and_restored(cluster):
    """The volumes of a service can be backed up and restored.

    A command in the service's container runs before the backup. The old volume stays. If the home
    is lost, the service waits until the user says which files it gets.
    """
    cluster.up(3, managers=1)
    manager, node, spare = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    keep = ("service", "create", "-d", "--no-resolve-image", "--constraint", "node.hostname==m2")
    backup = "[ -e /repo/hang ] && sleep 1000; rm -rf /repo/last; cp -a /volumes /repo/last"
    job = ("--mode", "replicated-job", "--replicas", "0")
    repo = cluster.directory / "repo"  # all machines see it, like a directory of a file server
    repo.mkdir()
    job += ("--mount", f"type=bind,source={repo},target=/repo")
    restore = (
        "cp -a /repo/$SHOAL_BACKUP_VERSION/. /volumes; while [ -e /repo/hang ]; do sleep 0.1; done;"
        "echo took $SHOAL_BACKUP_VERSION"
    )
    shoal(
        manager,
        *("service", "create", "-d", "--no-resolve-image", "--name", "keeper", *job),
        *(
            "--stop-signal",
            "KILL",
            "--backup-restore",
            restore,
            "busybox:latest",
            "sh",
            "-c",
            backup,
        ),
    )
    shoal(
        manager,
        *(*keep, "--name", "shop", "--mount", "source=shop,target=/shop"),
        *("--backup", "@yearly", "--backup-by", "keeper"),
        *("--backup-before", "echo dumped > /shop/dump", "--stop-signal", "KILL"),
        *("busybox:latest", "sleep", "1000"),
    )
    shop = volume(node, "shop")
    wait_until(lambda: states(manager, "shop") == ["running"], "shop runs", 30)
    (shop / "orders").write_text("three")
    wait_until(lambda: "shop-backup" in services(manager), "the job is there", 10)
    shoal(manager, "service", "update", "--detach", "--force", "shop-backup")
    wait_until(lambda: states(manager, "shop-backup") == ["complete"], "a backup is made", 30)
    saved = repo / "last/shop"
    assert (saved / "dump").read_text() == "dumped\n"

    (shop / "orders").write_text("lost")
    said = shoal(manager, "volume", "restore", "--version", "none", "shop", is_refused=True)
    assert "has left volume shop empty" in said
    [left] = incomplete(node)
    assert f"shoal service rm shop-restore; shoal volume rm --node m2 {left.name}" in said
    shoal(manager, "service", "rm", "shop-restore")
    wait_until(
        lambda: not node.api.get("/containers/json", all=1, filters={"volume": [left.name]}),
        "the job is gone",
        30,
    )
    shoal(node, "volume", "rm", left.name)

    (repo / "hang").touch()
    shoal(manager, "service", "update", "--detach", "--force", "shop-backup")
    wait_until(lambda: "running" in states(manager, "shop-backup"), "a backup hangs", 30)
    interrupt_restore(manager, node, signal.SIGINT)
    wait_until(lambda: not incomplete(node), "the files of the cancelled restore go", 30)
    assert "the run was stopped for the restore" in str(manager.api.get("/shoal/problems"))
    assert (shop / "orders").read_text() == "lost"

    interrupt_restore(manager, node, signal.SIGKILL)
    again = ("volume", "restore", "--detach", "--version", "last", "shop")
    assert "shoal volume wait shop" in shoal(manager, *again)
    (repo / "hang").unlink()
    said = shoal(manager, "volume", "wait", "shop")
    assert "shop-restore | took last" in said
    assert " shop.before-restore" in said
    wait_until(lambda: "running" in states(manager, "shop"), "shop runs again", 30)
    assert (shop / "orders").read_text() == "three"
    assert (volume(node, "shop.before-restore") / "orders").read_text() == "lost"
    wait_until(lambda: "shop-restore" not in services(manager), "the job goes", 20)
    for orders in ("lost", "three"):  # undoes the restore, and then that
        undo = said.partition("files from before: shoal ")[2].splitlines()[0]
        said = shoal(manager, *undo.split())
        wait_until(lambda: runs_on(manager, "shop") == ["m2"], "shop runs again", 30)
        assert (shop / "orders").read_text() == orders

    shoal(manager, "service", "update", "--detach", "--constraint-rm", "node.hostname==m2", "shop")
    (shop / "orders").write_text("four")
    node.kill()
    waits = "waits for m2, which is down and has its volume shop"
    wait_until(lambda: waits in str(manager.api.get("/shoal/problems")), "shop waits", 30)
    shoal(manager, "volume", "restore", "--version", "last", "--to=m3", "--machine-is-off", "shop")
    assert (volume(spare, "shop") / "orders").read_text() == "three"
    node.boot()
    node.start_daemon()
    cluster.wait_ready(3)
    wait_until(lambda: runs_on(manager, "shop") == ["m3"], "shop stays on its new home", 30)
    assert shoal(manager, "volume", "homes").split()[-5:] == ["shop", "shop", "m3", "home", "m2"]
    shoal(manager, "volume", "set-home", "shop", "m2")
    wait_until(lambda: runs_on(manager, "shop") == ["m2"], "shop has the newer files", 30)
    assert (shop / "orders").read_text() == "four"
    assert "stop it first" in shoal(manager, "volume", "forget", "shop", is_refused=True)
    shoal(manager, "service", "scale", "--detach", "shop=0")
    wait_until(lambda: not states(manager, "shop"), "shop stops", 30)
    shoal(manager, "volume", "forget", "shop")
    shoal(manager, "service", "scale", "--detach", "shop=1")
    wait_until(lambda: runs_on(manager, "shop") == ["m1"], "shop starts where it has no files", 30)


def start(machine, *arguments):
    return subprocess.Popen(
        [sys.executable, "-m", "cli.main", *arguments],
        env=machine.shell_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    )


def incomplete(node):
    return list(node.state_dir.glob("volumes/shop.restored-*"))


def interrupt_restore(manager, node, number):
    """Send a signal to the client of a restore, while its job runs."""
    client = start(manager, "volume", "restore", "--version", "last", "shop")
    wait_until(lambda: any((v / "_data/orders").exists() for v in incomplete(node)), "files", 30)
    client.send_signal(number)
    said = client.communicate(timeout=30)[0]
    assert ("was cancelled" in said) == (number == signal.SIGINT), said


def services(manager):
    return [service["Spec"]["Name"] for service in manager.api.get("/services")]


def states(manager, service):
    """Return the states of the tasks of `service` that should run, or have run."""
    tasks = manager.api.get("/tasks", filters={"service": [service]})
    return [t["Status"]["State"] for t in tasks if t["DesiredState"] in ("running", "complete")]


@pytest.mark.release_check
def test_no_prune_takes_the_volume_of_a_service_that_waits(cluster):
    cluster.up(3, managers=1)
    manager, worker, _ = cluster.machines
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    _clear(manager, worker)
    for machine in (manager, worker):
        machine.api.post("/volumes/create", {"Name": f"rows-{machine.name}"})
        (volume(machine, f"rows-{machine.name}") / "row").write_text("row")
        shoal(
            manager, "service", "create", "--no-resolve-image", "--name", f"waits-{machine.name}",
            "--mount", f"source=rows-{machine.name},target=/rows", "--stop-signal", "KILL",
            "--constraint", f"node.hostname=={machine.name}", "busybox", "sleep", "1000",
        )  # fmt: skip
        shoal(manager, "node", "update", "--availability", "drain", machine.name)

        def is_unused(machine=machine):
            machine.api.post("/containers/prune")
            return not machine.api.get("/containers/json", all=1, filters={"name": ["waits"]})

        wait_until(is_unused, "the task's container is gone", 60)
        _prune_around(machine, f"rows-{machine.name}")

    # The leader clears the mark of a volume whose service is gone.
    shoal(manager, "service", "rm", "waits-m1")
    wait_until(lambda: "rows-m1" in _dangling(manager), "the volume is unused", 60)
    assert "rows-m1" in shoal(manager, "volume", "prune", "-af").split()
    assert not volume(manager, "rows-m1").exists()

    # Without a manager; also after an upgrade from 0.3.0, which has written no marks.
    manager.stop_daemon()
    _prune_around(worker, "rows-m2")
    worker.stop_daemon()
    (worker.state_dir / "volumes-marked").unlink()
    volume(worker, "rows-m2").with_name("mark.json").unlink()
    worker.start_daemon()
    _prune_around(worker, "rows-m2")
    shoal(worker, "swarm", "leave", "--force")
    _prune_around(worker, "rows-m2")
    shoal(worker, "volume", "rm", "rows-m2")
    assert not volume(worker, "rows-m2").parent.exists()


def _clear(manager, worker):
    """Remove the services and volumes that the other tests have left on the shared lab."""
    for name in services(manager):
        if not name.endswith("-backup"):  # it goes with its service
            manager.api.delete(f"/services/{name}")
    for machine in (manager, worker):

        def is_empty(machine=machine):
            machine.api.post("/containers/prune")
            machine.api.post("/v1.41/volumes/prune")
            return not machine.api.get("/volumes")["Volumes"]

        wait_until(is_empty, "the volumes of other tests are gone", 60)


def _dangling(machine):
    found = machine.api.get("/volumes", filters={"dangling": ["true"]})
    return [each["Name"] for each in found["Volumes"]]


def _prune_around(machine, kept):
    """Check that each kind of prune takes a new volume, and leaves the volume `kept`."""
    machine.api.post("/volumes/create", {"Name": "junk"})
    (volume(machine, "junk") / "file").write_text("12")
    assert _dangling(machine) == ["junk"]
    usage = machine.api.get("/v1.52/system/df", type="volume")["VolumeUsage"]
    assert (usage["TotalSize"], usage["Reclaimable"]) == (5, 2)
    assert f"Volume {kept} stays" in shoal(machine, "volume", "prune", "-af")
    assert not volume(machine, "junk").exists()
    machine.api.post("/v1.41/volumes/prune")
    assert (volume(machine, kept) / "row").exists()
