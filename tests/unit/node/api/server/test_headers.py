"""Tests the headers of each answer, by which clients choose a version of the API."""

from pathlib import Path

import pytest
from aiohttp.test_utils import TestClient, TestServer

from node.api.app import make_app
from node.api.server import api_versions
from tests.support.api_daemon import api_daemon

pytestmark = pytest.mark.real_time


@pytest.mark.parametrize(
    ("path", "status"),
    [("/_ping", 200), ("/containers/nope/json", 404), ("/nope", 404), ("/events?until=1", 200)],
    ids=["answer", "error", "no such path", "stream"],
)
async def test_every_answer_has_the_api_version_and_server_headers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, status: int
) -> None:
    async with (
        api_daemon(tmp_path, monkeypatch) as daemon,
        TestClient(TestServer(make_app(daemon))) as client,
        client.get(path) as answer,
    ):
        told = [answer.headers[name] for name in ("Api-Version", "Ostype", "Server")]
        assert (answer.status, *told) == (status, api_versions.NEWEST, "linux", "Shoal")


async def test_a_ping_says_if_the_manager_has_no_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        api_daemon(tmp_path, monkeypatch) as daemon,
        TestClient(TestServer(make_app(daemon))) as client,
    ):
        for leads, address, said in ((True, "", None), (False, "m2:1", None), (False, "", "none")):
            daemon.manager.is_leader, daemon.manager.leader_address = leads, address
            async with client.get("/_ping") as answer:
                assert answer.headers.get("Shoal-Leader") == said
