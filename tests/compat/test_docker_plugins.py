"""Runs the docker command with a plugin that stores volumes and secrets.

The commands are those of Docker's reference.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

DIRECTORY = Path(tempfile.gettempdir()) / f"shoal-plugins-{os.getpid()}"
SETTINGS = {"plugin_dirs": [str(DIRECTORY / "run")]}  # settings of the machine's daemon


class Plugin:
    """The plugin `disks`, which runs in its own process."""

    def __init__(self) -> None:
        (DIRECTORY / "run").mkdir(parents=True, exist_ok=True)
        program = [sys.executable, "-m", "tests.support.fakes.fake_plugin"]
        self.process = subprocess.Popen([*program, DIRECTORY / "run/disks.sock", DIRECTORY])

    def mounts(self, name: str) -> int:
        """Return the number of containers for which the plugin has mounted the volume."""
        with contextlib.suppress(FileNotFoundError):
            return len(os.listdir(DIRECTORY / "mounts" / name))
        return 0


@pytest.fixture(scope="module")
def plugin() -> Iterator[Plugin]:
    plugin = Plugin()
    yield plugin
    plugin.process.kill()
    plugin.process.wait()
    subprocess.run(["rm", "-r", DIRECTORY], check=True)


@pytest.fixture(scope="module")
def docker(
    plugin: Plugin, cluster: Cluster, debian: str, tmp_path_factory: pytest.TempPathFactory
) -> Docker:
    cluster.boot(1)
    docker = Docker(debian, cluster.machines[0], tmp_path_factory.mktemp("home"))
    docker("load", data=images.web_archive(tmp_path_factory.mktemp("images"), 1).read_bytes())
    return docker


def test_a_volume_plugin_creates_mounts_and_removes_a_volume(
    docker: Docker, plugin: Plugin
) -> None:
    wait_until(
        lambda: docker("info", "-f", "{{.Plugins.Volume}}") == "[local disks]", "it is found", 40
    )
    assert docker("volume", "create", "-d", "disks", "-o", "size=1", "db") == "db"
    docker("run", "--rm", "-v", "db:/db", "--entrypoint", "cp", "web:1", "/etc/group", "/db/f")
    assert (DIRECTORY / "data/db/f").read_text().startswith("root:")
    assert plugin.mounts("db") == 0
    assert "disks     db" in docker("volume", "ls", "-f", "driver=disks")
    (shown,) = json.loads(docker("volume", "inspect", "db"))
    assert (shown["Scope"], shown["Status"]) == ("global", {"mounts": 0})
    assert (shown["Mountpoint"], shown["Options"]) == (str(DIRECTORY / "data/db"), {"size": "1"})
    docker("volume", "rm", "db")
    assert not (DIRECTORY / "data/db").exists()


def test_a_plugins_volume_stays_mounted_while_its_container_runs(
    docker: Docker, plugin: Plugin
) -> None:
    """The daemon and another container are killed in the meantime."""
    machine, run = docker.machine, ("run", "-d", "--volume-driver", "disks")
    kept = docker(*run, "-v", "logs:/logs", "web:1")
    ended = docker(*run, "-v", "tmp:/tmp", "web:1")
    assert docker("inspect", "-f", "{{range .Mounts}}{{.Driver}}{{end}}", kept) == "disks"
    assert (plugin.mounts("logs"), plugin.mounts("tmp")) == (1, 1)
    pid = int(docker("inspect", "-f", "{{.State.Pid}}", ended))
    machine.kill_daemon()
    machine.exec("kill", "-9", str(pid))
    machine.start_daemon()
    wait_until(lambda: plugin.mounts("tmp") == 0, "what nobody needs is unmounted", 20)
    docker("exec", kept, "touch", "/logs/f")
    assert (DIRECTORY / "data/logs/f").exists()
    assert plugin.mounts("logs") == 1
    plugin.process.send_signal(signal.SIGSTOP)
    docker("run", "--rm", "--entrypoint", "true", "web:1")
    plugin.process.send_signal(signal.SIGCONT)
    docker("rm", "-f", kept, ended)
    wait_until(lambda: plugin.mounts("logs") == 0, "it is unmounted", 20)


def test_tasks_get_volumes_and_secrets_from_plugins(docker: Docker, plugin: Plugin) -> None:
    docker("swarm", "init", "--advertise-addr", docker.machine.ip)
    docker("secret", "create", "--driver", "disks", "key")
    docker(
        "service", "create", "-d", "--name", "web", "--secret", "key", "--mount",
        "type=volume,volume-driver=disks,source=data-{{.Task.Slot}},target=/data,volume-opt=a=b",
        "web:1",
    )  # fmt: skip
    label = "label=com.docker.swarm.service.name=web"
    wait_until(lambda: docker("ps", "-q", "--filter", label) != "", "its task runs", 20)
    container = docker("ps", "-q", "--filter", label)
    value = docker("exec", container, "cat", "/run/secrets/key")
    assert value.startswith("key of web.1.")
    assert plugin.mounts("data-1") == 1
    assert value not in docker("secret", "inspect", "key")
    docker("service", "rm", "web")
    wait_until(lambda: plugin.mounts("data-1") == 0, "it is unmounted", 20)


@pytest.mark.release_check
def test_a_missing_plugin_is_reported(docker: Docker) -> None:
    assert "plugin 'nfs' not found" in docker.refused("volume", "create", "-d", "nfs", "x")


def test_a_plugin_cannot_be_installed(docker: Docker) -> None:
    assert "run the plugin by itself" in docker.refused("plugin", "install", "x")
