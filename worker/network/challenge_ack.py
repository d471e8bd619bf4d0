"""Makes the clients of a removed task notice that their TCP connections have ended.

A forgotten connection is reset when its client sends a packet, but a client that waits for data
sends none. And it would ignore a reset without the exact sequence number, which only it knows.
However, it answers any SYN with a "challenge ACK" (RFC 5961, section 4), and that packet is reset.
"""

import logging
import socket
import struct
from collections.abc import Sequence

from worker.network.netlink.conntrack import Connection

# Unlike a bare SYN, this passes the client's NAT, and opens no connection in our own conntrack.
_SYN_ACK = 0x12
_HOPS = 64
_SEND_S = 0.1

log = logging.getLogger(__name__)


def provoke(connections: Sequence[Connection]) -> None:
    """Send each client a packet in its server's name, from the calling thread's namespace."""
    for family, size in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        if own := [one for one in connections if len(one.client) == size]:
            try:
                _send(family, own)
            except OSError as error:
                log.warning("cannot end idle connections to a removed task: %s", error)


def _send(family: int, connections: Sequence[Connection]) -> None:
    with socket.socket(family, socket.SOCK_RAW, socket.IPPROTO_RAW) as sock:
        sock.settimeout(_SEND_S)
        for one in connections:
            client = socket.inet_ntop(family, one.client)
            try:
                sock.sendto(_packet(one), (client, 0))
            except TimeoutError:
                raise  # the others would wait, too
            except OSError as error:
                log.debug("cannot reach the client %s: %s", client, error)


def _packet(one: Connection) -> bytes:
    addresses, tcp = one.server + one.client, socket.IPPROTO_TCP
    head = one.server_port + one.client_port + struct.pack("!8xBB2x", 5 << 4, _SYN_ACK)
    size = len(head) + 4
    checksum = -(int.from_bytes(addresses + head, "big") + tcp + size) % 0xFFFF
    if len(one.client) == 4:  # the kernel fills in the length and checksum of this header
        ip = struct.pack("!B7xBB2x", 0x45, _HOPS, tcp)
    else:
        ip = struct.pack("!B3xHBB", 0x60, size, tcp, _HOPS)
    return ip + addresses + head + struct.pack("!H2x", checksum)
