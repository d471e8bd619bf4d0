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

_SYN, _RST, _ACK = 0x02, 0x04, 0x10
_HOPS = 64
_SEND_S = 0.1

log = logging.getLogger(__name__)


def trigger_challenge_acks(connections: Sequence[Connection]) -> None:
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
                for packet in _packets(one):
                    sock.sendto(packet, (client, 0))
            except TimeoutError:
                raise  # the others would wait, too
            except OSError as error:
                log.debug("cannot reach the client %s: %s", client, error)


def _packets(one: Connection) -> list[bytes]:
    if one.is_established:
        # Unlike a bare SYN, this passes the client's NAT, and opens no connection in our conntrack.
        return [_packet(one, _SYN | _ACK, 0)]
    if one.is_redirected:
        return []  # the client's next SYN reaches another task
    # Its next SYN would be refused, but perhaps only in a minute. It takes our SYN for a
    # simultaneous open, and so expects the sequence number of our reset.
    return [_packet(one, _SYN, 0), _packet(one, _RST, 1)]


def _packet(one: Connection, flags: int, sequence: int) -> bytes:
    addresses, tcp = one.server + one.client, socket.IPPROTO_TCP
    head = one.server_port + one.client_port + struct.pack("!I4xBB2x", sequence, 5 << 4, flags)
    size = len(head) + 4
    checksum = -(int.from_bytes(addresses + head, "big") + tcp + size) % 0xFFFF
    if len(one.client) == 4:  # the kernel fills in the length and checksum of this header
        ip = struct.pack("!B7xBB2x", 0x45, _HOPS, tcp)
    else:
        ip = struct.pack("!B3xHBB", 0x60, size, tcp, _HOPS)
    return ip + addresses + head + struct.pack("!H2x", checksum)
