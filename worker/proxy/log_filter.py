"""Leaves HAProxy's remarks about a reload out of the proxy's log, which is for failed requests.

At each reload, HAProxy warns that each of its hundreds of backends has stopped. It can only be
silenced as a whole.
"""

import contextlib
import re
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from msgspec.structs import replace

from worker.engine.logs.container_logs import LogLine, LogQuery

_STOPPED = re.compile(rb"\[WARNING\] +\(\d+\) : (\w+ : )?Proxy \S+ stopped \(cumulated conns")

Read = Callable[[LogQuery], AsyncIterator[LogLine]]


async def drop_reload_messages(read: Read, query: LogQuery) -> AsyncGenerator[LogLine, None]:
    """Yield the lines of `query`. Its `tail` counts only the lines that are shown."""
    if query.tail > 0:
        query = replace(query, tail=await _real_tail(read, query))
    async with contextlib.aclosing(read(query)) as lines:  # type: ignore[type-var]
        async for line in lines:
            if not _STOPPED.match(line.data):
                yield line


async def _real_tail(read: Read, query: LogQuery) -> int:
    """Return how many lines from the log's end have the last `query.tail` that are shown."""
    shown, count = deque[int](maxlen=min(query.tail, 1 << 30)), 0
    whole = read(replace(query, tail=-1, follow=False))
    async with contextlib.aclosing(whole) as lines:  # type: ignore[type-var]
        async for line in lines:
            if not _STOPPED.match(line.data):
                shown.append(count)
            count += 1
    return count - shown[0] if shown else query.tail
