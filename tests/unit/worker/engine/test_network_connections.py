"""Tests the networks of plain containers, and their records after a crash."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from common.docker.driver_opts import ENDPOINT_SYSCTLS
from common.errors import Forbidden, Invalid, NotFound, NotSupported, ShoalError
from common.model.base import ZERO_TIME
from common.model.container import (
    ContainerConfig,
    ContainerCreate,
    EndpointConfig,
    EndpointIPAM,
    HostConfig,
    NetworkingConfig,
)
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.model.container import Container, ContainerRecord, ContainerState
from worker.engine.model.container_store import ContainerStore
from worker.engine.network_connections import NetworkConnections, sync_recorded_networks
from worker.network.model import AssignedAddresses, Attachment, Interface, Sandbox

ONE = Attachment(network_id="1" * 64, network_name="one")
TWO = Attachment(network_id="2" * 64, network_name="two")


class Networks:
    """Plays the network controller of a node with four networks."""

    def __init__(self, *, in_cluster: bool = False) -> None:
        self.in_cluster = in_cluster

    def inspect(self, name: str) -> dict[str, Any]:
        known = {"bridge": "b" * 64, "host": "h" * 64, "one": "1" * 64, "two": "2" * 64}
        if name not in known and name not in known.values():
            raise NotFound(f"network {name} not found")
        return next({"Name": n, "Id": id} for n, id in known.items() if name in (n, id))

    def check_address(self, network_id: str, address: str) -> None:
        if address == "wrong":
            raise Invalid(address)


def container(name: str = "box", **more: Any) -> Container:
    fields: dict[str, Any] = {"host_config": HostConfig(), "attachments": (ONE,)} | more
    fields.setdefault("config", ContainerConfig())
    record = ContainerRecord(
        id=name * 4, name=name, created_at=ZERO_TIME, image_id="",
        path="x", args=(), **fields,
    )  # fmt: skip
    return Container(record, ContainerState())


def connections(tmp_path: Path, *known: Container, in_cluster: bool = False) -> NetworkConnections:
    def find(ref: str) -> Container:
        for one in known:
            if ref in (one.name, one.id):
                return one
        raise NotFound(f"No such container: {ref}")

    disk = ContainerStore(tmp_path / "containers")
    for one in known:
        disk.create(one.record)
    networks = Networks(in_cluster=in_cluster)
    containers: Any = SimpleNamespace(find=find)
    return NetworkConnections(
        containers=containers, disk=cast(Any, disk), networks=cast(Any, networks)
    )


def test_endpoint_settings_are_stored_in_the_attachment(tmp_path: Path) -> None:
    point = EndpointConfig(
        aliases=("a", "b", "a"), links=("db", "db:store"), mac_address="02-00-00-00-00-AA",
        ipam_config=EndpointIPAM(ipv4_address="10.0.0.9"), gw_priority=3,
    )  # fmt: skip
    found = connections(tmp_path, container("db")).build_attachment("one", point)
    assert found == replace(
        ONE, address="10.0.0.9", mac="02:00:00:00:00:aa", aliases=("a", "b"), priority=3,
        links=("db:db", "db:store"),
    )  # fmt: skip
    shown = EndpointConfig(mac_address="02:42:0A:00:00:02", ip_address="10.0.0.2")
    assert connections(tmp_path / "3").build_attachment("one", shown).mac == ""
    db = container("db", config=ContainerConfig(hostname="h"), attachments=())
    on_bridge = connections(tmp_path / "2", db)
    found = on_bridge.build_attachment("bridge", EndpointConfig(links=("db:store",)))
    assert found.links == ("dbdbdbdb:store", "dbdbdbdb:db", "dbdbdbdb:h")


@pytest.mark.parametrize(
    ("network", "point", "error", "message"),
    [
        ("nosuch", {}, Invalid, "network nosuch not found: make it"),
        ("host", {}, Invalid, "cannot be one of several"),
        ("bridge", {"aliases": ("a",)}, Invalid, "only for containers in user defined"),
        ("one", {"aliases": ("a b",)}, Invalid, "alias 'a b'"),
        ("one", {"links": ("nobody",)}, Invalid, "could not get container for nobody"),
        ("one", {"links": ("far",)}, Invalid, "links and the host network, which far has"),
        ("bridge", {"links": ("box",)}, Invalid, "box is not attached to default bridge"),
        ("one", {"mac_address": "1:2"}, Invalid, "invalid MAC address: 1:2"),
        ("one", {"ipam_config": EndpointIPAM(link_local_ips=("10.0.0.1",))}, Invalid, "'10.0.0.1'"),
        ("one", {"driver_opts": {"o": "1"}}, NotSupported, "DriverOpts 'o'"),
        ("one", {"driver_opts": {ENDPOINT_SYSCTLS: "kernel.x=1"}}, Invalid, "'kernel.x=1'"),
        ("one", {"ipam_config": EndpointIPAM(ipv6_address="10.0.0.1")}, Invalid, "not an IPv6"),
        ("one", {"ipam_config": EndpointIPAM(ipv4_address="wrong")}, Invalid, "wrong"),
    ],
)
def test_invalid_endpoint_settings_are_refused(
    network: str, point: dict[str, Any], error: type[ShoalError], message: str, tmp_path: Path
) -> None:
    far = container("far", host_config=HostConfig(network_mode="host"))
    with pytest.raises(error, match=message):
        connections(tmp_path, far, container()).build_attachment(network, EndpointConfig(**point))


async def test_networks_of_a_stopped_container_are_saved_in_its_record(tmp_path: Path) -> None:
    box = container()
    networks = connections(tmp_path, box)
    await networks.connect(box, "two", EndpointConfig())
    assert box.record.attachments == (ONE, TWO)
    await networks.connect(box, "two", EndpointConfig(aliases=("again",)))
    assert box.record.attachments == (ONE, TWO)
    for name in ("one", "two"):
        await networks.disconnect(box, name)
    with pytest.raises(Forbidden, match="is not connected to network one"):
        await networks.disconnect(box, "one")
    [(record, _)] = ContainerStore(tmp_path / "containers").load_all()
    assert (record.attachments, record.detached) == ((), True)


async def test_a_stopped_container_can_get_more_aliases_on_a_cluster_network(
    tmp_path: Path,
) -> None:
    box = container()
    networks = connections(tmp_path, box, in_cluster=True)
    for names in ((), ("db",)):
        await networks.connect(box, "app", EndpointConfig(aliases=names))
    assert [one.aliases for one in box.record.attachments] == [(), ("db",)]


@pytest.mark.parametrize(
    ("more", "error", "message"),
    [
        ({"owner": "task"}, Forbidden, "its networks are those of its service"),
        ({"host_config": HostConfig(network_mode="host")}, Invalid, "host network"),
        ({"host_config": HostConfig(network_mode="none")}, Invalid, r"private \(none\) mode"),
        ({"host_config": HostConfig(network_mode="container:x")}, Invalid, "sharing network"),
    ],
)
async def test_tasks_and_containers_without_own_network_cannot_be_connected(
    more: dict[str, Any], error: type[ShoalError], message: str, tmp_path: Path
) -> None:
    box = container(**more)
    with pytest.raises(error, match=message):
        await connections(tmp_path, box).connect(box, "two", EndpointConfig())


def test_after_a_crash_the_record_gets_the_networks_of_the_sandbox() -> None:
    box = container()
    shown = Interface(name="eth0", network_id=TWO.network_id, network_name="two", address="x")
    box.sandbox = Sandbox(id="x", netns="/x", interfaces=(shown,), attachments=(TWO,))
    sync_recorded_networks(box)
    assert (box.record.attachments, box.record.detached) == ((TWO,), False)
    box.sandbox = Sandbox(id="x", netns="/x")
    sync_recorded_networks(box)
    assert (box.record.attachments, box.record.detached) == ((), True)
    task = container(owner="task")
    task.sandbox = box.sandbox
    sync_recorded_networks(task)
    assert task.record.attachments == (ONE,)


async def test_a_network_unknown_to_the_node_is_treated_as_a_cluster_network(
    tmp_path: Path,
) -> None:
    """The managers are asked for such a network when the container starts."""
    box = container()
    networks = connections(tmp_path, box, in_cluster=True)
    shared = Attachment(network_id="", network_name="net", shared=True)
    fixed = EndpointConfig(aliases=("a",), ipam_config=EndpointIPAM(ipv4_address="10.0.0.9"))
    assert networks.build_attachment("net", fixed) == replace(
        shared, aliases=("a",), address="10.0.0.9"
    )
    assert networks.build_attachment("one", EndpointConfig()) == ONE
    for wrong in ({"mac_address": "02:00:00:00:00:aa"}, {"links": ("db",)}):
        with pytest.raises(NotSupported, match="not for networks of the cluster"):
            networks.build_attachment("net", EndpointConfig(**wrong))
    await networks.connect(box, "net", EndpointConfig())
    assert box.record.attachments == (ONE, shared)
    await networks.connect(box, "net", EndpointConfig())
    assert box.record.attachments == (ONE, shared)
    await networks.disconnect(box, "net")
    assert box.record.attachments == (ONE,)
    with pytest.raises(Forbidden, match="is not connected to network net"):
        await networks.disconnect(box, "net")


def test_after_a_crash_the_record_keeps_only_the_requested_address() -> None:
    requested = Attachment(network_id="", network_name="net", address="10.0.0.9", shared=True)
    place = AssignedAddresses(
        id="p", network_id="n1", address="10.0.0.9/24", mac="02:42:0a:00:00:09"
    )
    found = replace(requested, network_id="n1", place=place)
    box = container(attachments=(requested,))
    box.sandbox = Sandbox(id=box.id, netns="/x", attachments=(found,))
    sync_recorded_networks(box)
    assert box.record.attachments == (replace(requested, network_id="n1"),)


async def test_a_name_that_begins_another_networks_id_disconnects_only_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Networks, "inspect", lambda *_: {"Name": "one", "Id": ONE.network_id})
    box = container(attachments=(ONE, Attachment(network_id="", network_name="11", shared=True)))
    await connections(tmp_path, box, in_cluster=True).disconnect(box, "11")
    assert box.record.attachments == (ONE,)


@pytest.mark.real_time
async def test_a_network_with_its_id_as_mode_and_its_name_as_endpoint_is_attached_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    monkeypatch.setattr(engine._connections, "_networks", Networks())
    points = {"two": EndpointConfig(), "one": EndpointConfig(aliases=("db",))}
    body = ContainerCreate(
        image="img",
        host_config=HostConfig(network_mode=ONE.network_id),
        networking_config=NetworkingConfig(endpoints_config={**points}),
    )
    record = engine.find(await engine.create(body)).record
    await engine.close()
    assert record.attachments == (replace(ONE, aliases=("db",)), TWO)


def test_an_endpoint_on_a_cluster_network_can_be_copied_from_inspect(tmp_path: Path) -> None:
    shown = EndpointConfig(mac_address="02:42:0a:00:00:09", ip_address="10.0.0.9")
    found = connections(tmp_path, in_cluster=True).build_attachment("net", shown)
    assert found == Attachment(network_id="", network_name="net", shared=True)


@pytest.mark.parametrize(
    "old", [replace(ONE, network_id="9" * 64), replace(ONE, network_id="", shared=True)]
)
async def test_connecting_to_a_recreated_network_replaces_the_removed_one(
    tmp_path: Path, old: Attachment
) -> None:
    box = container(attachments=(old, TWO))
    await connections(tmp_path, box).connect(box, "one", EndpointConfig())
    assert box.record.attachments == (TWO, ONE)
