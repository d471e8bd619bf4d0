"""Compares the DNS messages with those of dnspython."""

import random
from ipaddress import IPv4Address, IPv6Address

import dns.flags
import dns.message
import dns.name
import dns.reversename

from tests.support.seeds import for_seeds
from worker.network.dns import message


def some_name(rng: random.Random) -> dns.name.Name:
    sizes = rng.choice(([3], [5, 3, 8], [63, 1], [63, 63, 63, 61], [1] * 127))
    return dns.name.Name([*(bytes(rng.choices(b"abXY01-_", k=size)) for size in sizes), b""])


def check_answer(seed: int) -> None:
    rng = random.Random(seed)
    name, kind = some_name(rng), rng.choice((message.A, message.AAAA, message.PTR))
    size, stream = rng.choice((0, 0, 100, 512, 1000, 4096)), rng.random() < 0.3
    asked = dns.message.make_query(name, kind, id=rng.randrange(1 << 16))
    if size:
        asked.use_edns(payload=size, pad=rng.choice((0, 128)))
    query = message.parse_query(asked.to_wire())
    assert (query.name, query.kind) == (name.to_text(omit_final_dot=True).lower(), kind)

    count = rng.choice((0, 1, 2, 20, 200))
    if kind == message.PTR:
        names = [some_name(rng) for _ in range(count)]
        records = [message.encode_name(name.to_text(omit_final_dot=True)) for name in names]
        assert records == [name.to_wire() for name in names]
    else:
        records = [rng.randbytes(4 if kind == message.A else 16) for _ in range(count)]
    data = message.build_response(query, records, 7, stream)
    got = dns.message.from_wire(data, one_rr_per_rrset=True)
    assert asked.is_response(got)
    assert message.is_response_to(data, asked.to_wire())
    assert got.question[0].name.labels == name.labels  # some resolvers check the letter case
    assert got.edns == asked.edns
    assert stream or len(data) <= max(size, 512)
    assert [rrset[0].to_wire() for rrset in got.answer] == records[: len(got.answer)]
    assert all((rrset.name, rrset.ttl) == (name, 7) for rrset in got.answer)
    assert bool(got.flags & dns.flags.TC) == (len(got.answer) < count)

    code = rng.choice((message.NXDOMAIN, message.SERVFAIL, *[message.BADVERS] * bool(size)))
    refusal = dns.message.from_wire(message.build_error_response(query, code))
    assert (asked.is_response(refusal), refusal.rcode()) == (True, code)


def test_dnspython_reads_the_answers_to_its_queries() -> None:
    for_seeds(check_answer, 60)


def check_reverse(seed: int) -> None:
    rng = random.Random(seed)
    address = rng.choice((IPv4Address(rng.randbytes(4)), IPv6Address(rng.randbytes(16))))
    name = dns.reversename.from_address(str(address)).to_text(omit_final_dot=True)
    assert message.parse_reverse_name(name) == str(address)


def test_reverse_names_give_their_addresses() -> None:
    for_seeds(check_reverse, 20)
