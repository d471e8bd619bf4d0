"""Tests WireGuard's netlink messages in both directions with pyroute2."""

import struct
from ipaddress import IPv4Address
from typing import Any

from pyroute2.netlink.generic.wireguard import wgmsg

from worker.network.netlink import wireguard
from worker.network.netlink.codec import Message, encode_attributes, u32
from worker.network.netlink.wireguard import Peer

KEY, OTHER = bytes(range(32)), bytes(range(32, 64))
FAMILY = 0x1D


def read(message: Message) -> Any:
    """Return a message as pyroute2 decodes it."""
    head = struct.pack("=IHHII", 16 + len(message.body), message.kind, message.flags, 1, 0)
    decoded = wgmsg(head + message.body)
    decoded.decode()
    return decoded


def test_pyroute2_reads_the_request_to_configure_a_wireguard_device() -> None:
    found = read(wireguard.set_device(FAMILY, "wg0", private_key=KEY, port=4790))
    assert found["cmd"] == 1
    assert found.get_attr("WGDEVICE_A_IFNAME") == "wg0"
    assert found.get_attr("WGDEVICE_A_LISTEN_PORT") == 4790


def test_pyroute2_reads_the_request_to_add_a_wireguard_peer() -> None:
    peer = Peer(KEY, IPv4Address("192.0.2.7"), 4790, IPv4Address("100.64.0.7"))
    found = read(wireguard.add_peer(FAMILY, "wg0", peer))
    (one,) = found.get_attr("WGDEVICE_A_PEERS")
    endpoint = one.get_attr("WGPEER_A_ENDPOINT")
    assert (endpoint["addr"], endpoint["port"]) == ("192.0.2.7", 4790)
    (allowed,) = one.get_attr("WGPEER_A_ALLOWEDIPS")
    assert allowed.get_attr("WGALLOWEDIP_A_CIDR_MASK") == 32


def test_a_wireguard_device_is_read_from_several_messages() -> None:
    """The kernel sends a peer with many addresses in parts."""

    def part(key: bytes, *addresses: str) -> Message:
        allowed = [(0, {1: b"\2\0", 2: IPv4Address(text).packed, 3: b" "}) for text in addresses]
        body = {3: bytes(32), 4: OTHER, 8: [(0, {1: key, 3: u32(0), 9: allowed})]}
        return Message(FAMILY, 0, bytes(4) + encode_attributes(body))  # type: ignore[arg-type]

    own, peers = wireguard.parse_device([part(KEY, "100.64.0.1"), part(KEY, "100.64.0.2")])
    assert own == OTHER
    assert peers == {KEY: {IPv4Address("100.64.0.1"), IPv4Address("100.64.0.2")}}
