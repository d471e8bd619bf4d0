"""Joins the changes that one command starts on several nodes, as the restore of a stack does."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Sequence
from functools import partial

from msgspec.structs import replace

from common.asyncio_tasks import cancel_and_wait
from common.errors import Conflict
from manager.store.store import Store
from manager.volume_operations.change_state import suspended_services
from manager.volume_operations.prepared_change import PreparedChange, Progress

POLL_S = 0.5
_OTHER_FAILED = "has not succeeded"  # in the error of a part that fails only because another has

Reports = AsyncGenerator[Progress, None]


def per_node_change_ids(id: str, count: int) -> list[str]:
    """Return ids by which a later leader, too, sees that the changes belong together."""
    return [id, *(f"{id}_{number}" for number in range(2, count + 1))]


def parent_change_id(part_id: str) -> str:
    """Return the id that clients know."""
    return part_id.partition("_")[0]


def with_commit_barrier(store: Store, parts: Sequence[PreparedChange]) -> list[PreparedChange]:
    """Return `parts`, changed so that none replaces its files until all have the new ones."""
    lacking = {part.change.id for part in parts}

    def check_others() -> None:
        for part in parts:
            if not suspended_services(store.view(), part.change.id):
                raise Conflict(f"the {part.title} {_OTHER_FAILED}")

    async def work(part: PreparedChange) -> Reports:
        assert part.work is not None
        async with contextlib.aclosing(part.work()) as reports:
            async for report in reports:
                yield report
                if not report.step:  # time has passed, so the others have begun
                    check_others()
        check_others()
        lacking.remove(part.change.id)
        while lacking:
            check_others()
            await asyncio.sleep(POLL_S)

    return [replace(part, work=partial(work, part)) for part in parts] if parts[1:] else [*parts]


def merge_progress(streams: Sequence[Reports]) -> Reports:
    """Return the reports of several changes as those of one, which fails if any of them does."""
    return _merge(streams) if streams[1:] else streams[0]


async def _merge(streams: Sequence[Reports]) -> Reports:
    async def read(stream: Reports) -> Progress:
        return await anext(stream)

    start = asyncio.get_running_loop().create_task
    reading = {start(read(stream)): stream for stream in streams}
    amounts, failures, begun = dict[Reports, Progress](), list[Progress](), 0
    try:
        while reading:
            await asyncio.wait(reading, return_when=asyncio.FIRST_COMPLETED)
            task = next(task for task in reading if task.done())
            stream, report = reading.pop(task), task.result()
            if report.error or report.is_done:
                failures += [report] if report.error else []
                continue
            reading[start(read(stream))] = stream
            begun += report.has_begun
            if report.total:
                amounts[stream] = report
                report = replace(
                    report,
                    copied=sum(one.copied for one in amounts.values()),
                    total=sum(one.total for one in amounts.values()),
                )
            if not report.has_begun or begun == len(streams):
                yield replace(report, id=parent_change_id(report.id))
    finally:
        await cancel_and_wait(*reading)
        for stream in streams:
            await stream.aclose()
    if failures:
        # matches text: only to put the cause first, which dozens of its effects would hide
        errors = sorted((one.error for one in failures), key=lambda text: _OTHER_FAILED in text)
        yield replace(failures[0], error="\n".join(errors))
    else:
        yield Progress(is_done=True)
