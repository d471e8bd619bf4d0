"""Tests where the executor calls its hooks, with an engine that only records its calls."""

from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from common.errors import ShoalError
from common.model.container import ContainerConfig, HostConfig
from common.model.proxy_network import PROXY
from common.protocol.dispatcher import LogRequest
from tests.support import build
from worker.agent import inherited_files
from worker.agent.executor import EngineExecutor
from worker.agent.task_hook import TaskHook
from worker.engine.logs.container_logs import LogLine
from worker.proxy.node_proxy import NodeProxy
from worker.proxy.proxy_hook import ProxyHook

TASK = build.task()
REMARK = b"[NOTICE]   (1) : Loading success.\n"


class RecordingHook(TaskHook):
    def __init__(self, name: str, calls: list[str]) -> None:
        self._name = name
        self._calls = calls

    async def start(self, task, container, start) -> tuple[str, ...]:
        self._calls.append(f"{self._name} before")
        await start()
        self._calls.append(f"{self._name} after")
        return (f"/{self._name}",)

    async def after_end(self, container) -> None:
        self._calls.append(f"{self._name} ended")

    async def after_removal(self, task_id: str) -> None:
        self._calls.append(f"{self._name} removed")


async def read_log(*_: object) -> AsyncIterator[LogLine]:
    for data in (REMARK, b"request\n"):
        yield LogLine(1, 0, data)


def make_executor(hooks: list[TaskHook], calls: list[str], service: str = "web") -> EngineExecutor:
    """Return an executor that has the container of TASK, and the log of a removed one."""
    config = ContainerConfig(labels={"com.docker.swarm.service.name": service})
    record = SimpleNamespace(config=config, host_config=HostConfig(), mounts=())
    container = SimpleNamespace(id="c1", task_id=TASK.id, record=record, config=config)
    engine = SimpleNamespace(
        list=lambda all: [container],
        find=lambda _: container,
        remove=AsyncMock(side_effect=lambda *_, **__: calls.append("remove")),
        streams=SimpleNamespace(logs=read_log),
    )
    archive = SimpleNamespace(find_tasks=AsyncMock(return_value=[f"{service}.1.t0"]), read=read_log)
    unused = dict.fromkeys(("images", "describe", "files", "volumes", "peers"))
    executor = EngineExecutor(engine, **unused, sockets=AsyncMock(), hooks=hooks, archive=archive)
    executor._runs = Mock(start_container=AsyncMock(side_effect=lambda *_: calls.append("start")))
    return executor


@pytest.fixture(autouse=True)
def no_inherited_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inherited_files, "take_over", AsyncMock())
    monkeypatch.setattr(inherited_files, "keep_volumes", AsyncMock())


async def test_each_hook_encloses_the_one_start_and_adds_its_kept_files() -> None:
    calls: list[str] = []
    hooks = [RecordingHook("a", calls), TaskHook(), RecordingHook("b", calls)]
    assert await make_executor(hooks, calls).start(TASK) == ("/a", "/b")
    assert calls == ["b before", "a before", "start", "a after", "b after"]


async def test_the_error_of_a_hook_prevents_the_start() -> None:
    calls: list[str] = []
    hook = TaskHook()
    hook.start = AsyncMock(side_effect=ShoalError("the disk is full"))
    with pytest.raises(ShoalError, match="the disk is full"):
        await make_executor([hook], calls).start(TASK)
    assert calls == []


@pytest.mark.parametrize(
    ("task_id", "expected"),
    [(TASK.id, ["a ended", "remove", "a removed"]), ("without-container", ["a removed"])],
)
async def test_a_removal_reaches_the_hooks(task_id: str, expected: list[str]) -> None:
    calls: list[str] = []
    await make_executor([RecordingHook("a", calls)], calls).remove(task_id)
    assert calls == expected


@pytest.mark.parametrize(
    ("service", "shown"), [(PROXY, [b"request\n"]), (f"{PROXY}-2", [REMARK, b"request\n"])]
)
async def test_only_the_logs_of_the_proxy_lose_its_remarks(
    tmp_path: Path, service: str, shown: list[bytes]
) -> None:
    executor = make_executor([ProxyHook(NodeProxy(tmp_path))], [], service)
    request = LogRequest(request_id="r", task_ids=(TASK.id,), archive_of="s1")
    assert [line.data async for line in executor.logs(TASK.id, request)] == shown
    assert [line.data async for line in executor.archived_logs(request)] == shown
