"""Turns the changes of a node's named volumes into reports for the leader. Does no I/O."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Iterator, Mapping

from common.errors import Unavailable
from common.model.extension_labels import BACKUP, STACK
from common.protocol.local_volumes import ReportedVolume, VolumeCopyMetadata, VolumeReport
from worker.volumes.api_json import ANONYMOUS, LOCAL, Volume

REPORT_MAX = 500  # number of volumes in one report after the hello
WAITING_MAX = 50_000  # with more unsent changes, the session ends, and a hello tells all
_STACK_MAX = 255  # characters; a label can be much longer than the name of any stack
_BACKUP_MAX = 16

Change = Mapping[str, ReportedVolume | None]  # by name; None: the volume is gone


def to_reported_volume(
    volume: Volume | None, mark: VolumeCopyMetadata | None
) -> ReportedVolume | None:
    """Return what the leader learns of `volume`.

    An anonymous volume is left out, unless it has a mark: a service has then mounted it by name.
    """
    if volume is None or (ANONYMOUS in volume.labels and mark is None):
        return None
    return ReportedVolume(
        name=volume.name,
        # A volume whose record is corrupt counts as plain: its files may be nowhere else.
        is_plain=volume.driver == LOCAL and not volume.options,
        stack=volume.labels.get(STACK, "")[:_STACK_MAX],
        mark=mark,
        backup=volume.labels.get(BACKUP, "")[:_BACKUP_MAX],
    )


class VolumeReportFeed:
    """The named volumes of a node, and the changes that the present session has not sent yet."""

    def __init__(self) -> None:
        self._volumes: dict[str, ReportedVolume] = {}
        self._waiting: deque[Change] | None = None  # None: there is no session
        self._news = asyncio.Event()

    def record_change(self, change: Change) -> None:
        """Take the present state of some volumes. They reach the leader in one report."""
        change = {name: one for name, one in change.items() if one != self._volumes.get(name)}
        for name, one in change.items():
            if one is None:
                del self._volumes[name]
            else:
                self._volumes[name] = one
        if change and self._waiting is not None:
            self._waiting.append(change)
            if len(self._waiting) > WAITING_MAX:
                self._waiting = None
            self._news.set()

    @contextlib.contextmanager
    def subscribe(self) -> Iterator[VolumeReport]:
        """Yield all volumes for a hello.

        Within this context, `next_report` has each later change.
        """
        self._waiting = deque()
        try:
            yield VolumeReport(volumes=tuple(self._volumes.values()))
        finally:
            self._waiting = None

    async def next_report(self) -> VolumeReport:
        """Wait for changes, and return the oldest ones. Raises Unavailable if some were dropped."""
        while not (waiting := self._waiting):
            if waiting is None:
                raise Unavailable("volumes have changed faster than this node could report them")
            self._news.clear()
            await self._news.wait()
        batch = dict(waiting.popleft())
        while waiting and len(batch) + len(waiting[0]) <= REPORT_MAX:
            batch.update(waiting.popleft())
        return VolumeReport(
            volumes=tuple(one for one in batch.values() if one is not None),
            removed=tuple(name for name, one in batch.items() if one is None),
        )
