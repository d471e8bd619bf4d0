"""Sends a container's log to a log server. A restarted daemon continues at the same position.

The position is saved about every second, and when the daemon stops. So a normal restart hardly
loses or repeats any lines. After a crash, the lines since the last save are sent twice. More lines
are sent twice if the saved position is corrupt, or if a power failure cut off the end of the log.
"""

import asyncio
import contextlib
import datetime as dt
import itertools
import logging
from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.disk import atomic_files, state_files
from common.waiting import wait_for_event
from worker.engine.logs.container_logs import ContainerLogs
from worker.engine.logs.file_reader import LogPosition, LogReader
from worker.engine.model.container import Container
from worker.logdrivers.connection import LogServerConnection
from worker.logdrivers.driver import Driver
from worker.logdrivers.message import LineSplitter, Message, PartialLine
from worker.runtime import logfile

NAME = "forwarded.json"
_BATCH = 1 << 16  # number of bytes of a log that are read at once
_GROUP = 100  # number of messages that are sent at once, except as datagrams
_PAUSE_S = 0.1  # after new output, wait this many seconds to collect more lines
_SAVE_S = 1.0  # seconds between two saves of the position up to which the log was sent
_AGAIN_S = 30.0  # after the disk could not be read, try again after this many seconds
_log = logging.getLogger(__name__)


class LogCheckpoint(msgspec.Struct, frozen=True):
    """The progress of sending a log.

    All messages before `place` were sent, and `sent` messages after it. `begun` are the lines that
    were incomplete at `place`. `time_ns` is the time of the last piece of output that was read from
    the log.
    """

    place: LogPosition | None = None
    begun: tuple[PartialLine, ...] = ()
    sent: int = 0
    time_ns: int = 0


class LogForwarder:
    """Sends the log of one container. `directory` contains the log's files."""

    def __init__(
        self,
        *,
        container: Container,
        directory: Path,
        logs: ContainerLogs,
        driver: Driver,
        report: Callable[[OSError | None], None] = lambda _: None,
    ) -> None:
        self._container = container
        self._path = directory / NAME
        self._newest = directory / logfile.NAME
        self._logs = logs
        self._driver = driver
        self._connection = LogServerConnection(
            driver.endpoint, driver.answer, container.name, report
        )
        self._reader = LogReader(self._newest, _BATCH)
        self._cutter = LineSplitter()
        self._mark = self._saved = LogCheckpoint()
        self._saved_at = 0.0
        # Number of messages after the saved position that were already sent before the restart.
        self._skip = 0
        self._lost = 0  # number of gaps in the log that were already reported
        self._behind = False

    async def run(self) -> None:
        """Send the log. Returns when the container has ended and everything was sent."""
        try:
            await self._begin()
            async with self._logs.watch_output(self._container) as grown:
                while True:
                    grown.clear()
                    live = self._container.has_process
                    if frames := await run_in_thread_shielded(self._reader.read_batch):
                        await self._send(frames)
                        await self._save_now_and_then()
                    elif live:
                        self._behind = False
                        await self._wait(grown)
                    else:
                        break
            await self._deliver(self._cutter.flush())
            if (end := self._reader.position) is not None:
                self._mark = LogCheckpoint(end, time_ns=self._mark.time_ns)
        finally:
            try:
                await run_in_thread_shielded(self._finish)
            finally:  # even if this asyncio task is cancelled during `_finish`
                await self._connection.close()

    async def _begin(self) -> None:
        """Go to the position in the log where an earlier daemon stopped sending.

        Retries while the disk cannot be read.
        """
        while True:
            try:
                return await run_in_thread_shielded(self._resume)
            except OSError as error:
                _log.warning(
                    "log of %s: cannot read how many lines were sent, so no more are sent yet: %s",
                    self._container.name,
                    error,
                )
            await asyncio.sleep(_AGAIN_S)

    def _resume(self) -> None:
        self._mark = self._saved = self._read()
        place = self._mark.place
        if place is None:
            return
        if not self._reader.seek(place):
            self._lost = -1
        elif self._has_all_sent(place):
            self._reader.seek(place)
            self._cutter, self._skip = LineSplitter(self._mark.begun), self._mark.sent
        else:
            self._reader.seek(LogPosition(place.start, 0))

    def _read(self) -> LogCheckpoint:
        """Return the saved progress. If its file is corrupt, the whole log is sent again."""
        try:
            return state_files.read(
                self._path, lambda data: state_files.decode(data, LogCheckpoint), has_copy=False
            )
        except FileNotFoundError:
            return LogCheckpoint()
        except state_files.CorruptFile as error:
            remedy = f"All lines of container {self._container.name} are sent again."
            if self._path.stat().st_size:
                state_files.quarantine(self._path, error, remedy)
            else:  # the file can be empty after a power failure
                _log.warning("%s is empty. %s", self._path, remedy)
            return LogCheckpoint()

    def _has_all_sent(self, place: LogPosition) -> bool:
        """Whether the log still contains everything that was sent.

        After a power failure, the end of the log may be missing, and newer lines may follow there.
        Call this only while the reader is at `place`. The call moves the reader forward.
        """
        frames = self._reader.read_batch()
        if self._mark.sent:
            return any(frame.time_ns == self._mark.time_ns for frame in frames)
        # Read again if the size differs: a container that has just started may have written since.
        return bool(
            frames or self._newest.stat().st_size == place.offset or self._reader.read_batch()
        )

    def _finish(self) -> None:
        try:
            self._save()
        finally:
            self._reader.close()

    def _save(self) -> None:
        if self._mark != self._saved:
            # Ignore errors: the container is being removed, or the disk is full.
            with contextlib.suppress(OSError):
                atomic_files.replace(self._path, state_files.encode(self._mark), sync=False)
                self._saved = self._mark

    async def _save_now_and_then(self) -> None:
        now = asyncio.get_running_loop().time()
        if now - self._saved_at >= _SAVE_S:
            self._saved_at = now
            await run_in_thread_shielded(self._save)

    async def _wait(self, grown: asyncio.Event) -> None:
        if not await wait_for_event(grown, _SAVE_S if self._mark != self._saved else None):
            await self._save_now_and_then()
        elif self._container.has_process:
            await asyncio.sleep(_PAUSE_S)

    async def _send(self, frames: list[logfile.Frame]) -> None:
        if self._reader.lost > self._lost:
            self._tell_loss(frames[-1].time_ns)
            await self._deliver(self._cutter.flush())
        self._mark = LogCheckpoint(
            self._reader.began, self._cutter.partial_lines, 0, frames[-1].time_ns
        )
        await self._deliver(itertools.chain.from_iterable(map(self._cutter.feed, frames)))

    def _tell_loss(self, time_ns: int) -> None:
        self._lost = self._reader.lost
        if not self._behind:
            _log.warning(
                "log of %s: lines from %s to %s may be missing at %s, because they were deleted "
                "before they were sent; set a larger cache-max-size to keep more",
                self._container.name,
                _moment(self._mark.time_ns),
                _moment(time_ns),
                self._driver.endpoint,
            )
        self._behind = True  # do not report further gaps until all lines have been sent

    async def _deliver(self, messages: Iterable[Message]) -> None:
        size = 1 if self._driver.endpoint.is_datagram else _GROUP
        left = iter(messages)
        # Skip without a pause. If the daemon stopped in between, it would save an older position.
        known = sum(1 for _ in itertools.islice(left, self._skip))
        self._skip -= known
        self._mark = msgspec.structs.replace(self._mark, sent=self._mark.sent + known)
        while group := list(itertools.islice(left, size)):
            new = [packet for message in group for packet in self._driver.encode(message)]
            if new:
                await self._connection.deliver(new)
            self._mark = msgspec.structs.replace(self._mark, sent=self._mark.sent + len(group))
            await asyncio.sleep(0)  # let other asyncio tasks run


def _moment(time_ns: int) -> str:
    return dt.datetime.fromtimestamp(time_ns // 1_000_000_000, dt.UTC).isoformat()
