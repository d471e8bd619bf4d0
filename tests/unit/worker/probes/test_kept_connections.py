"""Tests how many requests it takes to close the kept connections of a front, which is this process.

Real fronts are in `tests/integration/monitoring/test_kept_connections.py`.
"""

import asyncio
import collections
import contextlib
import os
import socket

import pytest

from common.protocol.front_connections import FrontPage
from worker.probes import kept_connections

APP = "127.0.0.79"


class Front:
    """Gives up one idle connection for each request whose visitor leaves."""

    def __init__(self, idle):
        self.idle = idle
        self.paths = collections.Counter()
        self.most_at_once = self._at_once = 0
        self.empty_visits = 0

    async def serve(self, reader, writer):
        with contextlib.closing(writer):
            line = await reader.readline()
            if not line:
                self.empty_visits += 1
                return
            self.paths[line.split()[1].decode()] += 1
            self._at_once += 1
            self.most_at_once = max(self.most_at_once, self._at_once)
            await reader.read()
            self._at_once -= 1
            if self.idle:
                self.idle.pop().close()


@pytest.fixture(autouse=True)
def in_own_namespace(monkeypatch):
    """Entering a namespace needs root."""
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    monkeypatch.setattr(kept_connections, "socket_beside", lambda _: socket.socket(type=kind))


async def close_kept(*, idle, in_use=0, paths=("/",), upstream=APP):
    """Return the front, and whether it is said to have closed a connection."""
    with socket.create_server((APP, 0)) as app, contextlib.ExitStack() as cleanup:
        kept = [cleanup.enter_context(socket.socket()) for _ in range(idle + in_use)]
        for connection in kept:
            connection.connect(app.getsockname())
        front = Front(kept[:idle])
        async with await asyncio.start_server(front.serve, "127.0.0.1", 0) as server:
            address, port = server.sockets[0].getsockname()
            pages = [FrontPage(address=address, port=port, host="shop.test", path=p) for p in paths]
            return front, await kept_connections.close_kept(os.getpid(), pages, {upstream})


@pytest.mark.parametrize(("idle", "at_once"), [(0, 0), (1, 1), (3, 3), (20, 8)])
async def test_each_idle_connection_costs_one_request_and_few_run_at_once(idle, at_once):
    front, has_closed = await close_kept(idle=idle)
    assert (has_closed, front.idle) == (idle > 0, [])
    assert (front.paths.total(), front.most_at_once, front.empty_visits) == (idle, at_once, 0)


async def test_the_pages_take_turns():
    front, _ = await close_kept(idle=4, paths=("/", "/api"))
    assert front.paths == {"/": 2, "/api": 2}


async def test_connections_to_other_services_cause_no_request():
    front, has_closed = await close_kept(idle=2, upstream="127.0.0.80")
    assert (has_closed, front.paths.total()) == (False, 0)


@pytest.mark.parametrize("idle", [0, 1])
async def test_connections_in_use_are_left_after_a_few_requests_to_other_workers(idle):
    front, has_closed = await close_kept(idle=idle, in_use=3)
    assert (has_closed, front.idle) == (idle > 0, [])
    assert 8 <= front.paths.total() <= 14
    assert front.empty_visits > 16  # after so many, nginx lets its next worker accept
