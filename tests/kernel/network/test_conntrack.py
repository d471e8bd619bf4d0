"""Tests the function that makes conntrack forget the connections to several backends."""

import contextlib
import os
import socket
import struct
import subprocess

import pytest

from worker.network.netlink import conntrack, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NETFILTER, ROUTE, NetlinkSocket
from worker.network.netns import NetnsThread

pytestmark = pytest.mark.root
TRACK = """
add table ip t
add chain ip t c { type filter hook output priority 0; }
add rule ip t c ct state new
"""


def _flows(*backends: str) -> NetlinkSocket:
    """Send a UDP packet to each of `backends`, and open a TCP connection to 127.0.0.6."""
    with contextlib.closing(NetlinkSocket.open(ROUTE)) as route:
        route.send([rtnl.set_link_up(1)])
    subprocess.run(["nft", TRACK], check=True)
    for backend in backends:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"question", (backend, 9))
    with socket.create_server(("127.0.0.6", 9)):
        socket.create_connection(("127.0.0.6", 9)).close()
    return NetlinkSocket.open(NETFILTER)


@pytest.mark.parametrize("read", [0, 1000], ids=["one search for each", "one list for all"])
def test_only_stale_connections_are_forgotten(monkeypatch: pytest.MonkeyPatch, read: int) -> None:
    monkeypatch.setattr(conntrack, "_FLOWS_READ", read)
    helper = NetnsThread()
    namespace, channel = helper.create(lambda: _flows(*(f"127.0.0.{n}" for n in (2, 3, 4, 5))))

    def left() -> set[int]:
        return {address[-1] for address in conntrack.connected_backends(channel)}

    try:
        assert left() == {2, 3, 4, 5, 6}
        # 127.0.0.1 is the source of all connections, and 127.0.0.6 has one by TCP
        conntrack.delete_backend_flows(
            channel, ["127.0.0.1", "127.0.0.3", "fd00::5"], ["127.0.0.6"]
        )
        assert left() == {2, 4, 5, 6}
        conntrack.delete_backend_flows(channel, ["127.0.0.6"], ["127.0.0.2", "127.0.0.6"])
        assert left() == {4, 5}
        conntrack.delete_backend_flows(channel, [], ["127.0.0.4"])
        assert left() == {5}
    finally:
        channel.close()
        os.close(namespace)
        helper.close()


def _flows6(*backends: str) -> NetlinkSocket:
    channel = _flows()
    subprocess.run(["nft", TRACK.replace(" ip ", " ip6 ")], check=True)
    for backend in backends:
        subprocess.run(["ip", "route", "add", "local", backend, "dev", "lo"], check=True)
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
            client.sendto(b"question", (backend, 9))
    return channel


def test_ipv6_connections_to_other_backends_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """In most kernels, the filter for an IPv6 address selects all other addresses."""
    carry_out = conntrack.send_deletes

    def ipv4_only(channel: NetlinkSocket, requests: list[Message]) -> None:
        assert all(request.body[0] == socket.AF_INET for request in requests)
        carry_out(channel, requests)

    monkeypatch.setattr(conntrack, "send_deletes", ipv4_only)
    monkeypatch.setattr(conntrack, "_FLOWS_READ", 0)
    helper = NetnsThread()
    namespace, channel = helper.create(lambda: _flows6("fd00::2", "fd00::3", "fd00::4"))
    try:
        conntrack.delete_backend_flows(channel, ["fd00::2", "127.0.0.6"], ["fd00::3"])
        assert {address[-1] for address in conntrack.connected_backends(channel)} == {4}
    finally:
        channel.close()
        os.close(namespace)
        helper.close()


BALANCE = """
add chain ip t nat { type nat hook output priority -100; }
add chain ip t raw { type filter hook output priority -300; }
add rule ip t raw ip daddr 127.0.0.9 ct original zone set %d
insert rule ip t nat ip daddr 127.0.0.9 dnat to %s
"""


@pytest.mark.parametrize("zone", [0, 256])
def test_a_new_connection_from_the_port_of_a_stale_one_stays(monkeypatch, zone: int) -> None:
    """Half of the clients connect again, to another backend, after their connections are listed."""
    list_all = conntrack._all

    def connect(clients: int, backend: str) -> None:
        subprocess.run(["nft", BALANCE % (zone, backend)], check=True)
        with socket.create_server((backend, 9), backlog=clients):
            for port in range(2000, 2000 + clients):
                with socket.create_connection(("127.0.0.9", 9), 5, ("127.0.0.1", port)) as client:
                    # A reset frees the port at once.
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    def list_then_connect(*arguments) -> list[Message]:
        listed = list_all(*arguments)
        connect(50, "127.0.0.3")
        return listed

    def sweep() -> list[int]:
        with contextlib.closing(_flows()) as channel:
            connect(100, "127.0.0.2")
            conntrack.delete_backend_flows(channel, ["127.0.0.2", "127.0.0.6"], [])
            return [conntrack._backend_of(flow)[-1] for flow in list_all(channel)]

    monkeypatch.setattr(conntrack, "_all", list_then_connect)
    with contextlib.closing(NetnsThread()) as helper:
        namespace, backends = helper.create(sweep)
    os.close(namespace)
    assert (backends.count(2), backends.count(3)) == (0, 50)
