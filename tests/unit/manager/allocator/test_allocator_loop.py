"""Tests the allocator with a store: what it assigns, what waits, and what a new leader restores."""

import ipaddress
from collections.abc import Iterable
from typing import Any

import pytest
from msgspec.structs import replace

from common.model import proxy_network
from common.model.cluster import NODE_POOL, max_node_count
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeStatus, Role
from common.model.service import EndpointSpec, Service
from common.model.task import NetworkAttachmentConfig, Task, TaskState, TaskStatus
from manager.allocator import allocator
from manager.allocator.host_networks import host_networks
from manager.allocator.port_allocator import DYNAMIC_FIRST, DYNAMIC_LAST
from manager.allocator.vni import VNI_FIRST
from manager.store.change import Event
from manager.store.store import Store
from manager.store.view import ENTRY_CHANGES_MAX
from tests.support import build
from tests.unit.manager.allocator.world import World


@pytest.fixture
def world() -> World:
    return World()


def address(task: Task) -> str:
    return task.networks_attachments[0].addresses[0]


def all_addresses(store: Store) -> list[str]:
    view = store.view()
    return [
        *(
            each
            for task in view.find(Task)
            if task.status.state <= TaskState.RUNNING
            for attachment in task.networks_attachments
            for each in attachment.addresses
        ),
        *(vip.addr for service in view.find(Service) for vip in service.endpoint.virtual_ips),
    ]


def tasks_of(service: Service, slots: Iterable[int], **more: Any) -> list[Task]:
    return [build.task(service, slot=slot, **more) for slot in slots]


async def test_a_network_gets_a_vni_and_a_subnet_outside_of_the_node_pool(world: World) -> None:
    """A new overlay gets a VNI, and a subnet from the cluster's address pool."""
    pools = ("10.192.0.0/16", "172.20.0.0/15")
    await world.put(build.cluster(default_addr_pool=pools, subnet_size=16))
    await world.put(build.network("a"), build.network("b"))
    networks = [world.network("network-a"), world.network("network-b")]
    assert [network.vni for network in networks] == [VNI_FIRST, VNI_FIRST + 1]
    configs = [network.ipam.config[0] for network in networks]
    assert [config.subnet for config in configs] == ["172.20.0.0/16", "172.21.0.0/16"]
    assert configs[0].gateway == "172.20.0.1"
    await world.put(build.network("c"))
    assert "no free /16 subnet left" in world.network("network-c").allocation_error
    await world.delete(networks[0])
    assert world.network("network-c").allocation_error == ""
    assert world.network("network-c").ipam.config[0].subnet == "172.20.0.0/16"


async def test_no_more_nodes_get_an_index_than_the_node_pool_has_subnets(world: World) -> None:
    """A node pool of /20 has four subnets of /22. The first and the last one are not used."""

    def indexes() -> list[int]:
        return [node.index for node in world.store.view().find(Node)]

    await world.put(*(build.node(id, index=0) for id in "abc"))
    # the store has no cluster object yet, which would limit the indexes
    assert indexes() == [1, 2, 3]
    world = World()
    await world.put(build.cluster(node_pool="172.16.0.0/20"))
    await world.put(*(build.node(id, index=0) for id in "abc"))
    assert indexes() == [1, 2, 0]
    await world.delete(build.node("a"))
    assert indexes() == [2, 1]
    assert [max_node_count(pool) for pool in (NODE_POOL, "10.128.0.0/9")] == [4094, 8190]


async def test_no_node_gets_a_subnet_that_a_network_has(world: World) -> None:
    """A new node does not get a subnet that an overlay or a network of a node has."""

    def index(name: str) -> int:
        (found,) = (node.index for node in world.store.view().find(Node) if node.id == name)
        return found

    def around(name: str, *networks: str) -> Node:
        node = build.node(name, id=name)
        return replace(node, description=replace(node.description, networks=networks))

    await world.put(build.cluster())
    await world.put(replace(around("a", "10.192.4.0/24"), status=NodeStatus()))
    assert index("a") == 0  # the node has not reported its networks yet
    await world.put(around("a", "10.192.4.0/24", "10.192.9.0/24"))
    assert index("a") == 3
    await world.put(build.network("far", subnets=["10.192.16.0/21"]))
    assert world.network("network-far").ipam.config[0].subnet == "10.192.16.0/21"
    world.new_leader()
    await world.put(around("b"))
    assert index("b") == 6
    await world.put(build.network("near", subnets=["10.192.24.0/24"]))
    assert "addresses of the nodes' containers" in world.network("network-near").allocation_error
    await world.put(around("c", "10.0.0.0/8"), around("d"))
    # a network of c covers the whole pool, so no index could avoid it
    assert (index("c"), index("d")) == (7, 8)


async def test_no_network_gets_a_subnet_with_the_address_of_a_node(world: World) -> None:
    await world.put(build.cluster(default_addr_pool=("10.0.0.0/9",)))
    await world.put(build.node("a", addr="10.0.0.7"))
    await world.put(build.network("a"))
    assert world.network("network-a").ipam.config[0].subnet == "10.0.1.0/24"


@pytest.mark.parametrize(
    ("address", "routes", "subnet"),
    [
        ("10.0.1.5", (), "10.80.0.0/24"),
        ("10.80.7.5", (), "10.81.0.0/24"),
        ("10.0.1.5", ("10.0.0.0/8",), "10.80.0.0/24"),
        ("10.0.1.5", ("10.64.0.0/10",), "10.1.0.0/24"),
    ],
)
async def test_the_default_pool_avoids_what_a_default_route_may_lead_to(
    world: World, address: str, routes: tuple[str, ...], subnet: str
) -> None:
    node = build.node("a", addr=address)
    node = replace(node, description=replace(node.description, routes=routes))
    await world.put(build.cluster(), node)
    await world.put(build.network("a"))
    assert world.network("network-a").ipam.config[0].subnet == subnet


async def test_the_default_pool_avoids_the_network_of_a_dns_server(world: World) -> None:
    node = build.node("a", addr="10.0.1.5")
    servers = ("fd00::53", "10.80.200.2", "10.81.0.0/16", "nonsense")
    node = replace(node, description=replace(node.description, dns_servers=servers))
    await world.put(build.cluster(), node)
    await world.put(build.network("a"))
    assert world.network("network-a").ipam.config[0].subnet == "10.81.0.0/24"
    chosen = ipaddress.ip_network("10.80.200.0/24")
    assert not any(item.collides(chosen) for item in host_networks(world.store.view()))


async def test_a_new_leader_does_not_continue_in_the_ranges_of_providers(world: World) -> None:
    await world.put(build.cluster())
    await world.put(
        build.network("old", subnets=["10.0.0.0/24"]),
        build.network("chosen", subnets=["10.130.0.0/24"]),
    )
    world.new_leader()
    await world.put(build.network("a"))
    assert world.network("network-old").ipam.config[0].subnet == "10.0.0.0/24"
    assert world.network("network-a").ipam.config[0].subnet == "10.80.0.0/24"
    await world.put(build.network("rest", subnets=["10.81.0.0/16", "10.82.0.0/15", "10.84.0.0/14"]))
    await world.put(*(build.network(f"n{number}") for number in range(256)))
    assert all(world.network(f"network-n{number}").ipam.config for number in range(256))


async def test_new_subnets_avoid_the_networks_and_routes_of_the_nodes(
    world: World,
) -> None:
    """Routes are avoided only if possible, and invalid ranges that nodes report are ignored.

    An overlay waits until a node has removed a network with its subnet.
    """
    node = replace(build.node("a"), role=Role.MANAGER)
    said = replace(
        node.description, networks=("10.0.0.0/23", "nonsense"), routes=("10.0.2.0/24", "0.0.0.0/0")
    )
    await world.put(build.cluster(default_addr_pool=("10.0.0.0/22",), subnet_size=24))
    await world.put(replace(node, description=said), build.network("a"))
    assert world.network("network-a").ipam.config[0].subnet == "10.0.3.0/24"
    await world.put(build.network("b"))
    problem = world.network("network-b").allocation_error
    assert "no free /24 subnet left beside the nodes' own networks" in problem
    assert "In the way: 10.0.0.0/23, a network of node " in problem
    await world.put(replace(node, description=replace(said, routes=("10.0.0.0/8",))))
    assert world.network("network-b").ipam.config[0].subnet == "10.0.2.0/24"


@pytest.mark.parametrize(
    "networks",
    [
        ("0.0.0.0/1", "128.0.0.0/1"),
        ("10.0.0.0/8",),
        tuple(f"10.{2 * number}.0.0/15" for number in range(128)),
    ],
    ids=["halves", "the pool", "the pool in pieces"],
)
async def test_what_one_worker_reports_does_not_stop_new_networks(
    world: World, networks: tuple[str, ...]
) -> None:
    node = build.node("a")
    said = replace(node.description, networks=networks, routes=networks)
    await world.put(build.cluster(), replace(node, description=said), build.network("a"))
    assert world.network("network-a").ipam.config[0].subnet
    wish = ipaddress.IPv4Network("10.200.0.0/24")
    assert not any(item.collides(wish) for item in host_networks(world.store.view()))


@pytest.mark.parametrize("reporters", ["a", "ab"])
async def test_one_worker_cannot_block_a_small_pool_but_two_can(world: World, reporters) -> None:
    await world.put(build.cluster(default_addr_pool=("10.9.0.0/22",), subnet_size=24))
    for node in map(build.node, reporters):
        said = replace(node.description, networks=("10.9.0.0/22",), hostname=node.id)
        await world.put(replace(node, description=said))
    await world.put(build.network("a"))
    assert bool(world.network("network-a").allocation_error) == (reporters == "ab")


async def test_a_service_gets_a_vip_and_each_task_gets_an_address(world: World) -> None:
    web = build.service("web", networks=["net"])
    await world.put(build.network("net"), web, *tasks_of(web, (1, 2, 3)))
    assert [vip.addr for vip in world.service(web.id).endpoint.virtual_ips] == ["10.80.0.2/24"]
    tasks = world.store.view().find(Task)
    assert [address(task) for task in tasks] == ["10.80.0.3/24", "10.80.0.4/24", "10.80.0.5/24"]
    assert tasks[0].networks_attachments[0].mac == "02:42:0a:50:00:03"
    assert tasks[0].networks_attachments[0].network_id == "network-net"
    assert {task.status.state for task in tasks} == {TaskState.PENDING}


async def test_a_task_without_networks_needs_no_address(world: World) -> None:
    await world.put(build.task())
    assert world.task("task-alone-1").status.state is TaskState.PENDING


async def test_a_task_waits_for_a_network_that_does_not_exist_yet(world: World) -> None:
    web = build.service("web", networks=["late"])
    await world.put(web, build.task(web))
    task = world.task("task-web-1")
    assert task.status.state is TaskState.NEW
    assert task.status.err == "network late does not exist; create it"
    await world.put(build.network("late"))
    task = world.task("task-web-1")
    assert (task.status.state, task.status.err) == (TaskState.PENDING, "")
    assert world.service(web.id).endpoint.virtual_ips


async def test_a_network_waits_until_its_subnet_is_free(world: World) -> None:
    await world.put(build.network("a", subnets=["10.9.0.0/16"]))
    await world.put(build.network("b", subnets=["10.9.1.0/24"]))
    web = build.service("web", networks=["b"])
    await world.put(web, build.task(web))
    expected = "subnet 10.9.1.0/24 overlaps with 10.9.0.0/16 of network a"
    assert world.network("network-b").allocation_error == expected
    assert world.task("task-web-1").status.err == f"network b is not ready: {expected}"
    await world.delete(world.network("network-a"))
    assert world.network("network-b").ipam.config[0].gateway == "10.9.1.1"
    assert world.task("task-web-1").status.state is TaskState.PENDING


@pytest.mark.parametrize(
    ("wish", "error"),
    [
        pytest.param({"subnets": ["10.1.0.0/33"]}, "not an address range", id="invalid range"),
        pytest.param({"subnets": ["fd00::/64"]}, "IPv6", id="IPv6"),
        pytest.param({"subnets": ["10.1.0.0/30"]}, "too small", id="too small"),
        pytest.param({"subnets": ["fd00::/126"], "ipv6": True}, "too small", id="too small IPv6"),
        pytest.param(
            {"subnets": ["127.9.0.0/24"]}, "127.0.0.0/8, which is for loop", id="loopback"
        ),
        pytest.param(
            {"subnets": ["10.1.0.0/24"], "gateway": "10.2.0.1"}, "not in subnet", id="gateway"
        ),
        pytest.param(
            {"subnets": ["10.1.0.0/24"], "ip_range": "10.2.0.0/25"}, "not in subnet", id="range"
        ),
        pytest.param({"subnets": [""], "gateway": "10.2.0.1"}, "needs a subnet", id="no subnet"),
    ],
)
async def test_a_network_with_invalid_address_settings_shows_the_error(
    world: World, wish: dict[str, Any], error: str
) -> None:
    await world.put(build.network("a", **wish))
    assert error in world.network("network-a").allocation_error
    await world.put(build.network("b", subnets=["10.1.0.0/24"]))
    assert world.network("network-b").vni


async def test_addresses_come_from_the_ip_range_of_the_network(world: World) -> None:
    network = build.network(
        "a", subnets=["10.1.0.0/16"], ip_range="10.1.5.0/29", gateway="10.1.5.1"
    )
    web = build.service("web", networks=["a"], mode="dnsrr")
    await world.put(network, web, *tasks_of(web, range(1, 9)))
    given = [address(task) for task in world.store.view().find(Task) if task.networks_attachments]
    assert given == [f"10.1.5.{number}/16" for number in (0, 2, 3, 4, 5, 6, 7)]


async def test_a_task_shows_if_its_network_has_no_free_address(world: World) -> None:
    """The task continues when an address is free."""
    web = build.service("web", networks=["small"], mode="dnsrr")
    await world.put(build.network("small", subnets=["10.7.0.0/29"]), web)
    await world.put(*tasks_of(web, range(1, 7)))
    waiting = world.task("task-web-6")
    assert waiting.status.state is TaskState.NEW
    assert waiting.status.err == "no free address in network small: 6/6 in use"
    await world.end(world.task("task-web-2"))
    assert world.task("task-web-6").status.state is TaskState.PENDING
    assert address(world.task("task-web-6")) == "10.7.0.3/29"


async def test_the_second_subnet_is_used_when_the_first_is_full(world: World) -> None:
    """When both are full, the task's error gives their use in total."""
    web = build.service("web", networks=["small"], mode="dnsrr")
    await world.put(build.network("small", subnets=["10.7.0.0/29", "10.8.0.0/29"]), web)
    await world.put(*tasks_of(web, range(1, 12)))
    given = [address(world.task(f"task-web-{slot}")) for slot in range(1, 11)]
    assert given[:5] == [f"10.7.0.{number}/29" for number in range(2, 7)]
    assert given[5:] == [f"10.8.0.{number}/29" for number in range(2, 7)]
    waiting = world.task("task-web-11").status.err
    assert waiting == "no free address in network small: 12/12 in use"


async def test_a_network_with_ipv6_gives_each_task_an_address_of_both_families(
    world: World,
) -> None:
    """IPv6 addresses come from the cluster's own range, unless the user gave a subnet.

    No address is assigned twice, also not by a new leader.
    """
    web = build.service("web", networks=["dual", "own"])
    own = build.network("own", subnets=["10.7.0.0/24", "fd00:7::/64"], ipv6=True)
    await world.put(build.network("dual", ipv6=True), own, web, *tasks_of(web, range(1, 4)))
    ranges = [config.subnet for config in world.network("network-dual").ipam.config]
    assert [ipaddress.ip_network(text).version for text in ranges] == [4, 6]
    assert ipaddress.ip_network(ranges[1]).subnet_of(ipaddress.ip_network("fd00::/8"))  # type: ignore[arg-type]
    vips = [(vip.network_id, vip.addr) for vip in world.service(web.id).endpoint.virtual_ips]
    assert [network for network, _ in vips] == ["network-dual"] * 2 + ["network-own"] * 2
    assert vips[2:] == [("network-own", "10.7.0.2/24"), ("network-own", "fd00:7::2/64")]
    world.new_leader()
    await world.put(*tasks_of(web, range(4, 6)))
    second = [world.task(f"task-web-{slot}").networks_attachments[1] for slot in range(1, 6)]
    assert [item.addresses for item in second] == [
        (f"10.7.0.{number}/24", f"fd00:7::{number}/64") for number in range(3, 8)
    ]
    assert second[0].mac == "02:42:0a:07:00:03"


async def test_a_task_without_a_free_ipv6_address_reserves_no_ipv4_address(world: World) -> None:
    web = build.service("web", networks=["dual"], mode="dnsrr")
    subnets = ["10.7.0.0/24", "fd00:7::/125"]
    await world.put(build.network("dual", subnets=subnets, ipv6=True), web)
    await world.put(*tasks_of(web, range(1, 8)))
    assert world.task("task-web-7").status.err == "no free address in network dual: 6/6 in use"
    await world.end(world.task("task-web-1"))
    assert world.task("task-web-6").networks_attachments[0].addresses[1] == "fd00:7::2/125"
    for slot in range(2, 8):
        await world.end(world.task(f"task-web-{slot}"))
    await world.delete(web)
    books = world.loops.loops[0]._books  # type: ignore[attr-defined]
    assert [item.usage_text for item in books._networks["network-dual"]] == ["1/254", "1/6"]


async def test_two_networks_cannot_have_the_same_vxlan_identifier(world: World) -> None:
    wish = {"com.docker.network.driver.overlay.vxlanid_list": "5000"}
    await world.put(build.network("a", options=wish), build.network("b", options=wish))
    assert world.network("network-a").vni == 5000
    expected = "VXLAN identifier 5000 is in use by another network"
    assert world.network("network-b").allocation_error == expected
    await world.delete(world.network("network-a"))
    assert world.network("network-b").vni == 5000


async def test_an_address_is_free_only_after_its_task_has_ended(world: World) -> None:
    web = build.service("web", networks=["small"], mode="dnsrr")
    await world.put(build.network("small", subnets=["10.7.0.0/29"]), web)
    await world.put(*tasks_of(web, range(1, 6)))
    await world.put(replace(world.task("task-web-1"), desired_state=TaskState.SHUTDOWN))
    await world.put(build.task(web, slot=9))
    assert world.task("task-web-9").status.state is TaskState.NEW
    await world.end(world.task("task-web-1"))
    assert world.task("task-web-9").status.state is TaskState.PENDING


async def test_an_address_is_not_used_again_at_once(world: World) -> None:
    web = build.service("web", networks=["net"], mode="dnsrr")
    await world.put(build.network("net"), web)
    given = []
    for slot in range(1, 20):
        await world.put(build.task(web, slot=slot))
        given.append(address(world.task(f"task-web-{slot}")))
        await world.end(world.task(f"task-web-{slot}"))
        if slot == 10:
            await world.put(build.task(web, slot=50))
            given.append(address(world.task("task-web-50")))
            world.new_leader()
    assert len(set(given)) == len(given)


async def test_a_task_gets_addresses_on_all_its_networks_or_on_none(world: World) -> None:
    web = build.service("web", networks=["big", "small"], mode="dnsrr")
    await world.put(build.network("big"), build.network("small", subnets=["10.7.0.0/29"]), web)
    await world.put(*tasks_of(web, range(1, 9)))
    view = world.store.view()
    assert [len(task.networks_attachments) for task in view.find(Task)] == [2] * 5 + [0] * 3
    await world.put(*(build.task(build.service("x", networks=["big"]), slot=s) for s in (1, 2)))
    assert len(set(all_addresses(world.store))) == 12


async def test_a_vip_stays_the_same_after_updates_and_leader_changes(world: World) -> None:
    """A new leader restores existing addresses before it assigns new ones."""
    web = build.service("web", networks=["net"])
    await world.put(build.network("net"), build.network("other"), web)
    vip = world.service(web.id).endpoint.virtual_ips
    world.new_leader()
    changed = build.service("web", networks=["net", "other"], image="web:2", replicas=5)
    await world.put(replace(world.service(web.id), spec=changed.spec))
    after = world.service(web.id).endpoint.virtual_ips
    assert after[0] == vip[0]
    assert after[1].network_id == "network-other"
    await world.put(build.task(web))
    assert address(world.task("task-web-1")) not in [each.addr for each in after]
    await world.put(replace(world.service(web.id), spec=web.spec))
    assert world.service(web.id).endpoint.virtual_ips == vip


async def test_a_service_with_dnsrr_has_no_vip(world: World) -> None:
    web = build.service("web", networks=["net"], mode="dnsrr")
    await world.put(build.network("net"), web)
    assert world.service(web.id).endpoint.virtual_ips == ()
    assert world.service(web.id).endpoint.spec == EndpointSpec(mode="dnsrr")


async def test_a_service_waits_until_its_published_port_is_free(world: World) -> None:
    first = build.service("first", ports=[build.port(80, 8080)])
    second = build.service("second", ports=[build.port(80, 8080)])
    await world.put(first)
    await world.put(second, build.task(second))
    task = world.task("task-second-1")
    assert task.status.state is TaskState.NEW
    assert task.status.err == "published port 8080/tcp is in use by service first"
    await world.put(replace(world.service(first.id), pending_delete=True))
    assert world.task("task-second-1").status.state is TaskState.NEW
    await world.delete(first)
    assert world.task("task-second-1").status.state is TaskState.PENDING
    assert world.service(second.id).endpoint.ports[0].published_port == 8080


@pytest.mark.parametrize("count", [2, 3])
async def test_services_can_exchange_their_published_ports(world: World, count: int) -> None:
    """This happens after a change of a stack file."""
    names = [f"s{number}" for number in range(count)]
    ports = [build.port(80, 8080 + number) for number in range(count)]
    services = [build.service(name, ports=[port]) for name, port in zip(names, ports, strict=True)]
    await world.put(*services)
    turned = [
        replace(world.service(service.id), spec=build.service(name, ports=[port]).spec)
        for service, name, port in zip(services, names, (*ports[1:], ports[0]), strict=True)
    ]
    await world.put(*turned)
    found = [world.service(service.id).endpoint.ports for service in services]
    assert found == [(port,) for port in (*ports[1:], ports[0])]


async def test_a_service_that_waits_for_an_address_reserves_no_port_or_address(
    world: World,
) -> None:
    await world.put(build.network("full", subnets=["10.7.0.0/29"]))
    await world.put(build.network("free", subnets=["10.8.0.0/29"]))
    crowd = build.service("crowd", networks=["full"], mode="dnsrr")
    web = build.service("web", networks=["free", "full"], ports=[build.port(80, 8080)])
    await world.put(crowd, *tasks_of(crowd, range(1, 6)))
    await world.put(web, build.task(web))
    assert world.task("task-web-1").status.err == "no free address in network full: 6/6 in use"
    other = build.service("other", networks=["free"], ports=[build.port(80, 8080)])
    await world.put(other, *tasks_of(other, range(1, 5)))
    assert world.service(other.id).endpoint.ports == (build.port(80, 8080),)
    assert world.task("task-other-4").status.state is TaskState.PENDING


async def test_the_pool_leaves_a_subnet_to_the_new_network_that_names_it(world: World) -> None:
    await world.put(build.network("a"), build.network("b", subnets=["10.80.0.0/16"]))
    assert world.network("network-b").allocation_error == ""
    assert world.network("network-a").ipam.config[0].subnet == "10.81.0.0/24"


async def test_a_dynamic_port_is_none_that_another_new_service_names(world: World) -> None:
    fixed = build.service("b", ports=[build.port(80, DYNAMIC_FIRST)])
    await world.put(build.service("a", ports=[build.port(80)]), fixed)
    ports = (port for name in "ab" for port in world.service(f"service-{name}").endpoint.ports)
    assert [port.published_port for port in ports] == [DYNAMIC_FIRST + 1, DYNAMIC_FIRST]


async def test_a_service_reserves_no_port_if_no_dynamic_port_is_free(world: World) -> None:
    every = [build.port(80) for _ in range(DYNAMIC_LAST - DYNAMIC_FIRST + 1)]
    greedy = build.service("greedy", ports=every)
    late = build.service("late", ports=[build.port(80, 8080), build.port(81)])
    await world.put(greedy)
    await world.put(late, build.task(late))
    why = (
        "all tcp ports from 30000 to 32767 are in use;"
        " choose a published port outside of this range"
    )
    assert world.task("task-late-1").status.err == why
    other = build.service("other", ports=[build.port(80, 8080)])
    await world.put(other)
    assert world.service(other.id).endpoint.ports == (build.port(80, 8080),)


async def test_a_service_that_waits_for_its_port_continues_with_another_port(world: World) -> None:
    first = build.service("first", ports=[build.port(80, 8080)])
    second = build.service("second", ports=[build.port(80, 8080)])
    await world.put(first, second, build.task(second))
    other = build.service("second", ports=[build.port(80, 8081)])
    await world.put(replace(world.service(second.id), spec=other.spec))
    assert world.task("task-second-1").status.state is TaskState.PENDING
    assert world.task("task-second-1").ports[0].published_port == 8081


async def test_dynamic_ports_stay_the_same_and_avoid_requested_ports(world: World) -> None:
    """TCP and UDP ports are independent."""
    await world.put(build.service("fixed", ports=[build.port(80, 30000)]))
    web = build.service(
        "web", ports=[build.port(80), build.port(81), build.port(53, protocol="udp")]
    )
    await world.put(web)
    ports = world.service(web.id).endpoint.ports
    assert [port.published_port for port in ports] == [30001, 30002, 30000]
    world.new_leader()
    changed = build.service("web", ports=[build.port(81), build.port(82), build.port(80)])
    await world.put(replace(world.service(web.id), spec=changed.spec))
    ports = world.service(web.id).endpoint.ports
    assert [port.published_port for port in ports] == [30002, 30003, 30001]


async def test_removed_ports_are_free_for_others_and_can_be_added_again(world: World) -> None:
    web = build.service("web", ports=[build.port(80, 8080), build.port(81, 8081)])
    await world.put(web)
    none = build.service("web")
    await world.put(replace(world.service(web.id), spec=none.spec))
    assert world.service(web.id).endpoint.ports == ()
    other = build.service("other", ports=[build.port(1, 8081)])
    await world.put(other)
    assert world.service(other.id).endpoint.ports[0].published_port == 8081
    await world.delete(world.service(other.id))
    await world.put(replace(world.service(web.id), spec=web.spec))
    assert [port.published_port for port in world.service(web.id).endpoint.ports] == [8080, 8081]


async def test_two_services_can_have_the_same_host_mode_port(world: World) -> None:
    """Ports with mode=host need nothing from the allocator."""
    ports = [build.port(80, 8080, publish_mode="host"), build.port(81, publish_mode="host")]
    one, two = build.service("one", ports=ports), build.service("two", ports=ports)
    await world.put(one, two, build.task(one), build.task(two))
    for id in ("task-one-1", "task-two-1"):
        assert world.task(id).ports == tuple(ports)


async def test_a_new_order_of_the_ports_changes_no_published_port(world: World) -> None:
    ports = [build.port(80), build.port(81, 8081), build.port(82, publish_mode="host")]
    web = build.service("web", ports=ports)
    await world.put(web)
    before = world.service(web.id).endpoint.ports
    turned = build.service("web", ports=ports[::-1])
    await world.put(replace(world.service(web.id), spec=turned.spec))
    assert world.service(web.id).endpoint.ports == before[::-1]
    assert before[0].published_port == 30000
    other = build.service("other", ports=[build.port(80)])
    await world.put(other)
    assert world.service(other.id).endpoint.ports[0].published_port == 30001


async def test_node_indexes_are_stable_and_unique(world: World) -> None:
    await world.put(build.node("a"), build.node("b"))
    indexes = {node.id: node.index for node in world.store.view().find(Node)}
    assert sorted(indexes.values()) == [1, 2]
    world.new_leader()
    await world.delete(build.node("a"))
    await world.put(build.node("c"))
    found = {node.id: node.index for node in world.store.view().find(Node)}
    assert found == {"b": indexes["b"], "c": 3}


async def test_a_new_leader_completes_unfinished_allocations(world: World) -> None:
    await world.put(build.network("net"))
    half = replace(world.network("network-net"), vni=0)
    await world.store.update(lambda tx: tx.put(half))
    web = build.service("web", networks=["net"])
    await world.store.update(lambda tx: [tx.put(web), tx.put(build.task(web))])
    world.new_leader()
    await world.loops.settle()
    assert world.network("network-net").vni
    assert world.network("network-net").ipam == half.ipam
    assert world.task("task-web-1").status.state is TaskState.PENDING


async def test_tasks_that_should_not_run_get_no_address(world: World) -> None:
    web = build.service("web", networks=["net"])
    stale = build.task(web, desired=TaskState.REMOVE)
    dead = build.task(web, slot=2, status=TaskStatus(state=TaskState.FAILED))
    await world.put(build.network("net"), web, stale, dead)
    assert not any(task.networks_attachments for task in world.store.view().find(Task))


async def test_the_addresses_of_thirty_tasks_take_only_one_log_entry(world: World) -> None:
    web = build.service("web", networks=["net"])
    await world.put(build.network("net"), web)
    before = world.store.version
    await world.put(*tasks_of(web, range(30)))
    assert world.store.version == before + 2
    values = all_addresses(world.store)
    assert len(set(values)) == len(values) == 31
    assert all(ipaddress.ip_interface(value) for value in values)


async def test_a_plain_container_gets_an_address_or_an_error_at_once(world: World) -> None:
    """After an error, no address is in use."""
    await world.put(build.network(subnets=["10.9.0.0/29"], attachable=True))

    async def attach(number: int, wish: str = "") -> ContainerAttachment:
        await world.put(build.attachment(number, wish=wish))
        return found(number)

    def found(number: int) -> ContainerAttachment:
        item = world.store.view().get(ContainerAttachment, f"{number:025}")
        assert item is not None
        return item

    first, fixed = await attach(1), await attach(2, "10.9.0.6")
    assert (first.address, first.mac) == ("10.9.0.2/29", "02:42:0a:09:00:02")
    assert fixed.address == "10.9.0.6/29"
    for wish in ("10.9.0.6", "10.9.0.2", "10.9.0.1", "10.9.0.0", "10.9.0.7"):
        wrong = await attach(3, wish)
        assert (wrong.address, wrong.error) == ("", f"Address already in use: {wish}")
        await world.delete(wrong)
    wrong = await attach(3, "10.8.0.1")
    assert "does not belong to any" in wrong.error
    await world.delete(wrong)
    assert [(await attach(number)).address for number in (4, 5, 6)] == [
        f"10.9.0.{number}/29" for number in (3, 4, 5)
    ]
    assert "no free address in network net: 6/6 in use" in (await attach(7)).error
    world.new_leader()
    await world.delete(found(4), found(7))
    assert (await attach(8)).address == "10.9.0.3/29"


async def test_tasks_get_no_addresses_on_networks_that_nodes_create(world: World) -> None:
    """Nor do tasks get addresses on the networks host and bridge."""
    lan = build.network("lan")
    spec = replace(lan.spec, driver="macvlan", config_from={"Network": "ranges"})
    service = build.service(networks=["lan", "bridge"])
    await world.put(replace(lan, spec=spec), service, build.task(service, id="t1"))
    (found,) = world.task("t1").networks_attachments
    assert (found.network_name, found.addresses, found.config) == ("lan", (), "ranges")
    assert world.task("t1").status.state is TaskState.PENDING
    assert world.service(service.id).endpoint.virtual_ips == ()
    assert world.network(lan.id).vni == 0


async def test_a_plain_container_gets_an_ipv4_and_an_ipv6_address_or_none(world: World) -> None:
    subnets = ["10.9.0.0/29", "fd00:9::/64"]
    await world.put(build.network(subnets=subnets, attachable=True, ipv6=True))
    await world.put(build.attachment(1, wish6="fd00:9::77"), build.attachment(2, wish6="fd00:9::1"))
    found = world.store.view().find(ContainerAttachment)
    assert [(item.address, item.address6) for item in found] == [
        ("10.9.0.2/29", "fd00:9::77/64"),
        ("", ""),
    ]
    assert found[1].error == "Address already in use: fd00:9::1"
    books = world.loops.loops[0]._books  # type: ignore[attr-defined]
    # used addresses of each subnet: that of the gateway, and that of the first container
    assert [item.used_count for item in _address_pools(books)] == [2, 2]


def _address_pools(books: Any) -> list[Any]:
    return [subnet.addresses for item in books._networks["network-net"] for subnet in item._subnets]


async def test_assigned_addresses_are_written_even_if_the_log_entry_is_full(world: World) -> None:
    """If they were written later, they might no longer match the task."""
    web, far = build.service("web"), build.service("far", networks=["network-none"])
    tasks = [*tasks_of(web, range(1, 6)), *tasks_of(far, range(1, ENTRY_CHANGES_MAX + 9))]
    await world.put(web, far)
    await world.store.update(lambda tx: [tx.put(task) for task in tasks])
    (allocator,) = world.loops.loops
    for task in tasks:
        allocator.on_event(Event("create", world.task(task.id), None))
    await world.store.update(lambda tx: allocator.reconcile(tx, world.loops.now))
    assert {world.task(task.id).status.state for task in tasks[:5]} == {TaskState.PENDING}
    assert allocator.is_dirty


async def test_a_service_never_gets_the_same_published_port_twice(world: World) -> None:
    """A service may ask for the number that another of its ports has got from the cluster."""
    web = build.service("web", ports=[build.port(80)])
    await world.put(web)
    assert world.service(web.id).endpoint.ports[0].published_port == 30000
    both = build.service("web", ports=[build.port(80), build.port(81, 30000)])
    await world.put(replace(world.service(web.id), spec=both.spec))
    ports = world.service(web.id).endpoint.ports
    assert [(port.target_port, port.published_port) for port in ports] == [(80, 30001), (81, 30000)]


async def test_a_full_network_gets_more_subnets_from_the_pool(world: World) -> None:
    """No address or subnet is assigned twice, also not by a new leader."""
    services = [build.service(f"s{number}", networks=["big"]) for number in range(300)]
    await world.put(build.network("big", ipv6=True), *services)
    await world.put(build.network("other"), *(build.task(one, slot=1) for one in services))
    world.new_leader()
    await world.put(*tasks_of(services[0], range(2, 200)))
    assert {task.status.state for task in world.store.view().find(Task)} == {TaskState.PENDING}
    given = all_addresses(world.store)
    assert len(given) == len(set(given)) == 2 * (600 + 198)
    subnets = [config.subnet for config in world.network("network-big").ipam.config]
    assert [one for one in subnets if ":" not in one] == [f"10.80.{n}.0/24" for n in (0, 1, 3, 4)]
    await world.delete(*world.store.view().find(Task), *services, world.network("network-big"))
    await world.put(build.network("again", subnets=["10.80.4.0/24"]))
    assert world.network("network-again").allocation_error == ""


async def test_a_full_network_grows_as_soon_as_the_pool_allows_it(world: World) -> None:
    web = build.service("web", networks=["a"], mode="dnsrr")
    await world.put(build.cluster(default_addr_pool=("10.7.0.0/28",), subnet_size=29))
    await world.put(build.node("m1"), build.network("a"), build.network("b"), web)
    await world.put(*tasks_of(web, range(1, 7)))
    assert "6/6 in use, and it cannot grow" in world.task("task-web-6").status.err
    assert "has no free /29 subnet left" in world.task("task-web-6").status.err
    await world.delete(world.network("network-b"))
    assert address(world.task("task-web-6")) == "10.7.0.10/29"


async def test_a_network_grows_only_to_its_limit(world: World) -> None:
    web = build.service("web", networks=["a"], mode="dnsrr")
    await world.put(build.cluster(subnet_size=29))
    await world.put(build.network("a"), web, *tasks_of(web, range(1, 64 * 5 + 2)))
    (error,) = filter(None, (task.status.err for task in world.store.view().find(Task)))
    assert error.endswith("it has 64 subnets; use a network with a larger --subnet")


async def test_a_dynamic_port_is_none_that_a_service_has_in_mode_host(world: World) -> None:
    await world.put(build.service("own", ports=[build.port(80, 30000, publish_mode="host")]))
    web = build.service("web", ports=[build.port(80)])
    await world.put(web)
    assert world.service(web.id).endpoint.ports[0].published_port == 30001


async def test_tasks_without_a_node_leave_addresses_for_the_routes_of_others(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(allocator, "UNPLACED_MAX", 10)
    network = replace(build.network("routes"), id=proxy_network.NETWORK_ID)
    wish = NetworkAttachmentConfig(target=network.id)
    many, blog = (
        build.service(name, task=replace(build.task_spec(), networks=(wish,)))
        for name in ("many", "blog")
    )

    def served(service: Service) -> list[Task]:
        tasks = world.store.view().find(Task, service_id=service.id)
        return [task for task in tasks if task.networks_attachments]

    await world.put(network, many, blog, *(build.task(many, slot=n) for n in range(1, 26)))
    world.new_leader()
    await world.put(build.task(blog))
    assert (len(served(many)), len(served(blog))) == (10, 1)
    for expected in (20, 25):
        await world.put(*(replace(task, node_id="n1") for task in served(many)))
        assert len(served(many)) == expected
