"""Sends and receives DNS messages by TCP, where each begins with its length (RFC 1035, 4.2.2)."""

import asyncio
import socket


async def send(sock: socket.socket, data: bytes) -> None:
    await asyncio.get_running_loop().sock_sendall(sock, len(data).to_bytes(2, "big") + data)


async def receive(sock: socket.socket) -> bytes:
    """Return the next message. Later ones stay in the kernel's buffer. Raises OSError."""
    return await _exactly(sock, int.from_bytes(await _exactly(sock, 2), "big"))


async def _exactly(sock: socket.socket, size: int) -> bytes:
    data, pieces = b"", 64 + size // 256  # each piece costs a system call, without a break
    while len(data) < size:
        piece = await asyncio.get_running_loop().sock_recv(sock, size - len(data))
        if not piece or (pieces := pieces - 1) < 0:
            raise ConnectionError("the DNS message is incomplete, or comes in too many pieces")
        data += piece
    return data
