"""Reads the logs of containers from the files that the shim writes."""

import asyncio
import contextlib
import itertools
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.waiting import wait_for_event
from worker.engine.logs.file_reader import LogReader
from worker.engine.model.container import Container
from worker.runtime import logfile

# A line that reaches this many bytes is split after the current piece of output.
_LONGEST = 1 << 20
# To find the last lines of a log, or those since some time, begin this many bytes before its end.
# This is twice the size of the reader's batches, because the first batch may begin within a line.
_BACK = 1 << 19
_FURTHER = 8  # if that was not enough, go back this many times as far
# The machine's clock may have been set back by this time while the log was written.
_CLOCK_CHANGE_NS = 3600 * 10**9
_NEVER = 1 << 63


class LogLine(msgspec.Struct, frozen=True):
    """One line of a log, including the line break at its end, if there is one.

    `mark` tells lines apart: the time of the output that ends the line, and the number of the line
    among those that end at this time.
    """

    stream: int  # 1: stdout, 2: stderr
    time_ns: int
    data: bytes
    mark: tuple[int, int] = (0, 0)


class LogQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Selects lines of a log. Times are in nanoseconds since 1970; 0 means no limit.

    `tail` is the number of last lines, or -1 for all. With `follow`, new lines are also read, until
    the container has ended. With `restarts`, reading continues when the container is restarted.

    To continue an interrupted reading: `after` is the mark of the last line that was read. If none
    was, `late_ns` is the time since the reading began, and `tail` counts back from then.
    """

    follow: bool = False
    stdout: bool = True
    stderr: bool = True
    since_ns: int = 0
    until_ns: int = 0
    tail: int = -1
    restarts: bool = False
    after: tuple[int, int] | None = None
    late_ns: int = 0

    def matches(self, line: LogLine) -> bool:
        """Whether a line's stream is wanted, and the line is not older than `since_ns`."""
        wanted = self.stdout if line.stream == logfile.STDOUT else self.stderr
        return wanted and line.time_ns >= self.since_ns

    def is_past_until(self, time_ns: int) -> bool:
        """Whether `time_ns` is later than `until_ns`, if there is such a limit."""
        return 0 < self.until_ns < time_ns


ALL = LogQuery()


class LineAssembler:
    """Joins the pieces of a log into lines. A line has the time of its first byte. Does no I/O."""

    def __init__(self) -> None:
        self._partial: dict[int, tuple[int, bytearray]] = {}
        self._torn: set[int] = set()  # streams whose next line may lack its beginning
        self._end_ns = self._count = 0  # the mark of the last line

    def _line(self, stream: int, time_ns: int, data: bytes) -> LogLine:
        self._count += 1
        return LogLine(stream, time_ns, data, (self._end_ns, self._count))

    def skip_gap(self) -> None:
        """Handle missing data in the log: drop the incomplete lines before and after the gap.

        If a stream ended with a line break, its next line is kept: often nothing is missing, as
        after the rotation of a log with one file.
        """
        self._partial, self._torn = {}, self._torn | set(self._partial)

    def skip_partial_line(self, frames: Sequence[logfile.Frame]) -> bool:
        """Begin with the first complete line after `frames`, which are from the middle of the log.

        Return False if this is not possible, because a stream has output in `frames`, but no line
        break. If a stream has no output there, its next output counts as the beginning of a line.
        """
        self._partial, self._torn = {}, {logfile.STDOUT, logfile.STDERR}
        for frame in frames:
            for _ in self.feed(frame):
                pass
        is_possible = self._torn.isdisjoint(frame.stream for frame in frames)
        self._torn = set()
        return is_possible

    def feed(self, frame: logfile.Frame) -> Iterator[LogLine]:
        lines: list[bytes | bytearray] = [*frame.data.split(b"\n")]
        if frame.time_ns != self._end_ns:
            self._end_ns, self._count = frame.time_ns, 0
        if frame.stream in self._torn:
            del lines[0]
            if not lines:
                return
            self._count += 1
            self._torn.remove(frame.stream)
        time_ns = frame.time_ns
        if (begun := self._partial.pop(frame.stream, None)) is not None:
            time_ns, data = begun
            data += lines[0]  # append in place, because many programs write a line letter by letter
            lines[0] = data
        for line in lines[:-1]:
            yield self._line(frame.stream, time_ns, bytes(line) + b"\n")
            time_ns = frame.time_ns
        rest = lines[-1]
        if len(rest) >= _LONGEST:
            yield self._line(frame.stream, time_ns, bytes(rest))
        elif rest:
            kept = rest if isinstance(rest, bytearray) else bytearray(rest)
            self._partial[frame.stream] = (time_ns, kept)

    def flush(self) -> Iterator[LogLine]:
        """Yield the incomplete lines at the end of the log."""
        waiting = sorted(
            (time_ns, stream, data) for stream, (time_ns, data) in self._partial.items()
        )
        self._partial = {}
        for time_ns, stream, data in waiting:
            yield self._line(stream, time_ns, bytes(data))


class _LineFilter:
    """Selects the lines of a query from those of a log, which it gets in their order."""

    def __init__(self, query: LogQuery) -> None:
        self._query, self._after = query, query.after

    def of(self, lines: Iterator[LogLine]) -> list[LogLine]:
        # Marks are compared only until this one is reached, since the clock may be set back later.
        while self._after and (line := next(lines, None)):
            if line.mark >= self._after:
                lines = lines if line.mark == self._after else itertools.chain([line], lines)
                self._after = None
        return [line for line in lines if self._query.matches(line)]


Batches = AsyncGenerator[list[LogLine], None]


async def flatten_batches(batches: Batches) -> AsyncGenerator[LogLine, None]:
    """Yield the log lines in `batches` one by one."""
    async with contextlib.aclosing(batches):
        async for batch in batches:
            for line in batch:
                yield line


async def read_finished_log(path: Path, query: LogQuery) -> Batches:
    """Yield the lines of a log to which nothing is written any more."""
    reader, lines, wanted = LogReader(path), LineAssembler(), _LineFilter(query)
    try:
        if query.tail >= 0:
            yield await read_in_thread(_last, reader, lines, query, True)
            return
        if since_ns := query.after[0] if query.after else query.since_ns:
            await read_in_thread(_skip_older, reader, lines, since_ns)
        while frames := await read_in_thread(reader.read_batch):
            before = (frame for frame in frames if not query.is_past_until(frame.time_ns))
            yield wanted.of(line for frame in before for line in lines.feed(frame))
            if query.is_past_until(frames[-1].time_ns):
                break
        yield wanted.of(lines.flush())
    finally:
        await run_in_thread_shielded(reader.close)


class ContainerLogs:
    """Reads the logs of containers.

    `follow(container, on)` tells the shim whether to report that the log has grown.
    """

    def __init__(
        self,
        *,
        directory: Callable[[str], Path],
        clock: Clock,
        follow: Callable[[Container, bool], Awaitable[None]],
    ) -> None:
        self._directory = directory
        self._clock = clock
        self._follow = follow
        self._followers: dict[str, set[asyncio.Event]] = {}

    def on_new_output(self, container_id: str) -> None:
        for event in self._followers.get(container_id, ()):
            event.set()

    def followed_containers(self) -> set[str]:
        return set(self._followers)

    async def read_batches(self, container: Container, query: LogQuery = ALL) -> Batches:
        """Yield lists of the log lines that match `query`, in the order in which they were written.

        No list is empty.
        """
        reader = LogReader(self._directory(container.id) / logfile.NAME)
        lines, grown, exits = LineAssembler(), asyncio.Event(), container.exits
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(run_in_thread_shielded, reader.close)
            if query.follow:
                grown = await stack.enter_async_context(self.watch_output(container))
            if query.tail >= 0:
                flush = not (query.follow and container.has_process)
                now_ns = int(self._clock.now().timestamp() * 1e9)
                asked_ns = now_ns - query.late_ns if query.late_ns and query.follow else _NEVER
                if last := await read_in_thread(_last, reader, lines, query, flush, asked_ns):
                    yield last
                if not query.follow:
                    return  # without the lines that were written meanwhile
            elif since_ns := query.after[0] if query.after else query.since_ns:
                await read_in_thread(_skip_older, reader, lines, since_ns)
            wanted = _LineFilter(query)
            while True:
                grown.clear()
                live = container.has_process
                if query.restarts:
                    live = live or container.state == "restarting" or container.restarted_by_user
                elif query.follow and container.exits > exits:
                    live, query = False, _until_start(query, container)
                lost = reader.lost
                frames = await read_in_thread(reader.read_batch)
                if reader.lost > lost:
                    lines.skip_gap()
                before = [frame for frame in frames if not query.is_past_until(frame.time_ns)]
                if found := wanted.of(line for frame in before for line in lines.feed(frame)):
                    yield found
                if len(before) < len(frames):
                    if container.exits > exits:
                        break  # the rest of the log belongs to the next run of the container
                    return
                if not frames:
                    if not (query.follow and live):
                        break
                    if not await self._wait(grown, query.until_ns):
                        break
            if found := wanted.of(lines.flush()):
                yield found

    async def _wait(self, grown: asyncio.Event, until_ns: int) -> bool:
        seconds = until_ns / 1e9 - self._clock.now().timestamp() if until_ns else None
        return await wait_for_event(grown, seconds)

    async def resume_following(self, container: Container) -> None:
        """Ask the shim again to report when the container's log grows.

        This is necessary after each start of the container.
        """
        await self._follow(container, True)
        self.on_new_output(container.id)

    @contextlib.asynccontextmanager
    async def watch_output(self, container: Container) -> AsyncGenerator[asyncio.Event, None]:
        """Yield an event that is set whenever the log has grown, or the container has ended."""
        grown = asyncio.Event()
        followers = self._followers.setdefault(container.id, set())
        followers.add(grown)
        try:
            await self._follow(container, True)
            yield grown
        finally:
            followers.remove(grown)
            if not followers:
                del self._followers[container.id]
                await self._follow(container, False)


def _until_start(query: LogQuery, container: Container) -> LogQuery:
    """Return `query` limited to the output before the container's current start."""
    if not container.has_process:
        return query
    before = int(container.started_at.timestamp() * 1e9) - 1
    return msgspec.structs.replace(query, until_ns=min(query.until_ns or before, before))


def _last(
    reader: LogReader, lines: LineAssembler, query: LogQuery, flush: bool, asked_ns: int = _NEVER
) -> list[LogLine]:
    """Return the last `query.tail` lines that match `query` and ended by `asked_ns`.

    Some later lines may follow; the reader then has the rest.

    With `flush`, a last line without a line break is one of them. Otherwise it stays in
    `lines`, and the container can complete it.
    """
    size = _BACK
    while reader.seek_from_end(size):
        older = reader.read_batch()
        if all(frame.time_ns <= asked_ns for frame in older) and lines.skip_partial_line(older):
            found = _rest(reader, lines, query, flush, asked_ns)
            count = sum(line.mark[0] <= asked_ns for line in found)
            if count == query.tail or _is_before(older, query.since_ns):
                return found
        size *= _FURTHER
    lines.skip_partial_line(())
    return _rest(reader, lines, query, flush, asked_ns)


def _skip_older(reader: LogReader, lines: LineAssembler, since_ns: int) -> None:
    """Skip most of the output that is older than `since_ns`."""
    size = _BACK
    while reader.seek_from_end(size):
        older = reader.read_batch()
        if _is_before(older, since_ns) and lines.skip_partial_line(older):
            return
        size *= _FURTHER
    lines.skip_partial_line(())


def _is_before(frames: list[logfile.Frame], time_ns: int) -> bool:
    """Whether all output after `frames` that is older than `time_ns` can be left out."""
    return bool(frames) and frames[-1].time_ns < time_ns - _CLOCK_CHANGE_NS


def _rest(
    reader: LogReader, lines: LineAssembler, query: LogQuery, flush: bool, asked_ns: int = _NEVER
) -> list[LogLine]:
    """Do what `_last` does, from the reader's position on."""
    kept: deque[LogLine] = deque(maxlen=query.tail)
    lost = reader.lost
    while frames := reader.read_batch():
        if reader.lost > lost:
            lost = reader.lost
            lines.skip_gap()
        for frame in frames:
            if frame.time_ns > asked_ns and kept.maxlen is not None:
                kept = deque(kept)
            if not query.is_past_until(frame.time_ns):
                kept.extend(line for line in lines.feed(frame) if query.matches(line))
        if kept.maxlen is None:
            return list(kept)
    if flush:
        kept.extend(line for line in lines.flush() if query.matches(line))
    return list(kept)
