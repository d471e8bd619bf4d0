"""Checks that written files are told from those of the image in the volumes that 0.7.0 has made."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from lab import images, release
from lab.upgrade import PRESENT, Upgrade
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

OLD = "0.7.0"  # it keeps a whole volume, or none of it if the image has code there
IMAGE_FILES = {"empty": [], "settings": ["app.yml", "edited"], "code": ["index.php"], "redis": []}
SERVER = b"#!/bin/sh\nhttpd -h /bin; trap exit TERM; sleep 9999 & wait"
WRITES = {
    "settings": ["upload", "edited"],
    "code": ["upload"],
    "db": ["table"],
    "queue": ["dump.rdb"],
}


def image_archive(directory: Path, name: str, version: int) -> Path:
    program = "redis-server" if name == "redis" else "server"
    files = {f"data/{file}": images.File(f"{version}\n".encode()) for file in IMAGE_FILES[name]}
    files[f"bin/{program}"] = images.File(SERVER, 0o755)
    layers = [images.base_layer(), images.layer(files, ("data",))]
    config = {"Cmd": [program], "Volumes": {"/data": {}}}
    return images.archive(directory / f"{name}-{version}.tar", f"{name}:{version}", layers, config)


def compose_file(version: int) -> str:
    def service(image: str, **deploy: object) -> dict[str, Any]:
        quick = {"update_config": {"monitor": "1s"}}
        return {"image": f"{image}:{version}", "deploy": quick | deploy}

    services = {
        "unused": service("empty", labels={"shoal.route": "unused.test:80"}),
        "site": service("code", labels={"shoal.route": "site.test:80"}),
        "unwritten": service("settings"),
        "settings": service("settings"),
        "code": service("code"),
        "labelled": service("code", labels={"shoal.volumes": "home"}),
        "db": service("settings", labels={"shoal.stateful": "on"}),
        "queue": service("redis"),
        "replicas": service("empty", replicas=2) | {"volumes": ["logs:/var/log/app"]},
    }
    return json.dumps({"services": services, "volumes": {"logs": {}}})


def test_tasks_stay_and_the_next_release_replaces_only_the_files_of_the_image(
    upgrade: Upgrade, releases: Path
) -> None:
    def shoal(code: Path, *words: str, exit_code: int = 0) -> str:
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", *words],
            cwd=code,
            env=cluster.machines[0].shell_environment(),
            capture_output=True,
            text=True,
            timeout=240,
        )
        assert done.returncode == exit_code, done.stdout + done.stderr
        return done.stdout

    def deploy(code: Path, version: int) -> None:
        file.write_text(compose_file(version))
        shoal(code, "stack", "deploy", "--resolve-image", "never", "-f", str(file), "shop")

    def inside(service: str, script: str) -> str:
        words = "service", "exec", f"shop_{service}", "sh", "-ec", f"cd /data; {script}"
        return " ".join(shoal(release.PRESENT, *words).split())

    cluster = hide_from_machines(upgrade.cluster)
    upgrade.up(OLD, machines=2, managers=1)
    for name in IMAGE_FILES:
        cluster.load(*(image_archive(cluster.directory, name, version) for version in (1, 2)))
    file = laptop_directory(cluster) / "shop/compose.yaml"
    file.parent.mkdir(parents=True)
    deploy(releases / OLD, 1)
    for service, names in WRITES.items():
        inside(service, f"echo w | tee {' '.join(names)}")
    tasks = upgrade.tasks()

    for machine in upgrade.documented_order():
        upgrade.change(machine, PRESENT)
    upgrade.finish()
    assert upgrade.tasks() == tasks
    deploy(release.PRESENT, 1)
    assert upgrade.tasks() == tasks

    # Without written files, the old task stays until a new one works.
    for service in ("shop_unused", "shop_site"):
        crash = "--no-resolve-image", "--args", "false"
        shoal(release.PRESENT, "service", "update", *crash, service, exit_code=1)
    assert upgrade.tasks() >= tasks

    deploy(release.PRESENT, 2)
    expected = {
        "unwritten": "app.yml:2 edited:2",
        "settings": "app.yml:2 edited:w upload:w",
        "code": "index.php:2 upload:w",
        "site": "index.php:2",
        "labelled": "index.php:2",
        "db": "app.yml:1 edited:1 table:w",
        "queue": "dump.rdb:w",
    }
    assert {service: inside(service, "grep -sH . * || true") for service in expected} == expected
