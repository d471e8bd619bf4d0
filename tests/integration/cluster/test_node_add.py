"""Forms a cluster with `shoal node add` through real sshd and sudo. The tests build on each other.

m1 and m3 are behind 1:1 NAT. m2 wants a password for sudo, and has `MaxSessions 1`.
m4 comes later.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.ssh_lab import PASSWORD, Laptop, put_behind_nat, rent, small_package
from tests.support.lab.stock_images import limited_ssh, without_root

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

M1, M2, M3, M4 = (f"192.168.231.{number}" for number in (1, 2, 3, 4))
THREE = (f"root@{M1}", f"careful@{M2}", f"free@{M3}")
ADD = ("node", "add", "--package", "shoal.deb")
NEW = (*ADD, "--new-cluster")
REMOTE = ("-H", f"ssh://root@{M1}")
TYPED = f"{PASSWORD}\n"
IMPATIENT = "import cli.machines.cluster_join as c; c.PROBE_S = 0"
BIG = 300_000
COMPOSE = f"""
services:
  web:
    image: busybox:latest
    command: [sh, -c, "mkdir /w; head -c {BIG} /dev/zero >/w/big; exec httpd -f -h /w"]
    ports: ["8080:80"]
    deploy: {{placement: {{constraints: [node.hostname==m3]}}}}
  client:
    image: busybox:latest
    command: [sleep, "9999"]
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
"""
# Opens the console's link as its page does, and prints the nodes.
BROWSER = """
import json, sys, urllib.request as u
page, key = sys.argv[1].split("/#key=")
def ask(path, body=None, **more):
    request = u.Request(page + path, body, {"Origin": page, **more})
    return json.load(u.build_opener(u.ProxyHandler({})).open(request))
token = ask("/session", json.dumps({"key": key}).encode())["token"]
print(json.dumps(ask("/api/nodes", **{"X-Shoal-Token": token})))
"""


@pytest.fixture(scope="module")
def laptop(cluster: Cluster) -> Laptop:
    cluster.prepare(4)
    made = Laptop(cluster)
    cluster.each(lambda machine: rent(machine, made))
    for name in ("m1", "m3"):
        put_behind_nat(cluster, cluster.machine(name))
    small_package(made.home / "shoal.deb")
    return made


@contextlib.contextmanager
def dropping(cluster: Cluster, rule: str) -> Iterator[None]:
    """Let the provider drop packets between m2 and m4."""
    chain = f"chain c {{ type filter hook forward priority 0; {rule} drop; }}"
    cluster.switch.run(["nft", f"table bridge provider {{ {chain}; }}"])
    try:
        yield
    finally:
        cluster.switch.run(["nft", "delete table bridge provider"])


def changed(cluster: Cluster) -> list[str]:
    return [one.name for one in cluster.machines if (one.directory / "apt.log").exists()]


def roles(cluster: Cluster) -> dict[str, str]:
    nodes = cluster.nodes(cluster.machines[0])
    return {node["Description"]["Hostname"]: node["Spec"]["Role"] for node in nodes}


def interrupt(process: subprocess.Popen[str]) -> str:
    os.killpg(process.pid, signal.SIGINT)
    assert process.stdout is not None
    with process:
        return process.stdout.read()


@pytest.mark.release_check
def test_a_private_network_is_taken_if_the_machines_meet_there(
    cluster: Cluster, laptop: Laptop
) -> None:
    places = {cluster.machine("m2"): 2, cluster.machine("m4"): 4}

    def public(action: str) -> None:
        cluster.switch.run(["ip", "address", action, "203.0.113.254/24", "dev", "lab"])
        for machine, number in places.items():
            machine.exec("ip", "address", action, f"203.0.113.{number}/24", "dev", "eth0")

    public("add")
    words = *NEW, "--dry-run", "root@203.0.113.2", "root@203.0.113.4"
    with limited_ssh(*places), dropping(cluster, "tcp dport 2377"):
        by_ssh = [laptop.shoal(*words) for _ in range(4)]
    with dropping(cluster, "tcp dport 22"):
        by_cluster_port = laptop.shoal(*words)
    with dropping(cluster, "tcp dport { 22, 2377 }"):
        unknown = laptop.shoal(*words, code=1)
    chosen = laptop.shoal(*words, *unknown.partition("by default: ")[2].split()[:4])
    public("del")
    for said in (*by_ssh, by_cluster_port):
        assert f"a manager at {M2} (private)" in said
        assert f"a worker at {M4} (private)" in said
    assert f"root@203.0.113.4 gets no answer from root@203.0.113.2 at {M2}" in unknown
    assert f"--advertise-addr {M2} --advertise-addr {M4}" in unknown
    assert "a worker at 203.0.113.4 (public)" in chosen
    assert all("drop connection" not in (m.directory / "sshd.log").read_text() for m in places)
    assert changed(cluster) == []


def test_an_image_that_forbids_root_names_its_user(cluster: Cluster, laptop: Laptop) -> None:
    with without_root(cluster.machine("m2")):
        said = laptop.shoal(*NEW, f"root@{M2}", code=1)
    assert 'Please login as the user "free"' in said
    assert f"Write free@{M2}" in said


def test_one_unfit_machine_keeps_all_from_being_changed(cluster: Cluster, laptop: Laptop) -> None:
    other = cluster.machine("m4")
    other.exec("ln", "-s", "installed", f"{other.directory}/bin/shoal")
    other.start_daemon()
    cluster.init(other)
    said = laptop.shoal(*NEW, f"root@{M1}", f"root@{M4}", f"free@{M1}", code=1)
    assert f"root@{M4}: it is a node of another cluster" in said
    assert f"free@{M1}: this is the same machine as root@{M1}" in said
    assert "Nothing was changed" in said
    assert "Connection refused" in laptop.shoal(*NEW, f"root@{M1}", f"root@{M2}:23", code=1)
    assert "for sudo is needed" in laptop.shoal(*NEW, *THREE, code=1)
    assert changed(cluster) == []
    assert len(cluster.nodes(other)) == 1
    other.api.post("/swarm/leave", force=True)


def test_after_ctrl_c_at_each_step_the_next_run_goes_on(cluster: Cluster, laptop: Laptop) -> None:
    def start() -> subprocess.Popen[str]:
        process = laptop.start(*NEW, *THREE)
        assert process.stdin is not None
        process.stdin.write(TYPED)
        process.stdin.close()
        return process

    first = cluster.machines[0]
    (first.directory / "hold").touch()
    process, log = start(), first.directory / "apt.log"
    wait_until(lambda: log.exists() and "install" in log.read_text(), "apt installs", 120)
    assert "Run this command again" in interrupt(process)
    (first.directory / "hold").unlink()
    wait_until(lambda: first.api.get("/_ping"), "the installation ends without its client", 120)
    for step in ("creating the cluster", "joining", "sending full-size", "is the manager"):
        process, said = start(), ""
        assert process.stdout is not None
        while step not in said and (line := process.stdout.readline()):
            said += line
        said += interrupt(process)
        assert step in said or "To use the cluster" in said, said
        assert "Error" not in said, said
    said = laptop.shoal(*NEW, *THREE, typed=TYPED)
    assert f"free@{M3}: is the manager m3; reaches 2 other nodes" in said
    assert f"at {M3} (behind NAT)" in said
    assert f"export SHOAL_HOST=ssh://root@{M1}" in said
    assert roles(cluster) == {"m1": "manager", "m2": "manager", "m3": "manager"}
    assert (first.directory / "shoal.deb").read_bytes() == (laptop.home / "shoal.deb").read_bytes()
    assert not re.search(f"SWMTKN|{PASSWORD}", (laptop.home / "ssh.log").read_text())
    assert os.listdir(laptop.home / "tmp") == [".keep"]
    assert "shoal" in cluster.machine("m3").exec("id", "-Gn", "free").split()
    assert "shoal" not in cluster.machine("m2").exec("id", "-Gn", "careful").split()


def test_one_login_is_enough_with_max_sessions_1(cluster: Cluster, laptop: Laptop) -> None:
    """For a refused session, ssh logs in again, which fails if it has to ask for a password."""
    log = cluster.machine("m2").directory / "sshd.log"
    before = log.read_text()
    laptop.shoal(*NEW, *THREE, typed=TYPED)
    added = log.read_text().removeprefix(before)
    assert added.count("Accepted publickey") == 1, added


def test_a_stack_is_deployed_by_ssh_and_works_through_nat(cluster: Cluster, laptop: Laptop) -> None:
    first, second, third, _ = cluster.machines
    cluster.load(images.busybox(laptop.home / "busybox.tar"))
    (laptop.home / "compose.yaml").write_text(COMPOSE)
    laptop.shoal(*REMOTE, "stack", "deploy", "--resolve-image", "never", "shop")
    third.stop_daemon()  # it must remember that its address is a router's
    third.start_daemon()
    [client] = first.api.get("/containers/json")
    count = "timeout 5 wget -Y off -qO- http://{}/big | wc -c"
    inside = [
        sys.executable,
        "-m",
        "cli.main",
        "exec",
        client["Id"],
        "sh",
        "-c",
        count.format("web"),
    ]

    def arrives() -> bool:
        overlay = subprocess.run(inside, env=first.shell_environment(), capture_output=True).stdout
        mesh = cluster.switch.run(["busybox", "sh", "-c", count.format(f"{second.ip}:8080")]).stdout
        return int(overlay or 0) == int(mesh) == BIG

    wait_until(arrives, "a large file arrives over an overlay and a published port", 120)
    assert " mtu 1450 " in third.exec("ip", "link", "show", "type", "vxlan")
    assert not any(
        "waits for its address" in line for line in third.api.get("/info")["Warnings"] or ()
    )


def test_the_console_works_by_ssh(cluster: Cluster, laptop: Laptop) -> None:
    # The page itself is not needed, and npm may not have built it.
    (laptop.home / "index.html").touch()
    page = f"import cli.commands.console as c, pathlib; c.PAGE = pathlib.Path('{laptop.home}')"
    console = laptop.start(*REMOTE, "console", "--no-open", change=page)
    assert console.stdout is not None
    try:
        link = [console.stdout.readline() for _ in range(2)][1].strip()
        nodes = json.loads(cluster.switch.run([sys.executable, "-c", BROWSER, link]).stdout)
    finally:
        said = interrupt(console)
    assert sorted(node["Description"]["Hostname"] for node in nodes) == ["m1", "m2", "m3"]
    assert "Traceback" not in said


def test_the_next_manager_of_a_list_is_used(laptop: Laptop) -> None:
    hosts = "-H", f"ssh://root@{M1}:23,ssh://root@{M1}"
    assert f"Warning: using ssh://root@{M1}," in laptop.shoal(*hosts, "node", "ls")


def test_a_firewall_is_opened_only_after_a_yes(cluster: Cluster, laptop: Laptop) -> None:
    machine = cluster.machine("m4")
    machine.exec("sh", "-c", "echo ENABLED=yes >/etc/ufw/ufw.conf; echo '#' >/etc/ufw/user.rules")
    said = laptop.shoal(*REMOTE, *ADD, f"root@{M4}", code=1)
    assert f"# ufw allow from {M3} to any port 4789 proto udp" in said
    assert machine.exec("cat", "/etc/ufw/user.rules") == "#\n"
    joined = cluster.machine("m1")
    joined.exec("sh", "-c", "echo ENABLED=yes >/etc/ufw/ufw.conf")
    said = laptop.shoal(*REMOTE, *ADD, f"root@{M1}", f"root@{M4}", typed="y\ny\n")
    assert f"allow tcp 2377 0.0.0.0/0 any {M4} in" in joined.exec("cat", "/etc/ufw/user.rules")
    assert "is the worker m4; reaches 3 other nodes" in said
    opened = re.findall(
        r"allow \w+ (\d+) \S+ any (\S+)", machine.exec("cat", "/etc/ufw/user.rules")
    )
    assert set(opened) == {(port, ip) for port in ("2377", "4789", "4790") for ip in (M1, M2, M3)}


@pytest.mark.release_check
def test_a_machine_that_comes_back_is_told_of_its_old_node(
    cluster: Cluster, laptop: Laptop
) -> None:
    machine = cluster.machine("m4")
    old = machine.api.get("/info")["Swarm"]["NodeID"]
    machine.api.post("/swarm/leave")
    said = laptop.shoal(*REMOTE, *ADD, f"root@{M4}")
    assert f"called m4, too; if its machine is gone, remove it: shoal node rm {old}" in said
    laptop.shoal(*REMOTE, "node", "rm", "--force", old)


@pytest.mark.release_check
def test_a_closed_port_is_named_with_its_direction(cluster: Cluster, laptop: Laptop) -> None:
    def names_direction() -> bool:  # for some seconds, m4 remembers that it has heard m2
        found = cluster.machines[0].api.post("/shoal/network/probe", {"Nodes": ["m4"]})
        return f"no packet passes from m2 ({M2}) to m4 ({M4})" in str(found["Problems"])

    with dropping(cluster, f"ip saddr {M2} ip daddr {M4} udp dport 4789"):
        said = laptop.shoal(*REMOTE, *ADD, "--manager", f"root@{M4}", code=1, change=IMPATIENT)
        wait_until(names_direction, "the direction is named", 120)
    assert "4789/udp is blocked" in said
    assert re.search(rf"no packet passes \w+ m2 \({M2}\) \w+ m4 \({M4}\)", said)
    assert roles(cluster)["m4"] == "worker"


@pytest.mark.release_check
def test_small_packets_are_not_enough(cluster: Cluster, laptop: Laptop) -> None:
    cluster.switch.run(["ip", "link", "set", "m4", "mtu", "1420"])
    said = laptop.shoal(*REMOTE, *ADD, f"root@{M4}", code=1, change=IMPATIENT)
    assert re.search(rf"1420 bytes pass between m\d \S+ and m4 \({M4}\)", said)
    assert "add mtu = 1420" in said
