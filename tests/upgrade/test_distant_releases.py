"""Installs the current code in clusters that are more than one release older."""

import subprocess
import sys
from pathlib import Path

import pytest

from common.release_versions import FLOOR, next_release
from common.version import VERSION
from lab import images
from lab.api import wait_until
from lab.machine import Machine
from lab.scenario import SERVICE
from lab.upgrade import PRESENT, Upgrade
from tests.upgrade.stored_volume import Database

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]


def containers(machine: Machine) -> dict[str, str]:
    """Return the start time of each running container, by its id."""
    ids = [container["Id"] for container in machine.api.get("/containers/json")]
    return {id: machine.api.get(f"/containers/{id}/json")["State"]["StartedAt"] for id in ids}


def words(upgrade: Upgrade, machine: Machine, *command: str) -> str:
    return " ".join(upgrade.shoal(machine, *command).split())


def cluster_release(machine: Machine) -> str:
    return str(machine.api.get("/swarm")["Release"])


def has_logged(machine: Machine, text: str) -> bool:
    return text in machine.log.read_text(errors="replace")


@pytest.mark.parametrize("old", ["0.1.0", "0.6.0"])
def test_an_old_worker_is_refused_and_keeps_its_containers(upgrade: Upgrade, old: str) -> None:
    upgrade.up(old, machines=2, managers=1)
    manager, worker = upgrade.cluster.machines
    upgrade.cluster.load(images.web_archive(upgrade.cluster.directory, 1))
    upgrade.shoal(manager, "node", "update", "--availability", "drain", manager.name)
    database = Database(upgrade)
    running = containers(worker)
    assert running

    upgrade.change(manager, PRESENT)
    assert cluster_release(manager) == FLOOR
    advice = f"release {old} does not work with the managers' release {VERSION}: install release"
    path = f"/nodes/{worker.name}"
    wait_until(lambda: advice in str(manager.api.get(path)["Status"]), "the worker is refused", 60)
    listing = subprocess.run(
        [sys.executable, "-m", "cli.main", "--host", manager.host, "node", "ls"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert advice in listing.stderr
    assert "shoal node upgrade" in words(upgrade, manager, "why")
    wait_until(lambda: has_logged(worker, f"install release {VERSION} on it"), "it is told", 30)
    assert containers(worker) == running

    upgrade.change(worker, PRESENT)
    upgrade.wait_running(1, "db")
    assert containers(worker) == running
    database.update()


def test_a_worker_at_the_floor_keeps_working_after_the_upgrade(upgrade: Upgrade) -> None:
    upgrade.up(FLOOR, machines=2, managers=1)
    manager, worker = upgrade.cluster.machines
    upgrade.shoal(manager, "node", "update", "--availability", "drain", manager.name)
    upgrade.serve(replicas=2)
    database = Database(upgrade)
    running = containers(worker)

    upgrade.change(manager, PRESENT)
    database.update()
    upgrade.finish()
    assert cluster_release(manager) == VERSION
    upgrade.change(worker, FLOOR)
    assert len(running.items() & containers(worker).items()) == len(running) - 1
    database.update()
    upgrade.join("worker", FLOOR, via=manager)
    upgrade.cluster.load(images.web_archive(upgrade.cluster.directory, 1))
    upgrade.shoal(manager, "service", "scale", f"{SERVICE}=4")
    assert containers(upgrade.cluster.machines[-1])
    assert upgrade.lost_nodes() == []


def test_a_leader_at_the_floor_names_the_release_in_between(upgrade: Upgrade) -> None:
    upgrade.up(FLOOR, machines=2, managers=1)
    manager, worker = upgrade.cluster.machines
    worker.stop_daemon()
    upgrade.start(worker, PRESENT)
    advice = f"install release {next_release(FLOOR)} on it"
    path = f"/nodes/{worker.name}"
    wait_until(lambda: advice in str(manager.api.get(path)["Status"]), "the worker is refused", 60)
    upgrade.change(manager, next_release(FLOOR))
    upgrade.wait_back(worker)


def test_one_new_manager_among_old_ones_changes_nothing(upgrade: Upgrade) -> None:
    upgrade.up("0.3.0", machines=3, managers=3)
    new, behind, leader = upgrade.documented_order()
    advice = "but the cluster works as 0.3.0: install release 0.4.0"
    new.stop_daemon()
    upgrade.start(new, PRESENT)
    wait_until(lambda: has_logged(new, advice), "the new manager says what to do", 60)
    assert advice in str(new.api.get("/info"))
    wait_until(lambda: has_logged(new, "release 0.3.0 or older"), "its agent refuses", 60)

    # Only the new manager has the last write, so it wins the next election.
    behind.stop_daemon()
    upgrade.shoal(leader, "network", "create", "--driver", "overlay", "last")
    leader.kill_daemon()
    upgrade.start(behind, "0.3.0")
    wait_until(lambda: has_logged(behind, "leads the cluster now"), "the old manager leads", 60)
    assert not has_logged(new, "from now on")
    assert behind.api.get("/networks/last")["Name"] == "last"

    upgrade.start(leader, "0.3.0")
    upgrade.change(new, "0.3.0")
    assert cluster_release(new) == "0.3.0"


def test_all_machines_get_the_new_release_at_once(upgrade: Upgrade) -> None:
    upgrade.up("0.2.0", machines=3, managers=3)
    machines = upgrade.cluster.machines
    upgrade.cluster.load(images.web_archive(upgrade.cluster.directory, 1))
    database = Database(upgrade)
    running = [containers(machine) for machine in machines]
    upgrade.cluster.each(Machine.kill_daemon, machines)
    upgrade.cluster.each(lambda machine: upgrade.start(machine, PRESENT), machines)
    for machine in machines:
        upgrade.wait_back(machine)
    assert cluster_release(upgrade.manager) == FLOOR
    assert [containers(machine) for machine in machines] == running
    database.update()


def test_an_old_backup_is_restored_at_the_floor(upgrade: Upgrade, tmp_path: Path) -> None:
    upgrade.up("0.2.0", machines=1, managers=1)
    [old] = upgrade.cluster.machines
    key = tmp_path / "key"
    backup = tmp_path / "backup"
    upgrade.shoal(old, "network", "create", "--driver", "overlay", "kept")
    upgrade.finish()
    key.write_text(upgrade.shoal(old, "swarm", "backup-key", "--quiet"))
    upgrade.shoal(old, "swarm", "backup", "--output", str(backup))
    old.kill()
    new = upgrade.cluster.add_machine()
    upgrade.shoal(new, "swarm", "restore", "--key-file", str(key), str(backup))
    assert cluster_release(new) == FLOOR
    assert new.api.get("/networks/kept")["Name"] == "kept"
