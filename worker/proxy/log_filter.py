"""Leaves HAProxy's routine remarks out of the proxy's log, which is for requests and failures.

At each reload, HAProxy warns that each of its hundreds of backends has stopped, and it reports
each task that comes or goes, under names such as r1. It can only be silenced as a whole.
"""

import contextlib
import re
from collections import deque
from collections.abc import AsyncGenerator

from msgspec.structs import replace

from worker.agent.task_hook import ReadLog
from worker.engine.logs.container_logs import LogLine, LogQuery

_REMARKS = (
    rb"Proxy \S+ stopped \(cumulated conns",
    rb"Server \S+ is (going DOWN for maintenance|UP/READY)",
    rb"New server registered|Server deleted",
    rb"no SSL certificate specified for bind",
    rb"haproxy version is|path to executable is",
    rb"New worker \(\d+\) forked|Loading success",
    rb"Former worker \(\d+\) exited with code 0 ",
)
_ROUTINE = re.compile(rb"\[(NOTICE|WARNING|ALERT)\] +\(\d+\) : .*(%s)" % b"|".join(_REMARKS))


async def drop_reload_messages(read: ReadLog, query: LogQuery) -> AsyncGenerator[LogLine, None]:
    """Yield the lines of `query`. Its `tail` counts only the lines that are shown."""
    if query.tail > 0:
        query = replace(query, tail=await _real_tail(read, query))
    async with contextlib.aclosing(read(query)) as lines:  # type: ignore[type-var]
        async for line in lines:
            if not _ROUTINE.match(line.data):
                yield line


async def _real_tail(read: ReadLog, query: LogQuery) -> int:
    """Return how many lines from the log's end have the last `query.tail` that are shown."""
    shown, count = deque[int](maxlen=min(query.tail, 1 << 30)), 0
    whole = read(replace(query, tail=-1, follow=False))
    async with contextlib.aclosing(whole) as lines:  # type: ignore[type-var]
        async for line in lines:
            if not _ROUTINE.match(line.data):
                shown.append(count)
            count += 1
    return count - shown[0] if shown else query.tail
