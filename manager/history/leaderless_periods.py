"""Remembers when the cluster last had a leader, so that the next one can record the gap."""

import asyncio
import contextlib
import datetime as dt
import os
from pathlib import Path
from typing import NamedTuple

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from manager.raft.node import RaftNode

MARK_S = 5.0  # after a restart, a gap can appear this much longer than it was


class LeaderlessPeriod(NamedTuple):
    """A time without a leader. `node_id` led before; it is "" if unknown, or if it leads again."""

    start: dt.datetime
    end: dt.datetime
    node_id: str
    version: int = 0  # of the store at the end


class LeaderGapTracker:
    """Raft knows the time only until a restart. The date of an empty file outlasts that."""

    def __init__(self, raft: RaftNode, clock: Clock, path: Path, election_s: float) -> None:
        self._raft = raft
        self._clock = clock
        self._path = path
        self._election_s = election_s
        self._marked: dt.datetime | None = None
        self._node_id = ""

    async def load(self) -> None:
        with contextlib.suppress(OSError):
            found = await read_in_thread(self._path.stat)
            self._marked = dt.datetime.fromtimestamp(found.st_mtime, dt.UTC)

    async def run(self) -> None:
        """Keep the file's date current while there is a leader, until cancelled."""
        while True:
            await asyncio.sleep(MARK_S)
            if self._raft.status.leader_id:
                with contextlib.suppress(OSError):  # the gap is then measured from the last write
                    await read_in_thread(self._mark, self._clock.now().timestamp())

    def _mark(self, now_s: float) -> None:
        self._path.touch(0o600)
        os.utime(self._path, (now_s, now_s))

    def record_leader(self) -> None:
        status = self._raft.status
        if status.leader is not None and not status.is_leader:
            self._node_id = status.leader.node_id

    def take_leaderless_period(self) -> LeaderlessPeriod | None:
        """Return the gap before this manager's election, or None if leadership was handed over."""
        now, heard = self._clock.now(), self._raft.leader_heard
        node_id, self._node_id, start = self._node_id, "", self._marked
        if heard is not None:
            start = now - dt.timedelta(seconds=asyncio.get_running_loop().time() - heard)
        if start is None or (now - start).total_seconds() < self._election_s:
            return None
        return LeaderlessPeriod(start, now, node_id)
