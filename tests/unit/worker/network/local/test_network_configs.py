"""Tests configuration networks (`--config-only`), and networks that use them."""

import datetime as dt
from ipaddress import IPv4Network
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Forbidden, Invalid, NotFound, ShoalError
from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import NetworkChange, NodeLocalNetwork, Peer
from worker.network.endpoint_table import EndpointTable
from worker.network.host_subnets import HostSubnets
from worker.network.local.config_only import ConfigOnlyNetworks
from worker.network.local.network_planner import LocalNetworkPlanner
from worker.network.local.network_store import LocalNetworkStore
from worker.network.node_address_pool import NodeAddressPool
from worker.network.state_files import JsonFileStore

RANGE = IPv4Network("10.192.4.0/22")
NODES = NodeAddressPool((RANGE,), "10.192.0.0/16")
NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
RANGES = NetworkSpec(
    name="ranges",
    config_only=True,
    ipam=IPAM(config=(IPAMConfig(subnet="172.30.1.0/24"),)),
    options={"parent": "eth0"},
    labels={"rack": "7"},
)
WANTED = NetworkSpec(name="lan", driver="macvlan", config_from={"Network": "ranges"})


class Node:
    def __init__(self, directory: Path) -> None:
        journal = JsonFileStore(directory)
        self.here, self.configs, self.table = (
            LocalNetworkStore(journal),
            ConfigOnlyNetworks(journal),
            EndpointTable(),
        )
        self.here.load(())
        self.configs.load()
        self.rules = LocalNetworkPlanner(
            owner="me",
            created=NOW,
            here=self.here,
            configs=self.configs,
            table=self.table,
            tell=lambda *_: None,
        )

    def configure(self, spec: NetworkSpec = RANGES, id: str = "c1") -> None:
        self.configs.add(self.rules.plan_config_network(spec, id, NOW))

    def make(self, spec: NetworkSpec, id: str = "n1") -> None:
        self.here.add(self.rules.plan_network(spec, id, NOW, NODES, HostSubnets()))

    def row(self, name: str) -> dict[str, Any]:
        return next(row for row in self.rules.list_json("shoal0", RANGE) if row["Name"] == name)


def test_a_network_gets_the_subnet_options_and_labels_of_its_config(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.configure()
    node.make(replace(WANTED, labels={"own": "1"}))
    node = Node(tmp_path)
    made = node.here.get("n1")
    assert (made.subnet.subnet, made.link, made.labels) == (
        "172.30.1.0/24", "eth0", {"rack": "7", "own": "1"},
    )  # fmt: skip
    assert node.row("lan")["ConfigFrom"] == {"Network": "ranges"}
    assert (node.row("ranges")["ConfigOnly"], node.row("ranges")["Driver"]) == (True, "null")
    with pytest.raises(Forbidden, match="ranges is in use by network lan"):
        node.rules.check_removable(node.row("ranges"), ())


@pytest.mark.parametrize(
    ("spec", "error", "words"),
    [
        (replace(WANTED, config_from={"Network": "other"}), NotFound, "other not found on this"),
        (replace(WANTED, options={"parent": "eth1"}), Invalid, "or put them into ranges"),
        (replace(RANGES, name="more", internal=True), Invalid, "only contain network specific"),
        (replace(RANGES, name="more", config_from={"Network": "ranges"}), Invalid, "cannot depend"),
        (RANGES, Conflict, "already exists"),
        (replace(WANTED, name="ranges"), Conflict, "already exists"),
        (replace(RANGES, name="host"), Forbidden, "predefined host"),
    ],
)
def test_invalid_uses_of_configuration_networks_are_refused(
    tmp_path: Path, spec: NetworkSpec, error: type[ShoalError], words: str
) -> None:
    node = Node(tmp_path)
    node.configure()
    with pytest.raises(error, match=words):
        node.configure(spec) if spec.config_only else node.make(spec)


def test_a_node_removes_a_swarm_scoped_network_that_no_task_needs(tmp_path: Path) -> None:
    """Only the cluster lists such a network. It may have the same name as a network of the node."""
    node = Node(tmp_path)
    node.configure()
    node.make(replace(WANTED, driver="bridge", config_from=None))
    shared = replace(WANTED, scope="swarm")
    node.table.apply(NetworkChange(puts=(NodeLocalNetwork(id="s1", spec=shared),)))
    node.make(shared, "s1")
    assert [row["Id"] for row in node.rules.list_json("shoal0", RANGE) if row["Name"] == "lan"] == [
        "n1"
    ]
    assert node.rules.unused_network_ids(()) == []
    node.table.apply(NetworkChange(removes=(("network", "s1"),)))
    assert node.rules.unused_network_ids(()) == ["s1"]


def test_a_network_has_the_ip_versions_of_its_configuration(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.configure(replace(RANGES, ipam=None, enable_ipv4=False, enable_ipv6=True))
    node.make(WANTED)
    for name in ("ranges", "lan"):
        row = node.row(name)
        assert (row["EnableIPv4"], row["EnableIPv6"]) == (False, True), name
    assert node.here.get("n1").subnet is None


def test_users_can_choose_a_subnet_inside_a_route_of_the_machine(
    tmp_path: Path,
) -> None:
    """A VPN often has a route to all of 10.0.0.0/8.

    Subnets that the node chooses avoid all routes.
    """
    node = Node(tmp_path)
    around = HostSubnets(routes=("10.0.0.0/8", "172.16.0.0/12"))

    def made(subnet: str) -> str:
        ipam = IPAM(config=(IPAMConfig(subnet=subnet),)) if subnet else None
        spec = NetworkSpec(name="net", ipam=ipam)
        return node.rules.plan_network(spec, "n1", NOW, NODES, around).subnet.subnet

    assert made("10.55.0.0/24") == "10.55.0.0/24"
    assert made("").startswith("192.168.")
    for subnet in ("172.16.0.0/12", "172.0.0.0/8"):
        with pytest.raises(Forbidden, match="of a route of this machine"):
            made(subnet)


def test_a_bridge_does_not_cover_a_node_behind_the_default_route(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.table.apply(NetworkChange(puts=(Peer(node_id="far", index=7, address="172.17.3.4"),)))
    bridge = NetworkSpec(name="app", driver="bridge")
    with pytest.raises(Forbidden, match=r"172\.17\.3\.4/32 of a node of the cluster"):
        node.make(replace(bridge, ipam=IPAM(config=(IPAMConfig(subnet="172.17.3.0/24"),))))
    node.make(bridge)
    assert node.row("app")["IPAM"]["Config"][0]["Subnet"] == "172.18.0.0/16"


def test_a_configuration_with_a_wrong_subnet_is_refused(tmp_path: Path) -> None:
    wrong = replace(RANGES, ipam=IPAM(config=(IPAMConfig(subnet="172.30.1.1/24"),)))
    with pytest.raises(Invalid, match=r"it should be 172\.30\.1\.0/24"):
        Node(tmp_path).configure(wrong)


def test_a_bridge_does_not_cover_an_address_without_a_network(tmp_path: Path) -> None:
    """Some providers give a machine a /32, and a route to the rest of its private network."""
    around = HostSubnets(routes=("10.0.0.0/16",), ipv4=("10.0.0.2",))
    spec = NetworkSpec(name="net", ipam=IPAM(config=(IPAMConfig(subnet="10.0.0.0/24"),)))
    with pytest.raises(Forbidden, match=r"10\.0\.0\.2/32 of this machine"):
        Node(tmp_path).rules.plan_network(spec, "n1", NOW, NODES, around)
