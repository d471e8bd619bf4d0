"""Tests POST /swarm/init. Some tools force a new cluster even if there is none."""

from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

from common.config import DaemonConfig
from node.api.cluster.swarm import SwarmRoutes


@pytest.mark.parametrize(("state", "expect"), [("inactive", b'"made"'), ("active", b'"forced"')])
async def test_force_new_cluster_outside_a_cluster_is_a_normal_swarm_init(
    state: str, expect: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def made(*_: object) -> str:
        return "made"

    async def forced(*_: object) -> str:
        return "forced"

    monkeypatch.setattr("node.membership.create_cluster.create_cluster", made)
    monkeypatch.setattr("node.membership.recover_cluster.force_new_cluster", forced)
    daemon: Any = SimpleNamespace(
        swarm=SimpleNamespace(state=state), load_swarm=object, config=DaemonConfig()
    )
    request = make_mocked_request(
        "POST", "/swarm/init", headers={"Content-Type": "application/json"}
    )
    request._read_bytes = b'{"ForceNewCluster": true}'
    answer = await SwarmRoutes(daemon).init(request)
    assert isinstance(answer, web.Response)
    assert answer.body == expect
