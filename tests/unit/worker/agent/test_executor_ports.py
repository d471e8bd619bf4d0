"""Tests the look at the ports of a task whose process ends before the engine knows it."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from worker.agent import executor as module
from worker.agent.task_states import ObservedContainer


@pytest.mark.parametrize(("reported_s", "state"), [(0.5, "exited"), (3600, "running")])
async def test_an_ended_task_does_not_pass_for_one_with_hidden_ports(
    monkeypatch, reported_s, state
):
    record = SimpleNamespace(network_mode="private", config=SimpleNamespace(exposed_ports=()))
    container = SimpleNamespace(id="c1", pid=7, state="running", record=record)

    async def wait_for(id, predicate):
        if not predicate(container):
            await asyncio.sleep(reported_s)
            container.state = "exited"

    engine = SimpleNamespace(wait_for=wait_for)
    executor = module.EngineExecutor(engine, None, None, None, None, peers=None, sockets=None)
    monkeypatch.setattr(executor, "_find", lambda _: container)
    monkeypatch.setattr(executor, "_has_kernel_sockets", lambda _: True)
    monkeypatch.setattr(
        module, "_seen", lambda found: ObservedContainer(id="c1", state=found.state)
    )
    monkeypatch.setattr(module, "read_listeners", AsyncMock(side_effect=FileNotFoundError))
    assert await executor.listeners("t1") is None
    assert executor.container_state("t1").state == state
