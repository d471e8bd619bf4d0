"""Restores single files and a stack on two machines, with both kinds of backups."""

import subprocess
import sys

import pytest

from lab import images
from lab.api import wait_until
from tests.support.backups.cheap_keys import create_cheap_repository
from worker.volumes.single_path_restore import SQLITE_HEADER

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]
CREATE = "service", "create", "--no-resolve-image", "--stop-signal=KILL", "--update-monitor=1s"


@pytest.fixture(scope="module")
def shoal(cluster):
    def run(*arguments, code=0):
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *arguments],
            env=cluster.machines[0].shell_environment(),
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    cluster.up(2, managers=1)
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    return run


def test_a_file_and_a_stack_come_back(cluster, shoal, tmp_path):
    db, web = tops = [m.state_dir / f"volumes/shop_{m.name}/_data" for m in cluster.machines]
    for name, node, top in zip(("db", "web"), ("m1", "m2"), tops, strict=True):
        flags = f"--mount=source=shop_{node},target=/{name}", f"--constraint=node.hostname=={node}"
        stack = "--label=com.docker.stack.namespace=shop"
        shoal(*CREATE, f"--name=shop_{name}", stack, *flags, "busybox", "sleep", "1000")
        (top / "in").mkdir()
        for file in ("in/a b", "other"):
            (top / file).write_text("saved")
    (web / "rows").write_bytes(SQLITE_HEADER)
    create_cheap_repository(cluster.directory / "repository", tmp_path / "kit")
    shoal("backup", "enable", cluster.directory / "repository", f"--kit={tmp_path}/kit")
    files = web / "in/a b", web / "other", db / "other"
    for file in files:
        file.write_text("later")

    shoal("backup", "cp", "shop_web:/web/in", tmp_path)
    assert (tmp_path / "in/a b").read_text() == "saved"
    assert "has no 'typo'" in shoal("backup", "cp", "shop_m2:typo", tmp_path, code=1)
    tasks = shoal("service", "ps", "-q", "shop_web")
    shoal("backup", "restore", "--path=/web/in/a b", "shop_web")
    assert shoal("service", "ps", "-q", "shop_web") == tasks
    assert [file.read_text() for file in files] == ["saved", "later", "later"]
    assert (web / "../../shop_m2.replaced-files/_data/in/a b").read_text() == "later"
    shoal("volume", "rm", "--node=m2", "shop_m2.replaced-files")
    (web / "rows").unlink()
    said = shoal("backup", "restore", "--path=/web/rows", "shop_web")
    assert "stopping service shop_web, because rows is an SQLite database" in said
    assert (web / "rows").read_bytes() == SQLITE_HEADER
    shoal("backup", "restore", "shop")
    assert [file.read_text() for file in files] == ["saved"] * 3
    assert shoal("service", "ls").count("1/1") == 2
    for action in ("copy-from", "restore-path"):
        search = "audit", "--stack=shop", f"--action={action}"
        wait_until(lambda s=search: "Version: 20" in shoal(*s), f"the record of {action}", 30)


def test_a_service_of_a_lost_node_is_recovered(cluster, shoal):
    """The stack and its backup are those of the test above."""
    first, home = cluster.machines
    home.kill()
    wait_until(lambda: first.api.get("/nodes/m2")["Status"]["State"] == "down", "m2 is down", 90)
    said = shoal("node", "recover", "--yes", "--machine-is-off", "m2")
    assert "The services of m2 run again." in said
    assert (first.state_dir / "volumes/shop_m2/_data/other").read_text() == "saved"
    home.start_daemon()
    cluster.wait_ready(2)
    shoal("backup", "disable")
    shoal("service", "rm", "shop_db", "shop_web")


def test_a_job_s_backup_outlives_the_forgotten_volume(cluster, shoal):
    (first, home), store = cluster.machines, cluster.directory / "store"
    store.mkdir()
    job = "--mode=replicated-job", "--replicas=0", f"--mount=type=bind,source={store},target=/s"
    tar = "--backup-restore=tar xf /s/last -C /", "busybox", "tar", "cf", "/s/last", "/volumes"
    shoal(*CREATE[:-1], "-d", "--name=keeper", *job, *tar)
    shoal("node", "update", "--availability=pause", "m1")
    own = "--mount=source=data,target=/d", "--backup=@yearly", "--backup-by=keeper"
    shoal(*CREATE, "--name=db", *own, "busybox", "sleep", "1000")
    shoal("node", "update", "--availability=active", "m1")
    (home.state_dir / "volumes/data/_data/rows").write_text("saved")
    shoal("service", "update", "--force", "db-backup")

    home.kill()
    wait_until(lambda: first.api.get("/nodes/m2")["Status"]["State"] == "down", "m2 is down", 90)
    shoal("volume", "forget", "data")
    shoal("node", "rm", "--force", "m2")
    wait_until((first.state_dir / "volumes/data").exists, "db starts empty", 60)
    wait_until(lambda: "db-backup" in str(first.api.get("/services")), "the job is back", 60)
    shoal("volume", "restore", "db")
    assert (first.state_dir / "volumes/data/_data/rows").read_text() == "saved"
