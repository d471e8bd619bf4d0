"""Tests the decisions of `shoal node add`.

tests/integration/cluster/test_node_add.py has real machines.
"""

import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.machines import advertise_addr, cluster_join, debian_package, host_setup
from cli.machines.join_blockers import (
    cluster_blockers,
    hostname_conflicts,
    machine_blockers,
    missing_program_errors,
)
from cli.machines.machine_facts import MachineFacts
from cli.machines.provisioner import (
    MachinePlan,
    NodeAddOptions,
    NodeProvisioner,
    initial_manager_count,
)
from cli.main import shoal
from common.version import VERSION
from common.wire.rpc import unreachable_error
from package import deb_archive


def machine(*own: str, ssh: str = "", name: str = "a", **more: Any) -> MachineFacts:
    fit = {"system": "Debian 12", "kernel": "6.1.0-9", "arch": "amd64", "systemd": "252"}
    links = tuple((f"eth{number}", address) for number, address in enumerate(own))
    return MachineFacts(name=name, interfaces=links, ssh_address=ssh, **(fit | more))


class Network:
    """Each machine sends from its last address, and finds the others at the addresses `found`.

    At other addresses, a stranger answers, or with `is_silent` nobody.
    """

    def __init__(self, *found: str, is_silent: bool = False) -> None:
        self._found = found
        self._is_silent = is_silent

    def source_address(self, machine: MachineFacts, address: str) -> str:
        return machine.addresses[-1]

    def can_reach(self, machine: MachineFacts, other: MachineFacts, address: str) -> bool | None:
        return address in self._found or (None if self._is_silent else False)


@pytest.mark.parametrize(
    ("facts", "words"),
    [
        ({"python": "3.10.12"}, "has Python 3.10.12, but Shoal needs 3.11"),
        ({"python": "3.16.0-1"}, "has Python 3.16.0-1, but the package works only up to 3.15"),
        ({"libc": "2.35"}, "has glibc 2.35, but Shoal needs 2.36"),
        ({"kernel": "5.4.0-200"}, "has Linux 5.4.0-200"),
        ({"arch": ""}, "lacks apt"),
        ({"systemd": ""}, "lacks systemd"),
        ({"arch": "riscv64"}, "no package for riscv64"),
        ({"port_user": "dockerd"}, "docker swarm leave"),
        ({"cluster_data": "state.json"}, "has the data of a cluster"),
        ({"command": "/usr/bin/shoal", "package": "0.2.0"}, "no daemon answers"),
        ({"release": "0.2.0"}, "it has Shoal 0.2.0"),
        ({"release": VERSION, "state": "locked"}, "another cluster"),
        ({"release": VERSION, "state": "active", "node_id": "foreign"}, "another cluster"),
    ],
)
def test_an_unfit_machine_is_refused_with_the_reason(facts: dict[str, str], words: str) -> None:
    ours = machine(name="b", release=VERSION, state="active", node_id="ours", arch="")
    half_installed = machine(
        name="c", command="/usr/bin/shoal", package=f"{VERSION}+1.a", python="3.13.5"
    )
    [reason] = machine_blockers([machine(**facts), ours, half_installed], {"ours"}, VERSION)
    assert reason.startswith("a: ")
    assert words in reason


def node(release: str = VERSION, address: str = "192.0.2.1") -> dict[str, Any]:
    description = {"Hostname": "m", "Engine": {"EngineVersion": release}}
    return {"Status": {"Addr": address, "State": "ready"}, "Description": description}


def test_new_cluster_adds_nothing_to_a_cluster_that_has_other_nodes() -> None:
    first, bare = machine(node_id="1"), machine(name="b")
    interrupted = {"1": node(), "never came": node(address="")}
    assert cluster_blockers([first, bare], interrupted, is_new=True) == []
    grown = {"1": node(), "2": node()}
    assert cluster_blockers([first], grown, is_new=True) == []
    assert "leave out --new-cluster" in cluster_blockers([first, bare], grown, is_new=True)[0]
    assert "has Shoal 0.2.0" in cluster_blockers([bare], {"1": node("0.2.0")}, is_new=False)[0]


def test_new_cluster_promotes_only_in_a_cluster_that_is_not_complete() -> None:
    three = [machine(node_id=id, is_manager=id == "1") for id in "123"]
    nodes = {id: node() for id in "123"}
    assert initial_manager_count(three, nodes | {"never came": node(address="")}) == 3
    assert initial_manager_count(three, nodes | {"4": node()}) == 0
    four = [machine(node_id=id, is_manager=id != "2") for id in "1234"]
    assert initial_manager_count(four, nodes | {"4": node()}) == 0


def test_private_addresses_must_lead_to_the_right_machine_in_both_directions() -> None:
    pair = [machine("10.0.0.1", ssh="192.0.2.1"), machine("10.0.0.2", ssh="192.0.2.2")]
    both, public = Network("10.0.0.1", "10.0.0.2"), ["192.0.2.1", "192.0.2.2"]
    assert advertise_addr.choose_for_new_cluster(pair, both) == ["10.0.0.1", "10.0.0.2"]
    assert advertise_addr.choose_for_new_cluster(pair, Network("10.0.0.1")) == public
    assert advertise_addr.choose_for_new_cluster(pair[:1], both) == public[:1]
    assert (
        advertise_addr.choose_for_new_cluster([pair[0], machine("10.0.0.1", ssh=public[1])], both)
        == public
    )
    with pytest.raises(CliError, match="give --advertise-addr"):
        advertise_addr.choose_for_new_cluster(
            [machine("10.0.2.15", "10.1.0.1", ssh="127.0.0.1")], both
        )


def test_a_probe_without_an_answer_never_leads_to_public_addresses() -> None:
    pair = [machine("10.0.0.1", ssh="192.0.2.1"), machine("10.0.0.2", ssh="192.0.2.2")]
    for found in ((), ("10.0.0.1",)):
        with pytest.raises(CliError, match=r"(?s)addr 10\.0\.0\.2\n.*addr 192\.0\.2\.2$"):
            advertise_addr.choose_for_new_cluster(pair, Network(*found, is_silent=True))
    no_private_network = [pair[0], machine("192.0.2.2", ssh="192.0.2.2")]
    chosen = advertise_addr.choose_for_new_cluster(no_private_network, Network(is_silent=True))
    assert chosen == ["192.0.2.1", "192.0.2.2"]
    # The first private address is of the provider's own use, like DigitalOcean's anchor address.
    pair[0] = machine("10.10.0.5", "10.0.0.1", ssh="192.0.2.1")
    both = Network("10.0.0.1", "10.0.0.2", is_silent=True)
    assert advertise_addr.choose_for_new_cluster(pair, both) == ["10.0.0.1", "10.0.0.2"]


def test_a_new_machine_needs_a_host_name_of_its_own() -> None:
    new, clone = machine(hostname="m"), machine(name="b", hostname="m")
    [reason] = hostname_conflicts([new, clone], {})
    assert reason.startswith("b: it has the host name m, as a has")
    assert "a node of the cluster" in hostname_conflicts([new], {"1": node()})[0]
    assert hostname_conflicts([new], {"1": node() | {"Status": {"State": "down"}}}) == []
    assert hostname_conflicts([new._replace(ssh_address="192.0.2.1")], {"1": node()}) == []
    joined = [new._replace(node_id="1"), clone._replace(node_id="2")]
    assert hostname_conflicts(joined, {"1": node(), "2": node()}) == []


def test_without_apt_a_missing_program_is_refused() -> None:
    assert missing_program_errors([machine(lacks=("haproxy",))], ["haproxy"]) == []
    other = [machine(arch="", lacks=("haproxy", "iptables", "restic"))]
    assert "it lacks haproxy, and" in missing_program_errors(other, ["haproxy"])[0]
    assert "it lacks haproxy and restic" in missing_program_errors(other, ["haproxy", "restic"])[0]


def test_only_a_needed_program_must_be_installed(tmp_path: Path) -> None:
    apt = tmp_path / "apt-get"
    apt.write_text('#!/bin/sh\ncase "$*" in *restic*) echo "E: no restic"; exit 100;; esac')
    apt.chmod(0o755)
    for name in ("cloud-init", "dpkg-query"):
        (tmp_path / name).symlink_to("/bin/false")

    def run(script: str, *words: str, **_: object) -> str:
        if not words:  # the survey
            return "lacks=restic\n"
        path = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
        command = ["sh", "-c", script, "sh", *words]
        done = subprocess.run(command, input=b"", env=path, capture_output=True, check=False)
        if done.returncode:
            raise CliError(done.stderr.decode())
        return ""

    login: Any = SimpleNamespace(name="m1", run=run)
    said: list[str] = []
    host_setup.install(login, b"", ["haproxy", "restic"], ["haproxy"], said.append)
    assert said == ["warning: m1: apt has not installed restic; run there: apt install restic"]
    with pytest.raises(CliError, match="E: no restic"):
        host_setup.install(login, b"", ["haproxy", "restic"], ["haproxy", "restic"], said.append)


@pytest.mark.parametrize(
    ("own", "ssh", "manager", "chosen"),
    [
        ("10.0.0.2", "192.0.2.2", "10.0.0.1", "10.0.0.2"),
        ("10.0.0.2", "192.0.2.2", "192.0.2.1", "192.0.2.2"),
        ("192.0.2.3", "192.0.2.2", "192.0.2.1", "192.0.2.3"),  # ssh uses a floating address
        ("10.0.0.2", "172.16.0.2", "172.16.0.1", "172.16.0.2"),
    ],
)
def test_a_later_machine_follows_the_managers(
    own: str, ssh: str, manager: str, chosen: str
) -> None:
    assert advertise_addr.choose_for_join(machine(own, ssh=ssh), manager, Network()) == chosen


def packed(directory: Path, name: str = "shoal") -> bytes:
    (directory / "DEBIAN").mkdir(parents=True)
    control = f"Package: {name}\nVersion: {VERSION}\nArchitecture: arm64\n"
    (directory / "DEBIAN/control").write_text(control)
    return deb_archive.pack(directory, 1)


def test_only_a_whole_package_of_the_right_kind_is_accepted(tmp_path: Path) -> None:
    data = packed(tmp_path / "ours")
    for size in range(len(data) - 1):  # the last byte may be padding
        with pytest.raises(ValueError, match=r"not a Debian package|damaged"):
            debian_package.parse(data[:size])
    with pytest.raises(ValueError, match="the package docker, not shoal"):
        debian_package.parse(packed(tmp_path / "other", "docker"))
    given = {"arm64": debian_package.parse(data)}
    debian_package.check_architectures(given, {"arm64"}, VERSION)
    debian_package.check_architectures({}, {"amd64"}, VERSION)
    for packages, arch, release in ((given, "amd64", VERSION), ({}, "arm64", "9.0.0")):
        with pytest.raises(CliError, match=f"give --package shoal_{release}_{arch}.deb"):
            debian_package.check_architectures(packages, {arch}, release)


@pytest.mark.parametrize(
    "words",
    [
        ["a", "a"],
        ["--", "-oProxyCommand=x"],
        ["a/b"],
        ["a\nb"],
        ["a:port"],
        ["me:secret@a"],
        ["--advertise-addr=x", "--advertise-addr=y", "a"],
        ["--package", __file__, "a"],
    ],
)
def test_bad_arguments_start_no_ssh(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: pytest.fail("ssh was started"))
    result = CliRunner().invoke(shoal, ["node", "add", "--new-cluster", *words])
    assert result.exit_code == 2 or isinstance(result.exception, CliError)


class _SlowDaemon(Client):
    """A daemon whose first `late` joins get no answer from the manager."""

    def __init__(self, late):
        super().__init__("unix:///none")
        self.late = late
        self.joins = 0

    def get(self, _path):
        node_id = "n1" if self.joins > self.late else ""
        return {"Swarm": {"LocalNodeState": "active" if node_id else "inactive", "NodeID": node_id}}

    def call(self, *_, **__):
        self.joins += 1
        if self.joins <= self.late:
            raise ApiError(503, str(unreachable_error("192.0.2.1:2377", TimeoutError())))


def test_a_join_without_an_answer_is_tried_three_times():
    assert cluster_join.init_or_join(_SlowDaemon(late=2), "/swarm/join", {}) == "n1"
    with pytest.raises(CliError, match="is it reachable"):
        cluster_join.init_or_join(_SlowDaemon(late=3), "/swarm/join", {})


@pytest.mark.parametrize(
    ("rule", "questions"),
    [
        ("192.0.2.9 in", 2),
        ("0.0.0.0/0 in_wg0", 2),
        ("10.0.0.0/24 in", 0),
        ("0.0.0.0/0 in_eth0", 0),
        ('192.0.2.9 in\nDEFAULT_INPUT_POLICY="ACCEPT"', 0),
    ],
)
def test_a_rule_of_ufw_counts_only_if_it_admits_the_nodes(rule: str, questions: int) -> None:
    answers = {
        "shoal check": '{"level": "ok", "subject": "firewall", "text": ""}',
        "ufw.conf": "ufw",
        "user.rules": f"### tuple ### allow any any 0.0.0.0/0 any {rule}\n",
    }

    def run(script: str, *_: str) -> str:
        return next((text for word, text in answers.items() if word in script), "")

    login: Any = SimpleNamespace(name="a", daemon_client=None, run=run)
    asked: Any = []
    options = NodeAddOptions(True, False, (), ())
    adding = NodeProvisioner(
        logins=[login], options=options, client=login, say=len, confirm=asked.append
    )
    adding._machines = [
        MachinePlan(login, machine(a), a, a, True) for a in ("10.0.0.1", "10.0.0.2")
    ]
    adding._check(adding._machines)
    assert ["ufw allow from 10.0.0." in text for text in asked] == [True] * questions


def test_no_machine_is_added_to_a_cluster_that_is_too_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.machines.provisioner.gather_facts", lambda _: machine("192.0.2.9"))
    monkeypatch.setattr("cli.machines.cluster_join.fetch_nodes", lambda _: {"1": node("0.3.0")})
    login = SimpleNamespace(name="a", daemon_client=None)
    options = NodeAddOptions(False, False, (), ())
    with pytest.raises(CliError, match=r"m has Shoal 0\.3\.0.*shoal node upgrade"):
        NodeProvisioner(
            logins=[login], options=options, client=None, say=print, confirm=bool
        ).plan()


def test_a_machine_that_comes_back_is_told_of_its_old_node(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = {"old": node(), "new": node(), "other": node() | {"Description": {"Hostname": "x"}}}
    monkeypatch.setattr(cluster_join, "fetch_nodes", lambda _: nodes)
    monkeypatch.setattr(cluster_join, "probe_overlay", lambda *_: ["new", "other"])
    monkeypatch.setattr(NodeProvisioner, "_join", lambda _: ["new"])
    for step in ("_check", "_advise"):
        monkeypatch.setattr(NodeProvisioner, step, lambda *_: None)
    login: Any = SimpleNamespace(name="a")
    said: list[str] = []
    options = NodeAddOptions(False, False, (), ())
    adding = NodeProvisioner(
        logins=[login], options=options, client=login, say=said.append, confirm=bool
    )
    adding._machines = [MachinePlan(login, machine(release=VERSION), "", "", False)]
    adding.apply()
    assert [line.split(": ")[-1] for line in said if "warning" in line] == ["shoal node rm old"]
