"""Kills a worker's daemon while its restic saves and restores, with a repository on S3."""

import contextlib
import glob
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from cli.backups.recovery_kit import read_kit
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.backups.backup_servers import s3_server

pytestmark = [pytest.mark.root, pytest.mark.timeout(240)]


@pytest.mark.release_check
def test_a_dead_daemon_leaves_nothing_and_shows_no_credential(
    cluster: Cluster, tmp_path: Path
) -> None:
    cluster.up(2, managers=1)
    cluster.load(images.busybox(tmp_path / "busybox.tar"))
    manager, worker = cluster.machines
    seen: list[str] = []

    def start(*words: str, **variables: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [sys.executable, "-m", "cli.main", *words],
            env=manager.shell_environment() | variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def shoal(*words: str, **variables: str) -> str:
        command = start(*words, **variables)
        seen.append(command.communicate()[0])
        assert command.returncode == 0, seen[-1]
        return seen[-1]

    def restic_runs(command: str) -> bool:
        for path in glob.glob("/proc/*/cmdline"):
            with contextlib.suppress(OSError):
                line = Path(path).read_text(errors="replace")
                if server.repository.address in line and f"\0{command}\0" in line:
                    seen.append(line)
                    return True
        return False

    def kill_during(command: str, *words: str) -> None:
        client = start("backup", *words, "db")
        wait_until(lambda: restic_runs(command), f"restic {command} runs", 60, period_s=0.01)
        server.send(signal.SIGSTOP)  # so restic cannot end by itself
        worker.kill_daemon()
        worker.start_daemon()
        assert not restic_runs(command)
        assert not [path for path in volumes.iterdir() if path.name.startswith(".")]
        server.send(signal.SIGCONT)
        seen.append(client.communicate()[0])
        assert client.returncode == 1, seen[-1]
        cluster.wait_ready(2)

    flags = "--no-resolve-image", "--stop-grace-period=0s", "--constraint=node.role==worker"
    volume = "--mount=source=db,target=/data"
    shoal("service", "create", "--name=db", *flags, volume, "busybox", "sleep", "100000")
    (data,) = worker.directory.glob("*/volumes/db/_data")
    volumes, saved = data.parents[1], os.urandom(1 << 20)
    (data / "table").write_bytes(saved)
    with s3_server(tmp_path / "s3", cluster.switch) as server:
        shoal("backup", "enable", *server.arguments, f"--kit={tmp_path}/kit", **server.variables)
        kill_during("backup", "run")
        shoal("backup", "run", "db")
        (data / "table").write_bytes(b"newer")
        kill_during("restore", "restore")
        assert (data / "table").read_bytes() == b"newer"
        shoal("backup", "restore", "db")
        assert (data / "table").read_bytes() == saved

    seen += [machine.log_tail(100_000) for machine in cluster.machines]  # with the audit log
    kit = read_kit(str(tmp_path / "kit"))
    for secret in (*server.variables.values(), kit.repository.password, kit.state_key):
        assert not [text for text in seen if secret in text]
