"""Tests how `shoal check` collects facts about a machine, and what it concludes from them."""

import json
import os
import socket
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cli.commands.host import check as check_command
from cli.commands.host.check import check
from cli.host_check import read_facts
from cli.host_check.facts import (
    MODULES,
    CgroupFacts,
    DaemonSettings,
    DiskFacts,
    FirewallFacts,
    ForwardDropChain,
    HostFacts,
    KernelFacts,
    UsedPort,
)
from cli.host_check.read_facts import lacks_kernel_option
from cli.host_check.rules import HostCheckResult, run_host_checks
from common.host import firewall_forwarding

KERNEL = KernelFacts(
    "6.1.0-18-amd64",
    "",
    frozenset({"cgroup", "ipc", "mnt", "net", "pid", "pid_for_children", "user", "uts"}),
    dict.fromkeys(MODULES, "loadable"),
    {},
)
DISK = DiskFacts("/var/lib", "ext4", 50 << 30, 1_000_000, types=True)
GOOD = HostFacts(
    system=frozenset({"debian"}),
    settings=DaemonSettings(file="/etc/shoal/shoald.toml"),
    kernel=KERNEL,
    cgroups=CgroupFacts(2, frozenset({"cpu", "cpuset", "io", "memory", "pids"})),
    firewall=FirewallFacts(),
    ports=(),
    synchronized=True,
    disk=DISK,
    shoal_runs=False,
    haproxy="2.6",
    has_restic=True,
)


def problems(**changes: Any) -> list[HostCheckResult]:
    return [one for one in run_host_checks(GOOD._replace(**changes)) if one.level != "ok"]


def test_a_good_machine_has_a_line_for_each_subject() -> None:
    found = run_host_checks(GOOD)
    assert {finding.level for finding in found} == {"ok"}
    assert [finding.subject for finding in found] == [
        *("kernel", "cgroups", "firewall", "ports", "clock", "disk", "sysctl", "routes")
    ]


@pytest.mark.parametrize(
    ("changes", "level", "text", "command"),
    [
        ({"kernel": KERNEL._replace(release="5.4.0-1")}, "error", "too old", "reboot"),
        ({"haproxy": ""}, "warning", "haproxy is missing", "apt install haproxy"),
        ({"has_iptables": False}, "warning", "iptables is missing", "apt install iptables"),
        ({"firewall": FirewallFacts(
            listing="== iptables-nft\n-P INPUT ACCEPT\n-A INPUT -j REJECT")},
         "error", "INPUT of iptables keeps 2377/tcp", "-I INPUT -s NODE -p udp --dport 4789"),
        ({"haproxy": "2.4"}, "warning", "too old for routes", ""),
        ({"ports": (UsedPort(443, "tcp", "nginx"),)}, "warning", "443/tcp is used by nginx", ""),
        ({"kernel": KERNEL._replace(problem="this Python is")}, "error", "this Python is", ""),
        ({"kernel": KERNEL._replace(namespaces=frozenset())}, "error", "no namespaces", "reboot"),
        ({"kernel": KERNEL._replace(modules={"vxlan": "missing"}), "system": {"ubuntu"}},
         "error", "lacks vxlan", "apt install linux-modules-extra-$(uname -r)"),
        ({"kernel": KERNEL._replace(modules={"wireguard": "missing"})}, "warning", "encrypted", ""),
        ({"kernel": KERNEL._replace(lacks_netdev=True)}, "warning", "CONFIG_NF_TABLES_NETDEV", ""),
        ({"kernel": KERNEL._replace(sysctls={"user.max_net_namespaces": "0"})},
         "error", "forbids namespaces", "sysctl --system"),
        ({"kernel": KERNEL._replace(sysctls={"net.ipv4.conf.all.rp_filter": "1"})},
         "warning", "rp_filter", "sysctl --system"),
        ({"cgroups": CgroupFacts(0, frozenset())}, "error", "no cgroups", "mount -t cgroup2"),
        ({"cgroups": CgroupFacts(2, frozenset({"cpu", "pids"}))}, "warning", "memory controller",
         "/etc/default/grub"),
        ({"cgroups": CgroupFacts(2, frozenset({"cpu", "pids"})),
          "kernel": KERNEL._replace(arguments="/boot/firmware/cmdline.txt")},
         "warning", "memory controller", "cgroup_enable=memory/' /boot/firmware/cmdline.txt"),
        ({"firewall": FirewallFacts(ufw="### tuple ### allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in")},
         "error", "keeps 2377/tcp and 4789/udp closed",
         "ufw allow from NODE to any port 4789 proto udp"),
        ({"firewall": FirewallFacts(
            ufw="### tuple ### allow any any 0.0.0.0/0 any 192.0.2.0/24 in\n"
                                   "### tuple ### allow udp 4789 0.0.0.0/0 any 0.0.0.0/0 in\n")},
         "warning", "opens 4789/udp for all addresses", "proto udp\nufw delete allow 4789/udp"),
        ({"firewall": FirewallFacts(firewalld='<zone><port port="2377" protocol="tcp"/>'
                                         '<port port="4790" protocol="udp"/>'
                                         '<port port="4789" protocol="udp"/></zone>')},
         "warning", "opens 2377/tcp and 4789/udp for all", "--remove-port=4789/udp"),
        ({"firewall": FirewallFacts(ufw="")}, "warning", "only root can see",
            "NODE to any port 2377"),
        ({"firewall": FirewallFacts(firewalld="<none/>")},
         "error", "firewalld keeps", "source address=NODE port port=2377 protocol=tcp accept"),
        ({"firewall": FirewallFacts(drops=(ForwardDropChain("inet", "filter", "forward"),))},
         "error", "inet filter forward drops", "nft insert rule inet filter forward 'iifname"),
        ({"firewall": FirewallFacts(flushed_by="/etc/nftables.conf")}, "warning",
            "deletes the rules",
         "/etc/nftables.conf"),
        ({"ports": (UsedPort(2377, "tcp", "dockerd"),)}, "error", "used by dockerd",
         "sed -i -e '1i listen_port = 2378'"),
        ({"ports": (UsedPort(2377, "tcp", None),), "settings": DaemonSettings()}, "error",
            "only root",
         "echo 'listen_port = 2378' >> /etc/shoal/shoald.toml"),
        ({"ports": (UsedPort(4789, "udp", ""),)}, "warning", "the kernel", "data_path_port"),
        ({"synchronized": False}, "warning", "clock", "timedatectl set-ntp true"),
        ({"disk": DISK._replace(filesystem="nfs4")}, "error", "cannot hold", "1i state_dir = "),
        ({"disk": DISK._replace(filesystem="xfs", types=False)}, "error", "d_type", "ftype=1"),
        ({"disk": DISK._replace(filesystem="tmpfs")}, "warning", "in memory", "1i state_dir = "),
        ({"disk": DISK._replace(free=1 << 29)}, "error", "only 0.5 GiB", ""),
        ({"disk": DISK._replace(free=2 << 30)}, "warning", "only 2.0 GiB", ""),
        (
            {"disk": DISK._replace(nearly_full=True, sizes={"images": 1 << 30, "builds": 1})},
            "warning",
            "nearly full; Shoal has there: images 1.1 GB",
            "shoal image prune --all",
        ),
        ({"disk": DISK._replace(free_files=9)}, "error", "9 more files", ""),
    ],
)  # fmt: skip
def test_each_problem_is_reported_with_its_remedy(
    changes: dict[str, Any], level: str, text: str, command: str
) -> None:
    (found,) = problems(**changes)
    assert found.level == level
    assert text in found.text
    assert command in "\n".join(found.remedy)


@pytest.mark.parametrize(
    "changes",
    [
        {"ports": (UsedPort(2377, "tcp", "shoald"),), "shoal_runs": True},
        {"disk": DISK._replace(filesystem="btrfs", free_files=-1)},
        # chains of Docker and of ufw
        {"firewall": FirewallFacts(drops=(ForwardDropChain("ip", "filter", "FORWARD"),))},
        # a chain to which the admin has added the rules that `shoal check` shows
        {"firewall": FirewallFacts(drops=(ForwardDropChain("ip", "a", "b", "".join(
            firewall_forwarding.nft_commands("ip a b", ""))),))},
        {"firewall": FirewallFacts(ufw="### tuple ### allow any any 0.0.0.0/0 any 10.0.0.0/24 in")},
        {"firewall": FirewallFacts(ufw="### tuple ### allow tcp 2377 0.0.0.0/0 any 192.0.2.2 in\n"
                                  "### tuple ### allow udp 4790 0.0.0.0/0 any 192.0.2.2 in\n"
                                  "### tuple ### allow udp 4789 0.0.0.0/0 any 0.0.0.0/0 in_wg0")},
        {"firewall": FirewallFacts(firewalld='<zone><source address="192.0.2.0/24"/>'
                                        '<port port="2377" protocol="tcp"/></zone>'
                                        '<zone><rule family="ipv4"><source address="192.0.2.2"/>'
                                        '<port port="4790" protocol="udp"/>'
                                        '<port port="4789" protocol="udp"/><accept/></rule>')},
        {"kernel": KERNEL._replace(sysctls={"net.bridge.bridge-nf-call-iptables": "1"})},
    ],
)  # fmt: skip
def test_harmless_conditions_are_not_reported_as_problems(changes: dict[str, Any]) -> None:
    assert problems(**changes) == []


@pytest.mark.parametrize(
    "firewall",
    [
        FirewallFacts(ufw="### tuple ### allow any 2377,4789 0.0.0.0/0 any 192.0.2.2 in"),
        FirewallFacts(firewalld='<zone><source address="192.0.2.0/24"/>'
                      '<port port="2377" protocol="tcp"/><port port="4789" protocol="udp"/>'),
        FirewallFacts(listing="== iptables-nft\n-P INPUT DROP\n"
                      "-A INPUT -p tcp -m tcp --dport 2377 -j ACCEPT\n"
                      "-A INPUT -p udp -m udp --dport 4789 -j ACCEPT"),
    ],
    ids=["ufw", "firewalld", "iptables"],
)  # fmt: skip
def test_a_closed_port_of_encrypted_networks_fails_no_machine(firewall: FirewallFacts) -> None:
    [found] = problems(firewall=firewall)
    assert found.level == "warning"
    assert "keeps 4790/udp closed: routes and encrypted networks fail" in found.text
    assert "4790" in found.remedy[0]
    without_wireguard = KERNEL._replace(modules=KERNEL.modules | {"wireguard": "missing"})
    others = problems(firewall=firewall, kernel=without_wireguard)
    assert [one.subject for one in others] == ["kernel"]


def test_a_kernel_without_fib_expressions_gets_an_error() -> None:
    config = "".join(f"{option}=y\n" for option in MODULES.values() if "FIB" not in option)
    modules = {
        name: read_facts.kernel_module_state(name, option, "", "", config)
        for name, option in MODULES.items()
    }
    [found] = problems(kernel=KERNEL._replace(modules=modules))
    assert found.level == "error"
    assert "lacks nft_fib_ipv4:" in found.text


def test_errors_are_listed_before_warnings() -> None:
    found = run_host_checks(GOOD._replace(synchronized=False, cgroups=CgroupFacts(0, frozenset())))
    assert [finding.level for finding in found][:3] == ["error", "warning", "ok"]


@pytest.mark.parametrize(
    ("builtin", "loadable", "config", "state"),
    [
        ("kernel/drivers/net/vxlan/vxlan.ko", "", "", "ready"),
        ("", "kernel/drivers/net/vxlan/vxlan.ko.xz: kernel/net/udp_tunnel.ko", "", "loadable"),
        ("", "", "CONFIG_VXLAN=y\n", "ready"),
        ("", "", "# CONFIG_VXLAN is not set\n", "missing"),
        # an upgrade of the kernel has removed the module's files
        ("", "", "CONFIG_VXLAN=m\n", "missing"),
        ("", "", "", "unknown"),
    ],
)  # fmt: skip
def test_kernel_modules_are_found_by_their_files_or_the_kernel_config(
    builtin: str, loadable: str, config: str, state: str
) -> None:
    found = read_facts.kernel_module_state("vxlan", "CONFIG_VXLAN", builtin, loadable, config)
    assert found == state


def test_firewall_chains_that_drop_forwarded_packets_are_found() -> None:
    def chain(**fields: str) -> dict[str, object]:
        return {"chain": {"family": "inet", "table": "t", "name": "c", **fields}}

    listed = [
        {"metainfo": {}},
        chain(hook="forward", policy="drop"),
        chain(hook="forward", policy="accept"),
        chain(hook="input", policy="drop"),
        chain(family="bridge", hook="forward", policy="drop"),
        chain(),
        chain(hook="forward", name="d"),
        {"rule": {"family": "inet", "table": "t", "chain": "d", "expr": [{"reject": None}]}},
    ]
    found = read_facts.find_drop_chains(json.dumps({"nftables": listed}))
    assert found == (ForwardDropChain("inet", "t", "c"), ForwardDropChain("inet", "t", "d"))
    assert read_facts.find_drop_chains("") == ()


def test_missing_rights_are_an_error_only_if_root_has_tried() -> None:
    assert problems(obstacle="refused") == [HostCheckResult("error", "kernel", "refused")]
    assert problems(obstacle=None) == []


def test_facts_name_the_program_that_uses_a_port() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        facts = read_facts.read_host_facts(
            DaemonSettings(listen_port=port, state_dir="/no/such/folder")
        )
    with open("/proc/self/comm") as file:
        assert UsedPort(port, "tcp", file.read().strip()) in facts.ports
    assert (facts.disk.place, facts.kernel.release) == ("/", os.uname().release)


@pytest.mark.parametrize(("version", "code"), [(2, 0), (0, 1)])
def test_exit_code_is_1_if_there_is_an_error(
    monkeypatch: pytest.MonkeyPatch, version: int, code: int
) -> None:
    facts = GOOD._replace(cgroups=GOOD.cgroups._replace(version=version))
    monkeypatch.setattr("cli.commands.host.check.read_host_facts", lambda _: facts)
    done = CliRunner().invoke(check, ["--format", "json"])
    assert done.exit_code == code
    levels = [json.loads(line)["level"] for line in done.output.splitlines()]
    assert ("error" in levels) is bool(code)


def test_check_uses_the_settings_file_if_readable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "shoald.toml"
    monkeypatch.setattr(check_command, "_CONFIG", file)
    assert check_command.read_daemon_settings(None) == DaemonSettings()
    file.write_text("data_path_port = 4790")
    assert check_command.read_daemon_settings(None).data_path_port == 4790
    monkeypatch.setattr(os, "access", lambda *_: False)  # only root can read the file
    assert check_command.read_daemon_settings(None) == DaemonSettings(file=str(file))


def test_an_option_of_the_kernel_is_missing_only_if_its_configuration_says_so() -> None:
    assert lacks_kernel_option("CONFIG_A", "CONFIG_AB=y\n# CONFIG_A is not set\n")
    assert not lacks_kernel_option("CONFIG_A", "CONFIG_AB=y\nCONFIG_A=y\n")
    assert not lacks_kernel_option("CONFIG_A", "")


@pytest.mark.parametrize(
    ("rule", "levels"),
    [
        ("allow any any 10.0.0.0/24 any 0.0.0.0/0 out", ["error"]),
        ("route:allow any any 0.0.0.0/0 any 172.17.0.0/16 in", ["error"]),
        ("allow tcp 80,2378:2380 0.0.0.0/0 any 10.0.0.0/24 in", ["error"]),
        ("allow tcp 2377,7946 0.0.0.0/0 any 10.0.0.0/24 in", []),
        ("allow_log tcp 2376:2377 0.0.0.0/0 any 10.0.0.0/24 in_eth1 comment=61", []),
        ("allow tcp 2377,7946 0.0.0.0/0 any 0.0.0.0/0 in", ["warning"]),
    ],
)
def test_only_incoming_rules_of_ufw_open_a_port_also_in_a_list(
    rule: str, levels: list[str]
) -> None:
    text = f"### tuple ### allow udp 4789,4790 0.0.0.0/0 any 10.0.0.0/24 in\n### tuple ### {rule}\n"
    assert [one.level for one in problems(firewall=FirewallFacts(ufw=text))] == levels


@pytest.mark.parametrize("port", [UsedPort(2377, "tcp", "dockerd"), UsedPort(4789, "udp", "vpn")])
def test_another_program_at_a_port_is_found_while_the_daemon_runs(port: UsedPort) -> None:
    [found] = problems(ports=(port,), shoal_runs=True)
    assert f"is used by {port.program}" in found.text
    assert found.level == "warning"
    for program in ("shoald", "", None):
        assert not problems(ports=(port._replace(program=program),), shoal_runs=True)


@pytest.mark.parametrize(
    ("policy", "rule", "said"),
    [
        ("DROP", "allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in", ["keeps"]),
        ("ACCEPT", "allow tcp 22 0.0.0.0/0 any 0.0.0.0/0 in", ["opens"]),
        ("ACCEPT", "allow any any 0.0.0.0/0 any 10.0.0.0/24 in", ["opens"]),
        ("ACCEPT", "deny any any 0.0.0.0/0 any 192.0.2.9 in", ["opens"]),
        ("ACCEPT", "reject tcp 2377 0.0.0.0/0 any 0.0.0.0/0 in", ["keeps", "opens"]),
        ("ACCEPT", "deny any any 0.0.0.0/0 any 0.0.0.0/0 in_eth0", []),
    ],
)
def test_the_default_of_ufw_decides_where_no_rule_does(
    monkeypatch: pytest.MonkeyPatch, policy: str, rule: str, said: list[str]
) -> None:
    files = {
        "/etc/ufw/ufw.conf": "ENABLED=yes\n",
        "/etc/ufw/user.rules": f"### tuple ### {rule}\n",
        "/etc/default/ufw": f'DEFAULT_INPUT_POLICY="{policy}"\nDEFAULT_OUTPUT_POLICY="ACCEPT"\n',
    }
    monkeypatch.setattr(read_facts, "_text", lambda path: files.get(path, ""))
    monkeypatch.setattr(read_facts, "_output", lambda *_: "")
    found = problems(firewall=read_facts._firewall(set(), nftables=False))
    assert [one.text.split()[1] for one in found] == said
