"""Backs up real databases under writes with `shoal backup`, and starts each restored backup.

SHOAL_BACKUPS is the number of backups of each database.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.backups import databases
from tests.support.backups.cheap_keys import create_cheap_repository
from tests.support.backups.databases import DATABASES, NOBODY, PAUSE_S, SYSTEM

BACKUPS = int(os.environ.get("SHOAL_BACKUPS", "1"))
pytestmark = [pytest.mark.root, pytest.mark.timeout(120 + 60 * BACKUPS)]
CREATE = ("service", "create", "--no-resolve-image", "--stop-grace-period=0s")


@pytest.fixture(scope="module")
def shoal(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Callable[..., None]:
    def run(*arguments: str) -> None:
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *arguments],
            env=cluster.machines[0].shell_environment(),
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    work = tmp_path_factory.mktemp("backups")
    create_cheap_repository(work / "repository", work / "kit")
    cluster.up(1)
    cluster.load(images.busybox(work / "busybox.tar"))
    run(*CREATE, "--name=copy", "--mount=source=copy,target=/data", "busybox", "sleep", "100000")
    run("backup", "enable", f"{work}/repository", f"--kit={work}/kit")
    return run


@pytest.mark.parametrize("program", DATABASES)
@pytest.mark.release_check
def test_each_backup_starts_and_has_all_acknowledged_writes(
    shoal: Callable[..., None], tmp_path: Path, program: str
) -> None:
    database = DATABASES[program]
    tmp_path.chmod(0o777)
    system = (bind.partition(":")[0] for bind in SYSTEM)
    flags = (
        *(f"--mount=type=bind,source={path},target={path},readonly" for path in system),
        f"--mount=type=bind,source={tmp_path},target=/out",
        "--mount=type=tmpfs,target=/tmp,tmpfs-mode=1777",
        f"--user={NOBODY}:{NOBODY}",
    )
    volume = f"--mount=source={program},target=/data"
    shoal("run", "--rm", volume, "busybox", "chown", str(NOBODY), "/data")
    (tmp_path / "write").write_text(databases.writing(database))
    (tmp_path / "examine").write_text(databases.examining(database))
    own = ("--detach", f"--name={program}", f"--label=shoal.backup.pause={PAUSE_S}s", volume)
    shoal(*CREATE, *own, *flags, "busybox", "sh", "/out/write")
    wait_until(lambda: databases.acknowledged(tmp_path) > 100, "the database is written to", 60)
    for number in range(BACKUPS):
        acknowledged = databases.acknowledged(tmp_path)
        shoal("backup", "run", program)
        shoal("backup", "restore", "copy", f"--from={program}")
        shoal("volume", "rm", "--all-nodes", "copy.before-restore")
        shoal("run", "--rm", "--volume=copy:/data", *flags, "busybox", "sh", "/out/examine")
        assert databases.writes_in_copy(database, tmp_path) >= acknowledged, f"backup {number}"
        assert databases.acknowledged(tmp_path) > acknowledged
    shoal("service", "rm", program)
