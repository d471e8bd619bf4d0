"""Keeps the latest commits for watchers, which may read more slowly than the leader writes.

All watchers share one ring buffer, and each has a position in it. A watcher that is too slow gets
WatchLagged and has to read the whole state again. So no change is skipped silently, no watcher
delays other watchers, and the memory is limited.
"""

import asyncio
from collections import deque
from types import TracebackType

from common.model.base import Object
from manager.store.change import Event

# Limits of the stored commits. The latest commit is kept even if it exceeds a limit alone.
COMMITS_MAX = 4096
EVENTS_MAX = 100_000
BYTES_MAX = 32 << 20  # total size of the commits' log entries


Kinds = frozenset[type[Object]] | None  # kinds of objects that a watcher reports; None: all kinds


class WatchLagged(Exception):
    """A watcher was too slow, or started too late, so events were lost.

    Read the whole state again from a view. The watcher continues with the events after this error.
    """


class CommitBuffer:
    """The latest commits: for each, its version, its events, and the size of its entry in bytes."""

    def __init__(
        self,
        commits_max: int = COMMITS_MAX,
        events_max: int = EVENTS_MAX,
        bytes_max: int = BYTES_MAX,
    ) -> None:
        self._commits: deque[tuple[int, list[Event], int]] = deque()
        self._commits_max = commits_max
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._events = 0
        self._bytes = 0
        # Number of the oldest commit in the ring. All commits are numbered, from the first one on.
        self.start = 0
        self._lost_version = 0  # the ring has all changes after this version
        self._watchers: dict[Watcher, None] = {}
        self.keeps_read = True  # whether commits that all watchers have read stay, for `since`

    @property
    def end_position(self) -> int:
        return self.start + len(self._commits)

    def set_base_version(self, version: int) -> None:
        """Record that the individual changes up to `version` are not known.

        This is the case after a snapshot was loaded. Existing watchers continue, because they get
        the differences as one commit.
        """
        self._lost_version = max(self._lost_version, version)

    @property
    def size(self) -> tuple[int, int]:
        """Return the number of commits, and the size of their entries in bytes."""
        return len(self._commits), self._bytes

    @property
    def has_watchers(self) -> bool:
        return bool(self._watchers)

    def reset(self) -> None:
        """Forget all commits. Every watcher gets WatchLagged."""
        self.start = self.end_position + 1
        self._commits.clear()
        self._events = self._bytes = 0
        for watcher in self._watchers:
            watcher.wake()

    def push(self, version: int, events: list[Event], size: int) -> None:
        kinds = {type(event.object) for event in events}
        before = self.end_position
        self._commits.append((version, events, size))
        self._events += len(events)
        self._bytes += size
        needed = self.start if self.keeps_read else self._oldest_unread(before)
        while len(self._commits) > self._commits_max or (
            (
                self._events > self._events_max
                or self._bytes > self._bytes_max
                or self.start < needed
            )
            and len(self._commits) > 1
        ):
            lost, gone, freed = self._commits.popleft()
            self._lost_version = max(self._lost_version, lost)
            self._events -= len(gone)
            self._bytes -= freed
            self.start += 1
        for watcher in self._watchers:
            watcher.on_commit(kinds, before)

    def _oldest_unread(self, newest: int) -> int:
        places = (watcher.oldest_unread for watcher in self._watchers)
        return min((place for place in places if place is not None), default=newest)

    def position_after(self, version: int) -> int | None:
        """Return the position of the first commit after `version`, or None if it was dropped."""
        if version < self._lost_version:
            return None
        place = self.end_position
        for known, _, _ in reversed(self._commits):
            if known <= version:
                break
            place -= 1
        return place

    def read(self, place: int) -> list[Event]:
        """Return all events of the commits from the position `place` on."""
        found: list[Event] = []
        for number in range(place - self.start, len(self._commits)):
            found += self._commits[number][1]
        return found

    def watch(self, since: int | None, kinds: Kinds = None) -> "Watcher":
        return self._watch(
            self.end_position if since is None else self.position_after(since), kinds
        )

    def lagged_watcher(self, kinds: Kinds = None) -> "Watcher":
        """Return a watcher whose user has to read the whole state first.

        Its first `next` raises WatchLagged.
        """
        return self._watch(None, kinds)

    def _watch(self, place: int | None, kinds: Kinds) -> "Watcher":
        watcher = Watcher(self, place, kinds)
        self._watchers[watcher] = None
        return watcher

    def remove_watcher(self, watcher: "Watcher") -> None:
        self._watchers.pop(watcher, None)


class Watcher:
    """Reads the latest commits from a `CommitBuffer`.

    Use it in a `with` statement, so that the ring forgets it afterwards.
    """

    def __init__(self, ring: CommitBuffer, place: int | None, kinds: Kinds = None) -> None:
        self._ring = ring
        self._kinds = kinds
        self._place = place  # position of the next commit to read; None: events were lost
        self._news = asyncio.Event()
        self._has_taken = self._has_woken = self._only_waits = False
        if place != ring.end_position:
            self._news.set()

    @property
    def oldest_unread(self) -> int | None:
        """The position of the oldest commit that this watcher still needs, if any.

        One that waits again and again, and has never taken events, needs none.
        """
        return None if self._only_waits else self._place

    async def next(self) -> list[Event]:
        """Return the events of all commits since the last call.

        If there are no events, wait for the next commit.

        Raises WatchLagged if events were lost. After that, the next call returns later events.
        """
        while not (events := self.take_events()):
            await self.wait()
        return events

    async def wait(self, timeout_s: float | None = None) -> bool:
        """Wait for a commit. Return False if none arrives within `timeout_s` seconds."""
        self._only_waits = self._has_woken and not self._has_taken
        try:
            async with asyncio.timeout(timeout_s):
                await self._news.wait()
        except TimeoutError:
            return False
        self._has_woken = True
        self._news.clear()
        return True

    def take_events(self) -> list[Event]:
        """Return the events since the last call, without waiting for new ones.

        The result may be empty. Raises WatchLagged.
        """
        self._news.clear()
        self._has_taken, self._only_waits = True, False
        place, self._place = self._place, self._ring.end_position
        if place is None or place < self._ring.start:
            raise WatchLagged(
                "this watcher was too slow, or asked for changes that are not kept any more"
            )
        events = self._ring.read(place)
        if self._kinds is None:
            return events
        return [event for event in events if type(event.object) in self._kinds]

    def on_commit(self, kinds: set[type[Object]], place: int) -> None:
        """Handle a new commit at the position `place`, with objects of `kinds`.

        If the watcher reports none of these kinds, it does not wake up. If it has read all earlier
        commits, its position still moves on, so that it does not count as slow.
        """
        if self._kinds is None or not self._kinds.isdisjoint(kinds):
            self._news.set()
        elif self._place == place:
            self._place = self._ring.end_position

    def wake(self) -> None:
        self._news.set()

    def close(self) -> None:
        self._ring.remove_watcher(self)

    def __enter__(self) -> "Watcher":
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()
