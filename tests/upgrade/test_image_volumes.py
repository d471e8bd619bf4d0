"""Checks that the files in an image's VOLUME outlast the first deployment after an upgrade."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from lab import images, release
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]

OLD = "0.6.0"  # the last release that gives each task a new volume
COMPOSE = """
services:
  app:
    image: ledger
    environment: {{VERSION: "{version}"}}
    deploy: {{update_config: {{monitor: 1s}}}}
  db:
    image: ledger
    environment: {{VERSION: "{version}"}}
    deploy: {{update_config: {{monitor: 1s}}, labels: {{shoal.stateful: "on"}}}}
"""
SCRIPT = "echo $VERSION >>/store/starts; trap exit TERM; sleep 999 & wait"


def test_a_single_replica_keeps_the_volume_of_its_image(upgrade: Upgrade, releases: Path) -> None:
    def deploy(code: Path, version: int) -> None:
        file.write_text(COMPOSE.format(version=version))
        words = "stack", "deploy", "--resolve-image", "never", "-f", str(file), "books"
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *words],
            cwd=code,
            env=os.environ | {"SHOAL_HOST": m1.host},
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def starts(service: str) -> list[str]:
        return upgrade.shoal(m1, "service", "exec", service, "cat", "/store/starts").split()

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(OLD, machines=1, managers=1)
    config = {"Cmd": ["sh", "-c", SCRIPT], "Env": [images.PATH], "Volumes": {"/store": {}}}
    path = cluster.directory / "ledger.tar"
    cluster.load(images.archive(path, "ledger:latest", [images.base_layer()], config))
    m1, file = cluster.machines[0], laptop_directory(cluster) / "books/compose.yaml"
    file.parent.mkdir(parents=True)
    deploy(releases / OLD, 1)

    upgrade.change(m1, PRESENT)
    upgrade.finish()
    deploy(release.PRESENT, 2)
    deploy(release.PRESENT, 3)
    assert starts("books_app") == starts("books_db") == ["1", "2", "3"]

    upgrade.shoal(m1, "stack", "rm", "--volumes", "books")
    assert not m1.api.get("/volumes")["Volumes"]
