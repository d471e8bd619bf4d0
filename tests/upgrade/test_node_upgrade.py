"""Upgrades clusters of released daemons with `shoal node upgrade`, through real sshd and sudo."""

import os
import shutil
import signal
import time
from pathlib import Path

import pytest

from common.package_versions import VERSION_FILE
from common.release_versions import FLOOR
from common.version import VERSION
from lab import release
from lab.api import wait_until
from lab.scenario import SERVICE
from lab.upgrade import Upgrade
from package.code_version import PACKAGES
from tests.support.lab.ssh_lab import PASSWORD, Laptop, preinstall, rent, small_package

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

UPGRADE = ("node", "upgrade", "--package", f"{VERSION}.deb")
NO_CLONE = "import cli.machines.release_packages as p; p.find_clone = lambda: None"


def start(upgrade: Upgrade, old: str, machines: int, managers: int) -> Laptop:
    """Form a cluster of `old`. The laptop gets a package of each later release."""
    cluster = upgrade.cluster
    cluster.prepare(machines, managers)
    laptop, releases = Laptop(cluster), cluster.directory / "releases"
    releases.mkdir()
    for one in list(release.COMMITS)[[*release.COMMITS, VERSION].index(old) :]:
        release.extract(one, releases / one)
        small_package(laptop.home / f"{one}.deb", release=one)
    (releases / VERSION).symlink_to(release.PRESENT)
    small_package(laptop.home / f"{VERSION}.deb")
    cluster.each(lambda machine: rent(machine, laptop))
    for machine in cluster.machines:
        preinstall(machine, releases, old)
    cluster.up(machines, managers)
    return laptop


def installations(upgrade: Upgrade) -> list[str]:
    log = upgrade.cluster.directory / "releases/apt.log"
    return list(dict.fromkeys(log.read_text().splitlines())) if log.exists() else []


def backups(laptop: Laptop) -> list[Path]:
    return sorted(laptop.home.glob(".local/state/shoal/*.backup"))


def test_three_locked_managers_and_a_worker_keep_answering_through_ctrl_c(upgrade: Upgrade) -> None:
    laptop = start(upgrade, release.LAST, machines=4, managers=3)
    m1, m2, m3, m4 = upgrade.cluster.machines
    upgrade.serve(replicas=4)
    upgrade.shoal(m1, "swarm", "update", "--autolock=true", "--upgrade", "finish")
    order = [f"{machine.name} {VERSION}" for machine in upgrade.documented_order()]
    second = upgrade.documented_order()[1]
    logins = (f"root@{m4.ip}", f"root@{m1.ip}", f"careful@{m2.ip}", f"free@{m3.ip}")
    typed = f"{PASSWORD}\n"

    said = laptop.shoal(*UPGRADE, "--dry-run", *logins, typed=typed)
    assert said.count(f"has {release.LAST}; gets {VERSION}") == 4
    said = laptop.shoal(*UPGRADE, *logins[:2], f"nobody@{m2.ip}", typed=typed, code=1)
    assert "root or may use sudo" in said
    said = laptop.shoal(*UPGRADE, *logins[:2], code=1)
    assert f"the manager m2 has to get {VERSION} before the workers" in said
    assert installations(upgrade) == backups(laptop) == []

    tasks = upgrade.tasks()
    with upgrade.requests(upgrade.cluster.machines) as loads:
        (second.directory / "hold").touch()
        with laptop.start(*UPGRADE, *logins) as process:
            process.stdin.write(typed)
            process.stdin.flush()
            wait_until(lambda: len(installations(upgrade)) == 2, "the second one installs", 120)
            os.killpg(process.pid, signal.SIGINT)
            assert "Run this command again" in process.stdout.read()
        (second.directory / "hold").unlink()
        said = laptop.shoal(*UPGRADE, *logins, typed=typed)
    assert f"All nodes have {VERSION}." in said
    assert installations(upgrade) == order
    assert {name: load.answers.failures for name, load in loads.items()} == {n: {} for n in loads}
    assert upgrade.tasks() == tasks
    assert m1.api.get("/swarm")["Release"] == release.LAST  # the old `finish` has not counted

    key = laptop.home / "backup.key"
    key.write_text(upgrade.shoal(m1, "swarm", "backup-key", "--quiet"))
    check = ("swarm", "backup", "--key-file", str(key), "--check", str(backups(laptop)[0]))
    assert "is complete" in laptop.shoal(*check)
    made = backups(laptop)
    assert "installing" not in laptop.shoal(*UPGRADE, *logins, typed=typed)
    assert backups(laptop) == made
    upgrade.finish()
    assert not m1.api.get("/swarm")["Spec"].get("Labels")


def test_a_later_commit_of_the_release_is_installed_once_in_order(upgrade: Upgrade) -> None:
    laptop = start(upgrade, VERSION, machines=3, managers=3)
    later = f"{VERSION}+20270102000000.aa"
    code = upgrade.cluster.directory / "releases" / later
    for name in PACKAGES:
        shutil.copytree(release.PRESENT / name, code / name)
    (code / VERSION_FILE).write_text(later)
    small_package(laptop.home / "later.deb", release=later)
    upgrade.shoal(upgrade.manager, "swarm", "update", "--autolock=true")
    order = upgrade.documented_order()
    remote = ("-H", f"ssh://root@{order[0].ip}")
    words = (*remote, "node", "upgrade", "--package", "later.deb")

    assert laptop.shoal(*words).count(f"is ready with {later}") == 3
    assert "installing" not in laptop.shoal(*words)
    assert "--allow-downgrade" in laptop.shoal(*remote, *UPGRADE, code=1)
    assert installations(upgrade) == [f"{machine.name} {later}" for machine in order]
    assert len(backups(laptop)) == 1


def test_a_slow_restart_moves_no_task_under_the_last_release_even_after_ctrl_c(
    upgrade: Upgrade,
) -> None:
    laptop = start(upgrade, release.LAST, machines=3, managers=3)
    upgrade.serve(replicas=3)
    upgrade.shoal(upgrade.manager, "swarm", "update", "--autolock=true")
    slow, _, leader = upgrade.documented_order()
    words = ("-H", f"ssh://root@{leader.ip}", *UPGRADE, f"free@{slow.ip}")
    tasks = upgrade.tasks()

    def has_announcer() -> bool:
        return "shoal-restart-announcer" in slow.exec("ps", "-eww", "-o", "args")

    (slow.directory / "slow").touch()
    with laptop.start(*words) as process:
        wait_until(lambda: installations(upgrade), "it installs", 120)
        os.killpg(process.pid, signal.SIGINT)
        assert "may move" not in process.stdout.read()
    time.sleep(30)  # without the hold, its tasks are replaced after 20 s
    assert leader.api.get(f"/nodes/{slow.name}")["Status"]["State"] == "ready"
    assert has_announcer()
    (slow.directory / "slow").unlink()
    said = laptop.shoal(*words)
    assert f"{slow.name}: is ready with {VERSION}" in said
    assert "moved" not in said
    assert upgrade.tasks() == tasks
    wait_until(lambda: not has_announcer(), "the hold ends", 30)


def test_it_stops_at_a_manager_that_does_not_return_and_goes_on_from_there(
    upgrade: Upgrade,
) -> None:
    laptop = start(upgrade, release.LAST, machines=3, managers=3)
    first, second, leader = upgrade.documented_order()
    words = ("-H", f"ssh://free@{leader.ip}", *UPGRADE)
    (first.directory / "broken").touch()
    said = laptop.shoal(*words, code=1)
    assert f"{first.name} has not returned with {VERSION}" in said
    assert f"apt install --allow-downgrades ./shoal_{release.LAST}_" in said
    assert installations(upgrade) == [f"{first.name} {VERSION}"]

    def has_no_vote() -> bool:
        status = leader.api.get(f"/nodes/{first.name}")["ManagerStatus"]
        return status["Reachability"] != "reachable"

    wait_until(has_no_vote, "the leader misses it", 60)
    said = laptop.shoal(*UPGRADE, f"root@{second.ip}", f"root@{leader.ip}", code=1)
    assert "would lose their majority" in said
    (first.directory / "broken").unlink()
    assert f"All nodes have {VERSION}." in laptop.shoal(*words)
    assert installations(upgrade) == [f"{one.name} {VERSION}" for one in (first, second, leader)]


def test_a_worker_at_the_floor_can_be_left_out_and_follow_in_one_step(upgrade: Upgrade) -> None:
    laptop = start(upgrade, FLOOR, machines=2, managers=1)
    m1, m2 = upgrade.cluster.machines
    upgrade.serve(replicas=2)
    before = m2.api.get("/containers/json")
    said = laptop.shoal(*UPGRADE, f"--package={release.LAST}.deb", f"root@{m1.ip}")
    assert f"m2 was not named, and still has {FLOOR}" in said
    upgrade.finish()
    upgrade.shoal(m1, "service", "scale", f"{SERVICE}=4")
    assert len(m2.api.get("/containers/json")) > len(before)
    tasks = upgrade.tasks()

    remote = ("-H", f"ssh://root@{m1.ip}")
    assert f"All nodes have {VERSION}." in laptop.shoal(*remote, *UPGRADE, f"root@{m2.ip}")
    assert installations(upgrade) == [f"m1 {release.LAST}", f"m1 {VERSION}", f"m2 {VERSION}"]
    assert upgrade.tasks() == tasks


def test_a_single_manager_passes_each_release_and_a_stopped_worker_follows(
    upgrade: Upgrade,
) -> None:
    laptop = start(upgrade, "0.4.0", machines=3, managers=1)
    m1, m2, m3 = upgrade.cluster.machines
    between = list(release.COMMITS)[4:]
    remote = ("-H", f"ssh://root@{m1.ip}")
    said = laptop.shoal(*remote, *UPGRADE, change=NO_CLONE, code=1)
    assert "--package shoal_0.5.0_" in said
    assert installations(upgrade) == backups(laptop) == []
    assert "page not found" not in laptop.shoal(*remote, "why")

    m3.cut()
    wait_until(lambda: m1.api.get("/nodes/m3")["Status"]["State"] == "down", "m3 is down", 180)
    packages = [f"--package={one}.deb" for one in between]
    said = laptop.shoal(*remote, *UPGRADE, *packages, code=1)
    assert f"shoal node upgrade root@{m1.ip} root@{m2.ip}\n" in said
    said = laptop.shoal(*UPGRADE, *packages, f"root@{m1.ip}", f"root@{m2.ip}")
    assert "m3 was not named, and still has 0.4.0" in said
    steps = [f"{name} {one}" for one in (*between, VERSION) for name in ("m1", "m2")]
    steps.remove(f"m2 {release.LAST}")  # from the floor on, a worker needs only the last one
    assert installations(upgrade) == steps
    assert m1.api.get("/swarm")["Release"] == release.LAST

    m3.heal()
    assert "shoal node upgrade" in " ".join(laptop.shoal(*remote, "why").split())
    assert f"All nodes have {VERSION}." in laptop.shoal(*remote, *UPGRADE, f"root@{m3.ip}")
    assert installations(upgrade)[len(steps) :] == [f"m3 {VERSION}"]
