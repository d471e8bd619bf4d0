"""Checks the plans of `shoal node upgrade`, and where it gets its packages."""

import itertools
import json
from types import SimpleNamespace

import pytest

from cli.client.errors import CliError
from cli.machines import debian_package, machine_facts, release_packages
from cli.machines.machine_facts import MachineFacts
from cli.machines.release_packages import ReleasePackages, find_clone
from cli.machines.upgrade_plan import (
    Member,
    cluster_blockers,
    identify,
    machine_blockers,
    plan_steps,
)
from common.release_commits import COMMITS
from common.release_versions import FLOOR, is_older, next_release
from common.version import VERSION
from package import deb_archive

RELEASES = [*list(COMMITS)[1:], VERSION]
OLDER, LAST = RELEASES[-3:-1]
REFUSED = RELEASES[RELEASES.index(FLOOR) - 1]
DEBIAN = MachineFacts(
    name="root@m1", hostname="m1", arch="amd64", systemd="252", command="/usr/bin/shoal",
    package=LAST, release=LAST, state="active", node_id="m1", ssh_address="192.0.2.1",
)  # fmt: skip


def cluster(down: str = "", **releases: str) -> dict[str, Member]:
    """Names with m are managers, and m1 leads."""
    return {
        name: Member(
            name, name, f"192.0.2.{name[1]}", release, is_manager=name[0] == "m",
            is_leader=name == "m1", is_ready=name != down, has_vote=name[0] == "m" and name != down,
        )
        for name, release in releases.items()
    }  # fmt: skip


def is_bound(name: str, release: str) -> bool:
    """Whether the node works only with the next release."""
    return name[0] == "m" or is_older(release, FLOOR)


def test_no_step_puts_releases_together_that_do_not_work_together() -> None:
    for old, new in itertools.pairwise(RELEASES):
        for mix in itertools.product((old, new), repeat=4):
            has = dict(zip(("m1", "m2", "w3", "w4"), mix, strict=True))
            for step in plan_steps(cluster(**has), old):
                for name in step.ids:
                    assert next_release(has[name]) == step.release or not is_bound(name, has[name])
                    has[name] = step.release
                    bound = (release for one, release in has.items() if is_bound(one, release))
                    assert not any(is_older(next_release(r), step.release) for r in bound)
            assert set(has.values()) == {VERSION}


@pytest.mark.parametrize(("down", "order"), [("", "m2 m3 m1 w0"), ("m3", "m3 m2 m1 w0")])
def test_followers_come_before_the_leader_and_workers(down: str, order: str) -> None:
    members = cluster(down, w0=LAST, m1=LAST, m2=LAST, m3=LAST)
    assert plan_steps(members, LAST)[-1].ids == tuple(order.split())


def test_a_node_that_was_left_behind_gets_the_release_of_the_managers_at_once() -> None:
    assert plan_steps(cluster(m1=VERSION, w2="0.3.0"), VERSION) == [(VERSION, ("w2",))]


@pytest.mark.parametrize("managers", [FLOOR, next_release(FLOOR)])
def test_a_worker_at_the_floor_gets_one_package(managers: str) -> None:
    steps = plan_steps(cluster(m1=managers, w2=FLOOR), managers)
    assert [step.release for step in steps if "w2" in step.ids] == [VERSION]


def test_managers_and_a_worker_that_is_down_get_each_release() -> None:
    steps = plan_steps(cluster("w3", m1=FLOOR, w2=FLOOR, w3=FLOOR), FLOOR)
    later = RELEASES[RELEASES.index(FLOOR) + 1 :]
    for name in ("m1", "w3"):
        assert [step.release for step in steps if name in step.ids] == later


THREE = {"m1": LAST, "m2": LAST, "m3": LAST}


@pytest.mark.parametrize(
    ("members", "given", "works_as", "hold", "reason"),
    [
        (cluster(**THREE), "m2", LAST, True, ""),
        (cluster(m1=LAST, m2=LAST), "m1 m2", LAST, False, ""),
        (cluster("m3", **THREE), "m1 m2 m3", LAST, False, ""),
        (cluster("m3", **THREE), "m1 m2", LAST, False, "majority"),
        (cluster("m3", **THREE, m4=LAST, m5=LAST), "m1 m2 m4 m5", LAST, False, ""),
        (cluster(m1=LAST, w2=LAST), "w2", LAST, False, "before the workers"),
        (cluster(m1=REFUSED, w2=REFUSED), "m1", REFUSED, False, "name it, too"),
        (cluster("w2", m1=REFUSED, w2=REFUSED), "m1", REFUSED, False, ""),
        (cluster(m1=FLOOR, w2=FLOOR), "m1", FLOOR, False, ""),
        (cluster(m1=OLDER, m2=OLDER, m3=OLDER), "m1 m2", OLDER, False, "m3 has"),
        (cluster(m1=LAST), "m1", OLDER, True, "on hold"),
        (cluster(m1=LAST, w2="99.0.0"), "m1", LAST, False, "but this command"),
    ],
)
def test_what_is_against_an_upgrade(members, given, works_as, hold, reason) -> None:
    found = list(cluster_blockers(members, given.split(), works_as, is_on_hold=hold))
    assert [reason in line for line in found] == ([True] if reason else [])


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, ""),
        ({"release": "", "node_id": "", "state": "inactive"}, ""),
        ({"node_id": "", "state": "locked"}, ""),
        ({"release": "", "node_id": "", "ssh_address": "192.0.2.9"}, "does not answer"),
        ({"node_id": "other"}, "another cluster"),
        ({"node_id": "", "state": "inactive"}, "no node"),
        ({"package": ""}, "by hand"),
        ({"python": "3.9.2"}, "has Python"),
        ({"is_held": True}, "unhold"),
        ({"free_mb": 0}, "0 MB free"),
    ],
)
def test_what_is_against_a_machine(changes, reason) -> None:
    facts = DEBIAN._replace(**changes)
    found = list(machine_blockers(facts, identify(facts, cluster(m1=LAST))))
    assert [reason in line for line in found] == ([True] if reason else [])


def test_the_survey_has_holds_and_free_space() -> None:
    facts = machine_facts.parse("m", "selection=shoal\t\thold\nfree_mb=12\n")
    assert (facts.is_held, facts.free_mb) == (True, 12)
    facts = machine_facts.parse("m", "selection=shoal\t\tinstall\nfree_mb=\n")
    assert (facts.is_held, facts.free_mb) == (False, None)


def package(directory, release: str, arch: str):
    root = directory / f"{release}-{arch}"
    (root / "DEBIAN").mkdir(parents=True)
    control = f"Package: shoal\nVersion: {release}\nArchitecture: {arch}\n"
    (root / "DEBIAN/control").write_text(control)
    file = directory / f"{root.name}.deb"
    file.write_bytes(deb_archive.pack(root, 0))
    return file


def test_each_release_and_architecture_has_its_own_package(tmp_path) -> None:
    pairs = [("0.3.0", "amd64"), ("0.3.0", "arm64"), (LAST, "arm64")]
    files = [package(tmp_path, *pair) for pair in pairs]
    packages = ReleasePackages(files, clone=tmp_path)  # which has no commits
    assert [packages.get(*pair)[:2] for pair in pairs] == pairs
    assert not packages.can_get(LAST, "amd64")
    assert packages.can_get(VERSION, "amd64")
    with pytest.raises(CliError, match="only one package"):
        ReleasePackages([*files, files[0]], None)
    with pytest.raises(CliError, match="upgrade the command"):
        ReleasePackages([package(tmp_path, "99.0.0", "amd64")], None)


def test_an_installed_command_finds_the_clone_that_pip_has_read(tmp_path, monkeypatch) -> None:
    clone = tmp_path / "my clone"
    origin = SimpleNamespace(read_text=lambda _: json.dumps({"url": clone.as_uri()}))
    monkeypatch.setattr(debian_package, "CODE", tmp_path)
    monkeypatch.setattr(release_packages.importlib.metadata, "distributions", lambda name: [origin])
    assert find_clone() is None
    (clone / ".git").mkdir(parents=True)
    assert find_clone() == clone
