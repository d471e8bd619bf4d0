"""Tests the API operations on nodes, networks and the cluster itself."""

import asyncio
import datetime as dt
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import (
    Conflict,
    Forbidden,
    Invalid,
    NotFound,
    NotSupported,
    ShoalError,
    Unavailable,
)
from common.model.cluster import (
    USUAL_RAFT,
    CAConfig,
    Cluster,
    DispatcherConfig,
    EncryptionConfig,
    ExternalCA,
    Ingress,
    RaftConfig,
)
from common.model.network import IPAM, IPAMConfig, Network, NetworkSpec
from common.model.node import (
    Availability,
    EngineDescription,
    Node,
    NodeDescription,
    NodeState,
    Role,
)
from common.model.task import NetworkAttachment, TaskState, TaskStatus
from manager.api.manager_status import ManagerInfo, list_managers
from manager.ca import revocation
from manager.raft.message import Member
from manager.raft.status import FollowerStatus, RaftStatus
from tests.support import build
from tests.unit.manager.api.conftest import World


def manager(node_id: str, reachability: str = "reachable", leader: bool = False) -> ManagerInfo:
    return ManagerInfo(node_id, f"raft-{node_id}", f"{node_id}:2377", leader, reachability)


async def version(world: World, id: str) -> int:
    node = world.store.view().get(Node, id)
    assert node is not None
    return node.version.index


async def test_availability_and_labels_of_a_node_can_be_changed(world: World) -> None:
    await world.put(build.node("box", id="n1"))
    spec = replace(
        world.api.nodes.get("box").spec, availability=Availability.DRAIN, labels={"a": "b"}
    )
    seen = await version(world, "n1")
    await world.put(replace(world.api.nodes.get("box"), boot_id="came back meanwhile"))
    after = await world.api.nodes.update("box", seen, spec)
    assert after.spec == spec
    with pytest.raises(Conflict, match="update out of sequence"):
        await world.api.nodes.update("box", seen, spec)


async def test_a_manager_is_shown_with_its_raft_status(world: World) -> None:
    await world.put(build.node("a", role=Role.MANAGER), build.node("b"))
    world.managers = [manager("a", leader=True)]
    shown = world.api.nodes.get("a").manager_status
    assert shown is not None
    assert (shown.leader, shown.reachability, shown.addr) == (True, "reachable", "a:2377")
    assert world.api.nodes.get("b").manager_status is None


async def demote(world: World, id: str) -> Node:
    spec = replace(world.api.nodes.get(id).spec, role=Role.WORKER)
    return await world.api.nodes.update(id, await version(world, id), spec)


async def test_a_demotion_that_would_lose_the_quorum_is_refused(world: World) -> None:
    """The last manager cannot be demoted, either."""
    await world.put(*(build.node(id, role=Role.MANAGER) for id in "abc"))
    world.managers = [manager("a", leader=True), manager("b"), manager("c", "unreachable")]
    with pytest.raises(Conflict, match="loss of quorum, since only 1 of the 2"):
        await demote(world, "b")
    assert (await demote(world, "c")).spec.role is Role.WORKER
    joining = replace(manager("c", "unknown"), votes=False)
    world.managers = [manager("a", leader=True), manager("b", "unreachable"), joining]
    with pytest.raises(Conflict, match="only 0 of the 1"):
        await demote(world, "a")
    world.managers = [manager("a", leader=True), manager("b")]
    await demote(world, "b")
    with pytest.raises(Conflict, match="last manager"):
        await demote(world, "a")


async def promote(world: World, id: str) -> Node:
    spec = replace(world.api.nodes.get(id).spec, role=Role.MANAGER)
    return await world.api.nodes.update(id, await version(world, id), spec)


async def test_a_node_with_an_older_release_cannot_become_a_manager(world: World) -> None:
    """As a manager, it would lose stored fields that it does not know."""

    def node(id: str, release: str) -> Node:
        engine = EngineDescription(engine_version=release)
        return replace(build.node(id), description=NodeDescription(engine=engine))

    await world.put(build.cluster(release="0.6.0"), node("old", "0.5.0"), node("new", "0.6.0"))
    with pytest.raises(Conflict, match=r"install release 0\.6\.0 there before you promote it"):
        await promote(world, "old")
    assert (await promote(world, "new")).spec.role is Role.MANAGER


async def test_an_active_node_can_be_removed_only_with_force(world: World) -> None:
    """The tasks of a removed node are ORPHANED."""
    web = build.service()
    await world.put(
        build.node("m", role=Role.MANAGER),
        build.node("up"),
        build.node("gone", state=NodeState.DOWN),
        web,
        build.task(web, id="t1", node="up", state=TaskState.RUNNING),
        build.task(web, id="t2", node="up", state=TaskState.FAILED),
    )
    with pytest.raises(Conflict, match="is a cluster manager"):
        await world.api.nodes.remove("m", force=True)
    with pytest.raises(Conflict, match="is not down"):
        await world.api.nodes.remove("up")
    await world.api.nodes.remove("gone")
    await world.api.nodes.remove("up", force=True)
    with pytest.raises(NotFound, match="node up not found"):
        world.api.nodes.get("up")
    states = [world.api.tasks.get(id).status.state for id in ("t1", "t2")]
    assert states == [TaskState.ORPHANED, TaskState.FAILED]
    assert set(world.api.cluster.get().removed_nodes) == {"gone", "up"}


@pytest.mark.parametrize(
    ("filters", "ids"),
    [
        ({"name": ["box"]}, ["n1"]),
        ({"id": ["n"]}, ["n1", "n2"]),
        ({"role": ["manager"]}, ["n2"]),
        ({"membership": ["pending"]}, []),
        ({"membership": ["accepted"]}, ["n1", "n2"]),
        ({"node.label": ["disk=ssd"]}, ["n1"]),
        ({"label": ["gpu"]}, ["n2"]),
    ],
)
async def test_nodes_can_be_filtered(
    world: World, filters: dict[str, list[str]], ids: list[str]
) -> None:
    await world.put(
        build.node("box-1", id="n1", labels={"disk": "ssd"}),
        build.node("other", id="n2", role=Role.MANAGER, engine_labels={"gpu": "1"}),
    )
    assert [node.id for node in world.api.nodes.list(filters)] == ids


@pytest.mark.parametrize("role", Role)
async def test_the_error_for_a_machine_that_joined_again_has_its_ids(world: World, role) -> None:
    old = build.node("box", id="n1", state=NodeState.DOWN, role=role)
    await world.put(old, build.node("box", id="n2"))
    with pytest.raises(Invalid, match=r"n1 is down, n2 is ready.*shoal node rm n1$") as caught:
        world.api.nodes.get("box")
    assert ("shoal node demote n1" in str(caught.value)) == (role is Role.MANAGER)


async def test_an_ambiguous_node_name_or_id_is_refused(world: World) -> None:
    await world.put(build.node("box", id="n1"), build.node("box", id="n2"))
    with pytest.raises(Invalid, match="node box is ambiguous"):
        world.api.nodes.get("box")
    with pytest.raises(Invalid, match="node n is ambiguous"):
        world.api.nodes.get("n")
    with pytest.raises(NotFound):
        world.api.nodes.get("")


def test_the_leader_reports_which_managers_are_reachable() -> None:
    members = tuple(Member(f"r{i}", f"n{i}", f"a{i}:1") for i in range(3))
    followers = (
        FollowerStatus("r1", 5, "replicate", True),
        FollowerStatus("r2", 5, "probe", False),
    )
    status = RaftStatus("leader", 2, "r0", members, 5, 5, followers)
    found = [(info.node_id, info.leader, info.reachability) for info in list_managers(status)]
    assert found == [
        ("n0", True, "reachable"),
        ("n1", False, "reachable"),
        ("n2", False, "unreachable"),
    ]


# Networks


def net(name: str = "front", **more: Any) -> NetworkSpec:
    return NetworkSpec(name=name, driver="overlay", **more)


def subnets(*ranges: str, **more: Any) -> IPAM:
    return IPAM(config=tuple(IPAMConfig(subnet=range, **more) for range in ranges))


def on_nodes(config: str = "", **more: Any) -> NetworkSpec:
    """Return the spec of a bridge network that each node creates itself."""
    return NetworkSpec(name="front", driver="bridge", config_from={"Network": config}, **more)


MTU = "com.docker.network.driver.mtu"
VNI = "com.docker.network.driver.overlay.vxlanid_list"

BAD = [
    (net(""), Invalid, "network name is missing"),
    (net("a/b"), Invalid, "'a/b' is not valid"),
    (net("host"), Forbidden, "reserved"),
    (replace(net(), driver="weave"), NotSupported, "'weave'"),
    (replace(net(), driver="macvlan"), Invalid, "its own ranges and options for a macvlan"),
    (replace(net(ipam=subnets("10.7.0.0/24")), driver="bridge"), Invalid, "options for a br"),
    (net(ingress=True), Conflict, "already present"),
    (net(scope="local"), Invalid, "scope 'local' is not valid for an overlay"),
    (on_nodes(config_only=True), Invalid, "leave out the scope"),
    (on_nodes(ingress=True), Invalid, "cannot have the driver bridge"),
    (on_nodes(config="lan", ipam=subnets("10.7.0.0/24")), Invalid, "or put them into lan"),
    (net(enable_ipv4=False), NotSupported, "leave out --ipv4=false"),
    (net(config_only=True), NotSupported, "config-only"),
    (net(options={"encrypted": "no"}), Invalid, "encrypted='no': give it no value"),
    (net(options={"vxlanid": "5"}), NotSupported, "'vxlanid'"),
    (net(ipam=subnets("10.0.0.0/33")), Invalid, "10.0.0.0/33"),
    (net(ipam=subnets("10.7.0.0/24", gateway="10.8.0.1")), Invalid, "gateway 10.8.0.1"),
    (net(ipam=subnets("10.7.0.0/24", ip_range="10.6.0.0/16")), Invalid, "IP range 10.6.0.0/16"),
    (net(ipam=subnets("", gateway="10.8.0.1")), Invalid, "needs a subnet"),
    (net(ipam=subnets("10.7.0.0/24", aux_address={"a": "10.8.0.1"})), Invalid, "auxiliary address"),
    (net(ipam=subnets("fd00:7::/64")), Invalid, "add --ipv6"),
    (net(ipam=subnets("fd00:5::/48"), enable_ipv6=True), Conflict, "fd00:5::/64 of network back"),
    (net(options={MTU: "900"}, enable_ipv6=True), Invalid, "from 1280 to 65535"),
    (net(options={VNI: "5000,5001"}), Invalid, "'5000,5001' is not a number"),
    (net(options={VNI: "4999"}), Conflict, "VXLAN identifier 4999 is in use by network back"),
    (net(ipam=subnets("10.7.0.0/24", "10.7.0.0/16")), Invalid, "of the same network"),
    (net(ipam=subnets("10.5.0.0/16")), Conflict, "overlaps with 10.5.1.0/24 of network back"),
    (net(ipam=subnets("10.192.0.0/16")), Conflict, "the addresses of published ports"),
    (net(ipam=subnets("10.192.6.0/24")), Conflict, "the addresses of containers on node m1"),
    (net(ipam=subnets("10.20.3.0/24")), Conflict, "10.20.0.0/16, a network of node m1"),
    (net(ipam=subnets("10.30.0.0/15")), Conflict, "10.30.4.0/24, a route of node m1"),
    (net(ipam=IPAM(driver="dhcp")), NotSupported, "IPAM"),
    (net("back"), Conflict, "network with name back already exists"),
]


@pytest.mark.parametrize(("bad", "error", "says"), BAD, ids=[case[2] for case in BAD])
async def test_an_invalid_network_is_refused(
    world: World, bad: NetworkSpec, error: type[ShoalError], says: str
) -> None:
    node = build.node("m1", index=1)
    around = {"networks": ("10.20.0.0/16",), "routes": ("10.30.4.0/24", "10.7.0.0/16")}
    described = replace(node.description, hostname="m1", **around)
    back = replace(build.network("back"), ipam=subnets("10.5.1.0/24", "fd00:5::/64"), vni=4999)
    await world.put(back)
    await world.put(replace(node, description=described))
    with pytest.raises(error) as caught:
        await world.api.networks.create(bad)
    assert says in str(caught.value)
    assert len(world.store.view().find(Network)) == 1


async def test_a_subnet_that_a_node_has_just_released_can_be_used(world: World) -> None:
    """The last report of the node still lists the subnet."""
    node = build.node("m1")
    await world.put(replace(node, description=replace(node.description, networks=("10.7.0.0/24",))))
    async with asyncio.TaskGroup() as group:
        making = group.create_task(world.api.networks.create(net(ipam=subnets("10.7.0.0/24"))))
        await asyncio.sleep(0.1)
        await world.put(replace(node, index=7))
        assert not making.done()
        await world.put(node)
    assert making.result().spec.name == "front"


async def test_a_new_network_is_returned_with_its_subnets_or_the_error(world: World) -> None:
    made = await world.api.networks.create(net())
    assert await world.api.networks.wait_until_allocated(made.id) == made
    for more in ({"vni": 4999, "ipam": subnets("10.5.1.0/24")}, {"allocation_error": "full"}):
        async with asyncio.TaskGroup() as group:
            asking = group.create_task(world.api.networks.wait_until_allocated(made.id))
            await asyncio.sleep(0.1)
            assert not asking.done()
            await world.put(replace(made, **more))
        found = asking.result()
        assert found is not None
        assert (found.vni, found.allocation_error) == (
            more.get("vni", 0),
            more.get("allocation_error", ""),
        )
        await world.put(made)


async def test_a_subnet_inside_a_larger_route_of_a_node_is_accepted(
    world: World,
) -> None:
    node = build.node("m1")
    described = replace(node.description, routes=("10.0.0.0/8", "0.0.0.0/0"))
    await world.put(replace(node, description=described))
    made = await world.api.networks.create(net(ipam=subnets("10.7.0.0/24")))
    assert made.id


@pytest.mark.parametrize("value", ["", "true"])
async def test_the_option_encrypted_encrypts_a_network(world: World, value: str) -> None:
    assert (await world.api.networks.create(net(options={"encrypted": value}))).spec.is_encrypted
    assert not (await world.api.networks.create(net("back"))).spec.is_encrypted


async def test_a_network_that_a_service_uses_cannot_be_removed(world: World) -> None:
    """Without the service, it can be removed, even while tasks still stop."""
    made = await world.api.networks.create(net(ipam=subnets("10.7.0.0/24"), labels={"a": "b"}))
    web = await world.api.services.create(build.service(networks=["front"]).spec)
    with pytest.raises(Conflict, match="network front is in use by service web"):
        await world.api.networks.remove("front")
    assert [n.id for n in world.api.networks.list([False])] == [made.id]
    await world.api.services.remove(web.id)
    await world.api.networks.remove(made.id)
    assert world.api.networks.list() == []
    assert (await world.api.networks.create(net())).id != made.id


async def test_a_network_that_an_old_task_uses_cannot_be_removed(world: World) -> None:
    made = await world.api.networks.create(net())
    web = build.service("web")
    attached = (NetworkAttachment(network_id=made.id, addresses=("10.0.0.2/24",)),)
    left = build.task(web, state=TaskState.RUNNING, networks_attachments=attached)
    await world.put(web, left)
    with pytest.raises(Conflict, match=r"in use by task web\.1\..*; try again when it has stopped"):
        await world.api.networks.remove("front")
    await world.put(replace(left, desired_state=TaskState.SHUTDOWN))
    await world.api.networks.remove("front")
    with pytest.raises(Forbidden, match="pre-defined"):
        await world.api.networks.remove("host")


async def test_tasks_with_published_ports_show_their_ingress_addresses(world: World) -> None:
    """Prometheus needs these addresses."""
    ports = [build.port(80, 8080)]
    web = await world.api.services.create(build.service("web", ports=ports).spec)
    plain = await world.api.services.create(build.service("plain").spec)
    there = world.api.networks.ingress()
    assert there is not None
    assert there.created_at == world.api.cluster.get().created_at
    (vip,) = world.api.services.describe(web).endpoint.virtual_ips
    assert (vip.network_id, vip.addr) == (there.id, "10.192.0.2/10")
    assert world.api.services.describe(plain) == plain
    status = TaskStatus(state=TaskState.RUNNING, node_address="10.192.4.7")
    tasks = [replace(build.task(service), status=status) for service in (web, plain)]
    assert [*world.api.tasks.network_attachments(tasks)] == [[(there, ("10.192.4.7/10",))], []]


async def test_the_ingress_network_can_be_removed_and_created_again(world: World) -> None:
    """There is only one ingress network, with any name.

    It stays while a service publishes ports.
    """
    mine = net("mine", ingress=True)
    web = await world.api.services.create(
        build.service("web", networks=["ingress"], ports=[build.port(80, 8080)]).spec
    )
    # older specs that name the ingress network are still accepted
    assert web.spec.task_template.networks == ()
    with pytest.raises(Conflict, match="because service web depends on it"):
        await world.api.networks.remove("ingress")
    with pytest.raises(Conflict, match=r"\(ingress\) is already present"):
        await world.api.networks.create(mine)
    await world.api.services.remove(web.id)
    await world.api.networks.remove("ingress")
    with pytest.raises(NotFound):
        await world.api.networks.remove("ingress")
    with pytest.raises(Conflict, match="no ingress network is present"):
        await world.api.services.create(web.spec)
    host = build.port(80, 8081, publish_mode="host")
    await world.api.services.create(build.service("host", ports=[host]).spec)
    await world.api.networks.create(net("front"))
    with pytest.raises(Conflict, match="front already exists"):
        await world.api.networks.create(net("front", ingress=True))
    await world.api.networks.create(replace(mine, labels={"a": "b"}))
    assert world.api.cluster.get().ingress == Ingress(name="mine", labels={"a": "b"})
    with pytest.raises(Conflict, match="mine is the ingress network"):
        await world.api.networks.create(net("mine"))
    await world.api.services.create(web.spec)


@pytest.mark.parametrize(
    ("more", "why"),
    [
        ({"ipam": subnets("10.11.0.0/16")}, "uses the nodes' addresses, 10.192.0.0/10"),
        ({"ipam": subnets("10.192.0.0/10", gateway="10.192.0.1")}, "leave out --subnet"),
        ({"options": {MTU: "1200"}}, "its MTU is that of"),
        ({"attachable": True}, "neither attachable"),
        ({"enable_ipv6": True}, "leave out --ipv6"),
        ({"ipam": subnets("10.192.0.0/10")}, ""),
    ],
)
async def test_the_ingress_network_accepts_only_settings_that_inspect_shows(
    world: World, more: dict[str, Any], why: str
) -> None:
    await world.api.networks.remove("ingress")
    spec = net("ingress", ingress=True, **more)
    if why:
        with pytest.raises(Invalid, match=why):
            await world.api.networks.create(spec)
    else:
        assert (await world.api.networks.create(spec)).ipam == more["ipam"]


# The cluster


async def test_rotating_the_worker_token_keeps_the_manager_token(world: World) -> None:
    before = world.api.cluster.get()
    after = await world.api.cluster.update(
        before.spec, before.version.index, rotate_worker_token=True
    )
    assert after.root_ca.join_token_manager == "M"
    assert after.root_ca.join_token_worker.startswith("token-of-CERT-")
    with pytest.raises(Conflict, match="update out of sequence"):
        await world.api.cluster.update(before.spec, before.version.index)


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"name": "other"}, Invalid),
        ({"raft": RaftConfig(election_tick=3)}, NotSupported),
        ({"raft": RaftConfig(snapshot_interval=-1)}, Invalid),
        ({"ca_config": CAConfig(signing_ca_cert="another")}, Invalid),
        ({"ca_config": CAConfig(external_cas=(ExternalCA(url="http://x"),))}, Invalid),
        (
            {"ca_config": CAConfig(external_cas=(ExternalCA(url="https://x", ca_cert="x"),))},
            Invalid,
        ),
        (
            {"ca_config": CAConfig(external_cas=(ExternalCA(protocol="acme"),))},
            NotSupported,
        ),
        ({"ca_config": CAConfig(signing_ca_key="its key")}, Invalid),
        ({"ca_config": CAConfig(node_cert_expiry=1)}, Invalid),
        ({"dispatcher": DispatcherConfig(heartbeat_period=1)}, Invalid),
    ],
)
async def test_invalid_settings_of_the_cluster_are_refused(
    world: World, changes: dict[str, Any], error: type[ShoalError]
) -> None:
    cluster = world.api.cluster.get()
    with pytest.raises(error):
        await world.api.cluster.update(replace(cluster.spec, **changes), cluster.version.index)
    assert world.api.cluster.get() == cluster


async def test_periods_of_zero_are_stored_as_the_defaults(world: World) -> None:
    before = world.api.cluster.get()
    none = replace(
        before.spec,
        dispatcher=DispatcherConfig(heartbeat_period=0),
        ca_config=CAConfig(node_cert_expiry=0),
    )
    after = (await world.api.cluster.update(none, before.version.index)).spec
    assert after.dispatcher == DispatcherConfig()
    assert after.ca_config.node_cert_expiry == CAConfig().node_cert_expiry


async def test_the_settings_of_the_raft_log_can_be_changed(world: World) -> None:
    """Settings that are 0 or missing stay the same."""

    async def update(raft: RaftConfig) -> RaftConfig:
        cluster = world.api.cluster.get()
        spec = replace(cluster.spec, raft=raft)
        return (await world.api.cluster.update(spec, cluster.version.index)).spec.raft

    before = world.api.cluster.get().spec.raft
    assert before == USUAL_RAFT
    after = await update(RaftConfig(snapshot_interval=500))
    assert after == replace(before, snapshot_interval=500)
    assert await update(RaftConfig(election_tick=10, log_entries_for_slow_followers=7)) == replace(
        after, log_entries_for_slow_followers=7
    )


async def test_a_revocation_outlasts_certificates_from_before_a_shorter_expiry(
    world: World,
) -> None:
    node = build.node("gone", state=NodeState.DOWN)
    await world.put(node)
    for days in (1000, 200, 1):
        cluster = world.api.cluster.get()
        spec = replace(cluster.spec, ca_config=CAConfig(node_cert_expiry=days * 86400 * 10**9))
        await world.api.cluster.update(spec, cluster.version.index)
    await world.api.nodes.remove("gone")
    cluster = world.api.cluster.get()
    until = dt.datetime.fromisoformat(cluster.removed_nodes["gone"])
    assert until - cluster.updated_at > dt.timedelta(days=1000)
    revoked = revocation.revocation_list(world.store.view(), cluster.updated_at)
    assert (revoked.removed, revoked.demoted) == (("gone",), ())


async def test_a_new_root_ca_in_the_spec_starts_the_change_to_this_ca(world: World) -> None:
    """The stored spec does not have the root's key."""

    async def update(**config: Any) -> Cluster:
        cluster = world.api.cluster.get()
        spec = replace(cluster.spec, ca_config=replace(cluster.spec.ca_config, **config))
        return await world.api.cluster.update(spec, cluster.version.index)

    assert not (await update(node_cert_expiry=10**15)).root_ca.is_rotating
    first = await update(force_rotate=1)
    assert first.root_ca.next_certificate.startswith("root-")
    assert (await update()).root_ca == first.root_ca
    own = await update(signing_ca_cert="own root", signing_ca_key="own key")
    assert (own.root_ca.next_certificate, own.root_ca.next_key) == ("own root", "own key")
    assert own.spec == first.spec
    assert (await update(signing_ca_cert="own root")).root_ca == own.root_ca
    assert (await update(signing_ca_cert="own root", force_rotate=9)).root_ca == own.root_ca


async def test_turning_on_autolock_creates_an_unlock_key(world: World) -> None:
    """The key stays the same until it is replaced on request, or autolock is turned off."""

    async def update(locked: bool, **more: bool) -> str:
        cluster = world.api.cluster.get()
        spec = replace(cluster.spec, encryption_config=EncryptionConfig(auto_lock_managers=locked))
        return (await world.api.cluster.update(spec, cluster.version.index, **more)).unlock_key

    with pytest.raises(Invalid, match="autolock is not turned on"):
        await update(False, rotate_unlock_key=True)
    first = await update(True)
    assert first.startswith("SWMKEY-1-")
    assert await update(True, rotate_worker_token=True) == first
    second = await update(True, rotate_unlock_key=True)
    assert second not in ("", first)
    with pytest.raises(Invalid, match="this update turns autolock off"):
        await update(False, rotate_unlock_key=True)
    assert await update(False) == ""
    assert await update(True) not in ("", first, second)


async def test_the_cluster_counts_its_nodes_and_can_be_missing(world: World) -> None:
    await world.put(build.node("a", role=Role.MANAGER), build.node("b"))
    assert world.api.cluster.node_counts() == {"Nodes": 2, "Managers": 1}
    await world.store.update(lambda tx: tx.delete(Cluster, "cluster-1"))
    assert world.api.cluster.find() is None
    with pytest.raises(Unavailable):
        world.api.cluster.get()


async def test_name_and_subnet_of_a_removed_network_can_be_used_at_once(
    world: World,
) -> None:
    """Scripts remove a stack and deploy it again at once, while tasks still stop.

    The new network waits until the old one is gone.
    """
    leaving = replace(build.network("old"), ipam=subnets("10.7.0.0/24"), vni=4999)
    await world.put(replace(leaving, pending_delete=True))
    asked = net(
        ipam=subnets("10.7.0.0/24"),
        options={"com.docker.network.driver.overlay.vxlanid_list": "4999"},
    )
    made = await world.api.networks.create(asked)
    assert world.api.networks.list() == [made]
