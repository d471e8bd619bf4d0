"""Tests what the agent gets from the engine about a task: logs, resource use and ports."""

import contextlib
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from common.errors import NotFound
from common.model.container import ContainerConfig, HostConfig, LogConfig
from common.model.node import NodeDescription
from common.protocol.dispatcher import LogLine, LogRequest
from common.protocol.task_usage import TaskUsage
from worker.agent.executor import EngineExecutor, host_port_status
from worker.agent.task_secrets import TaskSecrets
from worker.agent.usage_history import task_resource_usage
from worker.engine.logs.container_logs import LogQuery
from worker.network.model import HostPort


class Engine:
    """A container engine with one container, that of task t1."""

    def __init__(self) -> None:
        self.queries: list[dict[str, Any]] = []

    def list(self, *, all: bool) -> list[SimpleNamespace]:
        return [SimpleNamespace(id="c1", task_id="t1")] if all else []

    def find(self, id: str) -> SimpleNamespace:
        config = ContainerConfig(env=("A=1", "B=2"))
        log = HostConfig(log_config=LogConfig(config={"env": "A"}))
        return SimpleNamespace(id=id, record=SimpleNamespace(config=config, host_config=log))

    @property
    def streams(self) -> "Engine":
        return self

    async def logs(self, id: str, query: LogQuery) -> AsyncIterator[SimpleNamespace]:
        self.queries.append({"id": id, **msgspec.structs.asdict(query)})
        yield SimpleNamespace(stream=2, time_ns=9, data=b"line\n", mark=None)


async def lines(executor: EngineExecutor, task_id: str, request: LogRequest) -> list[LogLine]:
    async with contextlib.aclosing(executor.logs(task_id, request)) as found:  # type: ignore[type-var]
        return [line async for line in found]


async def test_all_log_options_reach_the_engine() -> None:
    """If the container was deleted in the meantime, the error says so."""
    engine = Engine()
    executor = EngineExecutor(
        engine, None, NodeDescription, TaskSecrets(), None, peers=None, sockets=None
    )  # type: ignore[arg-type]
    log_options: dict[str, Any] = {
        "follow": True,
        "tail": 4,
        "late_ns": 3,
        "since_ns": 5,
        "until_ns": 7,
        "stdout": False,
        "stderr": True,
    }
    request = LogRequest(request_id="r", task_ids=("t1", "t2"), **log_options)
    found = await lines(executor, "t1", request)
    assert found == [LogLine(task_id="t1", stream=2, time_ns=9, data=b"line\n", details="A=1")]
    assert engine.queries == [{"id": "c1", "restarts": False, "after": None, **log_options}]
    with pytest.raises(NotFound, match="container of task t2 is gone"):
        await lines(executor, "t2", request)


@pytest.mark.parametrize(
    ("stats", "memory"),
    [({}, 100), ({"inactive_file": 30}, 70), ({"total_inactive_file": 200}, 0)],
)
def test_memory_use_of_a_task_excludes_inactive_file_cache(
    stats: dict[str, int], memory: int
) -> None:
    sample = {
        "cpu_stats": {"cpu_usage": {"total_usage": 5}},
        "memory_stats": {"usage": 100, "stats": stats},
    }
    assert task_resource_usage("t1", sample) == TaskUsage(task_id="t1", cpu_ns=5, memory=memory)


@pytest.mark.parametrize(("opened", "reported"), [(("", "::"), ""), (("",), ""), (("::",), "::")])
def test_a_port_open_for_ipv4_and_ipv6_is_reported_once(
    opened: tuple[str, ...], reported: str
) -> None:
    ports = [HostPort(protocol="tcp", published=80, target=8080, host_ip=at) for at in opened]
    (found,) = host_port_status(ports).ports
    assert (found.published_port, found.target_port, found.host_ip) == (80, 8080, reported)
