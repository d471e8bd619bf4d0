"""Breaks the paths between nodes, reads the problem, applies its remedy, and sees it go."""

import re
import subprocess
import sys
from typing import Any

import pytest

from common.release_versions import FLOOR
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.integration.volume_commands import shoal

pytestmark = [pytest.mark.root, pytest.mark.timeout(180)]

BIG = 300_000
SERVER = (
    f"mkdir /www; head -c {BIG} /dev/zero > /www/big; httpd -f -h /www & echo $! >/pid; sleep 9999"
)
# The lab's machines share one clock and one copy of the code, so the daemon's program is changed.
DAEMON = """
import datetime as dt
import common.clock, common.version
import manager.dispatcher.requests.connectivity_checks as checks
import manager.verdicts.port_checks as ports
import worker.network.controller.peer_probes as probes
checks.CHECK_S, probes._WAIT_S = 0.4, 0.1
ports.CHECK_S = 0.4
{change}
from node.main import main
main()
"""


class Changed(Machine):
    change = ""

    def daemon_command(self) -> list[str]:
        python, _, _, *options = super().daemon_command()
        return [python, "-c", DAEMON.format(change=self.change), *options]


@pytest.fixture(scope="module")
def lab(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Cluster:
    """Return a manager and a worker. The manager has the task of `web`, with the port 8080."""
    cluster.machine_type = Changed
    cluster.up(2, 1)
    first = cluster.machines[0]
    cluster.load(images.busybox(tmp_path_factory.mktemp("image") / "busybox.tar"))
    first.api.post("/networks/create", {"Name": "app", "Driver": "overlay"})
    task = {
        "ContainerSpec": {"Image": "busybox:latest", "Command": ["sh", "-c", SERVER]},
        "Networks": [{"Target": "app"}],
        "Placement": {"Constraints": ["node.hostname==m1"]},
    }
    ports = {"Ports": [{"PublishedPort": 8080, "TargetPort": 80}]}
    first.api.post("/services/create", {"Name": "web", "TaskTemplate": task, "EndpointSpec": ports})
    all_is_well(cluster)
    return cluster


def problem(lab: Cluster, words: str) -> dict[str, Any]:
    """Wait for a problem with `words` in its text, and return it."""
    found: list[dict[str, Any]] = []

    def is_shown() -> bool:
        found[:] = [
            one for one in lab.machines[0].api.get("/shoal/problems") if words in one["Text"]
        ]
        return bool(found)

    wait_until(is_shown, f"a problem says {words!r}", 60, 0.1)
    return found[0]


def downloads(lab: Cluster) -> bool:
    """Whether a client gets a large file at the node that does not have the task."""
    url = f"http://{lab.machines[1].ip}:8080/big"
    done = lab.switch.run(
        ["timeout", "2", "busybox", "wget", "-Y", "off", "-qO-", url], check=False
    )
    return len(done.stdout) == BIG


def all_is_well(lab: Cluster) -> None:
    wait_until(lambda: downloads(lab), "the large file arrives", 60, 0.1)
    wait_until(lambda: not lab.machines[0].api.get("/shoal/problems"), "no problems", 60, 0.1)


def task_has_mtu(lab: Cluster, mtu: int) -> None:
    """Wait until the task has `mtu` on the overlay and on the node's own network."""
    first = lab.machines[0]
    [container] = first.api.get("/containers/json")
    pid = first.api.get(f"/containers/{container['Id']}/json")["State"]["Pid"]

    def has_it() -> bool:
        links = first.exec("nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-o", "link")
        return re.findall(r"eth\d.*? mtu (\d+)", links) == [str(mtu)] * 2

    wait_until(has_it, f"the task has the MTU {mtu}", 60, 0.1)


def restart(machine: Machine) -> None:
    machine.stop_daemon()
    machine.start_daemon()


def test_packet_loss_is_a_warning(lab: Cluster) -> None:
    lab.machines[1].lose_packets(5)
    try:
        found = problem(lab, "packet loss")
    finally:
        lab.machines[1].heal()
    assert found["Severity"] == "warning"
    assert all(machine.ip in found["Reasons"][0] for machine in lab.machines)
    all_is_well(lab)


def test_a_closed_port_is_named_with_both_nodes(lab: Cluster) -> None:
    chain = "chain c { type filter hook forward priority 0; udp dport 4789 drop; }"
    lab.switch.run(["nft", f"table bridge provider {{ {chain}; }}"])
    problem(lab, "4789/udp is blocked")
    first, second = lab.machines
    why = [sys.executable, "-m", "cli.main", "why", "web"]
    said = subprocess.run(why, env=first.shell_environment(), capture_output=True, text=True).stdout
    lab.switch.run(["nft", "delete table bridge provider"])
    assert said.count(f"between m1 ({first.ip}) and m2 ({second.ip})") == 1
    assert "open 4789/udp" in said
    all_is_well(lab)


def test_a_published_port_that_does_not_answer_is_an_error(lab: Cluster) -> None:
    first = lab.machines[0]
    [container] = first.api.get("/containers/json")
    pid = first.api.get(f"/containers/{container['Id']}/json")["State"]["Pid"]
    nft = "nsenter", f"--net=/proc/{pid}/ns/net", "nft"
    shell = "container", "exec", container["Id"], "sh", "-c"

    def is_explained(cause: str) -> bool:
        found = first.api.get("/shoal/problems", service="web")
        return any(one["Severity"] == "error" and cause in str(one["Reasons"]) for one in found)

    rule = "type filter hook input priority 0; tcp dport 80 reject with tcp reset"
    first.exec(*nft, f"table ip broken {{ chain c {{ {rule}; }}; }}")
    wait_until(lambda: is_explained("cannot connect to port 80"), "the reset is found", 60, 0.1)
    first.exec(*nft, "delete table ip broken")
    all_is_well(lab)

    shoal(first, *shell, "kill $(cat /pid)")
    wait_until(lambda: is_explained("stopped listening at port 80"), "its end is found", 60, 0.1)
    assert not downloads(lab)
    shoal(first, *shell, "httpd -h /www")
    all_is_well(lab)


@pytest.mark.release_check
def test_a_node_behind_nat_gets_no_visitors(lab: Cluster) -> None:
    first, second = lab.machines
    private, old = "172.29.0.2", second.api.get("/info")["Swarm"]["NodeID"]
    second.api.post("/swarm/leave")
    first.api.delete(f"/nodes/{old}", force=True)
    # The machine is its own router: the others see only the address on the lab's network.
    second.exec("ip", "address", "add", f"{private}/32", "dev", "eth0")
    restart(second)  # it reports a new address only after a while
    public = str(lab.switch.address.network[200])
    first.exec("ip", "route", "add", public, "via", second.ip)
    first.exec("ip", "route", "add", "blackhole", private)
    out = f"ip daddr {first.ip} snat to {public}"
    chain = f"chain out {{ type nat hook postrouting priority 0; {out}; }}"
    second.exec("nft", f"table ip home {{ {chain}; }}")
    token = first.api.get("/swarm")["JoinTokens"]["Worker"]
    said = shoal(second, "swarm", "join", "--advertise-addr", private, "--token", token, first.ip)
    assert f"m2 advertises {private}, but its connection comes from {public}" in said
    problem(lab, "m2 is behind NAT")

    options = "--no-resolve-image --name all --mode global -p 8081:80 --stop-grace-period 0s"
    shoal(first, "service", "create", *options.split(), "busybox:latest", "sh", "-c", SERVER)
    for _ in range(10):
        url = f"http://{first.ip}:8081/big"
        lab.switch.run(["timeout", "10", "busybox", "wget", "-Y", "off", "-qO-", url])
    first.api.delete("/services/all")

    second.exec("nft", "delete table ip home")
    second.settings["advertise_addr"] = second.ip
    restart(second)
    all_is_well(lab)


def test_running_containers_follow_the_smallest_mtu(lab: Cluster) -> None:
    for mtu in (1400, 1500):
        lab.switch.run(["ip", "link", "set", "m2", "mtu", str(mtu)])
        lab.machines[1].exec("ip", "link", "set", "eth0", "mtu", str(mtu))
        task_has_mtu(lab, mtu - 50)
        all_is_well(lab)


def test_a_path_that_loses_large_packets_is_mended_by_the_setting_mtu(lab: Cluster) -> None:
    lab.switch.run(["ip", "link", "set", "m2", "mtu", "1420"])
    remedy = problem(lab, "large packets to 4789/udp")["Remedy"]
    [(mtu, name)] = re.findall(r"add mtu = (\d+) to \S+ on (\w+)", remedy)
    assert mtu == "1420"
    lab.machine(name).settings["mtu"] = int(mtu)
    restart(lab.machine(name))
    task_has_mtu(lab, 1370)
    all_is_well(lab)


def test_a_router_that_replaces_sources_is_admitted_by_a_setting(lab: Cluster) -> None:
    first, second = lab.machines
    router = lab.switch.address.ip
    rule = f"type filter hook postrouting priority 0; udp dport 4789 ip saddr set {router}"
    first.exec("nft", f"table ip router {{ chain c {{ {rule}; }}; }}")
    remedy = problem(lab, "addresses that no node has")["Remedy"]
    assert f'data_path_sources = ["{router}"] to /etc/shoal/shoald.toml on m2 ' in remedy
    assert re.search(r"shoal_overlay_refused_packets_total [1-9]", second.api.get("/metrics"))
    second.settings["data_path_sources"] = [str(router)]
    restart(second)
    all_is_well(lab)


def test_a_full_conntrack_table_is_noticed(lab: Cluster) -> None:
    # All namespaces share the real limit, so a file stands in for it on this machine.
    second, setting = lab.machines[1], "/proc/sys/net/netfilter/nf_conntrack_max"
    limit = second.directory / "limit"
    limit.write_text("1")  # the connection to the manager fills the table
    second.exec("mount", "--bind", str(limit), setting)
    found = problem(lab, "conntrack table")
    assert found["Reasons"] == ["m2 has room for 1 connections"]
    assert "sysctl -w net.netfilter.nf_conntrack_max=2;" in found["Remedy"]
    limit.write_text("262144")
    all_is_well(lab)


def test_clocks_and_releases_are_compared(lab: Cluster) -> None:
    second = lab.machines[1]
    assert isinstance(second, Changed)
    second.change = (
        f"common.version.VERSION = '{FLOOR}'; common.clock.SystemClock.now = "
        "lambda _: dt.datetime.now(dt.UTC) + dt.timedelta(seconds=90)"
    )
    restart(second)
    [reason] = problem(lab, "clocks of the nodes differ")["Reasons"]
    assert re.fullmatch(r"m2 is (8\d|90) s ahead of the leader", reason)
    assert problem(lab, "older release")["Reasons"] == [f"m2 has {FLOOR}"]
    second.change = ""
    restart(second)
    all_is_well(lab)
