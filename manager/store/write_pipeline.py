"""Writes the leader's transactions to the Raft log in order, without waiting for each commit.

A commit takes a round trip to other managers and a write to their disks. If each transaction waited
for the one before, that delay would limit the writes of the whole cluster. Yet each transaction has
to see the results of all earlier ones, and its caller must get no answer before the commit.

Transactions that are ready at the same time share an entry (group commit). A few entries may be
proposed at the same time, while further transactions are collected for the next entry. New
transactions see the overlay: the committed state plus all writes in progress. When an entry is
committed, the state after its last transaction becomes the committed state. This is correct because
only the leader writes. If an entry of another manager comes in between, this manager is not the
leader any more.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncIterator
from typing import Protocol

from common.errors import Invalid, NotLeader, ProposalUncertain, ShoalError
from common.model.service import Service
from manager.store.change import PROVISIONAL, Event, encode_entry
from manager.store.tables import Tables
from manager.store.view import ENTRY_BYTES_MAX, ENTRY_CHANGES_MAX, Tx

# Maximum size of one transaction, which has to fit into one log entry
# (`RaftConfig.entry_bytes_max`).
TRANSACTION_BYTES_MAX = 7_000_000
IN_FLIGHT_MAX = 4  # maximum number of entries that are proposed at the same time
WAITING_BYTES_MAX = 64_000_000  # bytes of waiting transactions above which new writes have to wait


class Proposer(Protocol):
    """Writes entries to the Raft log during one term."""

    async def propose(self, data: bytes) -> int:
        """Write an entry.

        Wait until it is committed and applied on this manager, and return its index.

        Entries are written in the order in which they were proposed. Raises NotLeader, Invalid or
        Unavailable if nothing was written, and ProposalUncertain if this is unknown.
        """
        ...

    async def confirm(self) -> None:
        """Wait until it is certain that this manager was still the leader at the time of the call.

        Raises NotLeader.
        """
        ...


class _Batch:
    """Transactions that share one entry of the Raft log."""

    def __init__(self) -> None:
        self.changes: list[bytes] = []
        self.transactions: list[Tx] = []
        self.size = 0
        self.data = b""  # the encoded entry, set when it is proposed
        self._waiters: list[asyncio.Future[None]] = []

    def has_room(self, count: int, size: int) -> bool:
        changes = len(self.changes) + count
        return self.size + size <= ENTRY_BYTES_MAX and changes <= ENTRY_CHANGES_MAX

    def outcome(self) -> asyncio.Future[None]:
        """Return a future for the result of these transactions.

        Each caller gets a separate future, so that it can be cancelled without effect on other
        callers.
        """
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append(waiter)
        return waiter

    def succeed(self) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_result(None)

    def fail(self, error: Exception) -> None:
        for waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(error)


class WritePipeline:
    """Writes the transactions of one term. After `stop`, it proposes no more entries."""

    def __init__(
        self,
        proposer: Proposer,
        tables: Tables,
        tasks: set[asyncio.Task[None]],
    ) -> None:
        """`tables` is the committed state.

        `tasks` has the asyncio tasks of the running proposals. The owner of this set may cancel
        them.
        """
        self._proposer = proposer
        self._committed = self._overlay = tables
        self._proposed: deque[_Batch] = deque()  # batches that are proposed, but not committed yet
        # Batches that are not proposed yet. The last one gets new transactions until it is full.
        self._waiting: deque[_Batch] = deque()
        self._waiting_bytes = 0
        self._entrance = asyncio.Lock()
        self._has_room = asyncio.Event()
        self._has_room.set()
        # Batches whose proposals are not answered yet, oldest first
        self._unanswered: deque[_Batch] = deque()
        self._tasks = tasks
        self._flush_soon = False
        self._ended = asyncio.Event()

    @property
    def is_stopped(self) -> bool:
        return self._ended.is_set()

    async def wait_stopped(self) -> None:
        await self._ended.wait()

    @staticmethod
    def not_leader_error() -> NotLeader:
        return NotLeader("this manager does not lead the cluster, so it cannot write")

    async def wait_for_capacity(self) -> None:
        """Wait while too many earlier transactions are waiting for the log.

        Callers continue one after the other, so that each of them sees what the others have added.
        The wait also ends when the pipeline stops.
        """
        async with self._entrance:
            await self._has_room.wait()

    @contextlib.asynccontextmanager
    async def exclusive_access(self) -> AsyncIterator[None]:
        """Keep other transactions from beginning, and enter when all earlier ones are committed.

        So nothing changes the newest state meanwhile, not even the versions of its objects. Raises
        the errors of `wait_committed`.
        """
        async with self._entrance:
            await self.wait_committed()
            yield

    def latest_state(self) -> Tables:
        """Return the state that the next transaction should see."""
        return self._overlay

    def on_committed(
        self, index: int, data: bytes, tables: Tables
    ) -> tuple[Tables, list[Event]] | None:
        """Return the state after the committed entry `index`, and the events of the entry.

        The pipeline already has this state, because it proposed the entry itself. So it does not
        have to decode `data`, the content of the entry, and apply it to `tables`.

        If this is not the next entry that the pipeline has proposed, for example because another
        manager leads now, the pipeline stops, and the result is None.
        """
        if not self._proposed or self._proposed[0].data != data or self._committed is not tables:
            self._proposed.clear()
            self.stop()
            return None
        transactions = self._proposed.popleft().transactions
        for tx in transactions:
            tx.set_commit_index(index)
        self._committed = transactions[-1].fork()
        return self._committed, [event for tx in transactions for event in tx.events]

    async def commit(self, tx: Tx) -> None:
        """Write the changes of `tx` to the log, and wait until they are committed.

        If `tx` has no changes, wait until the state that it has read is committed.
        """
        if tx.events:
            await self._add(tx).outcome()
        else:
            await self.wait_committed()

    async def wait_committed(self) -> None:
        """Wait until it is certain that the newest state is committed.

        A transaction that writes nothing needs this before it returns the data that it read.
        Otherwise, a write in progress could still fail, or another manager could already lead and
        have newer data. Raises NotLeader, or the error of an earlier write.
        """
        if batch := self._last():
            try:
                await batch.outcome()
            except ProposalUncertain as error:
                raise self.not_leader_error() from error
        await self._proposer.confirm()

    def stop(self) -> None:
        """Stop writing. Transactions that were not proposed yet are refused."""
        self._stop(self.not_leader_error())

    def _last(self) -> _Batch | None:
        if self._waiting:
            return self._waiting[-1]
        return self._unanswered[-1] if self._unanswered else None

    def _add(self, tx: Tx) -> _Batch:
        size = tx.size
        if size > TRANSACTION_BYTES_MAX:
            raise Invalid(
                f"this change has {size} bytes, but at most {TRANSACTION_BYTES_MAX} are possible"
            )
        self._overlay = tx.fork()
        batch = self._open_batch(tx)
        batch.changes += tx.encoded
        batch.transactions.append(tx)
        batch.size += size
        self._waiting_bytes += size
        if self._waiting_bytes > WAITING_BYTES_MAX:
            self._has_room.clear()
        self._schedule()
        return batch

    def _open_batch(self, tx: Tx) -> _Batch:
        has_room = self._waiting and self._waiting[-1].has_room(len(tx.events), tx.size)
        if not has_room or _replaces_uncommitted_spec(tx):
            self._waiting.append(_Batch())
        return self._waiting[-1]

    def _schedule(self) -> None:
        """Call `_flush` in the next turn of the event loop. Until then, batches can still grow."""
        if not self._flush_soon:
            self._flush_soon = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_soon = False
        while self._waiting and len(self._unanswered) < IN_FLIGHT_MAX and not self.is_stopped:
            batch = self._waiting.popleft()
            self._waiting_bytes -= batch.size
            if self._waiting_bytes <= WAITING_BYTES_MAX:
                self._has_room.set()
            self._unanswered.append(batch)
            # The event loop starts asyncio tasks in the order in which they were created, so the
            # entries are proposed in the right order.
            task = asyncio.get_running_loop().create_task(self._propose(batch))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _propose(self, batch: _Batch) -> None:
        # If an earlier entry was refused, this entry must not be written without it.
        if self.is_stopped:
            self._fail(batch, self.not_leader_error())
            return
        try:
            batch.data = encode_entry(batch.changes)
            self._proposed.append(batch)
            await self._proposer.propose(batch.data)
        except asyncio.CancelledError:
            self._fail(
                batch, ProposalUncertain("this manager is stopping; the write may have happened")
            )
            raise
        except Exception as error:  # noqa: BLE001 - handed to those who wait for the batch
            self._fail(batch, error)
        else:
            self._succeed(batch)

    def _succeed(self, batch: _Batch) -> None:
        self._unanswered.remove(batch)
        batch.succeed()
        self._flush()

    def _fail(self, batch: _Batch, error: Exception) -> None:
        self._unanswered.remove(batch)
        batch.fail(error)
        # The waiting transactions are based on a write that failed, so they fail, too. Entries that
        # were proposed after the failed one may already be in the log. The proposer reports their
        # results.
        self._stop(self.not_leader_error())

    def _stop(self, error: ShoalError) -> None:
        self._ended.set()
        for batch in self._waiting:
            batch.fail(error)
        self._waiting.clear()
        self._waiting_bytes = 0
        self._has_room.set()


def _replaces_uncommitted_spec(tx: Tx) -> bool:
    """In one entry, both specs would get one version, and tasks of the first would seem current."""
    return any(
        isinstance(old := event.old, Service)
        and isinstance(new := event.object, Service)
        and old.spec_version is not None
        and old.spec_version.index >= PROVISIONAL
        and old.spec_version != new.spec_version
        for event in tx.events
    )
