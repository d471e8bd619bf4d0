"""Tests time limits for storage plugins, in virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from grpclib import GRPCError, Status

from common.csi.client import Plugin, PluginFailed


class Client:
    """Plays the client of a plugin that needs `needs_s` seconds for each answer.

    After a call that was given up, the plugin starts again.
    """

    GRPCError = GRPCError

    def __init__(self, needs_s: float) -> None:
        self.needs_s = needs_s

    def UnaryUnaryMethod(self, *_: object) -> "Client":
        return self

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator["Client"]:
        yield self

    async def send_message(self, request: dict[str, Any], *, end: bool) -> None:
        assert end

    async def recv_message(self) -> dict[str, Any]:
        await asyncio.sleep(self.needs_s)
        return {}


async def test_a_plugin_gets_more_time_after_each_timeout() -> None:
    """Formatting a large disk can take long, for example."""
    patience: dict[tuple[str, ...], float] = {}
    plugin = Plugin("fake", None, Client(400), patience)
    for seconds in (120, 240):
        with pytest.raises(PluginFailed, match=f"NodeStageVolume took longer than {seconds} s"):
            await plugin.call("Node/NodeStageVolume", volume_id="v1")
    with pytest.raises(PluginFailed, match="longer than 120 s"):
        await plugin.call("Node/NodeStageVolume", volume_id="v2")
    await plugin.call("Node/NodeStageVolume", volume_id="v1")
    assert [volume for _, _, volume in patience] == ["v2"]


@pytest.mark.parametrize("method", ["Node/NodeGetInfo", "Controller/ControllerPublishVolume"])
async def test_calls_that_delay_other_work_keep_a_short_time_limit(method: str) -> None:
    plugin = Plugin("fake", None, Client(20), {})
    for _ in range(2):
        with pytest.raises(PluginFailed, match="took longer than 15 s"):
            await plugin.call(method)


async def test_a_plugin_that_is_still_busy_keeps_its_longer_time_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def busy() -> None:
        raise GRPCError(Status.ABORTED, "an operation is pending")

    client = Client(200)
    plugin = Plugin("fake", None, client, {})
    with pytest.raises(PluginFailed, match="longer than 120 s"):
        await plugin.call("Node/NodeStageVolume", volume_id="v1")
    with monkeypatch.context() as patch:
        patch.setattr(client, "recv_message", busy)
        with pytest.raises(PluginFailed, match="ABORTED"):
            await plugin.call("Node/NodeStageVolume", volume_id="v1")
    await plugin.call("Node/NodeStageVolume", volume_id="v1")
