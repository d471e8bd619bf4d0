"""Tests the node's addresses and ports, forwarding entries, and stored records."""

import errno
import random
import socket
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, PortTaken, Unavailable
from tests.support.ports import free_port
from worker.network.endpoint_table import RemoteEndpoint
from worker.network.ingress import nat_table, port_allocator
from worker.network.ingress.port_allocator import PortAllocator
from worker.network.ipam import Ipam, node_subnet
from worker.network.model import HostPort
from worker.network.overlay import overlay
from worker.network.overlay.overlay import ForwardingTable, OverlayRecord
from worker.network.sandbox.sandbox import network_sysctls, render_hosts
from worker.network.state_files import JsonFileStore


def test_the_index_of_a_node_gives_its_subnet_in_the_node_pool() -> None:
    assert str(node_subnet("10.192.0.0/10", 1)) == "10.192.4.0/22"
    assert str(node_subnet("10.192.0.0/10", -1)) == "10.255.252.0/22"  # a node outside a cluster
    with pytest.raises(Invalid, match="room for 4096 nodes"):
        node_subnet("10.192.0.0/10", 4096)
    with pytest.raises(Invalid, match="node_pool"):
        node_subnet("ten", 0)


def test_a_released_address_is_reused_only_after_all_others() -> None:
    ipam = Ipam(IPv4Network("192.0.2.0/29"))
    first = ipam.allocate()
    assert str(first) == "192.0.2.2"
    ipam.release(first)
    assert [str(ipam.allocate()) for _ in range(5)] == [f"192.0.2.{i}" for i in (3, 4, 5, 6, 2)]
    with pytest.raises(Unavailable, match="all 5 addresses"):
        ipam.allocate()


def test_addresses_of_existing_sandboxes_are_not_given_out_again() -> None:
    taken = [IPv4Address("192.0.2.2"), IPv4Address("198.51.100.9")]
    ipam = Ipam(IPv4Network("192.0.2.0/29"), taken)
    assert str(ipam.allocate()) == "192.0.2.3"


def test_containers_can_publish_the_same_port_on_different_addresses() -> None:
    ports, number = PortAllocator(random.Random(1)), free_port()
    one = HostPort(protocol="tcp", published=number, target=80, host_ip="127.0.0.1")
    ports.claim("a", one)
    ports.claim("b", HostPort(protocol="tcp", published=number, target=80, host_ip="127.0.0.2"))
    ports.claim("c", HostPort(protocol="udp", published=number, target=80))
    with pytest.raises(Conflict, match=f":{number}/tcp failed: port is already allocated"):
        ports.claim("d", HostPort(protocol="tcp", published=number, target=80))
    ports.release("a")
    ports.release("b")
    ports.claim("d", HostPort(protocol="tcp", published=number, target=80))
    ports.close()


def test_a_port_is_in_use_by_a_listener_but_not_by_closed_connections() -> None:
    ports, number = PortAllocator(random.Random(1)), free_port()
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        listener.bind(("127.0.0.1", number))
        listener.listen()
        # name of this process: python or pytest
        program = Path("/proc/self/comm").read_text().strip()
        assert f"address already in use by {program}" in ports.claim_service_port("tcp", number)
        with socket.create_connection(("127.0.0.1", number)), listener.accept()[0] as near:
            near.close()  # the side that closes first keeps the port for a while
    assert ports.claim_service_port("tcp", number) == ""
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, True)
        with pytest.raises(OSError, match="in use"):
            server.bind(("127.0.0.1", number))
    with pytest.raises(PortTaken, match="allocated to a published service"):
        ports.claim("a", HostPort(protocol="tcp", published=number, target=80))
    ports.release_service_port("tcp", number)
    ports.claim("a", HostPort(protocol="tcp", published=number, target=80))
    assert "allocated to container a" in ports.claim_service_port("tcp", number)
    ports.close()


def test_a_port_is_not_reported_as_taken_if_the_daemon_has_no_descriptor_left(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def full(*_: object) -> socket.socket:
        raise OSError(errno.EMFILE, "Too many open files")

    ports, wanted = (
        PortAllocator(random.Random(1)),
        HostPort(protocol="tcp", published=80, target=80),
    )
    monkeypatch.setattr(socket, "socket", full)
    with pytest.raises(Unavailable, match=r"0:80/tcp: too many open files$"):
        ports.claim("a", wanted)
    assert "too many open files" in ports.claim_service_port("tcp", 80)


def test_a_process_cannot_bind_a_port_that_a_container_publishes() -> None:
    ports, number = PortAllocator(random.Random(1)), free_port()
    ports.claim("a", HostPort(protocol="tcp", published=number, target=80))
    with socket.socket() as sock, pytest.raises(OSError, match="in use"):
        sock.bind(("127.0.0.1", number))
    ports.release("a")
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", number))
        with pytest.raises(Conflict):
            ports.claim("a", HostPort(protocol="tcp", published=number, target=80))


def test_a_container_gets_a_free_port_of_the_requested_range() -> None:
    ports, number = PortAllocator(random.Random(1)), free_port(10)
    ports.claim("a", HostPort(protocol="tcp", published=number, target=80))
    wanted = HostPort(protocol="tcp", published=number, last=number + 9, target=80)
    chosen = ports.claim("b", wanted)
    assert chosen.published == number + 1
    assert chosen == replace(wanted, published=chosen.published, last=0)
    with pytest.raises(PortTaken, match="allocated to container a"):
        ports.claim("c", replace(wanted, last=number))
    ports.close()


def test_a_published_port_can_be_reserved_for_ipv4_and_ipv6_together() -> None:
    ports, number = PortAllocator(random.Random(1)), free_port()
    wanted = HostPort(protocol="tcp", published=number, target=80)
    ports.claim("a", replace(wanted, host_ip="::1"))
    with pytest.raises(PortTaken, match=r"Bind for \[::\]:\d+/tcp failed"):
        ports.claim("b", wanted, both=True)
    ports.claim("b", wanted)  # the refused request has reserved nothing
    chosen = ports.claim("c", replace(wanted, published=0), both=True).published
    for address in ("127.0.0.1", "::1"):
        with pytest.raises(PortTaken, match="allocated to container c"):
            ports.claim("d", HostPort(protocol="tcp", published=chosen, target=1, host_ip=address))
    ports.close()


def test_a_published_port_is_not_compared_with_other_port_numbers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise, a node with 4000 published ports would need 12 seconds to start."""
    monkeypatch.setattr(port_allocator, "_hold", lambda claim, force: None)
    monkeypatch.delattr(port_allocator.PortClaim, "conflicts_with")
    ports = PortAllocator(random.Random(1))
    assert [ports.claim_service_port("tcp", number) for number in (80, 81, 82)] == ["", "", ""]


def test_a_port_at_all_ipv6_addresses_may_have_any_form_of_this_address() -> None:
    """Otherwise, it would be published only for packets that are really sent to ::."""
    ports, number = PortAllocator(random.Random(1)), free_port()
    wanted = HostPort(protocol="tcp", published=number, target=80, host_ip="0:0::0")
    assert ports.claim("a", wanted).host_ip == "::"
    ports.close()


@pytest.mark.parametrize(
    ("port", "words"),
    [
        (HostPort(protocol="sctp", published=1, target=1), "sctp"),
        (HostPort(protocol="tcp", published=70000, target=1), "70000"),
        (HostPort(protocol="tcp", published=1, target=0), "target port 0"),
        (HostPort(protocol="tcp", published=1, target=1, host_ip="host"), "'host'"),
    ],
)
def test_invalid_published_ports_are_refused(port: HostPort, words: str) -> None:
    with pytest.raises(Invalid, match=words):
        PortAllocator(random.Random(1)).claim("a", port)


def test_a_moved_endpoint_changes_only_its_own_forwarding_entries() -> None:
    old = overlay.build_forwarding_table(
        {"10.0.1.5": RemoteEndpoint("02:00:00:00:00:05", "192.0.2.2")}
    )
    same = overlay.plan_fdb_changes(old, old)
    assert same == ([], [])
    moved = overlay.build_forwarding_table(
        {"10.0.1.5": RemoteEndpoint("02:00:00:00:00:05", "192.0.2.3")}
    )
    remove, add = overlay.plan_fdb_changes(old, moved)
    assert (len(remove), len(add)) == (2, 1)  # the entries of the VXLAN device and of the bridge
    remove, add = overlay.plan_fdb_changes(old, ForwardingTable({}, {}))
    assert (len(remove), len(add)) == (3, 0)


def test_the_ingress_mac_address_of_a_node_contains_its_index() -> None:
    for index in (0, 1, 255, 256, 4095):
        assert nat_table.node_index_from_mac(nat_table.mesh_mac(index)) == index
    assert nat_table.mesh_mac(1) == "02:ee:00:00:00:01"


def test_a_stored_record_can_be_loaded_until_it_is_removed(tmp_path: Path) -> None:
    journal = JsonFileStore(tmp_path)
    record = OverlayRecord(
        network_id="a", vni=1, local="192.0.2.1", port=4789, mtu=1450, netns="/x"
    )
    journal.put("overlays", "a", record)
    assert journal.load_all("overlays", OverlayRecord) == {"a": record}
    journal.remove("overlays", "a")
    journal.remove("overlays", "a")
    assert journal.get("overlays", "a", OverlayRecord) is None


def test_a_sandbox_gets_hosts_and_sysctls_of_its_spec() -> None:
    assert "10.0.1.5\thost.example host\n" in render_hosts("host.example", ["10.0.1.5"])
    assert network_sysctls({"net.core.somaxconn": "9", "kernel.shmmax": "1"}) == {
        "net.core.somaxconn": "9"
    }
    with pytest.raises(Invalid, match="not a valid name"):
        network_sysctls({"net../../../etc/passwd": "1"})
