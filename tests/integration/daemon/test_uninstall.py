"""Checks that data outside the state directory stays, however that directory is deleted."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import cgroups, images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]
BOX = "box:1"
CREATE_WEB = (
    *("service", "create", "--name=web", "--network=app", "--publish=80", "--no-resolve-image"),
    *("--update-monitor=1s", "--stop-grace-period=1s", BOX, "sleep", "99"),
)


@pytest.fixture
def source(cluster: Cluster, tmp_path: Path) -> Path:
    """Create a directory with users' data outside Shoal's directories."""
    directory = tmp_path / "srv"
    directory.mkdir()
    return directory


@pytest.fixture
def shoal(cluster: Cluster, source: Path, tmp_path: Path) -> Iterator[Docker]:
    """Return the command `shoal` on a new machine, where a container has `source` mounted."""
    cluster.boot(1)
    machine = cluster.machines[0]
    shoal = Docker(str(Path(sys.executable).with_name("shoal")), machine, tmp_path)
    archive = images.busybox(tmp_path / "box.tar", name=BOX)
    shoal("image", "load", data=archive.read_bytes())
    options = ("-o", "type=none", "-o", "o=bind", "-o", f"device={source}")
    shoal("volume", "create", *options, "data")
    run = ("run", "-d", "--name", "db", "-p", "8080:80", "-v", "data:/data", "-v", f"{source}:/b")
    shoal(*run, "--stop-timeout=1", BOX, "sh", "-c", "echo rows >/data/table; exec sleep 1000")
    yield shoal
    machine.kill()  # the end of the machine also removes its mounts
    shutil.rmtree(machine.state_dir, ignore_errors=True)


@pytest.mark.parametrize("release", ["0.1.0", "0.2.0"])
def test_deleting_the_state_directory_keeps_files_that_are_mounted_in_it(
    cluster: Cluster, shoal: Docker, source: Path, release: str
) -> None:
    """Release 0.1.0 mounted a volume's data below the state directory.

    Deleting it could reach the data.
    """
    machine = cluster.machines[0]
    place = shoal("volume", "inspect", "-f", "{{.Mountpoint}}", "data")
    if release == "0.1.0":
        machine.stop_daemon()
        machine.exec("umount", place)
        machine.exec("rm", place)
        machine.exec("mkdir", place)
        machine.exec("mount", "--bind", str(source), place)
        machine.start_daemon()
    assert machine.exec("cat", f"{place}/table") == "rows\n"
    machine.stop_daemon()
    assert machine.state_dir.is_relative_to(cluster.directory)
    machine.exec("rm", "-rf", str(machine.state_dir))
    assert not machine.state_dir.exists()
    assert (source / "table").read_text() == "rows\n"


def test_uninstall_with_kept_data_leaves_nothing_in_the_kernel(
    cluster: Cluster, shoal: Docker, source: Path
) -> None:
    """`shoal uninstall` removes all kernel state, and can keep the data.

    All containers end. When a daemon runs again, those with a restart policy start again.

    The node is then still in its cluster.
    """
    machine = cluster.machines[0]
    cluster.init(machine)
    shoal("network", "create", "app")
    shoal(*CREATE_WEB)
    shoal("run", "-d", "--name=again", "--restart=always", "--stop-timeout=1", BOX, "sleep", "99")
    machine.stop_daemon()
    settings = _installed(machine)
    command = (shoal.program, "uninstall", "--config", str(settings), "--keep-data")
    refused = machine.run(command, check=False)
    assert b"containers still run; --force stops them" in refused.stderr
    machine.run((*command, "--force"), deadline_s=100)
    _assert_clean(machine)
    there = {each.name for each in machine.directory.iterdir()}
    assert "state" in there
    assert not there & {"run", "run-volume-mounts", "run-cluster-volumes"}
    assert (source / "table").read_text() == "rows\n"
    machine.start_daemon()
    wait_until(lambda: "Leader" in shoal.run("node", "ls").stdout, "it leads", deadline_s=30)
    assert shoal("inspect", "-f", "{{.State.Status}}", "db") == "exited"
    status = ("inspect", "-f", "{{.State.Status}}", "again")
    wait_until(lambda: shoal(*status) == "running", "it runs again", deadline_s=20)


@pytest.mark.release_check
def test_uninstall_removes_all_except_data_outside_shoals_directories(
    cluster: Cluster, shoal: Docker, source: Path
) -> None:
    machine = cluster.machines[0]
    cluster.init(machine)
    shoal("network", "create", "app")
    shoal(*CREATE_WEB)
    shoal("volume", "create", "kept")
    settings = _installed(machine)

    def uninstall(*options: str) -> str:
        command = (shoal.program, "uninstall", "--config", str(settings), *options)
        done = machine.run(command, check=False, deadline_s=100)
        return (done.stdout + done.stderr).decode() + f"code {done.returncode}"

    assert "shoald runs; stop it first" in uninstall("--force")
    machine.stop_daemon()
    assert "containers still run; --force removes them\ncode 1" in uninstall()
    assert f"{machine.state_dir}\n" in uninstall("--dry-run", "--force")
    assert machine.exec("cat", f"{machine.state_dir}/volumes/data/_data/table") == "rows\n"
    machine.exec("mount", "--bind", str(source), f"{machine.state_dir}/builds")
    assert f"{machine.state_dir}/builds is kept" in uninstall("--force", "--keep-volumes")
    assert {each.name for each in machine.state_dir.iterdir()} == {"builds", "volumes"}
    assert (machine.state_dir / "volumes/kept/volume.json").exists()
    machine.exec("umount", f"{machine.state_dir}/builds")
    assert uninstall("--force").endswith("code 0")
    assert (source / "table").read_text() == "rows\n"
    there = {each.name for each in machine.directory.iterdir()}
    assert not there & {"state", "run", "run-volume-mounts", "run-cluster-volumes"}
    _assert_clean(machine)


def _installed(machine: Machine) -> Path:
    """Write the machine's settings to a file, like an installed daemon."""
    settings = machine.directory / "installed.toml"
    directories = f'state_dir = "{machine.state_dir}"\nrun_dir = "{machine.run_dir}"\n'
    settings.write_text(directories + (machine.directory / "shoald.toml").read_text())
    return settings


# This rule stays, because Shoal has switched on forwarding, which also stays.
# Without the rule, the machine would forward the packets of all other machines.
FORWARD = [
    "table ip filter",
    "chain FORWARD",
    "type filter hook forward priority filter; policy drop;",
]


def _assert_clean(machine: Machine) -> None:
    """Check that the kernel has nothing of Shoal left."""
    assert len(machine.processes) == 1, "only that of the machine itself"
    assert cgroups.present(machine.cgroup_parent) == []
    rules = machine.exec("nft", "--stateless", "list", "ruleset")
    assert [line.strip(" \t{}") for line in rules.splitlines() if line.strip(" \t}")] in (
        [],
        FORWARD,
    )
    assert machine.exec("ip", "-o", "link").count("\n") == 2, "lo and eth0"
    assert "lookup 20000" not in machine.exec("ip", "rule")
    assert str(machine.run_dir) not in machine.exec("cat", "/proc/self/mountinfo")
