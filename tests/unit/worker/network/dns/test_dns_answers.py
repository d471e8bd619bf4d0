"""Tests the format of DNS messages, and the meaning of names."""

import contextlib
import random
from ipaddress import IPv6Address

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.protocol.endpoint_table import (
    NetworkChange,
    OverlayEndpoint,
    OverlayNetwork,
    ServiceEntry,
    Subnet,
)
from tests.support import dns_wire
from worker.network.dns import message, name_resolution
from worker.network.dns.message import AAAA, PTR, A, MalformedMessage
from worker.network.dns.name_resolution import Answer, NetworkScope
from worker.network.endpoint_table import EndpointTable


def query(name: str = "web", kind: int = A, edns: int = 0) -> message.Query:
    data = dns_wire.make_query(7, name, kind)
    if edns:
        data = data[:10] + b"\0\1" + data[12:] + b"\0\0\x29" + edns.to_bytes(2, "big") + bytes(6)
    return message.parse_query(data)


def test_the_name_in_a_dns_query_is_converted_to_lower_case() -> None:
    found = query("WEB.Blue")
    assert (found.name, found.kind, found.identity, found.udp_size) == ("web.blue", A, 7, 0)
    assert query(edns=4096).udp_size == 4096


def test_a_dns_answer_has_the_records_and_the_id_of_the_query() -> None:
    data = message.build_response(query(), [b"\x0a\0\1\2"], 2)
    found = dns_wire.parse_answer(data)
    assert found == dns_wire.Answer(7, 0, False, (b"\x0a\0\1\2",), 2)


def test_large_dns_answers_are_truncated_over_udp_but_not_over_tcp() -> None:
    records = [number.to_bytes(4, "big") for number in range(200)]
    short = dns_wire.parse_answer(message.build_response(query(), records, 2))
    assert short.truncated
    assert 0 < len(short.records) < 40
    assert len(message.build_response(query(), records, 2)) <= 512
    assert len(message.build_response(query(edns=4096), records, 2)) <= 1232
    whole = dns_wire.parse_answer(message.build_response(query(), records, 2, stream=True))
    assert not whole.truncated
    assert len(whole.records) == 200


@pytest.mark.parametrize(
    ("data", "code"),
    [
        (b"", None),
        # this message is an answer, and not a query
        (b"\0\7\x80\0\0\1\0\0\0\0\0\0\0\0\1\0\1", None),
        # a request to update the DNS zone
        (b"\0\7\x28\0\0\1\0\0\0\0\0\0\0\0\1\0\1", message.NOTIMP),
        (b"\0\7\1\0\0\2\0\0\0\0\0\0\0\0\1\0\1", message.FORMERR),  # a message with two questions
        # a name that refers to itself
        (b"\0\7\1\0\0\1\0\0\0\0\0\0\xc0\x0c\0\1\0\1", message.FORMERR),
        (b"\0\7\1\0\0\1\0\0\0\0\0\0\x3fabc", message.FORMERR),  # an incomplete message
        (b"\0\7\1\0\0\1\0\0\0\0\0\0\0\0\1\0\3", message.NOTIMP),  # a query for the class CHAOS
    ],
)
def test_invalid_dns_queries_are_refused_or_ignored(data: bytes, code: int | None) -> None:
    with pytest.raises(MalformedMessage) as caught:
        message.parse_query(data)
    reply = message.malformed_query_response(caught.value)
    assert (reply is None) == (code is None)
    if reply is not None:
        assert reply[:2] == b"\0\7"
        assert reply[3] & 15 == code


@given(st.binary(max_size=300))
def test_parsing_a_random_dns_query_raises_no_unexpected_error(data: bytes) -> None:
    with contextlib.suppress(MalformedMessage):
        message.parse_query(b"\0\7\1\0\0\1\0\0\0\0\0\1" + data)


def task(name: str, address: str, network: str, active: bool, service: str) -> OverlayEndpoint:
    return OverlayEndpoint(
        task_id=f"id-{name}",
        network_id=network,
        node_id="n",
        address=address,
        mac="",
        task_name=name,
        service_id=service,
        aliases=(f"{name}-alias",),
        active=active,
    )


@pytest.fixture
def table() -> EndpointTable:
    found = EndpointTable()
    found.apply(
        NetworkChange(
            puts=(
                ServiceEntry(service_id="a", name="Web", vips={"blue": "10.0.1.2"}),
                ServiceEntry(service_id="b", name="rr", aliases={"red": ("round",)}),
                task("web.1", "10.0.1.5", "blue", True, "a"),
                task("web.2", "10.0.1.6", "blue", False, "a"),
                task("rr.1", "10.0.2.5", "red", True, "b"),
                task("rr.2", "10.0.2.6", "red", True, "b"),
            )
        )
    )
    return found


BLUE, RED = NetworkScope("blue", "Blue"), NetworkScope("red", "Red")


def ask(
    table: EndpointTable, scopes: list[NetworkScope], name: str, kind: int = A
) -> list[str] | None:
    found = name_resolution.resolve(table, scopes, name, kind, random.Random(1))
    if found is None:
        return None
    assert found.code == 0
    return sorted(".".join(map(str, record)) for record in found.records)


def test_dns_finds_only_names_on_the_networks_of_the_sandbox(table: EndpointTable) -> None:
    both = [BLUE, RED]
    assert ask(table, both, "web") == ["10.0.1.2"]
    assert ask(table, both, "tasks.web") == ["10.0.1.5"]
    assert ask(table, both, "rr") == ["10.0.2.5", "10.0.2.6"]
    assert ask(table, both, "round") == ["10.0.2.5", "10.0.2.6"]
    assert ask(table, both, "rr.1") == ["10.0.2.5"]
    assert ask(table, both, "rr.1-alias") == ["10.0.2.5"]
    assert ask(table, both, "web.blue") == ["10.0.1.2"]
    assert ask(table, [RED], "web") is None
    assert ask(table, [BLUE], "rr") is None
    assert ask(table, [], "web") is None


def test_a_network_is_found_although_its_name_ends_with_that_of_another(
    table: EndpointTable,
) -> None:
    scopes = [NetworkScope("blue", "prod"), NetworkScope("red", "eu.prod")]
    assert ask(table, scopes, "rr.1.eu.prod") == ["10.0.2.5"]
    assert ask(table, scopes, "web.prod") == ["10.0.1.2"]


def test_dns_queries_for_inactive_tasks_get_nxdomain(table: EndpointTable) -> None:
    """They are not forwarded: other DNS servers could return the address of a stopped task."""
    nobody = Answer(message.NXDOMAIN)
    for name in ("web.2", "WEB.2-alias", "web.2.blue"):
        for kind in (A, AAAA):
            found = name_resolution.resolve(
                table, [RED, BLUE], name.lower(), kind, random.Random(1)
            )
            assert found == nobody, name
    subnets = (Subnet(subnet="10.0.1.0/24", gateway="10.0.1.1"),)
    table.apply(
        NetworkChange(puts=(OverlayNetwork(id="blue", name="Blue", vni=1, subnets=subnets),))
    )
    for pointer in ("6.1.0.10.in-addr.arpa", "99.1.0.10.in-addr.arpa"):
        assert name_resolution.resolve(table, [BLUE], pointer, PTR, random.Random(1)) == nobody
    assert (
        name_resolution.resolve(table, [BLUE], "1.2.0.192.in-addr.arpa", PTR, random.Random(1))
        is None
    )


def test_queries_for_missing_records_of_a_service_are_not_forwarded(table: EndpointTable) -> None:
    assert ask(table, [BLUE], "web", AAAA) == []


def test_dns_returns_the_ipv4_and_ipv6_addresses_of_a_service(table: EndpointTable) -> None:
    first = msgspec.structs.replace(
        task("web.1", "10.0.1.5", "blue", True, "a"), address6="fd00::5"
    )
    web = ServiceEntry(
        service_id="a", name="Web", vips={"blue": "10.0.1.2"}, vips6={"blue": "fd00::2"}
    )
    table.apply(NetworkChange(puts=(first, web)))
    assert ask(table, [BLUE], "web") == ["10.0.1.2"]

    def ipv6(name: str) -> list[str]:
        found = name_resolution.resolve(table, [BLUE], name, AAAA, random.Random(1))
        return [str(IPv6Address(record)) for record in found.records] if found else []

    assert ipv6("web") == ["fd00::2"]
    assert ipv6("tasks.web") == ipv6("web.1") == ["fd00::5"]
    name = IPv6Address("fd00::5").reverse_pointer
    found = name_resolution.resolve(table, [BLUE], name, PTR, random.Random(1))
    assert found == Answer(0, (message.encode_name("web.1.Blue"),))
    for odd in ("5.0.ip6.arpa", "x." + name[2:], name.replace("0.0.", "00.", 1)):
        assert message.parse_reverse_name(odd) == ""


def test_reverse_lookups_return_the_names_of_services_and_tasks(table: EndpointTable) -> None:
    def pointer(address: str) -> Answer | None:
        name = ".".join(reversed(address.split("."))) + ".in-addr.arpa"
        return name_resolution.resolve(table, [BLUE], name, PTR, random.Random(1))

    assert pointer("10.0.1.2") == Answer(0, (message.encode_name("Web.Blue"),))
    assert pointer("10.0.1.5") == Answer(0, (message.encode_name("web.1.Blue"),))
    assert pointer("10.0.2.5") is None


@pytest.mark.parametrize("name", ["web..blue", "w" * 64, ".".join(["web"] * 64)])
def test_names_that_dns_forbids_are_not_sent(name: str) -> None:
    with pytest.raises(message.MalformedMessage):
        message.encode_name(name)
    assert message.encode_name(".".join(["web"] * 63)).endswith(b"\x03web\0")


@pytest.mark.parametrize("kind", [2, 6, 16, 257], ids=["NS", "SOA", "TXT", "CAA"])
def test_an_alias_does_not_hide_the_zone_of_a_public_name(table: EndpointTable, kind: int) -> None:
    proxy = ServiceEntry(
        service_id="p", name="proxy", vips={"blue": "10.0.1.3"}, aliases={"blue": ("shop.test",)}
    )
    table.apply(NetworkChange(puts=(proxy,)))
    assert ask(table, [BLUE], "shop.test", kind) is None
    assert ask(table, [BLUE], "shop.test", AAAA) == ask(table, [BLUE], "proxy", kind) == []


def test_a_service_is_found_on_its_new_network_only_when_it_serves_there(
    table: EndpointTable,
) -> None:
    web = ServiceEntry(service_id="a", name="Web", vips={"blue": "10.0.1.2", "red": "10.0.2.2"})
    table.apply(NetworkChange(puts=(web, task("web.3", "10.0.2.7", "red", False, "a"))))
    assert ask(table, [RED, BLUE], "web") == ["10.0.1.2"]
    assert ask(table, [RED, BLUE], "tasks.web") == ["10.0.1.5"]
    assert ask(table, [RED, BLUE], "web.red") == ["10.0.2.2"]
    table.apply(NetworkChange(puts=(task("web.3", "10.0.2.7", "red", True, "a"),)))
    assert ask(table, [RED, BLUE], "web") == ["10.0.2.2"]


def test_a_service_without_tasks_does_not_lose_its_name_to_another(table: EndpointTable) -> None:
    idle = ServiceEntry(
        service_id="c", name="c", vips={"red": "10.0.2.2"}, aliases={"red": ("web",)}
    )
    table.apply(NetworkChange(puts=(idle,)))
    assert ask(table, [RED, BLUE], "web") == ["10.0.2.2"]
