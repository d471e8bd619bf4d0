"""Tests the verdict on a new task, with a proxy that always gets an error from it."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from common.model.proxy_network import NETWORK_ID
from common.model.task import NetworkAttachment
from common.reason_codes import Reason
from tests.support import build
from worker.proxy.http_status_check import BadResponse
from worker.proxy.proxy_gate import ProxyGate


@pytest.mark.parametrize(
    ("network_id", "waited_s", "has_failed", "reason"),
    [
        (NETWORK_ID, 0, False, Reason.AWAITING_RESPONSE),
        (NETWORK_ID, 0, True, Reason.BAD_RESPONSE),
        (NETWORK_ID, 3600, False, Reason.BAD_RESPONSE),
        ("other", 3600, False, Reason.NONE),
    ],
)
async def test_an_error_holds_a_routed_task_back_and_fails_it_later(
    network_id: str, waited_s: float, has_failed: bool, reason: Reason
) -> None:
    proxy = AsyncMock()
    proxy.check_http_status.return_value = BadResponse("a.test/ answers with 500", 500)
    attachment = NetworkAttachment(network_id=network_id, addresses=("10.0.0.2/24",))
    task = build.task(networks_attachments=(attachment,))
    since_s = asyncio.get_running_loop().time() - waited_s
    gate = ProxyGate(proxy, lambda _: None)
    cause = await gate.check_responses(task, since_s, has_failed=has_failed)
    assert cause.reason is reason
    if network_id == NETWORK_ID:
        proxy.check_http_status.assert_awaited_once_with(
            task, "10.0.0.2", has_failed=has_failed, has_sidecars=False
        )
