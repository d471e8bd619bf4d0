"""Tries a TCP port without completing the handshake, as HAProxy's checks do.

The server's program sees no connection, so it logs nothing, and counts no error against the client.
"""

import asyncio
import socket
import struct

CONNECT_S = 2.0  # enough to repeat a lost SYN
_DISCARD_PORT = 9


async def connect(address: str, port: int) -> None:
    """Raise OSError unless the port answers a SYN; PermissionError if this machine forbids it."""
    with socket.socket() as sock:
        sock.setblocking(False)
        # The kernel holds the last ACK back for 200 ms, and closing sends a reset instead.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        try:
            async with asyncio.timeout(CONNECT_S):
                await asyncio.get_running_loop().sock_connect(sock, (address, port))
        except OSError:
            # Only with UDP does the kernel say that its own firewall has dropped a packet.
            with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
                udp.sendto(b"", (address, _DISCARD_PORT))
            raise
