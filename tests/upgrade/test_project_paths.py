"""Deploys a project from two checkouts, with the commands of two releases, across an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab import images, release
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

OLD = "0.4.0"  # the last release that binds relative paths
COMPOSE = """
services:
  app:
    image: busybox
    command: [sh, -c, "trap exit TERM; sleep 999 & wait"]
    deploy: {update_config: {monitor: 1s}}
    volumes: [./data:/data, ./app.conf:/app.conf]
"""


def test_no_checkout_and_no_command_starts_a_stack_without_its_data(
    upgrade: Upgrade, releases: Path
) -> None:
    def deploy(code: Path, checkout: Path, stack: str, *, refusal: str = "") -> None:
        flags = "--resolve-image", "never", "-f", str(checkout / "compose.yaml")
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", "stack", "deploy", *flags, stack],
            cwd=code,
            env=os.environ | {"SHOAL_HOST": m1.host},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert bool(done.returncode) == bool(refusal), done.stdout + done.stderr
        assert refusal in done.stderr

    def sh(stack: str, script: str) -> list[str]:
        return upgrade.shoal(m1, "service", "exec", f"{stack}_app", "sh", "-ec", script).split()

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(OLD, machines=1, managers=1)
    cluster.load(images.busybox(cluster.directory / "busybox.tar"))
    m1, old = cluster.machines[0], releases / OLD
    first, second = (laptop_directory(cluster) / name for name in ("first", "second"))
    for checkout in (first, second):
        checkout.mkdir(parents=True)
        (checkout / "compose.yaml").write_text(COMPOSE)
        (checkout / "app.conf").write_text("laptop\n")
    m1.exec("sh", "-ec", 'mkdir -p "$0/data"; echo node >"$0/app.conf"', str(first))
    deploy(old, first, "bound")
    sh("bound", "echo row >/data/table")
    deploy(release.PRESENT, second, "bound", refusal="shoal node upgrade")

    versions = list(release.COMMITS)
    for version in [*versions[versions.index(OLD) + 1 :], PRESENT]:
        upgrade.change(m1, version)
        upgrade.finish()
    deploy(release.PRESENT, second, "bound")
    deploy(release.PRESENT, second, "sent")
    sh("sent", "echo other >/data/table")
    deploy(old, second, "bound", refusal="has the data of ./")
    deploy(old, first, "sent", refusal="has the data of ./data in sent_data")
    assert sh("bound", "cat /data/table /app.conf") == ["row", "node"]
    assert sh("sent", "cat /data/table /app.conf") == ["other", "laptop"]
