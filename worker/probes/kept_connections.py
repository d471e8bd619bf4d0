"""Makes a front close the connections that it keeps for later requests.

From outside, such a connection looks like a quiet WebSocket, so only the front can close it safely.
It does so if a visitor leaves while the request is on that connection. Unlike a reset, that meets
no other request, and the front does not count it as a failure of its upstream.
"""

import asyncio
import contextlib
import itertools
import socket
from collections.abc import Collection, Sequence
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.model import routes
from common.protocol.front_connections import CLOSING_S, FrontPage
from common.waiting import at_most
from worker.network import proc_net_sockets
from worker.network.netns import socket_beside
from worker.network.proc_net_sockets import ESTABLISHED, SocketEntry

_AT_ONCE = 8
# What is left after so many requests in vain is in use, or out of their reach.
_MISSES_MAX = 8
# Each worker of nginx keeps its own connections, and lets the next one accept after 16 visitors.
_TO_NEXT_WORKER = 14
# Go, and so Caddy, gives a connection up if the request is unfinished 50 ms after the response.
_UNFINISHED_S = 0.1
_REACTION_S = 0.05


async def close_kept(pid: int, pages: Sequence[FrontPage], upstreams: Collection[str]) -> bool:
    """Return whether process `pid` has closed any of its connections to `upstreams`."""
    before: set[str] = set()
    left: set[str] = set()
    turns = itertools.cycle(pages)
    misses = 0
    with contextlib.suppress(OSError):  # the front has ended
        async with at_most(CLOSING_S):
            left = before = await read_in_thread(_connections, pid, upstreams)
            while left and misses < _MISSES_MAX:
                count = 1 if misses else min(len(left), _AT_ONCE)
                visits = list(itertools.islice(turns, count))
                await _visit_and_leave(pid, visits, _TO_NEXT_WORKER if misses else 0)
                await asyncio.sleep(_REACTION_S)
                still_open = left & await read_in_thread(_connections, pid, upstreams)
                misses = misses + 1 if still_open == left else 0
                left = still_open
    return left != before


def _connections(pid: int, upstreams: Collection[str]) -> set[str]:
    directory = Path(f"/proc/{pid}/net")
    lines = proc_net_sockets.read_table_lines(
        directory, proc_net_sockets.tcp_table_names(directory)
    )
    return {
        f"{one.local} {one.remote}"
        for one in map(SocketEntry.parse, lines)
        if one.state == ESTABLISHED and str(one.peer) in upstreams
    }


async def _visit_and_leave(pid: int, pages: Sequence[FrontPage], empty_visits: int) -> None:
    """Request `pages`, and leave before any program can have answered completely.

    Each request has a body of one byte, which comes late, in one packet with the connection's end.
    Caddy passes the request on before that byte, and nginx after it.
    """
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as cleanup:

        def open_sockets() -> list[socket.socket]:
            count = empty_visits + len(pages)
            return [cleanup.enter_context(socket_beside(pid)) for _ in range(count)]

        sockets = await run_in_thread_shielded(open_sockets)
        for empty in sockets[:empty_visits]:
            await loop.sock_connect(empty, (pages[0].address, pages[0].port))
        visitors = sockets[empty_visits:]
        for visitor, page in zip(visitors, pages, strict=True):
            await loop.sock_connect(visitor, (page.address, page.port))
            await loop.sock_sendall(visitor, _head(page))
        await asyncio.sleep(_UNFINISHED_S)
        for visitor in visitors:
            with contextlib.suppress(OSError):  # the front has answered by itself, and closed
                visitor.send(b"\n", socket.MSG_MORE)
                visitor.shutdown(socket.SHUT_WR)


def _head(page: FrontPage) -> bytes:
    return (
        f"GET {page.path} HTTP/1.1\r\nHost: {page.host}\r\nUser-Agent: {routes.PROBE_AGENT}\r\n"
        "X-Forwarded-Proto: https\r\nAccept: */*\r\nContent-Length: 1\r\n\r\n"
    ).encode()
