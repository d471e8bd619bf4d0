"""Fills a small disk in each way, while a stateful service that is not root writes to it."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from lab import greedy, images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.size import MB, Size
from tests.support.paths import ROOT
from worker.pressure.disk_writers import ENTRIES_MAX

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

# A quarter of the inodes of a disk with 4 GB. `use-inodes` can take 10,000 between two looks.
SIZE = Size(disk=416 * MB, inodes=65_536)
WAIT_S = 60
RESERVE = 18 * MB
# Each commit needs a new inode and new blocks. The first failure ends the task.
COMMITS = """
chmod 777 /data; echo db:x:70:70::/:/bin/sh >>/etc/passwd; echo db:x:70: >>/etc/group
exec su db -c 'while dd if=/dev/zero of=/data/new bs=64k count=1 conv=fsync status=none
do mv /data/new /data/row; usleep 20000; done'
"""
# The first start goes on after this.
AFTER_THE_STOP = """
if [ -e /uploads/photo ]; then
    until touch /uploads/photo; do echo cannot write; sleep 1; done
    echo writes again; exec sleep 999
fi; touch /uploads/photo"""
WRITES_AT_ITS_START = """
[ -e /uploads/photo ] || { touch /uploads/photo; fill-disk /uploads/rows.db 60; }
touch /uploads/photo || { echo cannot write; exit 1; }
echo writes again; exec sleep 999"""
DOCKERFILE = """
FROM scratch
COPY busybox /bin/sleep
COPY program /
STOPSIGNAL SIGKILL
CMD ["/bin/sleep", "1000"]
"""
COMPOSE = """
services:
  web:
    build: .
    deploy:
      update_config: {monitor: 1ms}
      rollback_config: {monitor: 1ms}
"""


def shoal(machine: Machine, *words: str, code: int = 0, cwd: Path = ROOT) -> str:
    done = subprocess.run(
        [sys.executable, "-m", "cli.main", *words],
        env=machine.shell_environment() | {"PYTHONPATH": str(ROOT)},
        cwd=cwd,
        capture_output=True,
        text=True,
        timeout=120 * patience(),
        check=False,
    )
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def create(machine: Machine, name: str, script: str, *flags: str) -> None:
    shoal(
        machine, "service", "create", "-d", "--no-resolve-image", "--stop-signal", "KILL",
        "--name", name, *flags, greedy.NAME, "sh", "-c", script,
    )  # fmt: skip


def statuses(machine: Machine, service: str) -> list[dict[str, Any]]:
    """Return the statuses of a service's tasks, oldest first."""
    tasks = machine.api.get("/tasks", filters=json.dumps({"service": [service]}))
    return [task["Status"] for task in sorted(tasks, key=lambda task: task["CreatedAt"])]


def states(machine: Machine, service: str) -> list[str]:
    return [status["State"] for status in statuses(machine, service)]


def wait_for_log(machine: Machine, service: str, text: str) -> None:
    def has_text() -> bool:
        return text in shoal(machine, "service", "logs", service)

    wait_until(has_text, f"{service} prints {text!r}", WAIT_S)


def wait_for_error(machine: Machine, service: str, text: str) -> None:
    def has_error() -> bool:
        return any(text in status.get("Err", "") for status in statuses(machine, service))

    wait_until(has_error, f"a task of {service} says {text!r}", WAIT_S)


def free_bytes(machine: Machine) -> int:
    blocks, size = machine.exec("stat", "-f", "-c", "%a %S", str(machine.state_dir)).split()
    return int(blocks) * int(size)


def remove(machine: Machine, service: str, *volumes: str) -> None:
    shoal(machine, "service", "rm", service)
    wait_until(
        lambda: f"/{service}." not in str(machine.api.get("/containers/json", all="1")),
        f"{service} is gone",
        WAIT_S,
    )
    for volume in volumes:
        shoal(machine, "volume", "rm", volume)


@pytest.fixture(scope="module")
def node(cluster: Cluster) -> Machine:
    cluster.up(1)
    machine = cluster.machines[0]
    machine.api.load(greedy.archive(cluster.directory))
    stateful = ("--label", "shoal.stateful=on", "--mount", "source=rows,target=/data")
    create(machine, "db", COMMITS, *stateful)
    create(machine, "site", "while :; do date >>/tmp/visits; usleep 50000; done")
    for service in ("db", "site"):
        wait_until(
            lambda name=service: [s["State"] for s in statuses(machine, name)] == ["running"],
            f"{service} runs",
            WAIT_S,
        )
    return machine


@pytest.fixture(autouse=True)
def others_are_unharmed(node: Machine) -> Iterator[None]:
    yield
    for service in ("db", "site"):
        assert [status["State"] for status in statuses(node, service)] == ["running"], service


@pytest.fixture
def filler(node: Machine) -> Iterator[str]:
    """Let a program of the host take all but 100 MB, so that the rest is soon filled."""
    path = f"{node.state_dir}/filler"
    node.exec("fallocate", "-l", str(free_bytes(node) - 100 * MB), path)
    yield path
    node.exec("rm", path)


@pytest.mark.usefixtures("filler")
@pytest.mark.parametrize(
    "script",
    [
        pytest.param("echo began; fill-disk /tmp/export.csv 60", marks=pytest.mark.release_check),
        "exec 3>/tmp/a; rm /tmp/a; while head -c 1000000 /dev/zero >&3; do usleep 15000; done",
    ],
    ids=["own files", "file without a name"],
)
def test_a_task_that_fills_the_disk_is_stopped_and_its_temporary_files_go(
    node: Machine, script: str
) -> None:
    create(node, "app", script, "--restart-condition", "none")
    wait_for_error(node, "app", "stopped because it was filling the disk")
    assert statuses(node, "app")[0]["Err"].endswith("its own files")
    wait_until(lambda: free_bytes(node) > 80 * MB, "its files are gone", WAIT_S)
    logs = shoal(node, "service", "logs", "--tail", "20", "app")
    assert "began" not in script or "began" in logs
    remove(node, "app")


@pytest.mark.usefixtures("filler")
@pytest.mark.parametrize(
    "script",
    [
        "fill-disk /uploads/video 60",
        pytest.param("use-inodes /uploads/sessions", marks=pytest.mark.release_check),
    ],
    ids=["bytes", "inodes"],
)
def test_a_volume_keeps_its_files_and_is_read_only_until_there_is_room(
    node: Machine, script: str
) -> None:
    flags = ["--mount", "source=uploads,target=/uploads", "--restart-delay", "1ms"]
    flags += ["--label", "com.docker.stack.namespace=shop"]
    create(node, "app", f"{AFTER_THE_STOP}; {script}", *flags)
    wait_until(lambda: states(node, "app") == ["failed", "running"], "a successor runs", WAIT_S)
    wait_for_log(node, "app", "cannot write")
    shell = ("stack", "run", "--entrypoint", "sh", "shop", "app")
    wait_until(lambda: "read-only" in shoal(node, "why", "app"), "why explains it", WAIT_S)
    assert " ".join(shell) in shoal(node, "why", "app")
    shoal(node, *shell, "-c", "test -e /uploads/photo && rm -r /uploads/[sv]*")
    wait_for_log(node, "app", "writes again")
    assert states(node, "app")[:2] == ["failed", "running"]
    wait_until(lambda: "read-only" not in shoal(node, "why"), "why has dropped it", WAIT_S)
    remove(node, "app", "uploads")


@pytest.mark.parametrize(
    "policy",
    [("--restart-condition", "none", "--publish", "8080:80"), ("--restart-max-attempts", "1")],
    ids=["no restart", "few restarts"],
)
@pytest.mark.release_check
def test_a_stop_costs_no_restart_of_a_policy(
    node: Machine, filler: str, policy: tuple[str, ...]
) -> None:
    script = f"{AFTER_THE_STOP}; fill-disk /uploads/video 60"
    create(node, "app", script, "--mount", "source=uploads,target=/uploads", *policy)
    wait_for_log(node, "app", "cannot write")
    node.exec("truncate", "-s", "0", filler)
    wait_for_log(node, "app", "writes again")
    assert states(node, "app") == ["running"]
    remove(node, "app", "uploads")


@pytest.mark.usefixtures("filler")
@pytest.mark.release_check
def test_a_dump_that_fits_into_the_reserve_is_not_stopped(node: Machine) -> None:
    megabytes = (free_bytes(node) - RESERVE * 2 // 3) // MB
    write = f"head -c {MB} /dev/zero >>/dump; usleep 60000"
    script = f"for _ in $(seq {megabytes}); do {write}; done; echo dumped; exec sleep 999"
    create(node, "app", script)
    wait_for_log(node, "app", "dumped")
    assert states(node, "app") == ["running"]
    remove(node, "app")


@pytest.mark.release_check
def test_the_user_of_a_volume_with_many_files_is_stopped_only_if_the_volume_grows(
    node: Machine, filler: str
) -> None:
    overwrite = "dd if=/dev/zero of=/uploads/rows bs=1M count=2 conv=notrunc,fsync status=none"
    script = f"until [ -e /uploads/go ]; do {overwrite}; done; fill-disk /uploads/video 20"
    mount = ("--mount", "source=uploads,target=/uploads")
    create(node, "app", script, "--restart-condition", "none", *mount)
    wait_until(lambda: any(node.state_dir.glob("volumes/uploads/*/rows")), "it writes", WAIT_S)
    [rows] = node.state_dir.glob("volumes/uploads/*/rows")
    (rows.parent / "0").touch()
    for number in range(1, ENTRIES_MAX + 100):
        os.link(rows.parent / "0", rows.parent / str(number))
    grow = f"head -c {MB} /dev/zero >>{filler}.2"
    while free_bytes(node) > RESERVE * 3 // 4:
        node.exec("sh", "-c", f"{grow}; sleep 0.05; {grow}")
    assert statuses(node, "app")[0]["State"] == "running"
    node.exec("rm", f"{filler}.2")
    (rows.parent / "go").touch()
    wait_for_error(node, "app", "in volume uploads")
    remove(node, "app", "uploads")


@pytest.mark.release_check
def test_an_app_that_must_write_at_its_start_returns_with_its_volume(
    node: Machine, filler: str
) -> None:
    flags = ("--restart-condition", "none", "--publish", "8080:80")
    create(node, "app", WRITES_AT_ITS_START, "--mount", "source=uploads,target=/uploads", *flags)
    wait_for_log(node, "app", "cannot write")
    node.exec("truncate", "-s", "0", filler)
    wait_for_log(node, "app", "writes again")
    assert states(node, "app") == ["running"]
    remove(node, "app", "uploads")


def test_data_outside_of_volumes_is_not_deleted(node: Machine, filler: str) -> None:
    create(node, "app", f"mkdir -p /uploads; {WRITES_AT_ITS_START}", "--restart-delay", "1ms")
    wait_for_log(node, "app", "cannot write")
    node.exec("truncate", "-s", "0", filler)
    wait_for_log(node, "app", "writes again")
    assert states(node, "app") == ["running"]
    container = statuses(node, "app")[0]["ContainerStatus"]["ContainerID"]
    files = node.exec("ls", f"{node.state_dir}/containers/{container}/upper/uploads")
    assert files.split() == ["photo", "rows.db"]
    remove(node, "app")


def test_an_image_that_does_not_fit_is_refused_and_nobody_is_stopped(
    node: Machine, filler: str, tmp_path: Path
) -> None:
    """The archive fits, but not its unpacked copy."""
    node.exec("sh", "-c", f"head -c {free_bytes(node) - RESERVE - 30 * MB} /dev/zero >>{filler}")
    write_project(tmp_path, 20 * MB)
    assert "it has no room for this" in shoal(node, "build", ".", cwd=tmp_path, code=1)
    layer = images.layer({"program": images.File(os.urandom(20 * MB), 0o644)})
    archive = images.archive(tmp_path / "large.tar", "large:1", [layer], {})
    assert "no room for this image" in shoal(node, "load", "-i", str(archive), code=1)
    wait_until(lambda: free_bytes(node) > RESERVE + 20 * MB, "nothing is left", WAIT_S)


def write_project(directory: Path, size: int) -> None:
    (directory / "compose.yaml").write_text(COMPOSE)
    (directory / "Dockerfile").write_text(DOCKERFILE)
    shutil.copy(shutil.which("busybox") or "", directory / "busybox")
    (directory / "program").write_bytes(os.urandom(size // 2) + bytes(size // 2))


@pytest.mark.release_check
def test_releases_go_on_when_the_disk_cannot_keep_them_all(node: Machine, tmp_path: Path) -> None:
    for _ in range(10):
        write_project(tmp_path, 30 * MB)
        shoal(node, "stack", "deploy", "-c", "compose.yaml", "shop", cwd=tmp_path)
    assert "No rollback to 1, 2" in shoal(node, "stack", "history", "shop")
    before = statuses(node, "shop_web")[-1]
    refusal = shoal(node, "stack", "rollback", "--to", "1", "shop", code=1)
    assert "no rollback to deployment 1 is possible" in refusal
    assert statuses(node, "shop_web")[-1] == before
    assert "runs with the specs of 9" in shoal(node, "stack", "rollback", "shop")

    free = free_bytes(node)
    reclaimed = node.api.post("/containers/prune")["SpaceReclaimed"]
    reclaimed += node.api.post("/images/prune", filters='{"dangling":["false"]}')["SpaceReclaimed"]
    reclaimed += node.api.post("/build/prune", all="1")["SpaceReclaimed"]
    assert reclaimed > 25 * MB
    assert free_bytes(node) - free == pytest.approx(reclaimed, abs=3 * MB)
