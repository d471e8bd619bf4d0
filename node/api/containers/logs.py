"""Sends the logs of one container, or of a service's tasks on all nodes."""

import contextlib
import functools
import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from aiohttp import web
from msgspec.structs import replace

from common.errors import Invalid, ShoalError, Unavailable, wrap_system_errors
from common.model.service import Service
from common.model.task import Task, TaskState
from common.wire.transport_compat import abort
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.streaming import (
    BROKEN,
    aclosing_generator,
    encode_stdio_frame,
    format_timestamp,
    output_content_type,
    start_response,
)
from worker.engine.logs import driver_options
from worker.engine.logs.container_logs import LogLine as EngineLine
from worker.engine.logs.container_logs import LogQuery

if TYPE_CHECKING:
    from common.protocol.dispatcher import LogLine
    from manager.manager import Manager

_ORIGINS_MAX = 10_000  # tasks that one stream remembers
_AFTER = re.compile(r"(\w{1,64}):([0-8]?[0-9]{1,18})-([0-9]{1,18})")


def parse_tail(request: web.Request) -> int:
    """Return how many lines the `tail` parameter asks for, or -1 for all lines."""
    text = request.query.get("tail", "all")
    if text in ("", "all"):
        return -1
    count = params.number(request, "tail")
    return -1 if count is None or count < 0 else count


def requested_streams(request: web.Request) -> tuple[bool, bool]:
    """Return whether stdout and stderr are requested. Raises Invalid if neither is."""
    wanted = params.flag(request, "stdout"), params.flag(request, "stderr")
    if wanted == (False, False):
        raise Invalid("you must choose at least one stream: stdout=1 or stderr=1")
    return wanted


async def container_logs(request: web.Request, daemon: Backend) -> web.StreamResponse:
    """Answer GET /containers/{id}/logs."""
    container = daemon.engine.find(request.match_info["id"])
    stdout, stderr = requested_streams(request)
    query = LogQuery(
        follow=params.flag(request, "follow"),
        stdout=stdout,
        stderr=stderr,
        since_ns=params.time_ns(request, "since"),
        until_ns=params.time_ns(request, "until"),
        tail=parse_tail(request),
        restarts=params.flag(request, "restarts"),
    )
    batches = daemon.engine.streams.log_batches(container.id, query)
    times, tty = params.flag(request, "timestamps"), container.config.tty
    details = (
        driver_options.format_log_details(container.record)
        if params.flag(request, "details")
        else None
    )
    response = await start_response(request, output_content_type(request, tty))
    try:
        with wrap_system_errors():
            async with contextlib.aclosing(batches):
                async for batch in batches:
                    await response.write(encode_log_lines(batch, times, tty, details))
    except ShoalError as error:
        return await _broken_off(request, response, error, tty=tty)
    await response.write_eof()
    return response


async def _broken_off(
    request: web.Request, response: web.StreamResponse, error: ShoalError, *, tty: bool
) -> web.StreamResponse:
    """End a response that has begun, and tell the client that lines are missing."""
    if tty:  # a terminal's output is sent without framing, so there is no way to add an error
        abort(request.transport)
    else:
        await response.write(encode_stdio_frame(BROKEN, str(error).encode()))
        await response.write_eof()
    return response


def encode_log_lines(
    batch: Iterable[EngineLine], times: bool, tty: bool, details: str | None = None
) -> bytes:
    """Join log lines into one chunk for the client, because each write costs a system call.

    If `details` is not None, `details` and a space come before the text of each line.
    """
    pieces = []
    attributes = b"" if details is None else f"{details} ".encode()
    for line in batch:
        data = attributes + line.data
        if times:
            data = f"{format_timestamp(line.time_ns)} ".encode() + data
        pieces.append(data if tty else encode_stdio_frame(line.stream, data))
    return b"".join(pieces)


async def service_or_task_logs(
    request: web.Request,
    daemon: Backend,
    *,
    tty: bool,
    service_id: str = "",
    task_id: str = "",
) -> web.StreamResponse:
    """Answer GET /services/{id}/logs and GET /tasks/{id}/logs. Runs on the leader.

    Beyond Docker's API, `archived` adds deleted tasks, and `marks` adds each line's place to its
    details. To resume, a client repeats its request with `after=TASK:MARK` for the last lines that
    it has, and with `late`, the seconds since its first request.
    """
    manager = daemon.manager
    assert manager is not None, "cluster requests are served by managers"
    stdout, stderr = requested_streams(request)
    lines = manager.dispatcher.logs(
        service_id=service_id,
        task_id=task_id,
        follow=params.flag(request, "follow"),
        stdout=stdout,
        stderr=stderr,
        since_ns=params.time_ns(request, "since"),
        until_ns=params.time_ns(request, "until"),
        tail=parse_tail(request),
        archived=params.flag(request, "archived"),
        late_ns=min(params.time_ns(request, "late"), 1 << 62),
        after=dict(map(_parse_after, request.query.getall("after", ()))),
    )
    marks = params.flag(request, "marks")
    times, details = params.flag(request, "timestamps"), params.flag(request, "details")
    origin = functools.lru_cache(_ORIGINS_MAX)(functools.partial(_origin, manager, service_id))
    response = await start_response(request, output_content_type(request, tty))
    try:
        async with contextlib.aclosing(aclosing_generator(lines)) as source:
            async for line in source:
                of = origin(line.task_id, line.node_id, line.task_name) if details else ""
                if of and marks and line.mark:
                    of += f",shoal.mark={line.mark[0]}-{line.mark[1]}"
                data = _prefix(line, times, of) + line.data
                await response.write(data if tty else encode_stdio_frame(line.stream, data))
    except Unavailable as error:
        return await _broken_off(request, response, error, tty=tty)
    await response.write_eof()
    return response


def _prefix(line: "LogLine", times: bool, origin: str) -> bytes:
    """Return the text before a log line: its time and its task, if the client asked for them."""
    parts = [format_timestamp(line.time_ns)] if times else []
    if origin:
        parts.append(",".join(filter(None, (origin, line.details))))
    return "".join(f"{part} " for part in parts).encode()


def _parse_after(text: str) -> tuple[str, tuple[int, int]]:
    if (found := _AFTER.fullmatch(text)) is None:
        raise Invalid(f"after = {text[:80]!r} is not valid; write TASK:MARK, with a shoal.mark")
    return found[1], (int(found[2]), int(found[3]))


def find_task_for_logs(manager: "Manager", id: str) -> Task | None:
    """Return the task with this id, or a deleted one whose first log line was just sent.

    Docker's client looks up the task of such a line, and ends if that fails.
    """
    # Imported on first use, because only managers need it.
    from manager.access.scoped_view import ScopedView

    view = manager.store.view()
    if (task := view.get(Task, id)) is not None or not manager.is_leader:
        return task
    task = manager.dispatcher.named_task(id)
    if task is None or view.get(Service, task.service_id) is None:
        return None
    status = replace(task.status, state=TaskState.REMOVE)
    task = replace(task, desired_state=TaskState.REMOVE, status=status)
    return view.redact(task) if isinstance(view, ScopedView) else task


def _origin(manager: "Manager", service_id: str, task_id: str, node_id: str, name: str) -> str:
    if not node_id and (task := find_task_for_logs(manager, task_id)):
        node_id, service_id = task.node_id, task.service_id
    return (
        f"com.docker.swarm.node.id={node_id},com.docker.swarm.service.id={service_id},"
        f"com.docker.swarm.task.id={task_id}"
    ) + (name and f",shoal.task.name={name}")
