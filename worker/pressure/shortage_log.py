"""Keeps the recent shortages of this node, from which the leader makes incidents."""

import asyncio
import datetime as dt
import logging

from msgspec.structs import replace

from common.ids import IdGenerator
from common.protocol.node_resources import CountedShortage, Shortage, ShortageKind

log = logging.getLogger(__name__)

ENTRIES_MAX = 64
REPEAT = dt.timedelta(minutes=30)  # what happens again within this time is only counted
_REPEATED_RECLAIM = dt.timedelta(days=1)  # on a small disk, each release may need one


class ShortageLog:
    """The latest shortages, oldest first. `changed` is set whenever one is recorded."""

    def __init__(self, ids: IdGenerator) -> None:
        self._ids = ids
        self.entries: list[CountedShortage] = []
        self.changed = asyncio.Event()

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
        self.changed.set()


def _repeats(new: Shortage, last: Shortage) -> bool:
    if new.kind is not last.kind:
        return False
    if new.kind is ShortageKind.DISK_RECLAIMED:
        return new.at - last.at < _REPEATED_RECLAIM
    names = {shortage.victim.name if shortage.victim else "" for shortage in (new, last)}
    return len(names) == 1 and new.at - last.at < REPEAT
