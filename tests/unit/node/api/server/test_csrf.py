"""Checks that web pages of other sites cannot use the API through a port of this machine."""

import pytest
from aiohttp.test_utils import TestClient, TestServer

from node.api.app import make_app
from node.api.server.csrf import is_allowed_host
from node.listeners.leader_proxy import FORWARDED_HEADER
from tests.support.api_daemon import api_daemon


@pytest.mark.parametrize(
    ("host", "own"),
    [
        ("localhost", True), ("LOCALHOST:2375", True), ("127.0.0.1:2375", True),
        ("127.8.9.1", True), ("[::1]:2375", True), ("api.moby.localhost", True),
        ("localhost.", True), ("build-box:2375", True), ("BUILD-BOX.", True),
        ("evil.example", False), ("evil.example:2375", False), ("127.0.0.1.evil.example", False),
        ("localhost.evil.example", False), ("192.0.2.1", False), ("evil@localhost.x", False),
        ("[::1", False), ("", False), (":2375", False),
    ],
)  # fmt: skip
def test_host_names_of_this_machine_are_recognized(host, own):
    assert is_allowed_host(host, ["Build-box"]) == own


async def test_requests_with_a_foreign_host_name_are_refused(tmp_path, monkeypatch):
    """A web page can give its own name the address of this machine (DNS rebinding)."""
    async with (
        api_daemon(tmp_path, monkeypatch) as daemon,
        TestClient(TestServer(make_app(daemon))) as client,
    ):
        assert (await client.get("/_ping")).status == 200
        for malformed in ({"Host": "["}, {"Origin": "http://["}):
            assert (await client.get("/info", headers=malformed)).status == 403
        for path in ("/info", "/containers/json", "/secrets", "/metrics"):
            answer = await client.get(path, headers={"Host": "evil.example:2375"})
            assert answer.status == 403
            assert "api_names" in (await answer.json())["message"]
        forged = {"Host": "evil.example:2375", FORWARDED_HEADER: "1"}
        assert (await client.get("/info", headers=forged)).status == 403
        same = {"Host": "evil.example:2375", "Origin": "http://evil.example:2375"}
        assert (await client.post("/containers/prune", headers=same)).status == 403
