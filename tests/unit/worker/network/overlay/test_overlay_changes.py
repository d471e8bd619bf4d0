"""An overlay that follows single changes ends up with the entries of the whole table."""

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from common.protocol.endpoint_table import NetworkChange, OverlayEndpoint, Peer, entry_key
from worker.network.controller.attached_networks import AttachedNetworks
from worker.network.endpoint_table import EndpointTable
from worker.network.overlay.overlay import Overlay, build_forwarding_table

PEERS = tuple(Peer(node_id=f"n{i}", index=i, address=f"192.0.2.{i}") for i in (1, 2, 3))


def endpoint(task: int, address: int, mac: int, node: int, ipv6: bool) -> OverlayEndpoint:
    return OverlayEndpoint(
        task_id=f"t{task}",
        network_id="net",
        node_id=f"n{node}",
        address=f"10.0.{address // 250}.{address % 250}",
        mac=f"02:42:0a:00:{mac // 250:02x}:{mac % 250:02x}",
        task_name=f"web.{task}",
        **({"address6": f"fd00::{address}"} if ipv6 else {}),
    )


class Node:
    """The node n1, with an overlay whose kernel only counts the requests."""

    def __init__(self) -> None:
        self.table, self.sent = EndpointTable(), []
        channel = SimpleNamespace(send=lambda requests, *_: self.sent.extend(requests))
        self.overlay = Overlay(None, -1, channel)
        self.networks = AttachedNetworks(
            helper=None,
            journal=None,
            directory=None,
            present=None,
            flows=None,
            underlay_mtu=0,
            home=None,
            tunnel=None,
            bridge=None,
            bridges=None,
            rules=None,
        )
        self.networks.membership = SimpleNamespace(node_id="n1", address="192.0.2.1")
        self.networks.overlays["net"] = self.overlay
        self.apply(PEERS)

    def apply(self, puts=(), removes=()) -> None:
        change = NetworkChange(puts=tuple(puts), removes=tuple(map(entry_key, removes)))
        self.networks.apply_changes(self.table.apply(change), self.table)


few = st.integers(1, 4)
endpoints = st.lists(st.builds(endpoint, few, few, few, few, st.booleans()), max_size=3)


@given(st.lists(st.tuples(endpoints, endpoints), max_size=8))
def test_single_changes_add_up_to_the_whole_table(changes) -> None:
    node = Node()
    for puts, removes in changes:
        node.apply(puts, removes)
        assert node.overlay._entries == build_forwarding_table(
            node.networks.remote_endpoints("net", node.table)
        )


def test_a_new_endpoint_does_not_compare_the_others(monkeypatch) -> None:
    node = Node()
    node.apply(endpoint(number, number, number, 2, ipv6=False) for number in range(1000))
    node.sent.clear()
    monkeypatch.delattr(Overlay, "set_remote_endpoints")
    node.apply([endpoint(1000, 1000, 1000, 3, ipv6=False)])
    assert len(node.sent) == 2  # its MAC, and its address
