"""Tests the DNS resolver of a sandbox.

Each query gets one answer, whatever its content is. No answer is older than the endpoint table.
"""

import asyncio
import random
import socket
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.protocol.endpoint_table import NetworkChange, OverlayEndpoint, ServiceEntry, entry_key
from tests.support import dns_wire
from tests.unit.worker.network.dns.sample_names import ROUND, SCOPES, WEB, NoUpstream, task
from worker.network.dns import message
from worker.network.dns.message import AAAA, ANY, PTR, A
from worker.network.dns.name_resolution import NetworkScope
from worker.network.dns.resolver import Resolver
from worker.network.endpoint_table import EndpointTable

LONG = "n" * 64  # a network's name that is too long for DNS


class Socket:
    """A socket that stores the sent messages."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []

    def sendto(self, data: bytes, asker: tuple[str, int]) -> None:
        self.sent.append(data)


def make_resolver(table: EndpointTable, scopes: list[NetworkScope] = SCOPES) -> Resolver:
    return Resolver(
        table=table, scopes=scopes, upstream=NoUpstream(), servers=(), rng=random.Random(3)
    )  # type: ignore[arg-type]


def ask(resolver: Resolver, question: bytes) -> list[bytes]:
    sock: Any = Socket()
    resolver._serve_datagram(sock, question, ("127.0.0.1", 5))
    found: list[bytes] = sock.sent
    return found


@pytest.fixture(scope="module")
def table() -> EndpointTable:
    found = EndpointTable()
    found.apply(NetworkChange(puts=(WEB, ROUND, task(10, True), task(11, False))))
    found.apply(NetworkChange(puts=tuple(task(number, True, "r") for number in range(100, 180))))
    return found


NAMES = (
    "web",
    "WEB.blue",
    "rr",
    "tasks.web",
    "web.10",
    "web.11",
    "either",
    "10.1.0.10.in-addr.arpa",
)


@given(
    st.sampled_from(NAMES),
    st.sampled_from([A, AAAA, ANY, PTR, 15, 33, 65]),
    st.lists(st.tuples(st.integers(0, 63), st.integers(0, 255)), max_size=4),
    st.integers(0, 64),
    st.binary(max_size=24),
)
def test_an_invalid_dns_query_gets_one_valid_answer_or_none(
    table: EndpointTable, name: str, kind: int, flips: list[tuple[int, int]], cut: int, tail: bytes
) -> None:
    """There must be no exception and no endless loop.

    The test changes some bytes of a valid query, cuts it, and adds to it.
    """
    data = bytearray(dns_wire.make_query(7, name, kind) + tail)
    for place, value in flips:
        if 12 <= place < len(data) or place in (2, 3, 10, 11):
            data[place % len(data)] = value
    question = bytes(data[: len(data) - cut]) if cut < len(data) else b""
    try:
        query = message.parse_query(question)
    except message.MalformedMessage:
        assert len(ask(make_resolver(table), question)) <= 1
        return
    if own_answer(table, query) is None:
        return  # the resolver would forward this query to another server
    (answer,) = ask(make_resolver(table), question)
    assert message.is_response_to(answer, question)
    assert len(answer) <= max(512, query.udp_size)
    dns_wire.parse_answer(answer)


def own_answer(table: EndpointTable, query: message.Query) -> bytes | None:
    return make_resolver(table)._own(query, stream=False)


def test_an_unknown_edns_version_is_answered_with_badvers(table: EndpointTable) -> None:
    question = dns_wire.make_query(7, "web", A)
    edns = b"\0\0\x29\x10\0\0\1\0\0\0\0"  # an EDNS record with version 1
    (answer,) = ask(make_resolver(table), question[:10] + b"\0\1" + question[12:] + edns)
    assert answer[3] & 15 == 0
    # the upper bits of the error code are 1, which means BADVERS (16)
    assert answer.endswith(b"\0\0\x29\x04\xd0\1\0\0\0\0\0")


def test_long_dns_answers_are_truncated_and_in_random_order(table: EndpointTable) -> None:
    resolver, question = make_resolver(table), dns_wire.make_query(7, "rr", A)
    first, second = (dns_wire.parse_answer(*ask(resolver, question)) for _ in range(2))
    assert first.truncated
    assert first.records != second.records
    assert first.ttl <= 2
    whole = resolver._own(message.parse_query(question), stream=True)
    assert whole is not None
    assert len(set(dns_wire.parse_answer(whole).records)) == 80


def test_reverse_lookups_skip_networks_with_names_too_long_for_dns(table: EndpointTable) -> None:
    resolver = make_resolver(table, [NetworkScope("blue", LONG), NetworkScope("blue", "second")])
    (answer,) = ask(resolver, dns_wire.make_query(7, "2.1.0.10.in-addr.arpa", PTR))
    assert b"second" in answer


ITEMS = st.one_of(
    st.builds(task, st.integers(10, 14), st.booleans(), st.sampled_from(["s", "r"])),
    st.sampled_from([WEB, ROUND]),
)


@given(st.lists(st.tuples(st.booleans(), ITEMS), max_size=30))
def test_after_any_changes_exactly_the_active_tasks_have_dns_names(
    steps: list[tuple[bool, OverlayEndpoint | ServiceEntry]],
) -> None:
    table = EndpointTable()
    resolver = make_resolver(table)
    wanted: dict[tuple[str, ...], OverlayEndpoint | ServiceEntry] = {}
    for put, item in steps:
        if put:
            wanted[entry_key(item)] = item
            table.apply(NetworkChange(puts=(item,)))
        else:
            wanted.pop(entry_key(item), None)
            table.apply(NetworkChange(removes=(entry_key(item),)))
        tasks = [entry for entry in wanted.values() if isinstance(entry, OverlayEndpoint)]
        assert table._is_sound()
        for service in (WEB, ROUND):
            if entry_key(service) in wanted:
                active = [t for t in tasks if t.service_id == service.service_id and t.active]
                assert addresses(resolver, f"tasks.{service.name}") == {t.address for t in active}
        for entry in tasks:
            assert addresses(resolver, entry.task_name) == (
                {entry.address} if entry.active else set()
            )


def addresses(resolver: Resolver, name: str) -> set[str]:
    (answer,) = ask(resolver, dns_wire.make_query(7, name, A))
    return {socket.inet_ntoa(record) for record in dns_wire.parse_answer(answer).records}


@pytest.mark.parametrize(("takes_s", "answered"), [(0.05, 400), (3, 128)])
async def test_a_burst_of_forwarded_queries_waits_for_a_while(
    monkeypatch: pytest.MonkeyPatch, takes_s: float, answered: int
) -> None:
    async def forward(*_: object, **__: object) -> bytes:
        return await asyncio.sleep(takes_s, b"answer")  # in virtual time

    monkeypatch.setattr(NoUpstream, "query", forward)
    resolver = make_resolver(EndpointTable())
    sent = [ask(resolver, dns_wire.make_query(id, "example.org", A)) for id in range(400)]
    await resolver._pending.wait()
    assert all(sent)
    assert sent.count([b"answer"]) == answered
