"""Tests, in virtual time, which DNS server's answer counts, and how long a query waits for it."""

import asyncio
import random

import pytest

from worker.network.dns.upstream import Upstream

INSIDE, DENIED, FAILED = b"in\0\0", b"no\0\3", b"xx\0\2"
NEVER = 1e6


class Servers(Upstream):
    """A company's server, which answers after `delay_s`, and a public one that denies the name."""

    def __init__(self, delay_s: float, answer: bytes = INSIDE) -> None:
        super().__init__(lambda: ("company", "public"), random.Random(1))
        self.delay_s, self.answer, self.leaked = delay_s, answer, 0

    async def _over_udp(self, server: str, question: bytes) -> bytes:
        if server == "public":
            self.leaked += 1
            return DENIED
        await asyncio.sleep(self.delay_s)
        return self.answer

    async def timed(self, *servers: str) -> tuple[bytes | None, float]:
        began = asyncio.get_running_loop().time()
        answer = await self.query(b"", servers)
        return answer, round(asyncio.get_running_loop().time() - began, 1)


@pytest.mark.parametrize("named", [(), ("company",)])
async def test_a_slow_server_is_waited_for_and_no_other_is_asked(named: tuple[str, ...]) -> None:
    servers = Servers(3.5)
    assert await servers.timed(*named) == (INSIDE, 3.5)
    assert servers.leaked == 0


async def test_the_next_server_is_asked_as_soon_as_one_fails() -> None:
    assert await Servers(0.1, FAILED).timed() == (DENIED, 0.1)


async def test_a_silent_server_delays_few_queries_and_counts_again_with_its_first_answer() -> None:
    servers = Servers(NEVER)
    assert await servers.timed() == (DENIED, 4.0)
    assert await servers.timed() == (DENIED, 0.4)
    await asyncio.sleep(30)
    assert await asyncio.gather(servers.timed(), servers.timed()) == [(DENIED, 4.0), (DENIED, 0.4)]
    servers.delay_s = 0.1
    assert await servers.timed() == (INSIDE, 0.1)
    servers.delay_s = 3.0
    assert await servers.timed() == (INSIDE, 3.0)


async def test_a_silent_server_that_comes_back_slow_counts_again() -> None:
    servers = Servers(NEVER)
    assert await servers.timed("company") == (None, 4.0)
    servers.delay_s = 1.0
    await asyncio.sleep(30)
    assert [await servers.timed(), await servers.timed()] == [(INSIDE, 1.0)] * 2
