"""Stores all objects of the cluster in the memory of every manager, as the Raft log defines them.

Committed entries arrive through `apply` on every manager. Only the leader writes. A transaction
runs at once on the newest state, including writes that are still in progress (the overlay). So it
need not wait until earlier transactions are committed. If one write fails, all later writes that
are based on it fail too, and the overlay is dropped.

    update(fn) ──► overlay ──► open batch ──► entry ──► proposer ──► log ──► apply ──► events
                               (shared by all transactions that are ready)
"""

import asyncio
import contextlib
import hashlib
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Protocol, TypeVar, cast

import msgspec

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.model.access_control import Caller
from common.model.base import Object, Version
from common.model.caller_context import current_caller
from manager.store import snapshot_codec
from manager.store.change import PROVISIONAL, Event, apply_change, decode_entry
from manager.store.tables import KINDS, Tables
from manager.store.view import Derived, Tx, View
from manager.store.watch import (
    BYTES_MAX,
    COMMITS_MAX,
    EVENTS_MAX,
    CommitBuffer,
    Kinds,
    Watcher,
    WatchLagged,
)
from manager.store.write_pipeline import Proposer, WritePipeline

__all__ = ["Event", "Proposer", "Store", "Tx", "View", "WatchLagged", "Watcher"]

T = TypeVar("T")
Kind = TypeVar("Kind", bound=Object)

_deterministic = msgspec.msgpack.Encoder(order="deterministic")


class AccessControl(Protocol):
    """Decides what the sender of a request sees and may change (`caller_context.py`)."""

    def view(self, view: View, caller: Caller) -> View: ...
    def review(self, before: View, tx: Tx, caller: Caller) -> None: ...


class Store:
    """All objects of the cluster.

    Applies the entries of the Raft log, and can be read, written and watched.
    """

    def __init__(
        self,
        clock: Clock,
        *,
        guard: AccessControl | None = None,
        commits_max: int = COMMITS_MAX,
        events_max: int = EVENTS_MAX,
        bytes_max: int = BYTES_MAX,
    ) -> None:
        self._clock = clock
        self._guard = guard
        self._tables = Tables()
        self._version = 0
        self._derived: Derived = {}  # cache of `View.derive`, emptied at each commit
        self._ring = CommitBuffer(commits_max, events_max, bytes_max)
        self._pipeline: WritePipeline | None = None
        self._proposals: set[asyncio.Task[None]] = set()
        self._provisional = PROVISIONAL

    # Reading

    @property
    def version(self) -> int:
        """Return the Raft index of the last entry that was applied."""
        return self._version

    def view(self) -> View:
        """Return the current committed state, as far as the current caller may see it."""
        return self.visible_view(View(self._tables, self._version, self._derived))

    def visible_view(self, view: View) -> View:
        """Return what the current caller may see of `view`."""
        caller = current_caller()
        return view if caller is None or self._guard is None else self._guard.view(view, caller)

    def watch(self, since: int | None = None, kinds: Kinds = None) -> Watcher:
        """Return a watcher for changes from now on, or after the version `since`.

        With `kinds`, it reports only objects of these kinds. If this manager does not have all
        changes after `since`, the first `next` raises WatchLagged.
        """
        if since is not None and since > self._version:
            # The caller has read `since` from a manager that was ahead of this one. So this manager
            # does not know the changes after `since` yet.
            return self._ring.lagged_watcher(kinds)
        return self._ring.watch(since, kinds)

    async def observe(self, kind: type[Kind], notice: Callable[[Kind], None]) -> None:
        """Call `notice` for each object of `kind`, and for each later change, until cancelled.

        A removal passes the last state. If changes were missed, all objects are passed again.
        """
        with self._ring.lagged_watcher(frozenset({kind})) as watcher:
            while True:
                try:
                    found = [cast(Kind, event.object) for event in await watcher.next()]
                except WatchLagged:
                    found = list(self.view().find(kind))
                for one in found:
                    notice(one)

    async def wait_until(self, is_so: Callable[[View], bool], *kinds: type[Object]) -> None:
        """Wait until `is_so` is true. It is tested again after each change of one of `kinds`."""
        with self.watch(kinds=frozenset(kinds) or None) as watcher:
            while not is_so(self.view()):
                await watcher.wait()

    def disable_watch_history(self) -> None:
        """Drop changes as soon as all watchers have read them: nobody will use `since` any more."""
        self._ring.keeps_read = False

    async def events(self, kinds: Kinds = None) -> AsyncGenerator[Event, None]:
        """Yield each change of the store from now on.

        The iteration ends only if the reader is too slow and has missed changes.
        """
        with self.watch(kinds=kinds) as watcher, contextlib.suppress(WatchLagged):
            while True:
                for event in await watcher.next():
                    yield event

    @property
    def watch_history_size(self) -> tuple[int, int]:
        """Return the number of commits kept for watchers, and the size of their entries.

        The size is in bytes.
        """
        return self._ring.size

    def digest(self) -> str:
        """Return a hash that is equal on two managers only if they hold the same objects."""
        hashed = hashlib.sha256()
        for name, object in self._objects():
            hashed.update(_deterministic.encode((name, object)))
        return hashed.hexdigest()

    # Writing

    def become_leader(self, proposer: Proposer) -> None:
        """Accept writes, and pass them to `proposer`.

        `proposer` must refuse writes after the end of its term.
        """
        self.become_follower()
        self._pipeline = WritePipeline(proposer, self._tables, self._proposals)

    def become_follower(self) -> None:
        """Refuse new writes, and writes that still wait to be proposed.

        Writes that were proposed still get their result from the proposer.
        """
        if self._pipeline is not None:
            self._pipeline.stop()
        self._pipeline = None

    async def wait_read_only(self) -> None:
        """Wait until writes are refused, for example because this manager no longer leads."""
        if self._pipeline is not None:
            await self._pipeline.wait_stopped()

    async def close(self) -> None:
        """Stop writing. Writes that were already proposed fail with ProposalUncertain."""
        self.become_follower()
        # Let new tasks start. If a task is cancelled before its start, its callers get no error.
        await asyncio.sleep(0)
        for task in self._proposals:
            task.cancel()
        await asyncio.gather(*self._proposals, return_exceptions=True)

    async def update(self, fn: Callable[[Tx], T]) -> T:
        """Run `fn` on the newest state, commit its changes, and return its result.

        `fn` is called once, and must not wait. This happens immediately, unless too many earlier
        writes are waiting for the log, or `update_in_thread` runs. If `fn` raises an error or
        changes nothing, nothing is written.

        `update` returns the result, or raises the error of `fn`, only when the changes, and all
        earlier writes that `fn` could see, are committed and applied here. So the caller never sees
        a state that may be lost.

        Raises NotLeader, Invalid or Unavailable if nothing was written, and ProposalUncertain if
        the changes may have been written.
        """
        pipeline = self._pipeline
        if pipeline is not None:
            await pipeline.wait_for_capacity()
        if pipeline is None or pipeline.is_stopped:
            raise WritePipeline.not_leader_error()
        tx = self._begin(pipeline)
        try:
            result = self.run_authorized(fn, tx)
        except Exception:
            await pipeline.wait_committed()
            raise
        await pipeline.commit(tx)
        return result

    async def update_in_thread(self, fn: Callable[[Tx], T]) -> T:
        """Like `update`, but run `fn` in a thread, because it may take seconds.

        Other writes wait meanwhile. Reads, heartbeats and Raft's messages do not.
        """
        pipeline = self._pipeline
        if pipeline is None:
            raise WritePipeline.not_leader_error()
        async with pipeline.exclusive_access():
            tx = self._begin(pipeline)
            result = await read_in_thread(self.run_authorized, fn, tx)
            if pipeline.is_stopped:
                raise WritePipeline.not_leader_error()
        await pipeline.commit(tx)
        return result

    def run_authorized(self, fn: Callable[[Tx], T], tx: Tx) -> T:
        """Return `fn(tx)`. Raises the guard's error if the current caller may not do that."""
        caller = current_caller()
        if caller is None or self._guard is None:
            return fn(tx)
        before = View(tx.fork(), tx.version)
        result = fn(tx)
        self._guard.review(before, tx, caller)
        return result

    def _begin(self, pipeline: WritePipeline) -> Tx:
        self._provisional += 1
        return Tx(
            pipeline.latest_state().fork(), self._version, self._clock.now(), self._provisional
        )

    # State machine of the Raft log

    def apply(self, index: int, data: bytes) -> None:
        """Apply the committed entry `index`.

        Raises UnreadableEntry, or ClusterTooNew if the cluster uses a later release than this
        daemon.
        """
        if index <= self._version:
            raise ValueError(f"entry {index} after entry {self._version}")
        made = None
        if self._pipeline is not None:
            made = self._pipeline.on_committed(index, data, self._tables)
        tables, events = self._made_by(index, data) if made is None else made
        self._commit(index, tables, events, len(data))

    def _made_by(self, index: int, data: bytes) -> tuple[Tables, list[Event]]:
        tables, version = self._tables.fork(), Version(index=index)
        changes = (apply_change(tables, change, version) for change in decode_entry(data))
        return tables, [event for event in changes if event is not None]

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state as a stream of pieces, which another thread can read."""
        return snapshot_codec.encode_chunks(self._tables)

    def begin_restore(self, index: int) -> "StoreSnapshotLoader":
        """Start to load a state that `snapshot` returned on this manager or another one."""
        before = self._tables if self._ring.has_watchers else None
        return StoreSnapshotLoader(before, lambda *state: self._become(index, *state))

    def _become(self, index: int, tables: Tables, events: list[Event] | None, size: int) -> None:
        if events is None and self._ring.has_watchers:
            self._ring.reset()
        self._commit(index, tables, events or [], size)
        self._ring.set_base_version(index)

    def _commit(self, index: int, tables: Tables, events: list[Event], size: int) -> None:
        self._tables = tables
        self._version = index
        self._derived = {}
        if events:
            self._ring.push(index, events, size)

    def _objects(self) -> list[tuple[str, Object]]:
        return [
            (kind.name, object)
            for kind in KINDS
            for object in sorted(self._tables.table(kind.type).all(), key=_id)
        ]


class StoreSnapshotLoader:
    """A new state that is being loaded.

    `add_chunk` and `end` may run in another thread. Both raise UnreadableEntry if the state cannot
    be read, or ClusterTooNew if the cluster uses a later release than this daemon.
    """

    def __init__(
        self,
        before: Tables | None,
        become: Callable[[Tables, list[Event] | None, int], None],
    ) -> None:
        """`before` is the current state of the store if there are watchers, otherwise None."""
        self._before = before
        self._become = become
        self._decoder = snapshot_codec.SnapshotDecoder()
        self._size = 0
        self._tables: Tables | None = None
        self._events: list[Event] | None = None

    def add_chunk(self, piece: bytes | memoryview) -> None:
        """Decode the next bytes of the state."""
        self._decoder.add_chunk(piece)
        self._size += len(piece)

    def end(self) -> Iterator[None]:
        """Create the tables in small steps, after `add_chunk` got the last bytes."""
        self._tables = yield from self._decoder.end()
        if self._before is not None:
            self._events = yield from snapshot_codec.diff_states(self._before, self._tables)

    def activate(self) -> None:
        """Replace the state of the store by the loaded one.

        Watchers get the differences between the two states as events. If there were no watchers
        when the loading began, watchers that have started since then must read the whole state
        again.
        """
        assert self._tables is not None, "`end` comes before"
        self._become(self._tables, self._events, self._size)


def _id(object: Object) -> str:
    return object.id
