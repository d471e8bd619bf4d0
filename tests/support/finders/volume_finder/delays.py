"""Lets the work of nodes take time, so that the next step can come in the middle of it."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from common.protocol.local_volumes import FETCH, VolumeRequest, VolumesChanged
from tests.support.finders.volume_finder.cluster import Cluster
from worker.agent.agent import Agent

LAG_S = 0.05  # until a hello or a report of volumes arrives
LATE_S = 5.0  # the same, after the step `late`
REQUEST_S = 0.02
COPY_S = 2.0


def slow_down(cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    connect = Agent._one_session
    report = Agent.report_volumes
    handle = Agent.handle_volume_request

    async def lag() -> None:
        machine = cluster.current_worker()
        await asyncio.sleep(LATE_S if machine is not None and machine.is_late else LAG_S)

    async def connect_slowly(agent: Agent, address: str) -> object:
        await lag()
        return await connect(agent, address)

    async def report_slowly(
        agent: Agent, send: Callable[[VolumesChanged], Awaitable[None]]
    ) -> None:
        async def send_slowly(message: VolumesChanged) -> None:
            await lag()
            await send(message)

        await report(agent, send_slowly)

    async def handle_slowly(agent: Agent, request: VolumeRequest, send: Any) -> None:
        await asyncio.sleep(COPY_S if request.action == FETCH else REQUEST_S)
        await handle(agent, request, send)

    patch.setattr(Agent, "_one_session", connect_slowly)
    patch.setattr(Agent, "report_volumes", report_slowly)
    patch.setattr(Agent, "handle_volume_request", handle_slowly)
