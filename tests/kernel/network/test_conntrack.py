"""Tests the function that makes conntrack forget the connections to several backends."""

import contextlib
import os
import socket
import subprocess

import pytest

from worker.network.netlink import conntrack, rtnl
from worker.network.netlink.codec import Message
from worker.network.netlink.connection import NETFILTER, ROUTE, Channel
from worker.network.netns import NamespaceHelper

pytestmark = pytest.mark.root
TRACK = """
add table ip t
add chain ip t c { type filter hook output priority 0; }
add rule ip t c ct state new
"""


def _flows(*backends: str) -> Channel:
    """Send a UDP packet to each of `backends`, and open a TCP connection to 127.0.0.6."""
    with contextlib.closing(Channel.open(ROUTE)) as route:
        route.send([rtnl.set_up(1)])
    subprocess.run(["nft", TRACK], check=True)
    for backend in backends:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"question", (backend, 9))
    with socket.create_server(("127.0.0.6", 9)):
        socket.create_connection(("127.0.0.6", 9)).close()
    return Channel.open(NETFILTER)


@pytest.mark.parametrize("read", [0, 1000], ids=["one search for each", "one list for all"])
def test_only_stale_connections_are_forgotten(monkeypatch: pytest.MonkeyPatch, read: int) -> None:
    monkeypatch.setattr(conntrack, "_FLOWS_READ", read)
    helper = NamespaceHelper()
    namespace, channel = helper.create(lambda: _flows(*(f"127.0.0.{n}" for n in (2, 3, 4, 5))))

    def left() -> set[int]:
        return {address[-1] for address in conntrack.backends(channel)}

    try:
        assert left() == {2, 3, 4, 5, 6}
        # 127.0.0.1 is the source of all connections, and 127.0.0.6 has one by TCP
        conntrack.forget_many(channel, ["127.0.0.1", "127.0.0.3", "fd00::5"], ["127.0.0.6"])
        assert left() == {2, 4, 5, 6}
        conntrack.forget_many(channel, ["127.0.0.6"], ["127.0.0.2", "127.0.0.6"])
        assert left() == {4, 5}
        conntrack.forget_many(channel, [], ["127.0.0.4"])
        assert left() == {5}
    finally:
        channel.close()
        os.close(namespace)
        helper.close()


def _flows6(*backends: str) -> Channel:
    channel = _flows()
    subprocess.run(["nft", TRACK.replace(" ip ", " ip6 ")], check=True)
    for backend in backends:
        subprocess.run(["ip", "route", "add", "local", backend, "dev", "lo"], check=True)
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as client:
            client.sendto(b"question", (backend, 9))
    return channel


def test_ipv6_connections_to_other_backends_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    """In most kernels, the filter for an IPv6 address selects all other addresses."""
    carry_out = conntrack.carry_out

    def ipv4_only(channel: Channel, requests: list[Message]) -> None:
        assert all(request.body[0] == socket.AF_INET for request in requests)
        carry_out(channel, requests)

    monkeypatch.setattr(conntrack, "carry_out", ipv4_only)
    monkeypatch.setattr(conntrack, "_FLOWS_READ", 0)
    helper = NamespaceHelper()
    namespace, channel = helper.create(lambda: _flows6("fd00::2", "fd00::3", "fd00::4"))
    try:
        conntrack.forget_many(channel, ["fd00::2", "127.0.0.6"], ["fd00::3"])
        assert {address[-1] for address in conntrack.backends(channel)} == {4}
    finally:
        channel.close()
        os.close(namespace)
        helper.close()
