"""Tests which part of the cluster's node pool other networks of a node can use."""

import random
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from common.errors import Forbidden
from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import NetworkChange, Peer
from tests.support.fakes.fake_kernel import FakeKernel
from worker.network.controller.controller import NetworkController
from worker.network.node_address_pool import NodeAddressPool

POOL, ADDRESS = "10.192.0.0/10", "192.0.2.1"


def network_spec(name: str, subnet: str) -> NetworkSpec:
    return NetworkSpec(name=name, ipam=IPAM(config=(IPAMConfig(subnet=subnet),)))


async def test_outside_a_cluster_only_the_nodes_own_subnet_is_reserved(
    kernel: FakeKernel, tmp_path: Path
) -> None:
    """The whole pool is a quarter of 10.0.0.0/8, which many people use."""
    node = NetworkController(
        DaemonConfig(state_dir=tmp_path / "state", run_dir=tmp_path / "run"),
        SystemClock(),
        random.Random(0),
        resolv_conf=Path("/dev/null"),
        machine=kernel.machine(ADDRESS),
    )
    await node.open()
    await node.create(network_spec("lan", "10.200.0.0/24"), "a" * 64)
    with pytest.raises(Forbidden, match="Pool overlaps"):
        await node.create(network_spec("own", "10.255.252.0/22"), "b" * 64)
    assert node.warnings == ()
    await node.close()


async def test_in_a_cluster_only_the_subnets_of_nodes_are_reserved(
    kernel: FakeKernel, tmp_path: Path
) -> None:
    node = NetworkController(
        DaemonConfig(state_dir=tmp_path / "state", run_dir=tmp_path / "run"),
        SystemClock(),
        random.Random(0),
        resolv_conf=Path("/dev/null"),
        machine=kernel.machine(ADDRESS),
    )
    await node.open()
    await node.create(network_spec("early", "10.192.8.0/24"), "a" * 64)
    await node.join("node", 1, POOL, ADDRESS, 0)
    await node.create(network_spec("lan", "10.200.0.0/24"), "b" * 64)
    assert node.warnings == ()
    other = Peer(node_id="other", index=2, address="192.0.2.2")
    await node.apply(NetworkChange(puts=(other,)))
    (warning,) = node.warnings
    assert "network early of this node overlaps with 10.192.8.0/22 of the containers" in warning
    for subnet, whose in {
        "10.192.1.0/24": "10.192.0.0/22 of the cluster's published ports",
        "10.192.4.0/24": "10.192.4.0/22 of this node's containers",
        "10.192.9.0/24": "10.192.8.0/22 of the containers on the node 192.0.2.2",
        # the node uses this subnet after it has left the cluster
        "10.255.252.0/24": "10.255.252.0/22 of this node's containers",
    }.items():
        with pytest.raises(Forbidden, match=f"with {whose}; choose another --subnet"):
            await node.create(network_spec("more", subnet), "c" * 64)
    await node.close()


def test_a_warning_names_networks_that_overlap_with_node_subnets() -> None:
    own = IPv4Network("10.192.4.0/22")
    nodes = NodeAddressPool((own,), POOL, {2: "192.0.2.2"})
    assert list(nodes.overlap_warnings([], ["10.201.0.0/16", "192.0.2.0/24"])) == []
    (warning,) = nodes.overlap_warnings([], ["10.0.0.0/8"])
    assert warning.startswith("10.0.0.0/8, a network of this machine, overlaps with 10.192.4.0/22")
    (warning,) = nodes.overlap_warnings([(IPv4Network("10.192.8.0/24"), "lan")], ["10.192.8.0/24"])
    assert warning.startswith("network lan of this node overlaps with 10.192.8.0/22")
