"""Tests the eBPF program that chooses a task for connections to virtual IPs.

nftables must handle the connections that the program cannot handle.
"""

import itertools
from pathlib import Path

import pytest

from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.flows import endpoint, flow_to, say
from tests.kernel.network.rig import OTHER, Lab, Service, ask, run, sh, spec
from tests.kernel.network.sandboxes import DUAL
from worker.network.loadbalancer import ebpf_balancer
from worker.network.netlink import conntrack

pytestmark = pytest.mark.root

VIP = "10.0.1.2"


async def two_backends(lab: Lab) -> Service:
    await lab.join()
    web = Service(lab, "web", VIP, ipv6=True)
    await lab.put(DUAL, web.entry)
    for number, node in enumerate((lab.nodes[0], lab.nodes[-1]), 10):
        await web.add(node, f"10.0.1.{number}")
    return web


def translated(netns: str) -> int:
    """Return how many TCP connections to the virtual IP nftables has redirected."""
    listed = sh("nsenter", f"--net={netns}", "conntrack", "-L", "-p", "tcp", "--orig-dst", VIP)
    return len(listed.splitlines())


async def test_the_ebpf_program_connects_clients_directly_to_a_task(make_lab: MakeLab) -> None:
    """All tasks get equal shares of the connections, even if the client is one of them.

    For the client, `getpeername` still returns the virtual IP.
    """
    lab = await make_lab(2)
    netns = (await two_backends(lab)).replicas[0].sandbox.netns
    assert lab.nodes[0].networks.uses_ebpf_balancer
    answers = await ask(netns, VIP, 80, 400)
    assert answers.keys() == {"web.10", "web.11"}
    # the limits are six standard deviations away from the mean
    assert all(140 <= count <= 260 for count in answers.values()), answers
    for address in (VIP, "::ffff:10.0.1.2", "fd00:1::2"):
        assert await run(netns, "peer", address, "80") == address
    assert translated(netns) == 0


async def test_a_virtual_ip_is_balanced_only_on_its_own_network(make_lab: MakeLab) -> None:
    """On another network, the same address can belong to another server."""
    lab = await make_lab(1)
    await two_backends(lab)
    await lab.put(OTHER, endpoint("x", "10.0.2.5", "n1", OTHER))
    stranger = await lab.nodes[0].networks.open_sandbox(spec("x", "10.0.2.5", OTHER))
    sh("nsenter", f"--net={stranger.netns}", "ip", "addr", "add", VIP, "dev", "lo")
    await lab.serve(stranger, "own")
    assert await ask(stranger.netns, VIP, 80, 5) == {"own": 5}


async def test_nftables_balances_connections_while_no_daemon_runs(make_lab: MakeLab) -> None:
    """Open connections continue.

    If a task's node is lost, connections to the task end at once with an error.
    """
    lab = await make_lab(2)
    web = await two_backends(lab)
    node, netns = lab.nodes[0], web.replicas[0].sandbox.netns
    flow = await flow_to(netns, VIP, "tcp", "web.11")
    await node.networks.close()
    assert await say(flow) == "web.11"
    assert (await ask(netns, VIP, 80, 40)).keys() == {"web.10", "web.11"}
    assert translated(netns) == 40
    node.networks = lab.make_networks(node)
    await node.networks.open()
    assert (await ask(netns, VIP, 80, 40)).keys() == {"web.10", "web.11"}
    assert translated(netns) == 40
    assert await say(flow) == "web.11"
    sh("ip", "-n", f"{lab.prefix}-sw", "link", "set", "pm2", "down")
    await lab.remove(web.replicas[1].endpoint)
    assert await say(flow) == "!ConnectionResetError"
    flow.kill()
    await flow.communicate()


async def test_a_connection_to_a_lost_task_ends_while_others_begin(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = await make_lab(2)
    web = await two_backends(lab)
    flow = await flow_to(web.replicas[0].sandbox.netns, VIP, "tcp", "web.11")
    tracked = itertools.count(10)
    monkeypatch.setattr(conntrack, "count_flows", lambda _: next(tracked))
    sh("ip", "-n", f"{lab.prefix}-sw", "link", "set", "pm2", "down")
    await lab.remove(web.replicas[1].endpoint)
    assert await say(flow) == "!ConnectionResetError"
    flow.kill()
    await flow.communicate()


async def test_without_cgroup_v2_nftables_balances_alone(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ebpf_balancer, "_MOUNTS", Path("/dev/null"))
    lab = await make_lab(1)
    web = await two_backends(lab)
    netns = web.replicas[0].sandbox.netns
    assert not lab.nodes[0].networks.uses_ebpf_balancer
    assert (await ask(netns, VIP, 80, 40)).keys() == {"web.10", "web.11"}
    assert translated(netns) == 40
    await web.activate(web.replicas[1], False)
    assert await ask(netns, VIP, 80, 20) == {"web.10": 20}


async def test_a_segment_outside_the_window_causes_no_reset(
    make_lab: MakeLab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Unless nftables translates it back, the client's kernel answers it with a reset."""
    monkeypatch.setattr(ebpf_balancer, "_MOUNTS", Path("/dev/null"))
    lab = await make_lab(1)
    client, task = (await two_backends(lab)).replicas
    netns = client.sandbox.netns
    flow = await flow_to(netns, VIP, "tcp", "web.11")
    before = resets_sent(netns)
    listed = sh("nsenter", f"--net={netns}", "ss", "-Htn", "state", "established", "dst", VIP)
    own_end = listed.split()[2]
    await run(task.sandbox.netns, "stray", task.endpoint.address, "80", *own_end.split(":"))
    assert await say(flow) == "web.11"
    assert resets_sent(netns) == before
    flow.kill()
    await flow.communicate()


def resets_sent(netns: str) -> int:
    lines = sh("nsenter", f"--net={netns}", "cat", "/proc/net/snmp").splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("OutRsts")])
