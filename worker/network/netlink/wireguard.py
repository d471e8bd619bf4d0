"""Creates generic netlink messages for WireGuard devices.

The docstrings contain the corresponding `wg` commands. The numbers are those of linux/wireguard.h
and linux/genetlink.h. The kernel looks for a device in the network namespace in which the netlink
socket (`NetlinkSocket`) was opened.
"""

import socket
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address

from worker.network.netlink.codec import (
    NLM_F_REQUEST,
    Message,
    Value,
    encode_attributes,
    encode_string,
    parse_attributes,
    parse_list,
    translate_parse_errors,
    u8,
    u16,
    u32,
)

_CONTROL, _GET_FAMILY = 16, 3
_FAMILY_ID, _FAMILY_NAME = 1, 2
_GET_DEVICE, _SET_DEVICE = 0, 1
_HEADER = struct.Struct("=BBxx")

_NAME, _PRIVATE_KEY, _PUBLIC_KEY, _PORT, _PEERS = 2, 3, 4, 6, 8
_PEER_KEY, _PEER_FLAGS, _PEER_ENDPOINT, _PEER_ALLOWED = 1, 3, 4, 9
_REMOVE, _REPLACE_ALLOWED = 1, 2
_FAMILY, _ADDRESS, _LENGTH = 1, 2, 3


@dataclass(frozen=True, slots=True)
class Peer:
    """Another node in the tunnel, with its public key.

    `endpoint` and `port`: where the node's WireGuard receives packets. `inner`: the only address
    that the node may use inside the tunnel.
    """

    key: bytes
    endpoint: IPv4Address
    port: int
    inner: IPv4Address


def get_genl_family() -> Message:
    """Return the request for the number that WireGuard's messages have in this kernel.

    The kernel may answer ENOENT if there is no WireGuard device yet.
    """
    values: dict[int, Value] = {_FAMILY_NAME: encode_string("wireguard")}
    return Message(
        _CONTROL, NLM_F_REQUEST, _HEADER.pack(_GET_FAMILY, 1) + encode_attributes(values)
    )


@translate_parse_errors
def parse_genl_family(message: Message) -> int:
    return int(
        struct.unpack_from("=H", parse_attributes(message.body, _HEADER.size)[_FAMILY_ID])[0]
    )


def get_device(family: int, name: str) -> Message:
    """Return the netlink message for `wg show NAME`, for `NetlinkSocket.dump`."""
    body = _HEADER.pack(_GET_DEVICE, 1) + encode_attributes({_NAME: encode_string(name)})
    return Message(family, NLM_F_REQUEST, body)


def set_device(family: int, name: str, *, private_key: bytes = b"", port: int = 0) -> Message:
    """Return the netlink message for `wg set NAME [private-key KEY] [listen-port PORT]`."""
    values: dict[int, Value] = {}
    if private_key:
        values[_PRIVATE_KEY] = private_key
    if port:
        values[_PORT] = u16(port)
    return _set(family, name, values)


def add_peer(family: int, name: str, peer: Peer) -> Message:
    """Return the netlink message that adds another node to a WireGuard device.

    wg set NAME peer KEY endpoint ENDPOINT:PORT allowed-ips INNER/32
    """
    endpoint = struct.pack("=H", socket.AF_INET) + struct.pack("!H", peer.port)
    allowed: dict[int, Value] = {
        _FAMILY: u16(socket.AF_INET),
        _ADDRESS: peer.inner.packed,
        _LENGTH: u8(32),
    }
    values: dict[int, Value] = {
        _PEER_KEY: peer.key,
        _PEER_FLAGS: u32(_REPLACE_ALLOWED),
        _PEER_ENDPOINT: endpoint + peer.endpoint.packed + bytes(8),
        _PEER_ALLOWED: [(0, allowed)],
    }
    return _set(family, name, {_PEERS: [(0, values)]})


def remove_peer(family: int, name: str, key: bytes) -> Message:
    """Return the netlink message for `wg set NAME peer KEY remove`.

    It is no error if there is no such peer.
    """
    values: dict[int, Value] = {_PEER_KEY: key, _PEER_FLAGS: u32(_REMOVE)}
    return _set(family, name, {_PEERS: [(0, values)]})


def _set(family: int, name: str, values: dict[int, Value]) -> Message:
    body = _HEADER.pack(_SET_DEVICE, 1) + encode_attributes({_NAME: encode_string(name), **values})
    return Message(family, NLM_F_REQUEST, body)


@translate_parse_errors
def parse_device(dump: Iterable[Message]) -> tuple[bytes, dict[bytes, set[IPv4Address]]]:
    """Return a device's public key, and its peers: public key -> addresses they may use."""
    own, peers = b"", dict[bytes, set[IPv4Address]]()
    for message in dump:
        found = parse_attributes(message.body, _HEADER.size)
        own = found.get(_PUBLIC_KEY, own)
        for item in parse_list(found.get(_PEERS, b"")):
            peer = parse_attributes(item)
            allowed = map(parse_attributes, parse_list(peer.get(_PEER_ALLOWED, b"")))
            # A peer with many addresses is spread over several messages.
            peers.setdefault(peer[_PEER_KEY], set()).update(
                IPv4Address(one[_ADDRESS]) for one in allowed if len(one[_ADDRESS]) == 4
            )
    return own, peers
