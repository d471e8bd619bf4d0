"""Machines change under a cluster: their addresses, clocks and names, and they are copied.

The tests share one manager and two workers, and each leaves the cluster whole.
"""

import shutil
from ipaddress import IPv4Interface
from pathlib import Path
from typing import Any

import pytest

from common.disk import atomic_files
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.integration.machine_network import change_address
from tests.support.ci_sample import first_in_ci

pytestmark = [pytest.mark.root, pytest.mark.timeout(300)]
SETTINGS = {"hostname": ""}
WAIT_S = 60


@pytest.fixture(scope="module", name="lab")
def _lab(cluster: Cluster) -> Cluster:
    """The worker listens at its interface. The third machine is for clones and new nodes."""
    cluster.boot(3, 1)
    manager, worker, _ = cluster.machines
    manager.api.post("/swarm/init", {"AdvertiseAddr": manager.ip, "ListenAddr": "0.0.0.0:2377"})
    token = manager.api.get("/swarm")["JoinTokens"]["Worker"]
    asked = {"RemoteAddrs": [manager.ip], "JoinToken": token, "ListenAddr": "eth0"}
    worker.api.post("/swarm/join", asked)
    return cluster


def info(machine: Machine) -> dict[str, Any]:
    return dict(machine.api.get("/info")["Swarm"])


def node(lab: Cluster, machine: Machine) -> dict[str, Any]:
    return dict(lab.machines[0].api.get(f"/nodes/{info(machine)['NodeID']}"))


def wait_ready(lab: Cluster, machine: Machine, address: str = "") -> None:
    def ready() -> bool:
        status = info(machine)["LocalNodeState"] == "active" and node(lab, machine)["Status"]
        return status == {"State": "ready", "Addr": address or machine.ip}

    wait_until(ready, f"{machine.name} is ready", WAIT_S)


def why(lab: Cluster) -> str:
    return str(lab.machines[0].api.get("/shoal/problems"))


def listeners(machine: Machine) -> list[str]:
    lines = machine.exec("ss", "-Hltn", "sport", "2377").splitlines()
    return [line.split()[3] for line in lines]


def clone(original: Machine, copy: Machine) -> None:
    copy.stop_daemon()
    shutil.copytree(original.state_dir / "swarm", copy.state_dir / "swarm")
    copy.start_daemon()


def test_the_only_manager_gets_another_address_while_it_runs(lab: Cluster) -> None:
    manager, worker, _ = lab.machines
    change_address(manager, 10)
    there = [f"{manager.ip}:2377"]
    wait_until(lambda: [m["Addr"] for m in info(worker)["RemoteManagers"]] == there, "told", WAIT_S)
    wait_ready(lab, manager)
    assert node(lab, manager)["ManagerStatus"]["Addr"] in there


def test_a_worker_gets_another_address_and_name_while_it_runs(lab: Cluster) -> None:
    worker = lab.machines[1]
    worker.exec("hostname", "renamed")
    change_address(worker, 20)
    wait_ready(lab, worker)
    assert node(lab, worker)["Description"]["Hostname"] == "renamed"
    assert worker.api.get("/info")["Name"] == "renamed"
    wait_until(lambda: listeners(worker) == [f"{worker.ip}:2377"], "its listener moves", WAIT_S)


@pytest.mark.parametrize("number", first_in_ci(0, 1), ids=["manager", "worker"])
def test_a_clone_stays_out_and_both_machines_say_so(lab: Cluster, number: int) -> None:
    original, copy = lab.machines[number], lab.machines[2]
    clone(original, copy)
    wait_until(lambda: "two machines have one identity" in info(copy)["Error"], "copy", WAIT_S)
    assert original.ip in info(copy)["Error"]
    assert listeners(copy) == []
    remedy = f"run on the copy, not on {original.ip}: shoal swarm leave --force"
    wait_until(lambda: remedy in why(lab), "why says so", WAIT_S)
    assert f"the machine at {copy.ip} is a copy" in why(lab)
    assert copy.ip in str(original.api.get("/info")["Warnings"])
    copy.api.post("/swarm/leave", force="true")
    assert node(lab, original)["Status"]["State"] == "ready"
    assert node(lab, original)["Status"]["Addr"] == original.ip
    assert copy.ip not in str(original.api.get("/info")["Warnings"])


def test_a_node_that_boots_with_an_old_clock_comes_back(
    lab: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, offset = lab.machines[1], tmp_path / "offset"
    offset.write_text("-400d")
    with_clock(worker, offset, monkeypatch)
    assert "not valid yet" in info(worker)["Error"]
    worker.exec("hostname", "on-time")
    atomic_files.replace(offset, b"+0d")
    wait_until(lambda: node(lab, worker)["Description"]["Hostname"] == "on-time", "known", WAIT_S)


@pytest.mark.release_check
def test_a_manager_that_boots_with_a_clock_far_ahead_comes_back(
    lab: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It takes its certificate for expired, and signs one that is useless at the right time."""
    (manager, worker, _), offset = lab.machines, tmp_path / "offset"
    offset.write_text("+400d")
    with_clock(manager, offset, monkeypatch)
    wait_until(lambda: info(manager)["ControlAvailable"], "it runs", WAIT_S)
    worker.exec("hostname", "back")
    atomic_files.replace(offset, b"+0d")
    wait_until(lambda: node(lab, worker)["Description"]["Hostname"] == "back", "known", WAIT_S)


def with_clock(machine: Machine, offset: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Restart the daemon with a time of day that is off by what the file `offset` says."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
    faked = [f"LD_PRELOAD={library}", f"FAKETIME_TIMESTAMP_FILE={offset}"]
    faked += ["FAKETIME_CACHE_DURATION=1", "DONT_FAKE_MONOTONIC=1", "NO_FAKE_STAT=1"]
    # The library makes `time.sleep` fail with EINVAL, and `subprocess.run` sleeps now and then.
    sleep = "import select, time\ntime.sleep = lambda seconds: select.select([], [], [], seconds)\n"
    (offset.parent / "sitecustomize.py").write_text(sleep)
    faked.append(f"PYTHONPATH={offset.parent}")
    command = machine.daemon_command()
    monkeypatch.setattr(machine, "daemon_command", lambda: ["env", *faked, *command])
    machine.stop_daemon()
    # The library names files there by process ids, which are the same on all lab machines.
    machine.exec("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    machine.start_daemon()


def test_a_manager_that_boots_before_its_vpn_waits_for_it(lab: Cluster) -> None:
    """Its address for overlay traffic comes even later."""
    machine = lab.machines[2]
    vpn, data = IPv4Interface("100.64.0.1/24"), IPv4Interface("100.65.0.1/24")

    def set_addresses(verb: str, *addresses: IPv4Interface) -> None:
        for address in addresses:
            machine.exec("ip", "address", verb, str(address), "dev", "eth0")

    def warnings() -> str:
        return str(machine.api.get("/info")["Warnings"])

    set_addresses("add", vpn, data)
    asked = {"AdvertiseAddr": vpn.ip, "ListenAddr": vpn.ip, "DataPathAddr": data.ip}
    machine.api.post("/swarm/init", {key: str(value) for key, value in asked.items()})
    machine.kill()
    machine.settings = {**machine.settings, "metrics_addr": f"{vpn.ip}:9323"}
    machine.start_daemon()
    wait_until(lambda: f"waits for its address {vpn.ip}" in info(machine)["Error"], "says", WAIT_S)
    assert listeners(machine) == []
    assert info(machine)["NodeAddr"] == str(vpn.ip)
    set_addresses("add", vpn)
    wait_until(lambda: listeners(machine) == [f"{vpn.ip}:2377"], "it listens", WAIT_S)
    assert "shoal_" in machine.exec("busybox", "wget", "-qO-", f"{vpn.ip}:9323/metrics")
    wait_until(lambda: str(data.ip) in str(machine.api.get("/shoal/problems")), "why", WAIT_S)
    set_addresses("add", data)
    wait_until(lambda: "waits" not in warnings(), "it has all addresses", WAIT_S)
    wait_until(lambda: machine.api.get("/nodes")[0]["Status"]["State"] == "ready", "ready", WAIT_S)
    assert machine.api.get("/nodes")[0]["Status"]["Addr"] == str(data.ip)
