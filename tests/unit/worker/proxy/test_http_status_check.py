"""Compares a new task with old ones, and reads the responses of odd programs."""

import asyncio
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.probes import http_probe
from common.probes.http_probe import ProbeResponse
from common.protocol.route_table import RouteEntry
from worker.proxy.http_status_check import find_status_regression


@pytest.mark.parametrize(
    ("new", "old", "check", "has_failed", "is_held"),
    [
        (404, [200], "", False, False),
        (500, [401], "", False, True),
        (0, [200], "", False, True),
        (500, [502, 200], "", False, True),
        (500, [500] * 3, "", False, False),
        (500, [0], "", False, False),
        (500, [], "", False, False),
        (500, [], "", True, True),
        (200, [], "", True, False),
        (500, [200], "off", True, False),
    ],
)
async def test_only_a_worse_task_is_held_back(new, old, check, has_failed, is_held) -> None:
    answers = {"10.0.0.1:80": iter(old), "10.0.0.2:81": iter([new])}

    async def ask(route: RouteEntry, server: str) -> ProbeResponse:
        return ProbeResponse(next(answers[server]))

    servers = ("10.0.0.1:80",) if old else ()
    route = RouteEntry(host="a.test", path="", service="web", servers=servers, check=check)
    labels = {"shoal.route": "a.test:81"}
    found = await find_status_regression([route], "10.0.0.2", labels, ask, has_failed=has_failed)
    assert bool(found) == is_held


def answering(responses: list[str]):
    left = iter(responses)

    async def connect():
        reader = asyncio.StreamReader()
        reader.feed_data(next(left).encode())
        return reader, Mock()

    return connect


def moved(location: str) -> str:
    return f"HTTP/1.1 302 Found\r\nLocation: {location}\r\n\r\n"


@pytest.mark.parametrize(
    ("check", "responses", "paths", "status"),
    [
        ("", ["HTTP/1.1 103 Early Hints\r\n\r\nHTTP/1.1 500 \r\n\r\n"], ["/"], 500),
        ("/up?a", ["HTTP/1.0 200\n\n"], ["/up?a"], 200),
        ("/api/up", ["SSH-2.0\r\n\r\n"], ["/up"], 0),
        ("", [""], ["/"], 0),
        ("", [moved("/api/login"), "HTTP/1.1 500 X\r\n\r\n"], ["/", "/login"], 500),
        ("", [moved("/api/a"), moved("b"), moved("a"), moved("b")], ["/", "/a", "/b", "/a"], 302),
        *(("", [moved(to)], ["/"], 302) for to in ("/apiary", "//b.test/api/", "//[", "/api/a b")),
    ],
)
async def test_a_probe_stays_within_its_route(monkeypatch, check, responses, paths, status) -> None:
    monkeypatch.setattr(http_probe, "transport_compat", wire := Mock())
    got = await http_probe.get(answering(responses), "http://a.test", "/api", check, strips=True)
    sent = [call.args[1].split()[1].decode() for call in wire.write.call_args_list]
    assert (sent, got.status, wire.abort.call_count) == (paths, status, len(paths))


@pytest.mark.parametrize(
    ("responses", "is_good"),
    [
        ([moved("http://a.test/")] * 4, False),
        ([moved("/login"), moved("/")] * 2, False),
        ([moved("/"), "HTTP/1.1 200 OK\r\n\r\n"], True),
        ([moved("/login\r\nSet-Cookie: guest=1; Path=/"), moved("/")] * 2, True),
        ([moved(f"/{step}") for step in "abcd"], True),
        ([moved("https://a.test/")], True),
    ],
)
async def test_a_redirect_loop_fails(monkeypatch, responses, is_good) -> None:
    monkeypatch.setattr(http_probe, "transport_compat", Mock())
    got = await http_probe.get(answering(responses), "http://a.test", "", "")
    assert got.is_healthy == is_good


@given(st.sampled_from([b"Location", b"Content-Length", b"Shoal-Proxy"]), st.binary())
def test_no_header_brings_white_space_into_a_request(name: bytes, value: bytes) -> None:
    got = http_probe.parse_response(b"HTTP/1.1 302 Found\r\n%s: %s\r\n\r\n" % (name, value))
    assert (got.status, got.length >= 0) == (302, True)
    assert all("!" <= letter <= "~" for letter in got.location + got.mark)
