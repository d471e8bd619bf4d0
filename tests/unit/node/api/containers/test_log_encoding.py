"""Tests how log lines are encoded in Docker's stream format."""

from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from common.errors import Unavailable
from common.protocol.dispatcher import LogLine as ClusterLine
from node.api.containers.logs import encode_log_lines, service_or_task_logs
from worker.engine.logs.container_logs import LogLine

LINES = [LogLine(1, 1_000_000_002, b"one\n"), LogLine(2, 2_000_000_000, b"two")]


def test_each_log_line_is_sent_in_its_own_frame() -> None:
    out, err = b"\1\0\0\0\0\0\0\4one\n", b"\2\0\0\0\0\0\0\3two"
    assert encode_log_lines(LINES, times=False, tty=False) == out + err


def test_the_timestamp_of_a_log_line_is_inside_its_frame() -> None:
    stamp = b"1970-01-01T00:00:01.000000002Z "
    framed = b"\1\0\0\0" + (len(stamp) + 4).to_bytes(4, "big") + stamp + b"one\n"
    assert encode_log_lines(LINES[:1], times=True, tty=False) == framed


def test_log_lines_of_a_terminal_have_no_frames() -> None:
    assert encode_log_lines(LINES, times=False, tty=True) == b"one\ntwo"


def test_log_details_come_between_timestamp_and_text() -> None:
    """A container's lines have no details, so only the separator of the details is there."""
    stamp = b"1970-01-01T00:00:02.000000000Z "
    assert encode_log_lines(LINES[1:], times=True, tty=True, details="") == stamp + b" two"
    shown = stamp + b"A=1,tag=x two"
    assert encode_log_lines(LINES[1:], times=True, tty=True, details="A=1,tag=x") == shown


async def test_interrupted_logs_of_a_service_end_with_the_error() -> None:
    """Otherwise, clients would take the interruption for a normal end."""

    async def logs(**_: Any) -> AsyncIterator[ClusterLine]:
        yield ClusterLine(task_id="t", stream=1, time_ns=1, data=b"one\n")
        raise Unavailable("gone")

    daemon = cast(
        Any, SimpleNamespace(manager=SimpleNamespace(dispatcher=SimpleNamespace(logs=logs)))
    )

    async def serve(request: web.Request) -> web.StreamResponse:
        return await service_or_task_logs(request, daemon, tty=False, service_id="s")

    app = web.Application()
    app.router.add_get("/", serve)
    async with TestClient(TestServer(app)) as client:
        answer = await client.get("/", params={"stdout": "1"})
        assert await answer.read() == b"\1\0\0\0\0\0\0\4one\n" + b"\3\0\0\0\0\0\0\4gone"


async def test_a_line_keeps_its_origin_after_its_task_is_deleted() -> None:
    tasks = {"t": SimpleNamespace(node_id="n", service_id="s")}

    async def logs(**_: Any) -> AsyncIterator[ClusterLine]:
        for time_ns in (1, 2):
            yield ClusterLine(task_id="t", stream=1, time_ns=time_ns, data=b"one\n")
            tasks.clear()

    store = SimpleNamespace(view=lambda: SimpleNamespace(get=lambda _, id: tasks.get(id)))
    manager = SimpleNamespace(dispatcher=SimpleNamespace(logs=logs), store=store)

    async def serve(request: web.Request) -> web.StreamResponse:
        return await service_or_task_logs(
            request, cast(Any, SimpleNamespace(manager=manager)), tty=True
        )

    app = web.Application()
    app.router.add_get("/", serve)
    async with TestClient(TestServer(app)) as client:
        answer = await client.get("/", params={"stdout": "1", "details": "1"})
        assert (await answer.read()).count(b"node.id=n,com.docker.swarm.service.id=s,") == 2
