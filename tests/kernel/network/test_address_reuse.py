"""A container ends with a connection that it cannot close. Then another one gets its address."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import IngressBackend, PublishedPort
from tests.kernel.network.conftest import MakeLab
from tests.kernel.network.rig import NETWORK, Service, ask, sh, spec
from worker.network.model import Attachment, Sandbox, SandboxSpec
from worker.network.netns_syscalls import setns_net

pytestmark = pytest.mark.root


def tcp_socket(netns: str, family: int = socket.AF_INET) -> socket.socket:
    with open("/proc/thread-self/ns/net") as home, open(netns) as there:
        setns_net(there.fileno())
        try:
            return socket.socket(family)
        finally:
            setns_net(home.fileno())


@contextmanager
def orphan(box: Sandbox, peer: Sandbox, family: int = socket.AF_INET) -> Iterator[None]:
    """Leave a closed socket in `box`, with data that `peer` does not read."""
    address = peer.interfaces[0].address.partition("/")[0]
    with tcp_socket(peer.netns) as server:
        server.bind((address, 9))
        server.listen()
        with tcp_socket(box.netns, family) as client, suppress(BlockingIOError):
            client.connect((address if family == socket.AF_INET else f"::ffff:{address}", 9))
            while True:
                client.send(bytes(65536), socket.MSG_DONTWAIT)
        yield


@pytest.mark.parametrize("family", [socket.AF_INET, socket.AF_INET6])
async def test_a_restarted_task_answers_at_its_addresses(make_lab: MakeLab, family: int) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    await lab.join()
    service = Service(lab, "web", "", [PublishedPort(protocol="tcp", published=8080, target=80)])
    await lab.put(NETWORK, service.entry)
    peer = await node.networks.open_sandbox(spec("peer", "10.0.1.4"))
    task = SandboxSpec(id="web", name="web.1.task", attachments=spec("", "10.0.1.5").attachments)
    old = await node.networks.open_sandbox(task)
    await lab.put(
        IngressBackend(
            task_id="task",
            service_id=service.entry.service_id,
            node_id="n1",
            address=old.node_address,
            active=True,
        )
    )
    with orphan(old, peer, family):
        await node.networks.close_sandbox(task.id)
        await lab.serve(await node.networks.open_sandbox(task), "new")
        assert await ask(peer.netns, "10.0.1.5", 80) == {"new": 1}
        assert await ask(f"{lab.prefix}-client", node.address, 8080) == {"new": 1}


async def test_a_restarted_daemon_can_assign_the_address_again(make_lab: MakeLab) -> None:
    lab = await make_lab(1)
    (node,) = lab.nodes
    peer, old = [await node.networks.open_sandbox(SandboxSpec(id=id)) for id in ("peer", "old")]
    with orphan(old, peer):
        await node.networks.close_sandbox(old.id)
        await lab.restart(node)
        await lab.serve(await node.networks.open_sandbox(SandboxSpec(id="new")), "new")
        assert await ask(node.netns, old.node_address, 80) == {"new": 1}


async def test_no_port_of_a_removed_sandbox_stays_on_a_bridge(make_lab: MakeLab) -> None:
    """Each retransmission would teach the bridge that the MAC address is at that port."""
    lab = await make_lab(1)
    (node,) = lab.nodes
    ipam = IPAM(config=(IPAMConfig(subnet="172.20.0.0/29"),))
    await node.networks.create(NetworkSpec(name="small", ipam=ipam), "0" * 64)
    small = (Attachment(network_id="0" * 64, network_name="small"),)
    list_ports = "ip", "-n", node.netns, "-br", "link", "show", "type", "veth"
    peer = await node.networks.open_sandbox(SandboxSpec(id="peer", attachments=small))
    before = len(sh(*list_ports).splitlines())
    old = await node.networks.open_sandbox(SandboxSpec(id="old", attachments=small))
    with orphan(old, peer):
        await node.networks.close_sandbox(old.id)
        assert len(sh(*list_ports).splitlines()) == before


async def test_an_idle_sandbox_leaves_the_slow_removal_of_links_to_the_kernel(
    make_lab: MakeLab,
) -> None:
    (node,) = (await make_lab(1)).nodes
    box = await node.networks.open_sandbox(SandboxSpec(id="idle"))
    with tcp_socket(box.netns) as unconnected:
        await node.networks.close_sandbox(box.id)
        unconnected.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")  # or ENODEV
