"""Tests the endpoint table: its answers, and what a change affects."""

import base64
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.protocol.endpoint_table import (
    SERVED_BY,
    IngressBackend,
    NetworkChange,
    NetworkItem,
    OverlayEndpoint,
    OverlayNetwork,
    Peer,
    PublishedPort,
    ServiceEntry,
    entry_key,
)
from tests.support.table_digest import table_digest
from worker.network.endpoint_table import EVERYWHERE, EndpointTable, RemoteEndpoint, TableChanges
from worker.network.overlay import encryption


def endpoint(number: int, node: str = "n1", active: bool = True) -> OverlayEndpoint:
    return OverlayEndpoint(
        task_id=f"t{number}",
        network_id="net",
        node_id=node,
        address=f"10.0.1.{number}",
        mac=f"02:42:0a:00:01:{number:02x}",
        task_name=f"web.{number}",
        service_id="svc",
        active=active,
    )


WEB = ServiceEntry(
    service_id="svc",
    name="web",
    vips={"net": "10.0.1.2"},
    ports=(PublishedPort(protocol="tcp", published=80, target=8000),),
)
PEERS = tuple(Peer(node_id=f"n{i}", index=i, address=f"192.0.2.{i}") for i in (1, 2, 3))


def backend(number: int, active: bool = True) -> IngressBackend:
    return IngressBackend(
        task_id=f"t{number}",
        service_id="svc",
        node_id="n1",
        address=f"10.192.4.{number}",
        active=active,
    )


def test_remote_endpoints_include_inactive_tasks_of_other_nodes() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(*PEERS, endpoint(5), endpoint(6, "n2", active=False))))
    assert table.remote_endpoints("net", "n1") == {
        "10.0.1.6": RemoteEndpoint("02:42:0a:00:01:06", "192.0.2.2")
    }
    assert table.active_addresses("net", "svc") == ["10.0.1.5"]


def test_the_vip_of_a_sidecar_follows_the_tasks_of_its_owner() -> None:
    aliases = {"net": (SERVED_BY + "svc",)}
    sidecar = ServiceEntry(service_id="side", name="app", vips={"net": "10.0.1.3"}, aliases=aliases)
    earlier = msgspec.structs.replace(endpoint(4), service_id="side")
    table = EndpointTable()
    table.apply(NetworkChange(puts=(WEB, sidecar, earlier)))
    assert ("net", "side") in table.apply(NetworkChange(puts=(endpoint(5),))).groups
    assert table.active_addresses("net", "side") == ["10.0.1.4"]
    table.apply(NetworkChange(removes=(entry_key(earlier),)))
    assert table.active_addresses("net", "side") == ["10.0.1.5"]


def test_endpoints_on_encrypted_networks_are_reached_through_tunnels() -> None:
    table = EndpointTable()
    secret = OverlayNetwork(id="net", name="n", vni=4097, subnets=(), encrypted=True)
    table.apply(NetworkChange(puts=(*PEERS, secret, endpoint(6, "n2"))))
    assert table.remote_endpoints("net", "n1")["10.0.1.6"].vtep == "100.64.0.2"


def test_nodes_with_an_invalid_tunnel_key_get_no_tunnel() -> None:
    """An invalid public key of one node does not affect the other nodes."""
    good = base64.b64encode(bytes(32)).decode()
    tunnel_keys = ("", "é", "AAAA", good + "=", good)
    peers = [
        Peer(node_id=f"n{i}", index=i, address=f"192.0.2.{i}", tunnel_key=text)
        for i, text in enumerate(tunnel_keys)
    ]
    reached = {peer.index: peer.address for peer in peers}
    assert encryption.tunnel_peers(peers, reached) == {
        4: encryption.TunnelPeer(bytes(32), "192.0.2.4")
    }


def test_an_endpoint_is_reachable_once_the_address_of_its_node_is_known() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(endpoint(5, "n3"),)))
    assert table.remote_endpoints("net", "n1") == {}
    assert table.apply(NetworkChange(puts=PEERS)).peers
    assert "10.0.1.5" in table.remote_endpoints("net", "n1")


def test_deactivating_a_task_changes_load_balancing_but_not_forwarding() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(*PEERS, WEB, endpoint(5))))
    touched = table.apply(NetworkChange(puts=(endpoint(5, active=False),)))
    assert touched.groups == {("net", "svc")}
    assert touched.idle == {("net", "10.0.1.5")}
    assert not touched.networks
    assert not touched.gone
    touched = table.apply(NetworkChange(removes=(("endpoint", "net", "t5"),)))
    assert touched.gone == {("net", "10.0.1.5")}
    assert touched.networks == {"net"}


def test_receiving_the_same_table_again_changes_nothing() -> None:
    table = EndpointTable()
    items = (*PEERS, WEB, endpoint(5), backend(5))
    table.apply(NetworkChange(puts=items))
    assert table.apply(NetworkChange(complete=True, puts=items)) == TableChanges()


def test_published_ports_lead_to_active_tasks_until_the_service_ends() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(WEB, backend(5), backend(6, active=False))))
    assert table.published_ports("svc") == {("tcp", 80): {("10.192.4.5", 8000)}}
    touched = table.apply(NetworkChange(removes=(("service", "svc"),)))
    assert touched.ports_gone == {("tcp", 80)}
    assert touched.vips_gone == {("net", "10.0.1.2")}
    assert table.published_ports("svc") == {}


def test_a_published_port_can_move_to_another_service_in_one_change() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(WEB, backend(5))))
    heir = msgspec.structs.replace(WEB, service_id="heir", vips={})
    change = NetworkChange(puts=(heir,), removes=(("service", "svc"),))
    touched = table.apply(change)
    assert "heir" in touched.published
    assert table.published_ports("heir") == {("tcp", 80): set()}


def dual(number: int, node: str = "n1", active: bool = True) -> OverlayEndpoint:
    return msgspec.structs.replace(endpoint(number, node, active), address6=f"fd00::{number}")


DUAL = msgspec.structs.replace(WEB, vips6={"net": "fd00::2"})


def test_both_addresses_of_a_dual_stack_endpoint_are_found_and_removed() -> None:
    table = EndpointTable()
    table.apply(NetworkChange(puts=(*PEERS, DUAL, dual(5), dual(6, "n2"))))
    assert table.vips("net") == {"10.0.1.2": "svc", "fd00::2": "svc"}
    assert table.active_addresses("net", "svc") == ["10.0.1.5", "10.0.1.6", "fd00::5", "fd00::6"]
    assert table.remote_endpoints("net", "n1").keys() == {"10.0.1.6", "fd00::6"}
    assert table.mac_for_ip("net", "fd00::5") == table.mac_for_ip("net", "10.0.1.5")
    assert table.apply(NetworkChange(puts=(dual(5, active=False),))).idle == {
        ("net", "10.0.1.5"),
        ("net", "fd00::5"),
    }
    touched = table.apply(NetworkChange(puts=(WEB,), removes=(entry_key(dual(6)),)))
    assert touched.vips_gone == {("net", "fd00::2")}
    assert touched.gone == {("net", "10.0.1.6"), ("net", "fd00::6")}


def test_items_without_ipv6_are_encoded_without_ipv6_fields() -> None:
    """Items without IPv6 have the same digest as in older daemons, which do not know the field."""
    encode = msgspec.msgpack.Encoder().encode
    for item in (WEB, endpoint(5)):
        assert not {"vips6", "address6"} & msgspec.msgpack.decode(encode(item)).keys()


items = st.one_of(
    st.builds(dual, st.integers(5, 9), st.sampled_from(["n1", "n2"]), st.booleans()),
    st.sampled_from([DUAL, msgspec.structs.replace(DUAL, vips6={"net": "fd00::3"})]),
    st.builds(endpoint, st.integers(5, 9), st.sampled_from(["n1", "n2", "n3"]), st.booleans()),
    st.sampled_from(PEERS),
    st.builds(backend, st.integers(5, 9), st.booleans()),
    st.sampled_from([WEB, msgspec.structs.replace(WEB, vips={"net": "10.0.1.3"}, ports=())]),
)


@given(st.lists(st.tuples(st.booleans(), items), max_size=40))
def test_small_changes_give_the_same_table_as_one_complete_change(
    steps: list[tuple[bool, NetworkItem]],
) -> None:
    table, expected = EndpointTable(), dict[tuple[str, ...], NetworkItem]()
    for put, item in steps:
        if put:
            expected[entry_key(item)] = item
            table.apply(NetworkChange(puts=(item,)))
        else:
            expected.pop(entry_key(item), None)
            table.apply(NetworkChange(removes=(entry_key(item),)))
    fresh = EndpointTable()
    fresh.apply(NetworkChange(complete=True, puts=tuple(expected.values())))
    assert table.digest() == fresh.digest() == table_digest(expected.values())
    for name in ("web", "web.5", "web.9"):
        assert table.find_by_name("net", name) == fresh.find_by_name("net", name)
    assert table.remote_endpoints("net", "n1") == fresh.remote_endpoints("net", "n1")
    assert table.active_addresses("net", "svc") == fresh.active_addresses("net", "svc")
    assert table.vips("net") == fresh.vips("net")
    assert table.published_ports("svc") == fresh.published_ports("svc")
    assert {*table._names} == {*fresh._names}
    assert {*table._endpoints} == {*fresh._endpoints}


@pytest.mark.parametrize(
    "spoil",
    [
        lambda table: table._names.clear(),
        lambda table: table._names[EVERYWHERE, "gone"].add(("service", "gone")),
        lambda table: table._addresses.popitem(),
        lambda table: table._members["net", "svc"].clear(),
        lambda table: table._members["net", "other"].update(x=endpoint(9)),
        lambda table: table._endpoints["net"].update(t5=endpoint(5, active=False)),
        lambda table: table._backends.clear(),
        lambda table: table._peers.update(n9=PEERS[0]),
        lambda table: table._services.clear(),
        lambda table: table._narrow.clear(),
        lambda table: table._narrow.update(svc=WEB),
    ],
)
def test_a_damaged_index_of_the_endpoint_table_is_found_and_rebuilt(
    spoil: Callable[[EndpointTable], object],
) -> None:
    port = PublishedPort(protocol="tcp", published=81, target=81, at=("192.0.2.0/24",))
    narrow = ServiceEntry(service_id="narrow", name="narrow", ports=(port,))
    table = EndpointTable()
    table.apply(NetworkChange(puts=(*PEERS, WEB, narrow, endpoint(5), endpoint(6), backend(5))))
    assert table.find_index_drift() == []
    spoil(table)
    assert table.find_index_drift()
    table.rebuild_indexes()
    assert table.find_index_drift() == []
