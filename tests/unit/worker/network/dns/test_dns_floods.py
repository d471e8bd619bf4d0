"""Tests that a sandbox which floods its resolver gets a bounded share of the event loop."""

import asyncio
import random
import socket
from collections import Counter
from contextlib import ExitStack, suppress

import pytest

from common.protocol.endpoint_table import NetworkChange
from tests.support import dns_wire
from tests.unit.worker.network.dns.sample_names import ROUND, SCOPES, WEB, NoUpstream, task
from worker.network import netns
from worker.network.dns import message, rate_limit
from worker.network.dns.resolver import Resolver
from worker.network.endpoint_table import EndpointTable


class Flooded(Resolver):
    """Counts its answers by the turn of the event loop."""

    def __init__(self) -> None:
        table = EndpointTable()
        tasks = (task(number, True, "r") for number in range(10, 250))
        table.apply(NetworkChange(puts=(WEB, ROUND, *tasks)))
        super().__init__(
            table=table, scopes=SCOPES, upstream=NoUpstream(), servers=(), rng=random.Random(3)
        )
        self.turn = 0
        self.answers = Counter()

    def _own(self, query, stream):
        self.answers[self.turn] += 1
        return super()._own(query, stream)


@pytest.fixture
async def served():
    resolver = Flooded()
    udp, tcp = netns.open_dns_sockets("127.0.0.1")
    with udp, tcp, ExitStack() as stack:
        resolver.start(udp, tcp)

        def client(kind: int) -> socket.socket:
            sock = stack.enter_context(socket.socket(type=kind))
            sock.connect((tcp if kind == socket.SOCK_STREAM else udp).getsockname())
            sock.setblocking(False)
            return sock

        yield resolver, client
        await resolver.stop()


async def test_one_query_by_tcp_is_answered_in_each_turn_and_none_is_lost(served) -> None:
    resolver, client = served
    query = dns_wire.make_query(7, "web", message.A)
    for _ in range(12):
        client(socket.SOCK_STREAM).sendall((len(query).to_bytes(2, "big") + query) * 20)
    while resolver.answers.total() < 12 * 20:
        resolver.turn += 1
        await asyncio.sleep(0)
    assert max(resolver.answers.values()) == 1


@pytest.mark.parametrize(("name", "units"), [("web", 1), ("rr", 61)])
async def test_a_flood_by_udp_ends_at_the_budget_and_goes_on_later(served, name, units) -> None:
    resolver, client = served
    sock, query = client(socket.SOCK_DGRAM), dns_wire.make_query(7, name, message.A)

    async def flood() -> int:
        """Return the number of answers. The virtual clock stands still meanwhile."""
        resolver.answers.clear()
        for _ in range(200):
            resolver.turn += 1
            with suppress(BlockingIOError):
                for _ in range(50):
                    sock.send(query)
            await asyncio.sleep(0)
        assert max(resolver.answers.values()) * units <= 32 + units
        return resolver.answers.total()

    assert rate_limit.BURST <= await flood() * units <= rate_limit.BURST + 100
    await asyncio.sleep(10)
    assert await flood() * units >= rate_limit.BURST - 100


def test_the_budget_allows_its_rate_and_saves_no_more_than_a_burst() -> None:
    bucket, now = rate_limit.QueryRateLimiter(), 1000.0
    for _ in range(rate_limit.BURST + 2 * rate_limit.UNITS_PER_S):
        bucket.consume_tokens(1)
        now += bucket.wait_s(now)
    assert now == pytest.approx(1002.0)
