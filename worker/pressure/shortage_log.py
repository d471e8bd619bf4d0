"""Keeps the recent shortages of this node, from which the leader makes incidents."""

import asyncio
import datetime as dt
import logging
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from common.clock import Clock
from common.ids import IdGenerator
from common.model.alert import Shortage, ShortageKind
from common.protocol.shortages import ENTRIES_MAX, CountedShortage, Growth, ShortageReport

log = logging.getLogger(__name__)

PAUSE_S = 1.0  # between two reports, each of which may be a write to the Raft log
REPEAT = dt.timedelta(minutes=30)  # what happens again within this time is only counted
_REPEATED_RECLAIM = dt.timedelta(days=1)  # on a small disk, each release may need one


class ShortageLog:
    """The latest shortages, oldest first. They are lost when the daemon ends."""

    def __init__(self, ids: IdGenerator) -> None:
        self._ids = ids
        self.entries: list[CountedShortage] = []
        self._growth: tuple[Growth, ...] = ()
        self._changed = asyncio.Event()

    def record(self, shortage: Shortage) -> None:
        """Note one kill or one step of freeing the disk. Call this on the event loop."""
        last = next((entry for entry in self.entries if _repeats(shortage, entry.latest)), None)
        if last is None:
            victim = shortage.victim.name if shortage.victim else ""
            log.warning("shortage: %s", shortage.kind.value, extra={"victim": victim})
            new_id = self._ids.new()
            entry = CountedShortage(id=new_id, first_at=shortage.at, count=1, latest=shortage)
        else:
            self.entries.remove(last)
            entry = replace(last, count=last.count + 1, latest=shortage)
        self.entries = [*self.entries, entry][-ENTRIES_MAX:]
        self._changed.set()

    def set_growth(self, growth: tuple[Growth, ...]) -> None:
        """Note which tasks take more and more memory."""
        if growth != self._growth:
            self._growth = growth
            self._changed.set()

    async def report(self, clock: Clock, send: Callable[[ShortageReport], Awaitable[None]]) -> None:
        """Send all entries now and after each change, as long as a session lasts.

        So nothing has to be acknowledged: a leader that fails to store them ends the session.
        """
        while True:
            self._changed.clear()
            entries = tuple(self.entries)
            await send(ShortageReport(sent_at=clock.now(), shortages=entries, growth=self._growth))
            await asyncio.sleep(PAUSE_S)
            await self._changed.wait()


def _repeats(new: Shortage, last: Shortage) -> bool:
    if new.kind is not last.kind:
        return False
    if new.kind is ShortageKind.DISK_RECLAIMED:
        return new.detail == last.detail and new.at - last.at < _REPEATED_RECLAIM
    names = {shortage.victim.name if shortage.victim else "" for shortage in (new, last)}
    return len(names) == 1 and new.at - last.at < REPEAT
