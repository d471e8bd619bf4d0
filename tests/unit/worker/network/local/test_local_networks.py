"""Tests networks that users create on a node: requests, addresses, endpoints, names."""

import datetime as dt
import random
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Network
from pathlib import Path
from typing import Any

import msgspec
import pytest

from common.errors import Conflict, Forbidden, Invalid, NotFound, NotSupported, ShoalError
from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.protocol.endpoint_table import NetworkChange, OverlayNetwork, Subnet
from worker.engine.config import etc_files
from worker.network.bridge.firewall_rules import BridgeFirewallSpec, ruleset
from worker.network.controller.endpoint_planner import EndpointPlanner, HostDnsFiles
from worker.network.dns import message, name_resolution
from worker.network.endpoint_table import EndpointTable
from worker.network.ipam import Ipam
from worker.network.local import api_json, default_pools
from worker.network.local import spec as local_spec
from worker.network.local.network_store import (
    LocalNetworkStore,
    SandboxNameTable,
    check_requested_address,
    container_link_aliases,
    dns_scopes,
)
from worker.network.local.spec import LocalNetwork
from worker.network.model import Attachment, HostPort, SandboxSpec
from worker.network.sandbox.sandbox import SandboxRecord
from worker.network.state_files import JsonFileStore

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
OVERLAY = OverlayNetwork(
    id="over", name="app", vni=5, subnets=(Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
)


def plan_network(name: str = "net", **more: Any) -> LocalNetwork:
    config = more.pop("config", None)
    ipam = IPAM(config=(IPAMConfig(**config),)) if config else None
    spec = NetworkSpec(name=name, ipam=ipam, **more)
    return local_spec.plan_network(
        spec, f"{name}{'0' * 64}"[:64], NOW, lambda: IPv4Network("172.17.0.0/16")
    )


def test_a_network_without_options_gets_the_defaults() -> None:
    made = plan_network()
    assert (made.driver, made.link, made.has_masquerade, made.is_icc_enabled) == (
        "bridge",
        "br-net000000000",
        True,
        True,
    )
    assert (made.subnet.subnet, made.subnet.gateway) == ("172.17.0.0/16", "172.17.0.1")
    check_requested_address(made, "172.17.0.9")


def test_a_network_name_may_contain_spaces() -> None:
    assert plan_network("test 01").name == "test 01"


@pytest.mark.parametrize(
    ("more", "error", "words"),
    [
        ({"name": "host"}, Forbidden, "predefined host"),
        ({"name": "a/b"}, Invalid, "Name = 'a/b'"),
        ({"name": "a "}, Invalid, "blanks only between them"),
        ({"driver": "weave"}, NotSupported, "driver 'weave'"),
        ({"driver": "host"}, Forbidden, 'only one instance of "host"'),
        ({"enable_ipv4": False}, Invalid, "IPv4 or IPv6 must be enabled"),
        (
            {"enable_ipv4": False, "enable_ipv6": True, "config": {"subnet": "10.0.0.0/24"}},
            Invalid,
            "10.0.0.0/24 is IPv4",
        ),
        ({"config": {"subnet": "fd00::/64"}}, Invalid, "add --ipv6"),
        ({"enable_ipv6": True, "options": {local_spec.MTU: "900"}}, Invalid, "1280 to 65535"),
        ({"options": {"x": "1"}}, NotSupported, "option 'x'"),
        ({"options": {local_spec.MTU: "20"}}, Invalid, "20"),
        ({"options": {local_spec.ICC: "maybe"}}, Invalid, "maybe"),
        *(
            ({"options": {local_spec.LINK_NAME: name}}, Invalid, "not a name for a bridge")
            for name in ("a/b", "e+", "br%d", "br0\n", "shoal0-trunk", "lo")
        ),
        ({"name": "net\n"}, Invalid, "not the name of a network"),
        ({"options": {local_spec.HOST_ADDRESS: "::1"}}, Invalid, "::1"),
        ({"driver": "macvlan"}, Invalid, "parent"),
        ({"options": {local_spec.GATEWAY_MODE: "routed"}}, NotSupported, "use nat-unprotec"),
        ({"options": {local_spec.GATEWAY_MODE6: "isolated"}}, Invalid, "add --internal"),
        ({"options": {local_spec.GATEWAY_MODE: "bridge"}}, Invalid, "one of nat, nat-unprotected"),
        ({"config": {"gateway": "1.2.3.4"}}, Invalid, "add --subnet"),
        ({"scope": "global"}, Invalid, "use local or swarm"),
        ({"config": {"subnet": "10.0.0.1/24"}}, Invalid, "10.0.0.1/24: it should be 10.0.0.0/24"),
        ({"config": {"subnet": "10.0.0.0/31"}}, Invalid, "too small"),
        ({"config": {"subnet": "224.1.0.0/24"}}, Invalid, "224.0.0.0/4, which is for multicast"),
        ({"config": {"subnet": "10.0.0.0/24", "gateway": "10.0.1.1"}}, Invalid, "10.0.1.1"),
        ({"config": {"subnet": "10.0.0.0/24", "ip_range": "10.0.0.0/16"}}, Invalid, "10.0.0.0/16"),
    ],
)
def test_invalid_network_requests_are_refused(
    more: dict[str, Any], error: type[ShoalError], words: str
) -> None:
    with pytest.raises(error, match=words):
        plan_network(**more)


def test_the_default_subnet_avoids_subnets_in_use() -> None:
    assert str(default_pools.choose_free_subnet([])) == "172.17.0.0/16"
    taken = [IPv4Network("172.16.0.0/13"), IPv4Network("172.24.1.0/24")]
    assert str(default_pools.choose_free_subnet(taken)) == "172.25.0.0/16"
    assert str(default_pools.choose_free_subnet([IPv4Network("172.16.0.0/12")])) == "192.168.0.0/20"
    with pytest.raises(Forbidden, match="non-overlapping"):
        default_pools.choose_free_subnet([IPv4Network("0.0.0.0/0")])


def test_addresses_come_from_the_ip_range_unless_one_is_requested() -> None:
    subnet, within = IPv4Network("10.9.0.0/24"), IPv4Network("10.9.0.128/30")
    ipam = Ipam(subnet, gateway_=IPv4Address("10.9.0.254"), within=within,
                reserved=[IPv4Address("10.9.0.129")])  # fmt: skip
    assert [str(ipam.allocate()) for _ in range(3)] == ["10.9.0.128", "10.9.0.130", "10.9.0.131"]
    with pytest.raises(ShoalError, match="all 3 addresses"):
        ipam.allocate()
    assert str(ipam.claim(IPv4Address("10.9.0.7"))) == "10.9.0.7"
    for address, error in (("10.9.0.7", Forbidden), ("10.9.0.254", Forbidden),
                           ("10.9.0.129", Forbidden), ("10.9.0.255", Invalid),
                           ("10.8.0.1", Invalid)):  # fmt: skip
        with pytest.raises(error, match=address):
            ipam.claim(IPv4Address(address))


def test_networks_are_stored_and_conflicting_new_networks_refused(tmp_path: Path) -> None:
    here = LocalNetworkStore(JsonFileStore(tmp_path))
    first = plan_network("one", labels={"a": "b"}, config={"subnet": "10.9.0.0/24"})
    here.add(first)
    twin = plan_network("six", options={local_spec.LINK_NAME: first.link})
    wide = plan_network("two", config={"subnet": "10.9.0.0/16"})
    refused = [
        (plan_network("one"), Conflict, "already exists"),
        (wide, Forbidden, "overlaps"),
        (twin, Conflict, "interface"),
    ]
    for other, error, words in refused:
        with pytest.raises(error, match=words):
            here.check_no_conflict(other)
    again = LocalNetworkStore(JsonFileStore(tmp_path))
    assert again.load([]) == [first]
    again.remove(first.id)
    assert LocalNetworkStore(JsonFileStore(tmp_path)).load([]) == []


@dataclass
class World:
    """A node with a few networks."""

    here: LocalNetworkStore
    table: EndpointTable
    planner: EndpointPlanner
    links: list[str] = field(default_factory=list)

    def attachment(self, name: str, **more: Any) -> Attachment:
        if name == "bridge":
            return Attachment(
                network_id=api_json.predefined_network_id("me", "bridge"), network_name=name, **more
            )
        if name == "app":
            return Attachment(network_id="over", network_name=name, address="10.0.1.5/24",
                              mac="02:00:00:00:00:05", **more)  # fmt: skip
        found = next(one for one in self.here.all() if one.name == name)
        return Attachment(network_id=found.id, network_name=name, **more)

    def open(self, *items: Attachment, name: str = "box", ports: int = 0) -> SandboxRecord:
        published = tuple(HostPort(protocol="tcp", published=80, target=80) for _ in range(ports))
        spec = SandboxSpec(id=name * 16, name=name, hostname=f"{name}-host", attachments=items,
                           host_ports=published)  # fmt: skip
        return self.planner.plan_sandbox(spec, published, HostDnsFiles("", ""))


@pytest.fixture
def world(tmp_path: Path) -> World:
    here, table = LocalNetworkStore(JsonFileStore(tmp_path)), EndpointTable()
    table.apply(NetworkChange(puts=(OVERLAY,)))
    numbers = iter(range(1000))
    planner = EndpointPlanner(
        table=table,
        here=here,
        owner="me",
        node=Ipam(IPv4Network("10.192.0.0/22")),
        near_name=lambda: f"sh{next(numbers)}",
    )
    for number, name in enumerate(("amber", "blue", "sealed")):
        here.add(
            plan_network(
                name, config={"subnet": f"172.20.{number}.0/24"}, internal=name == "sealed"
            )
        )
    return World(here, table, planner)


def default_gateway(record: SandboxRecord) -> str:
    return next((endpoint.gateway for endpoint in record.legs if endpoint.gateway), "")


def test_the_default_gateway_is_on_the_network_of_highest_priority(
    world: World,
) -> None:
    """Among networks of the same priority, the first name in the alphabet decides."""
    blue, amber, sealed = (world.attachment(name) for name in ("blue", "amber", "sealed"))
    assert default_gateway(world.open(blue, amber)) == "172.20.0.1"
    assert default_gateway(world.open(blue, sealed, world.attachment("bridge"))) == "172.20.1.1"
    assert default_gateway(world.open(amber, world.attachment("blue", priority=1))) == "172.20.1.1"
    assert default_gateway(world.open(sealed)) == ""
    assert default_gateway(world.open()) == "10.192.0.1"


def test_containers_only_on_overlays_also_get_a_hidden_bridge_endpoint(
    world: World,
) -> None:
    """They reach other networks through the node's bridge, which users do not see."""
    alone = world.open(world.attachment("app"))
    assert [endpoint.network_id for endpoint in alone.legs] == ["over", ""]
    assert [one.network_name for one in alone.sandbox.interfaces] == ["app"]
    both = world.open(world.attachment("app"), world.attachment("blue"))
    assert [endpoint.name for endpoint in both.legs] == ["eth0", "eth1"]
    assert default_gateway(both) == "172.20.1.1"


@pytest.mark.parametrize(
    ("network", "address"),
    [("app", "10.192.0.1"), ("sealed", "10.192.0.1"), ("blue", "172.20.1.1")],
)
def test_every_network_has_an_address_for_host_gateway(
    world: World, network: str, address: str
) -> None:
    made = world.open(world.attachment(network)).sandbox
    sandbox = msgspec.structs.replace(made, netns="/run/netns/box")
    assert etc_files.host_gateway_address(sandbox) == address


@pytest.mark.parametrize("mode", ["host", "none"])
def test_dns_options_of_a_container_replace_the_settings_of_the_machine(
    world: World, mode: str
) -> None:
    machine = HostDnsFiles("domain a.test\nnameserver 192.0.2.1\noptions rotate\n", "")

    def text(**asked: tuple[str, ...]) -> str:
        spec = SandboxSpec(id="box", mode=mode, **asked)  # type: ignore[arg-type]
        return world.planner.plan_sandbox(spec, (), machine).sandbox.resolv_conf

    assert text() == machine.resolv_conf
    assert text(dns_servers=("192.0.2.7", "192.0.2.8")) == (
        "nameserver 192.0.2.7\nnameserver 192.0.2.8\nsearch a.test\noptions rotate\n"
    )
    assert text(dns_search=("b.test", "c.test"), dns_options=("ndots:2",)) == (
        "nameserver 192.0.2.1\nsearch b.test c.test\noptions ndots:2\n"
    )
    assert text(dns_search=(".",)) == "nameserver 192.0.2.1\noptions rotate\n"


def test_a_sandbox_has_a_direct_route_to_each_subnet_of_its_overlay(world: World) -> None:
    texts = ("10.0.1.0/24", "10.0.9.0/24", "fd00:1::/64")
    subnets = tuple(Subnet(subnet=text, gateway="") for text in texts)
    world.table.apply(NetworkChange(puts=(msgspec.structs.replace(OVERLAY, subnets=subnets),)))
    record = world.open(world.attachment("app", address6="fd00:1::5/64"))
    assert record.legs[0].routes == ("10.0.9.0/24",)
    assert record.sandbox.interfaces[0].addresses == ("10.0.1.5", "fd00:1::5")
    assert "fd00:1::5\tbox-host" in record.sandbox.hosts


def test_internal_networks_publish_no_ports_and_refusals_keep_no_address(world: World) -> None:
    for given, leads_in in (["sealed"], False), (["sealed", "blue"], True), ([], True):
        spec = SandboxSpec(id="a", attachments=tuple(map(world.attachment, given)))
        assert world.planner.can_publish_ports(spec) == leads_in
    assert (
        world.open(world.attachment("sealed", address="172.20.2.9")).legs[0].address
        == "172.20.2.9/24"
    )
    gone = Attachment(network_id="f" * 64, network_name="gone")
    for _ in range(2):
        with pytest.raises(NotFound, match="not found"):
            world.open(world.attachment("blue", address="172.20.1.9"), gone)


def test_changing_networks_keeps_the_endpoints_on_unchanged_networks(world: World) -> None:
    first = world.open(world.attachment("blue"), world.attachment("bridge"))
    spec = SandboxSpec(
        id=first.spec.id, attachments=(world.attachment("bridge"), world.attachment("amber"))
    )
    second = world.planner.plan_attachments(first, spec)
    kept = {
        endpoint.network_id: (endpoint.name, endpoint.near, endpoint.address)
        for endpoint in second.legs
    }
    old = next(endpoint for endpoint in first.legs if not endpoint.network_id)
    assert kept[""] == (old.name, old.near, old.address)
    assert {endpoint.name for endpoint in second.legs} == {"eth0", "eth1"}
    assert default_gateway(second) == "172.20.0.1"
    nothing = SandboxSpec(id=first.spec.id, internal_only=True)
    assert world.planner.plan_attachments(second, nothing).legs == ()


def answer(world: World, of: SandboxRecord, name: str, kind: int = message.A) -> list[str] | None:
    bridge = api_json.predefined_network_id("me", "bridge")
    directory = SandboxNameTable(
        world.table, world.here, container_link_aliases(of), lambda _: None
    )
    found = name_resolution.resolve(directory, dns_scopes(of, bridge), name, kind, random.Random(1))
    if found is None:
        return None
    return [str(IPv4Address(one)) if kind == message.A else repr(one) for one in found.records]


def test_containers_are_found_by_name_alias_link_and_reverse_lookup(world: World) -> None:
    bridge = api_json.predefined_network_id("me", "bridge")
    db = world.open(
        world.attachment("blue", aliases=("data",)), world.attachment("bridge"), name="db"
    )
    world.here.register_names(db, bridge)
    link = f"{db.spec.id}:store"
    web = world.open(
        world.attachment("blue"), world.attachment("bridge", links=(link,)), name="web"
    )
    world.here.register_names(web, bridge)
    at = {one.network_name: one.address.split("/")[0] for one in db.sandbox.interfaces}
    for name in ("db", "data", "db-host", db.spec.id[:12], "db.blue"):
        assert answer(world, web, name) == [at["blue"]], name
    assert answer(world, web, "store") == [at["bridge"]]
    assert answer(world, db, "store") is None
    assert answer(world, web, "nobody") is None
    reverse = ".".join(reversed(at["blue"].split("."))) + ".in-addr.arpa"
    assert answer(world, web, reverse, message.PTR) == [repr(message.encode_name("db.blue"))]
    world.here.unregister_names(db.spec.id)
    assert answer(world, web, "db") is None


def test_a_network_with_ipv6_has_a_subnet_of_each_family(world: World) -> None:
    drawn = plan_network(enable_ipv6=True)
    assert drawn.subnet6 is not None
    assert drawn.subnet6.network.subnet_of(IPv6Network("fd00::/8"))  # type: ignore[arg-type]
    assert drawn.subnet6 == plan_network(enable_ipv6=True).subnet6
    assert drawn.subnet6 != plan_network("other", enable_ipv6=True).subnet6
    given = plan_network("six", enable_ipv6=True, config={"subnet": "fd00:9::/64"})
    assert [one.subnet for one in given.subnets] == ["172.17.0.0/16", "fd00:9::/64"]
    world.here.add(given)
    for _ in range(2):  # addresses that were reserved before the refusal are free again
        with pytest.raises(Forbidden, match="in use: fd00:9::1"):
            world.open(world.attachment("six", address6="fd00:9::1"))
    first = world.open(world.attachment("six"), world.attachment("amber"))
    endpoint = next(endpoint for endpoint in first.legs if endpoint.network_id == given.id)
    assert (endpoint.address, endpoint.address6) == ("172.17.0.4/16", "fd00:9::2/64")
    assert (endpoint.gateway, endpoint.gateway6) == ("", "fd00:9::1")
    assert "fd00:9::2" in first.sandbox.hosts
    fixed = world.open(world.attachment("six", address6="fd00:9::2222"))
    assert fixed.legs[0].address6 == "fd00:9::2222/64"
    with pytest.raises(Invalid, match="has no IPv6: create it with --ipv6"):
        world.open(world.attachment("amber", address6="fd00:9::5"))


def test_ipv4_and_ipv6_have_separate_gateway_modes() -> None:
    mode, mode6 = local_spec.GATEWAY_MODE, local_spec.GATEWAY_MODE6
    open4, open6 = (plan_network(options={name: "nat-unprotected"}) for name in (mode, mode6))
    assert [net.exposes_all_ports(family) for net in (open4, open6) for family in (0, 1)] == [
        True, False, False, True,
    ]  # fmt: skip
    sealed = plan_network(internal=True, options={mode: "isolated", mode6: "nat-unprotected"})
    assert [
        sealed.is_isolated_from_host(0),
        sealed.is_isolated_from_host(1),
        sealed.exposes_all_ports(1),
    ] == [
        True,
        False,
        False,
    ]


def test_containers_on_an_ipv6_only_network_have_no_ipv4_address(world: World) -> None:
    world.here.add(plan_network("six", enable_ipv4=False, enable_ipv6=True,
                         config={"subnet": "fd00:9::/64"}))  # fmt: skip
    record = world.open(world.attachment("six"), ports=1)
    (endpoint,) = record.legs
    assert (endpoint.address, endpoint.address6, endpoint.gateway6) == (
        "",
        "fd00:9::2/64",
        "fd00:9::1",
    )
    assert record.sandbox.interfaces[0].addresses == ("fd00:9::2",)
    other = world.open(world.attachment("six"), name="other")
    assert len({endpoint.mac, other.legs[0].mac}) == 2
    world.planner.release_addresses(record.legs)
    assert world.open(world.attachment("six", address6="fd00:9::2")).legs == (
        msgspec.structs.replace(endpoint, near="sh2"),
    )
    with pytest.raises(Invalid, match="has no IPv4"):
        world.open(world.attachment("six", address="10.9.0.1"))


@pytest.mark.parametrize(
    ("networks", "asked_at", "opened_at", "both"),
    [
        (("blue",), "", "", False),
        (("dual",), "", "", True),
        (("dual",), "::1", "::1", True),
        (("six",), "", "::", False),
        (("six", "blue"), "", "", True),
        (("six",), "127.0.0.1", "has no IPv4 address", False),
        (("blue",), "::1", "has no IPv6 address", False),
    ],
)
def test_ports_are_published_for_the_ip_versions_of_the_networks(
    world: World, networks: tuple[str, ...], asked_at: str, opened_at: str, both: bool
) -> None:
    world.here.add(plan_network("dual", enable_ipv6=True, config={"subnet": "fd00:8::/64"}))
    world.here.add(plan_network("six", enable_ipv4=False, enable_ipv6=True))
    port = HostPort(protocol="tcp", published=80, target=80, host_ip=asked_at)
    spec = SandboxSpec(
        id="b", attachments=tuple(map(world.attachment, networks)), host_ports=(port,)
    )
    if "has no" in opened_at:
        with pytest.raises(Invalid, match=opened_at):
            world.planner.host_ports(spec)
        return
    found, at_both = world.planner.host_ports(spec)
    assert ([item.host_ip for item in found], at_both) == ([opened_at], both)


def test_changing_networks_keeps_the_ipv6_address_for_published_ports(world: World) -> None:
    """The IPv6 address of a user's network has priority, and users do not see this one."""
    world.here.add(plan_network("six", enable_ipv6=True, config={"subnet": "fd00:9::/64"}))
    record = world.open(world.attachment("bridge"))
    endpoint = msgspec.structs.replace(
        record.legs[0], address6="fd53::405/118", gateway6="fd53::401"
    )
    record = msgspec.structs.replace(record, legs=(endpoint,))
    ways = []
    for wanted in (("bridge", "blue"), ("bridge", "six"), ("bridge",)):
        items = tuple(map(world.attachment, wanted))
        record = world.planner.plan_attachments(
            record, SandboxSpec(id=record.spec.id, attachments=items)
        )
        ways += [one.gateway6 for one in record.legs if one.gateway6]
        assert "fd53" not in record.sandbox.hosts
    assert ways == ["fd53::401", "fd00:9::1", "fd53::401"]


def test_masquerading_and_internal_networks_change_the_bridge_rules() -> None:
    subnet, own = IPv4Network("172.20.0.0/24"), ("shoal0", "shoal0-ing")
    plain = len(ruleset("t", [BridgeFirewallSpec("br0", subnet)], own))
    internal = BridgeFirewallSpec("br0", subnet, internal=True, masquerade=False)
    without = len(ruleset("t", [BridgeFirewallSpec("br0", subnet, masquerade=False)], own))
    assert without == plain - 1
    assert len(ruleset("t", [internal], own)) > without


def test_a_link_leads_to_a_recreated_container(world: World) -> None:
    web = world.open(world.attachment("blue", links=("DB:store",)), name="web")
    for _ in range(2):
        db = world.open(world.attachment("blue"), name="DB")
        world.here.register_names(db, api_json.predefined_network_id("me", "bridge"))
        assert answer(world, web, "store") == [*db.sandbox.interfaces[0].addresses]
        world.here.unregister_names(db.spec.id)


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_reverse_lookups_of_other_machines_on_a_lan_are_forwarded(
    world: World, driver: str
) -> None:
    config, options = {"subnet": "192.168.1.0/24"}, {"parent": "eth0"}
    world.here.add(plan_network("lan", driver=driver, config=config, options=options))
    box = world.open(world.attachment("lan", address="192.168.1.9"), world.attachment("blue"))
    world.here.register_names(box, api_json.predefined_network_id("me", "bridge"))
    assert answer(world, box, "9.1.168.192.in-addr.arpa", message.PTR)
    assert answer(world, box, "50.1.168.192.in-addr.arpa", message.PTR) is None
    assert answer(world, box, "50.1.20.172.in-addr.arpa", message.PTR) == []


def test_a_link_hides_another_container_with_its_name(world: World) -> None:
    web = world.open(world.attachment("blue", links=("copy:db",)), name="web")
    db, copy = (world.open(world.attachment("blue"), name=name) for name in ("db", "copy"))
    for record in (db, copy):
        world.here.register_names(record, api_json.predefined_network_id("me", "bridge"))
    assert answer(world, web, "db") == [*copy.sandbox.interfaces[0].addresses]
    world.here.unregister_names(copy.spec.id)
    assert answer(world, web, "db") is None
