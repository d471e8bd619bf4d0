"""Tests DNS servers of a machine that do not answer, send wrong answers, or return errors."""

import asyncio
import random
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

import pytest
import uvloop

from tests.support import dns_wire
from tests.support.ports import free_port
from worker.network.dns import upstream
from worker.network.dns.message import A
from worker.network.dns.upstream import Upstream

pytestmark = pytest.mark.real_time

QUESTION = dns_wire.make_query(7, "elsewhere.example", A)
RECORD = bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207")


def good(data: bytes) -> list[bytes]:
    return [data[:2] + bytes.fromhex("8180 0001 0001 0000 0000") + data[12:] + RECORD]


def server_failure(data: bytes) -> list[bytes]:
    return [data[:2] + bytes.fromhex("8182 0001 0000 0000 0000") + data[12:]]


def silent(data: bytes) -> list[bytes]:
    return []


def forged(data: bytes) -> list[bytes]:
    """Send answers with a wrong id, another question, or no answer, and then a good one."""
    (answer,) = good(data)
    other = dns_wire.make_query(0, "another.example", A)
    return [
        bytes([data[0] ^ 1]) + answer[1:],
        data[:2] + good(other)[0][2:],
        data,
        b"",
        answer,
    ]


class Server(asyncio.DatagramProtocol):
    def __init__(self, say: Callable[[bytes], list[bytes]]) -> None:
        self.say = say
        self.asked = 0

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.asked += 1
        for answer in self.say(data):
            self.transport.sendto(answer, addr)


@asynccontextmanager
async def servers(
    *kinds: Callable[[bytes], list[bytes]],
) -> AsyncIterator[tuple[Upstream, list[Server]]]:
    """Run DNS servers at 127.0.0.1, 127.0.0.2 …, all on one port."""
    loop = asyncio.get_running_loop()
    made: list[Server] = []
    port = free_port()
    async with AsyncExitStack() as stack:
        for number, kind in enumerate(kinds, 1):
            transport, server = await loop.create_datagram_endpoint(
                lambda kind=kind: Server(kind),  # type: ignore[misc]
                (f"127.0.0.{number}", port),
            )
            stack.callback(transport.close)
            made.append(server)
        names = [f"127.0.0.{number}" for number in range(1, len(kinds) + 1)]
        yield Upstream(lambda: names, random.Random(1), port=port), made


async def test_a_lost_query_is_repeated_to_the_same_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upstream, "_REPEAT_S", 0.02)
    monkeypatch.setattr(upstream, "_ANSWER_S", 60)
    replies = iter([silent])
    async with servers(lambda data: next(replies, good)(data), good) as (asking, (_, second)):
        assert await asking.query(QUESTION) == good(QUESTION)[0]
        assert second.asked == 0


async def test_the_error_of_a_dns_server_is_returned_only_if_all_fail() -> None:
    async with servers(server_failure, good) as (asking, _):
        assert await asking.query(QUESTION) == good(QUESTION)[0]
    async with servers(server_failure, server_failure) as (asking, _):
        assert await asking.query(QUESTION) == server_failure(QUESTION)[0]


async def test_dns_answers_to_other_queries_are_ignored() -> None:
    async with servers(forged) as (asking, _):
        assert await asking.query(QUESTION) == good(QUESTION)[0]


async def test_there_is_no_answer_without_a_reachable_dns_server() -> None:
    asking = Upstream(lambda: (), random.Random(1))
    assert await asking.query(QUESTION) is None
    async with servers(good) as (asking, _):
        assert await asking.query(QUESTION, ["127.0.0.9"]) is None


def test_a_closed_port_fails_at_once_on_the_daemons_event_loop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(upstream, "_ANSWER_S", 3600)
    monkeypatch.setattr(upstream, "_REPEAT_S", 3600)

    async def ask() -> None:
        async with servers(forged) as (node, _), asyncio.timeout(60):
            for asking in (node, node.in_namespace(upstream._open_here, "127.0.0.8")):
                assert await asking.query(QUESTION, ["127.0.0.9", "127.0.0.1"]) == good(QUESTION)[0]

    uvloop.run(ask())


async def test_a_link_local_server_is_asked_on_its_interface(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """resolv.conf can have `nameserver fe80::1%eth0`, for example on home networks."""
    addresses: list[Any] = []

    class Socket(socket.socket):
        def connect(self, address: Any) -> None:
            addresses.append(address)
            raise ConnectionRefusedError

    monkeypatch.setattr(upstream.socket, "socket", Socket)
    servers = Upstream(lambda: (), random.Random(1))
    with pytest.raises(ConnectionRefusedError):
        await servers._over_udp("fe80::1%lo", QUESTION)
    assert addresses == [("fe80::1", 53, 0, socket.if_nametoindex("lo"))]
