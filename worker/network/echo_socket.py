"""Sends pings from one network namespace. The kernel at the other end answers them."""

import asyncio
import contextlib
import socket
from collections.abc import Iterable

_REQUEST = bytes.fromhex("0800 f7fe 0001 0000")  # ICMP echo: type, checksum, id, sequence number
_REPLY = bytes.fromhex("0000 fffe 0001 0000")
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
# Replies wait for the end of their round, and pings to a dead node for its MAC address.
_BUFFER_BYTES = 8 << 20
_REPLIES_MAX = 20_000  # about as many as the buffer holds
_AT_ONCE = 128  # packets, before the event loop does other work


class EchoSocket:
    """A socket in the calling thread's namespace. Opening it raises OSError."""

    def __init__(self) -> None:
        kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
        self._socket = socket.socket(socket.AF_INET, kind, socket.IPPROTO_ICMP)
        for option in (_SO_SNDBUFFORCE, _SO_RCVBUFFORCE):
            with contextlib.suppress(PermissionError):  # in a user namespace
                self._socket.setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)

    def close(self) -> None:
        self._socket.close()

    async def ping(self, addresses: Iterable[str], wait_s: float) -> set[str]:
        """Ping `addresses`, wait, and return all that have answered since the last call."""
        for count, address in enumerate(addresses, 1):
            with contextlib.suppress(OSError):  # the ping counts as lost
                self._socket.sendto(_REQUEST, (address, 0))
            if count % _AT_ONCE == 0:
                await asyncio.sleep(0)
        await asyncio.sleep(wait_s)
        answered = set()
        with contextlib.suppress(BlockingIOError):
            for count in range(1, _REPLIES_MAX):
                packet, (sender, _) = self._socket.recvfrom(128)
                if packet.endswith(_REPLY):
                    answered.add(sender)
                if count % _AT_ONCE == 0:
                    await asyncio.sleep(0)
        return answered
