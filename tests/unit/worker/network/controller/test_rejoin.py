"""Tests machines that join their cluster again without leaving it, or cannot leave it at first."""

import errno
from pathlib import Path
from typing import cast

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.protocol.endpoint_table import (
    NetworkChange,
    OverlayEndpoint,
    Peer,
)
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import ADDRESS, OTHER, POOL, is_refused, running_node
from tests.unit.worker.network.sample_networks import NETWORKS, networks
from worker.network import netns
from worker.network.controller.controller import NetworkController
from worker.network.model import Attachment, HostPort, SandboxSpec
from worker.network.netlink.connection import NetlinkError
from worker.network.overlay.encryption import WireGuardDevice, tunnel_peers

PORT = HostPort(protocol="tcp", published=8080, target=80)
PEER = replace(OTHER, tunnel_key="A" * 43 + "=")
HERE = Peer(node_id="node", index=1, address=ADDRESS)


def endpoints(node_id: str, last: int) -> list[OverlayEndpoint]:
    """Return one endpoint on each network."""
    return [
        OverlayEndpoint(
            network_id=network.id,
            task_id=f"{last}-{network.id}",
            node_id=node_id,
            address=f"10.0.{number}.{last}",
            mac=f"02:42:0a:00:0{number}:0{last}",
        )
        for number, network in enumerate(NETWORKS)
    ]


async def run_container(node: NetworkController) -> None:
    """Run a container on all networks."""
    items = (HERE, PEER, *NETWORKS, *endpoints("node", 5), *endpoints("other", 9))
    await node.apply(NetworkChange(puts=items))
    attachments = tuple(
        Attachment(
            network_id=network.id,
            network_name=network.id,
            address=f"10.0.{number}.5/24",
            mac=f"02:42:0a:00:0{number}:05",
        )
        for number, network in enumerate(NETWORKS)
    )
    await node.open_sandbox(SandboxSpec(id="c", attachments=attachments))


async def test_overlays_in_use_get_the_nodes_new_number_and_address(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as node:
        await run_container(node)

        await node.join("again", 2, POOL, ADDRESS, 4799)

        overlays = node._machine._networks.overlays
        places = {name: (one.record.local, one.record.port) for name, one in overlays.items()}
        assert places == {"open": (ADDRESS, 4799), "secret": ("100.64.0.2", 4799)}
        tunnel = kernel.kept(tmp_path / "run/netns/tunnel")
        assert {address for _, address in tunnel.addresses} == {"100.64.0.2/10"}
        # The managers do not know yet that the container is on the node with the new id.
        assert await node.repair_drift() == []
        await node.close_sandbox("c")


async def test_a_node_with_encrypted_networks_joins_again_although_the_tunnels_port_is_in_use(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: object) -> None:
        raise NetlinkError(errno.EADDRINUSE)

    async with running_node(kernel, tmp_path) as node:
        await run_container(node)
        monkeypatch.setattr(WireGuardDevice, "configure", refuse)
        await node.join("again", 2, POOL, ADDRESS, 4799)
        assert node._machine._networks.overlays["open"].record.port == 4799
        assert await node.repair_drift() == []
        await node.close_sandbox("c")


def test_a_machine_with_two_node_ids_is_one_peer_in_the_tunnel() -> None:
    """Its newer index counts, because WireGuard allows one address for each key."""
    newer = replace(PEER, node_id="again", index=PEER.index + 1)
    for peers in ((PEER, newer), (newer, PEER)):
        assert list(tunnel_peers(peers, {peer.index: peer.address for peer in peers})) == [
            newer.index
        ]


async def test_a_node_can_leave_after_the_removal_of_its_tunnel_was_interrupted(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(path: Path) -> None:
        raise OSError(errno.EBUSY, "Device or resource busy")

    async with running_node(kernel, tmp_path) as node:
        with monkeypatch.context() as patch:
            patch.setattr(netns, "unmount", refuse)
            with pytest.raises(Unavailable, match="busy"):
                await node.leave()
        await node.leave()
        assert not node.tunnel_key


async def test_a_restarted_daemon_removes_all_rules_after_leaving_was_interrupted(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    number, refused = 0, True
    while refused:
        number += 1
        directory = tmp_path / str(number)
        async with running_node(kernel, directory) as node:
            await node.open_sandbox(SandboxSpec(id="c", host_ports=(PORT,)))
            refused = await is_refused(kernel, node.leave(), number, later=True)
            machine = cast(int, node._namespace)
        later = networks(directory, machine)
        await later.open()
        await later.close_sandbox("c")
        await later.leave()
        await later.close()
        assert not kernel.namespace(machine).rules, f"request {number} was refused"
    assert number > 5


async def test_the_subnet_of_an_earlier_membership_goes_with_its_last_container(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as node:
        machine = kernel.namespace(cast(int, node._namespace))

        def gateways() -> set[str]:
            return {address for _, address in machine.addresses if address.endswith("/22")}

        for name in ("old", "last"):
            await node.open_sandbox(SandboxSpec(id=name))
        await node.leave()
        await node.join("again", 2, POOL, ADDRESS, 0)
        await node.open_sandbox(SandboxSpec(id="new", host_ports=(PORT,)))
        await node.close_sandbox("old")
        assert gateways() == {"10.192.4.1/22", "10.192.8.1/22"}
        await node.close_sandbox("last")
        assert gateways() == {"10.192.8.1/22"}
        assert await node.repair_drift() == []
        await node.close_sandbox("new")
