"""Reads a proxy's log, in which reloads stand between failed requests."""

from collections.abc import AsyncIterator

from hypothesis import given
from hypothesis import strategies as st

from worker.engine.logs.container_logs import LogLine, LogQuery
from worker.proxy.log_filter import drop_reload_messages

NOISE = b"[WARNING]  (8) : CLI : Proxy r12 stopped (cumulated conns: FE: 0, BE: 0).\n"


@given(st.lists(st.booleans()), st.integers(-1, 5))
async def test_the_tail_counts_the_lines_that_are_shown(is_noise: list[bool], tail: int) -> None:
    log = [NOISE if noise else b"request %d\n" % n for n, noise in enumerate(is_noise)]

    def last(lines: list[bytes], count: int) -> list[bytes]:
        return lines if count < 0 else lines[max(0, len(lines) - count) :]

    async def read(query: LogQuery) -> AsyncIterator[LogLine]:
        for data in last(log, query.tail):
            yield LogLine(2, 0, data, (0, 0))

    shown = [line.data async for line in drop_reload_messages(read, LogQuery(tail=tail))]
    assert shown == last([line for line in log if line != NOISE], tail)
