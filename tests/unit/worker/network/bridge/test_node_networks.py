"""Tests the bridges of networks, also of those that each node creates itself (`--scope swarm`)."""

import errno
from pathlib import Path
from typing import cast

import pytest

from common.errors import Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import NetworkChange, NodeLocalNetwork, entry_key
from tests.support.fakes.fake_kernel import FakeKernel
from tests.unit.worker.network.refusing_kernel import bridges, running_node
from worker.network import netns
from worker.network.bridge.user_bridges import UserBridges
from worker.network.model import AssignedAddresses, Attachment, SandboxSpec
from worker.network.netlink.connection import NetlinkError

OWN = NodeLocalNetwork(id="own", spec=NetworkSpec(name="lan", driver="bridge", scope="swarm"))
ON_OWN = Attachment(
    network_id=OWN.id,
    network_name="lan",
    shared=True,
    place=AssignedAddresses(id="place", network_id=OWN.id),
)


async def test_connecting_a_first_container_creates_a_swarm_scoped_network(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        await networks.apply(NetworkChange(puts=(OWN,)))
        await networks.open_sandbox(SandboxSpec(id="box"))
        made = await networks.set_attachments("box", (ON_OWN,))
        assert [each.network_name for each in made.interfaces] == ["lan"]
        assert bridges(kernel, networks) == ["br-own"]
        await networks.apply(NetworkChange(removes=(entry_key(OWN),)))
        await networks.set_attachments("box", ())
        assert bridges(kernel, networks) == []
        await networks.close_sandbox("box")


async def test_a_restored_bridge_has_the_mac_address_that_its_containers_know(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        home = kernel.namespace(cast(int, networks._namespace))
        await networks.create(NetworkSpec(name="lan"), "a" * 64)
        before = home.named("br-aaaaaaaaaaaa")
        home.remove(before)
        await networks.repair_drift()
        after = home.named("br-aaaaaaaaaaaa")
        assert (after is before, after.mac) == (False, before.mac)


async def test_sysctls_are_checked_only_for_bridges_that_exist(
    tmp_path: Path, kernel: FakeKernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        monkeypatch.setattr(netns, "read_sysctl", lambda name: "1")
        settings = networks._machine._settings
        await networks.create(NetworkSpec(name="one"), "a" * 64)
        before = settings.desired_state()
        assert ("sysctl", "net/ipv4/conf/br-aaaaaaaaaaaa/route_localnet", "1") in before
        on_it = NetworkSpec(name="two", driver="macvlan", options={"parent": "br-aaaaaaaaaaaa"})
        await networks.create(on_it, "b" * 64)
        await networks.remove("two")
        with monkeypatch.context() as patch:
            patch.setattr(UserBridges, "_load", refuse)
            with pytest.raises(Unavailable, match="no room"):
                await networks.create(NetworkSpec(name="three"), "c" * 64)
        assert settings.desired_state() == before


def refuse(_: UserBridges) -> None:
    raise NetlinkError(errno.ENOBUFS, "no room")


async def test_leaving_the_cluster_removes_its_networks_from_the_node(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        await networks.apply(NetworkChange(puts=(OWN,)))
        await networks.open_sandbox(SandboxSpec(id="box", attachments=(ON_OWN,)))
        await networks.close_sandbox("box")
        assert bridges(kernel, networks) == ["br-own"]
        await networks.leave()
        assert (networks.local.all(), bridges(kernel, networks)) == ([], [])


async def test_a_chosen_subnet_does_not_cover_a_dns_server(
    tmp_path: Path, kernel: FakeKernel
) -> None:
    async with running_node(kernel, tmp_path) as networks:
        path = networks._settings._path = tmp_path / "resolv.conf"
        path.write_text("nameserver fe80::1%eth0\nnameserver 172.17.0.53\n")
        await networks.create(NetworkSpec(name="lan"), "a" * 64)
        assert networks.local.get("a" * 64).subnets[0].subnet == "172.18.0.0/16"
