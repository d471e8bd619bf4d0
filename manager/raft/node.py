"""Runs a Raft member: connects `core.Raft` to the clock, the disk and the network.

Messages, proposals and ticks are passed to the core at once. One asyncio task handles the resulting
work: it sends messages, applies committed entries, and passes data for the disk to a second asyncio
task. So the event loop continues during a sync. All data that arrives during a sync is written
together with the next sync.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable, Coroutine
from typing import Any

import msgspec

from common.asyncio_tasks import first_error
from common.errors import Conflict, NotLeader, ProposalUncertain, Unavailable
from common.histogram import Histogram
from manager.raft.config import RaftConfig
from manager.raft.core import Raft
from manager.raft.errors import StorageFailed
from manager.raft.log import RaftLog
from manager.raft.membership import Change, UpdateAddress
from manager.raft.message import (
    AnyMessage,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    Member,
    ProtocolError,
    Removed,
    decode,
    encode,
    encode_configuration,
)
from manager.raft.peer_addresses import PeerAddresses, check_sender
from manager.raft.peers import RaftTransport
from manager.raft.pending_work import DiskWrite, Role
from manager.raft.snapshotter import Snapshotter
from manager.raft.state_machine import StateMachine
from manager.raft.status import RaftStatus, build_status, status_fingerprint
from manager.raft.storage import PersistedState, Storage

_LOG = logging.getLogger(__name__)

# After a commit, the leader waits this many seconds for new entries. The message with new entries
# also tells the followers about the commit. Without new entries, there is a separate message.
ANNOUNCE_S = 0.002


async def bootstrap(disk: Storage, member: Member) -> None:
    """Create the log of a new cluster with `member` as its only member, on an empty disk.

    Raises Conflict if the disk already has a log.
    """
    stored = await disk.load()
    if not stored.is_empty:
        raise Conflict(
            "this node already has a Raft log; leave the cluster before you create another"
        )
    configuration = Configuration((msgspec.structs.replace(member, learner=False),))
    data = encode_configuration(configuration)
    first = Entry(1, 1, EntryKind.CONFIGURATION, data)
    await disk.write(HardState(1, member.id, 1), [first])


class RaftNode:
    """A running member of the Raft cluster.

    A member with an empty disk knows no other members, and waits until the leader contacts it.
    """

    def __init__(
        self,
        *,
        member_id: str,
        config: RaftConfig,
        disk: Storage,
        network: RaftTransport,
        machine: StateMachine,
        rng: random.Random,
        stored: PersistedState | None = None,
    ) -> None:
        """`stored` is the result of `disk.load`, if the caller has already loaded the data."""
        self.member_id = member_id
        self.write_latency = Histogram()  # seconds until a proposal is committed and applied here
        self._disk = disk
        self._network = network
        self._machine = machine
        self._rng = rng
        self._stored = stored
        self._wake = asyncio.Event()
        self._use_core(
            Raft(member_id=member_id, config=config, rng=rng, log=RaftLog(), hard_state=HardState())
        )
        self._running = False
        self._stopping = False
        self._failure = ""  # why the disk has failed
        # True: a snapshot was requested, perhaps before the member's start
        self._snapshot_asked = False
        # After a change of the status, this event is set, and replaced by a new one.
        self._changed = asyncio.Event()
        self._seen = status_fingerprint(self._raft)
        self._writes: asyncio.Queue[DiskWrite] = asyncio.Queue(1)
        # Entry index -> (term, future that is done when the entry is applied).
        self._proposals: dict[int, tuple[int, asyncio.Future[int]]] = {}
        self._reads: dict[int, asyncio.Future[int]] = {}
        # Reads that wait until a log entry is applied: (index of the entry, future).
        self._applying: list[tuple[int, asyncio.Future[int]]] = []
        self._tokens = 0
        self._peer_addresses = PeerAddresses()
        self.address = ""  # address for messages to this member; "": the address in the log
        self.knew_leader = False  # True: there was a leader before this object was created
        self._changing = asyncio.Lock()
        # Whether to tell the followers which entries are committed, even without other messages.
        self._announce = False
        self._announcing: asyncio.TimerHandle | None = None
        # Time of the leader's last message, or of the end of this member's own leadership, on the
        # event loop's clock.
        self.leader_heard: float | None = None

    # Public methods

    @property
    def raft(self) -> Raft:
        """Return the core with the Raft algorithm. Callers may only read from it."""
        return self._raft

    @property
    def status(self) -> RaftStatus:
        return build_status(self._raft, self._snapshots.applied)

    @property
    def is_leader(self) -> bool:
        """Like `status.is_leader`, but fast enough for each message."""
        return self._raft.role is Role.LEADER

    @property
    def leader_silence_s(self) -> float | None:
        """Return the seconds since this member last led, or last received a leader's message.

        Return 0 if this member leads now, and None if it has not led or heard from a leader since
        its start.
        """
        if self._raft.role is Role.LEADER:
            return 0.0
        if self.leader_heard is None:
            return None
        return asyncio.get_running_loop().time() - self.leader_heard

    @property
    def is_first_leader(self) -> bool:
        """Whether this member leads, and knows of no earlier leader."""
        knew_leader = self.knew_leader or self.leader_heard is not None
        return self._raft.role is Role.LEADER and not knew_leader

    async def wait_change(self, seen: RaftStatus) -> RaftStatus:
        """Wait until role, term, leader, members or `removed` differ from the status `seen`.

        Return the new status.
        """
        before = (seen.role, seen.term, seen.leader_id, seen.members, seen.removed)
        while status_fingerprint(self._raft) == before:
            await self._changed.wait()
        return self.status

    async def run(self) -> None:
        """Run the member until cancelled or stopped.

        Raises errors of the storage, such as LogCorrupted or StorageFailed, and of the state
        machine. After such an error, this member must not continue.
        """
        try:
            await self._start()
            with contextlib.suppress(_Stopped):
                await self._run_tasks()
        finally:
            self._running = False
            if self._announcing is not None:
                self._announcing.cancel()
            self._fail_waiters()
            await self._disk.close()

    async def stop(self) -> None:
        """End `run`.

        If this member leads and another member can take over, transfer leadership first.
        """
        if self._running and self._raft.role is Role.LEADER:
            with contextlib.suppress(Conflict, Unavailable):
                await self.transfer_leadership()
        self._stopping = True
        self._wake.set()

    def receive(self, data: bytes, node_id: str = "") -> None:
        """Handle a message from another member. Invalid messages are dropped.

        `node_id` is the node in the sender's certificate. A node may only send messages of its own
        Raft member.
        """
        if not self._running:
            return
        try:
            envelope = decode(data)
            check_sender(self._raft.log.configuration, envelope, node_id)
            self._peer_addresses.learn(self._raft.log.configuration, envelope)
            self._raft.step(envelope.message)
            if envelope.message.source == self._raft.leader_id:
                self.leader_heard = asyncio.get_running_loop().time()
        except ProtocolError as error:
            _LOG.warning("dropped a Raft message of node %s: %s", node_id, error)
        self._wake.set()

    def answer_former_member(self, data: bytes, node_id: str) -> None:
        """Tell the sender of a message that it was removed, if it was. Nothing else can happen."""
        try:
            message = decode(data).message
        except ProtocolError:
            return
        if not self._running or isinstance(message, Removed):
            return
        if message.source in self._raft.log.configuration_at(self._raft.log.applied).removed:
            self.receive(data, node_id)

    async def propose(self, data: bytes, *, term: int | None = None) -> int:
        """Write `data` to the log, and wait until this entry is committed and applied here.

        Return the index of the entry. With `term`, this only works while this member leads that
        term. Raises NotLeader, Invalid or Unavailable if nothing was written, and ProposalUncertain
        if it is unknown whether the data was written.
        """
        self._check_running()
        self._check_term(term)
        started = asyncio.get_running_loop().time()
        index = await self._committed(self._raft.propose(data))
        self.write_latency.observe(asyncio.get_running_loop().time() - started)
        return index

    async def change_members(self, change: Change) -> None:
        """Change one member, and wait until the change is committed.

        Earlier changes are completed first. Raises NotLeader, Conflict, NotFound or Invalid if the
        change is refused, and ProposalUncertain if it is unknown whether the change has happened.
        """
        async with self._changing:
            self._check_running()
            while self._raft.leadership and not self._raft.can_change_members:
                await self._next_change()
                self._check_running()
            if index := self._raft.propose_member_change(change):
                await self._committed(index)

    async def update_address(self, address: str) -> None:
        """Tell the cluster the new address of this member, which must be the leader."""
        await self.change_members(UpdateAddress(self.member_id, address))

    async def read_barrier(self, *, term: int | None = None) -> int:
        """Wait until this manager's state contains all writes that were confirmed before this call.

        Return the index of that state. A majority has to confirm that this member still leads. With
        `term`, this member must lead that term. Raises NotLeader.
        """
        self._check_running()
        self._check_term(term)
        self._tokens += 1
        token = self._tokens
        self._raft.read_index(token)
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._reads[token] = future
        self._wake.set()
        try:
            return await future
        finally:
            self._reads.pop(token, None)

    async def wait_applied(self, index: int) -> None:
        """Wait until entry `index` is applied here.

        Raises NotLeader if this member is not running, or stops or loses leadership before that.
        """
        self._check_running()
        if self._snapshots.applied < index:
            future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
            self._applying.append((index, future))
            await future

    def snapshot_soon(self) -> None:
        """Take a snapshot as soon as all current entries are applied, even if none is due.

        When this snapshot is on disk, files that need an older data key can be deleted.
        """
        self._snapshot_asked = True
        if self._running:
            self._snapshots.schedule_at_index(self._raft.log.last_index)

    def set_log_limits(self, snapshot_entries: int, keep_entries: int) -> None:
        """Change `snapshot_entries` and `keep_entries` in the settings (see `RaftConfig`).

        0 means no change.
        """
        config = self._raft.config
        self._raft.config = msgspec.structs.replace(
            config,
            snapshot_entries=snapshot_entries or config.snapshot_entries,
            keep_entries=keep_entries or config.keep_entries,
        )

    async def transfer_leadership(self, to: str | None = None) -> None:
        """Transfer leadership to the member `to`. Return when this member no longer leads.

        Without `to`, the reachable voter with the most complete log is chosen.

        Raises NotLeader, or Conflict if the chosen member cannot take over or does not do so in
        time.
        """
        self._check_running()
        term = self._raft.term
        target = self._raft.transfer_leadership(to or "")
        self._wake.set()
        while self._running and self._raft.leadership and self._raft.term == term:
            if self._raft.leadership.transfer is None:
                raise Conflict(f"manager {target} did not take over in time; this one still leads")
            await self._next_change()

    # Start and end

    async def _start(self) -> None:
        stored = self._stored or await self._disk.load()
        self._stored = None
        meta = stored.snapshot
        if meta:
            log = RaftLog(meta.index, meta.term, meta.configuration, stored.entries)
        else:
            log = RaftLog(entries=stored.entries)
        config = self._raft.config
        self._use_core(
            Raft(
                member_id=self.member_id,
                config=config,
                rng=self._rng,
                log=log,
                hard_state=stored.hard_state,
                snapshot=meta,
            )
        )
        if meta:
            await self._snapshots.load_snapshot(meta)
        self._running = True
        if self._snapshot_asked:
            self.snapshot_soon()
        self._wake.set()

    def _use_core(self, raft: Raft) -> None:
        self._raft = raft
        self._snapshots = Snapshotter(
            raft=raft, disk=self._disk, machine=self._machine, send=self._send_one, wake=self._wake
        )

    async def _run_tasks(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._tick())
                group.create_task(self._on_disk(self._write()))
                group.create_task(self._on_disk(self._snapshots.run_send_loop()))
                group.create_task(self._on_disk(self._snapshots.run_save_loop()))
                group.create_task(self._on_disk(self._snapshots.run_restore_loop()))
                group.create_task(self._work())
        except BaseExceptionGroup as errors:
            raise first_error(errors) from None

    def _check_running(self) -> None:
        if not self._running:
            raise NotLeader("this manager is starting or stopping; try another or try again")

    def _check_term(self, term: int | None) -> None:
        if term is not None and (self._raft.term != term or self._raft.leadership is None):
            raise NotLeader(f"this manager no longer leads in term {term}", self._leader_address())

    def _leader_address(self) -> str:
        leader = self._raft.leader
        return leader.address if leader and leader.id != self.member_id else ""

    # Background loops (asyncio tasks)

    async def _tick(self) -> None:
        loop = asyncio.get_running_loop()
        period = self._raft.config.tick_ms / 1000
        due = loop.time() + period
        while True:
            await asyncio.sleep(due - loop.time())
            missed = max(int((loop.time() - due) / period), 0)
            due += period
            if due < loop.time():
                # After a pause of the event loop, count only one tick, so that waiting messages are
                # handled before a time-out.
                due = loop.time() + period
            self._raft.tick(missed)
            self._wake.set()

    async def _write(self) -> None:
        while True:
            write = await self._writes.get()
            await self._receive(write)
            if write.hard_state or write.entries:
                await self._disk.write(write.hard_state, write.entries)
            self._raft.on_persisted(write)
            if write.install:
                self._snapshots.on_installed()
            self._send(write.messages)
            self._wake.set()

    async def _on_disk(self, task: Coroutine[Any, Any, None]) -> None:
        """Run `task`. If a leader's disk fails, try to transfer leadership before this member ends.

        A transfer needs no disk. No confirmed data is lost, because data is confirmed only after it
        was written.
        """
        try:
            await task
        except StorageFailed as error:
            self._failure = self._failure or str(error)
            led = self._raft.role is Role.LEADER
            _LOG.error(
                "the disk of the Raft log has failed", extra={"reason": str(error), "led": led}
            )
            if led:
                with contextlib.suppress(Conflict, Unavailable):
                    await self.transfer_leadership()
            raise

    async def _receive(self, write: DiskWrite) -> None:
        if write.discard:
            await self._disk.discard_partial_snapshot()
        for part in write.parts:
            await self._disk.receive_chunk(part.meta, part.offset, part.data)
        if write.install:
            await self._disk.install_snapshot(write.install)

    async def _work(self) -> None:
        while not self._stopping:
            await self._wake.wait()
            self._wake.clear()
            self._do_ready_work()
            if self._raft.has_entries_to_apply:
                self._wake.set()
                await asyncio.sleep(0)
        raise _Stopped

    def _do_ready_work(self) -> None:
        ready = self._raft.take_pending_work(announce=self._announce)
        self._announce = False
        self._note_change()
        self._send(ready.messages)
        for request in ready.chunks:
            self._snapshots.request_chunk(request)
        for token, index in ready.reads:
            if future := self._reads.pop(token, None):
                self._applying.append((index, future))
        for entry in ready.committed:
            self._apply(entry)
        if ready.write:
            self._writes.put_nowait(ready.write)
        self._release_reads()
        self._snapshots.start_if_due()
        if self._announcing is None and self._raft.has_unannounced_commit:
            loop = asyncio.get_running_loop()
            self._announcing = loop.call_later(ANNOUNCE_S, self._announce_now)

    def _announce_now(self) -> None:
        self._announcing = None
        if self._raft.has_unannounced_commit:
            self._announce = True
            self._wake.set()

    def _apply(self, entry: Entry) -> None:
        if entry.kind is EntryKind.DATA:
            self._machine.apply(entry.index, entry.data)
        self._snapshots.on_entry_applied(entry)
        term, future = self._proposals.pop(entry.index, (0, None))
        if future is None or future.done():
            return
        if term == entry.term:
            future.set_result(entry.index)
        else:
            future.set_exception(
                NotLeader(
                    "another manager leads now, and this change was not written",
                    self._leader_address(),
                )
            )

    def _release_reads(self) -> None:
        if not self._applying:
            return
        applied = self._snapshots.applied
        for index, future in self._applying:
            if index <= applied and not future.done():
                future.set_result(applied)
        self._applying = [one for one in self._applying if one[0] > applied and not one[1].done()]

    # Messages to other members

    def _send(self, messages: tuple[AnyMessage, ...]) -> None:
        for message in messages:
            self._send_one(message)

    def _send_one(self, message: AnyMessage) -> None:
        target = self._peer_addresses.find(self._raft.log.configuration, message.target)
        if target is None:
            return
        own = self._raft.log.configuration.find(self.member_id)
        address = self.address or (own.address if own else "")
        self._network.send(target, encode(own.node_id if own else "", address, message))

    # Waiting for results

    async def _committed(self, index: int) -> int:
        """Wait until the new entry at `index` is committed and applied."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._proposals[index] = (self._raft.term, future)
        self._wake.set()
        return await future

    async def _next_change(self) -> None:
        """Wait until the status changes, for at most one tick."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._raft.config.tick_ms / 1000):
                await self._changed.wait()

    def _note_change(self) -> None:
        """If the status has changed, wake all callers that wait for this.

        If this member has lost leadership, all waiting requests fail.
        """
        seen = status_fingerprint(self._raft)
        if seen == self._seen:
            return
        was_leader = self._seen[0] == Role.LEADER.value
        if was_leader and seen[:2] != self._seen[:2]:
            self.leader_heard = asyncio.get_running_loop().time()
            self._fail_waiters()
        self._seen = seen
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def _fail_waiters(self) -> None:
        uncertain = "leadership was lost while writing; the write may have happened"
        if self._failure:
            uncertain += f". On that manager, {self._failure}"
        for _, future in self._proposals.values():
            _fail(future, lambda: ProposalUncertain(uncertain))
        self._proposals.clear()
        address = self._leader_address()
        lost = "leadership was lost while reading; try again"
        for future in (*self._reads.values(), *(waiting for _, waiting in self._applying)):
            _fail(future, lambda: NotLeader(lost, address))
        self._reads.clear()
        self._applying.clear()
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()


class _Stopped(Exception):
    """Ends the asyncio tasks of `run` after a call of `stop`. This is not an error."""


def _fail(future: "asyncio.Future[int]", error: Callable[[], Exception]) -> None:
    if not future.done():
        future.set_exception(error())
