"""Starts, watches and ends this node's membership in a cluster.

  Inactive ──init, restore──► Active ──► Failed      leave: any phase ──► Inactive
    └──join──► Joining ───────┘  ▲
  AwaitingUnlock ──unlock────────┘

A membership can fail at any time: the disk is full, the clock is wrong, the Raft log is corrupt.
The containers and the API must go on, and a command that waits for the membership must not hang. So
`Swarm` runs the membership in an asyncio task of its own, keeps the reason for its end, and lets
one command at a time change it. The commands are in `create_cluster`, `join_cluster`,
`leave_cluster` and `recover_cluster`.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import Any

import msgspec

from common.asyncio_tasks import (
    cancel_and_wait,
    first_error,
    race,
    read_in_thread,
    run_in_thread_shielded,
)
from common.backoff import Backoff
from common.config import JOIN_ATTEMPTS_FILE
from common.crypto.tls import CertificateExpired, Credentials
from common.errors import (
    DISK_ERRORS,
    Conflict,
    Invalid,
    Locked,
    ShoalError,
    Unauthorized,
    Unavailable,
    describe_error,
)
from common.reason_codes import Reason
from common.waiting import wait_for_event
from manager.raft.errors import LogCorrupted
from manager.raft.keyring import AutolockKeyWrapper, KeyWrapper, key_wrapper_for
from node.host.host_change_watcher import MachineFactKind
from node.membership.cluster_membership import ClusterMembership, MembershipDeps
from node.membership.credentials.expired_certificate import (
    is_not_yet_valid,
    replace_credentials,
    self_issue_credentials,
)
from node.membership.credentials.identity import (
    CredentialsUnusable,
    NodeIdentity,
    StateFileUnusable,
)
from node.membership.identity_recovery import rebuild_identity
from node.membership.join_attempts import JoinAttempts
from node.membership.local_state import (
    Active,
    AwaitingUnlock,
    Failed,
    Inactive,
    Joining,
    LocalNodeState,
)
from node.membership.notify_managers import announce_leaving, announce_stopped, notify_any_manager

log = logging.getLogger(__name__)

WELCOME_S = 20.0  # how long `init` and `join` wait for a session with a manager, as in Docker
STOP_S = 10.0  # how long the manager may take to hand over leadership when the daemon stops
# Shortest and longest wait before the next attempt to continue the membership
AGAIN_MIN_S = 0.5
AGAIN_MAX_S = 15.0
# If a manager's certificate is still not valid after this time, the clock is probably right, and
# was ahead when the certificate was signed.
CLOCK_WAIT_S = 120.0


class Swarm(LocalNodeState):
    """Starts and ends this node's membership in a cluster."""

    def __init__(self, deps: MembershipDeps, forget: Callable[[], Awaitable[None]]) -> None:
        """Create the object for a node in no cluster; `start` loads a stored membership.

        `forget` removes the cluster's tasks, networks and task database from the worker.
        """
        super().__init__()
        self.deps = deps
        self.forget = forget
        self._running: asyncio.Task[None] | None = None
        self._busy = asyncio.Lock()
        self._retrying: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self.join_attempts = JoinAttempts(
            deps.config.state_dir / JOIN_ATTEMPTS_FILE, self._may_withdraw_joins
        )

    def _may_withdraw_joins(self) -> bool:
        """Whether this node needs no entry, or has one that the leader keeps: it has connected."""
        member = self.member
        return member.welcomed.is_set() if member else isinstance(self.phase, Inactive)

    @property
    def unlock_key(self) -> str:
        return "" if isinstance(self.phase, AwaitingUnlock) else self.deps.files.keyring.unlock_key

    # --- start and end of the daemon

    async def start(self, unlock_key: str = "") -> None:
        """Continue the membership that is stored on disk, if any.

        Errors are stored in `error`. After one that may pass, such as a clock that is not set yet,
        the node tries again by itself. A manager with autolock starts only after `unlock`, unless
        `unlock_key` opens its keyring.
        """
        if error := await self._start_once(unlock_key):
            loop = asyncio.get_running_loop()
            self._retrying = loop.create_task(self._start_again(error), name="start again")
        await self.join_attempts.load()
        self.join_attempts.withdraw_soon()

    async def _start_once(self, unlock_key: str, *, trust_clock: bool = False) -> ShoalError | None:
        """Try to continue the membership. Return the error if another attempt may do better.

        With `trust_clock`, a manager replaces a certificate that is not valid yet.
        """
        files = self.deps.files
        try:
            found = await self._load(key_wrapper_for(unlock_key))
            if found is None:
                self.phase = Inactive()
                # Files may remain from an interrupted join or leave. If the disk refuses to delete
                # them, the next start tries again.
                with contextlib.suppress(OSError):
                    await run_in_thread_shielded(files.wipe)
                return None
            state, credentials = found
            if trust_clock:
                with contextlib.suppress(ShoalError):
                    credentials = await self_issue_credentials(files, state, self.deps.clock)
            await self._resume(state, credentials)
        except (Locked, Unauthorized) as error:
            self.phase = AwaitingUnlock()
            log.warning("this manager is locked", extra={"reason": str(error)})
        except ShoalError as error:
            self._fail(error)
            return (
                error
                if is_not_yet_valid(error) or isinstance(error, CertificateExpired | Unavailable)
                else None
            )
        except OSError as error:  # the API must start anyway, because it manages the containers
            self._fail(unavailable := self._unavailable(error, "restart shoald"))
            return unavailable
        return None

    async def _start_again(self, error: ShoalError | None) -> None:
        loop, clock_set = asyncio.get_running_loop(), asyncio.Event()
        backoff, trust_at = Backoff(AGAIN_MIN_S, AGAIN_MAX_S), loop.time() + CLOCK_WAIT_S
        with self.deps.machine.subscribe(clock_set.set, MachineFactKind.CLOCK):
            while error is not None:
                await wait_for_event(clock_set, backoff.next_delay_s())
                clock_set.clear()
                trust_clock = is_not_yet_valid(error) and loop.time() >= trust_at
                if trust_clock:
                    trust_at = loop.time() + CLOCK_WAIT_S
                async with self._starting:
                    error = await self._start_once(self.unlock_key, trust_clock=trust_clock)

    async def _stop_retrying(self) -> None:
        retrying, self._retrying = self._retrying, None
        if retrying is not None:
            async with self._starting:  # an attempt may be writing files
                await cancel_and_wait(retrying)

    def _fail(self, error: BaseException) -> None:
        if str(error) != self.error:
            log.error("cannot take part in the cluster", extra={"reason": str(error)})
        damage = error if self.member and isinstance(error, LogCorrupted) else None
        self.phase = Failed(str(error), self.member, damage)

    def _unavailable(self, error: OSError, then: str) -> Unavailable:
        """Return the error to show to users for `error`. Its text ends with the advice `then`."""
        if error.filename is None and error.errno not in DISK_ERRORS:
            return Unavailable(f"a system call failed: {describe_error(error)}; {then}")
        return Unavailable(
            f"cannot write {error.filename or self.deps.files.directory}: "
            f"{error.strerror or error}. Free some space on the disk, or repair it, then {then}"
        )

    async def _load(
        self, guard: KeyWrapper | None = None
    ) -> tuple[NodeIdentity, Credentials] | None:
        """Return this node's stored identity and credentials, or None if it is in no cluster.

        Damaged files of a manager are restored from its Raft log if possible. Raises ShoalError.
        """
        files = self.deps.files
        try:
            return await run_in_thread_shielded(files.load, guard)
        except StateFileUnusable as error:
            state = await rebuild_identity(files, self.deps.clock, error)
            await run_in_thread_shielded(files.quarantine_state, error)
            await run_in_thread_shielded(files.save_state, state)
            return await self._load(guard)
        except CredentialsUnusable as error:
            return error.state, await replace_credentials(
                files, error.state, self.deps.clock, error
            )

    async def _resume(self, state: NodeIdentity, credentials: Credentials) -> None:
        if state.raft_id and not await read_in_thread(self.deps.files.has_raft_log):
            if all(one.node_id == state.node_id for one in state.managers):
                raise Invalid(
                    f"the Raft log in {self.deps.files.raft_directory} is missing, and this node "
                    "knows no other manager that has it. Put that directory back, from a backup or "
                    "from where it was moved to, and restart shoald"
                )
            # Without its log, the manager has forgotten its votes. It needs a new Raft id, because
            # it could vote twice under the old one.
            log.warning(
                "the Raft log of this manager is missing; it joins the other managers again as a "
                "new member"
            )
            state = msgspec.structs.replace(state, raft_id="")
        try:
            member = ClusterMembership(self.deps, state, credentials)
        except Invalid as error:
            files, clock = self.deps.files, self.deps.clock
            member = ClusterMembership(
                self.deps, state, await replace_credentials(files, state, clock, error)
            )
        self.run(member)

    async def on_host_shutdown(self) -> bool:
        """Tell the managers that the node's tasks stop, and end the membership's asyncio tasks.

        A manager stays until then. Otherwise, the other nodes would learn it only after an election
        and in new sessions, and would still send requests to the containers when these stop.
        Return whether they have heard it, and wait for `on_containers_stopped`.
        """
        await self._stop_retrying()
        is_announced = False
        if self.member is not None:
            await self.member.stop_agent()
            is_announced = await announce_leaving(self.member)
        await self.close()
        return is_announced

    async def on_containers_stopped(self) -> None:
        if self.member is not None:
            await announce_stopped(self.member)

    async def on_daemon_stop(self) -> None:
        """End the membership's asyncio tasks, and tell the managers that the daemon has stopped.

        The containers keep running, and the managers wait a while for the next daemon.
        """
        await self.close()
        if self.member is not None:
            await notify_any_manager(self.member, "/node/pause")

    async def close(self) -> None:
        """Hand over leadership, and end the membership's asyncio tasks.

        The node stays in the cluster.
        """
        await self._stop_retrying()
        await self.join_attempts.stop()
        member, running = self.member, self._running
        self._running = None
        if member is not None and running is not None and not running.done():
            with contextlib.suppress(TimeoutError, ShoalError):
                async with asyncio.timeout(STOP_S):
                    await member.stop_manager()
        if running is not None:
            await cancel_and_wait(running)
        if member is not None:
            await member.close()  # if the asyncio task has not started yet, nothing else does this

    def run(self, member: ClusterMembership) -> None:
        self.phase = Joining(member) if isinstance(self.phase, Joining) else Active(member)
        loop = asyncio.get_running_loop()
        self._running = loop.create_task(self._watch_over(member), name="membership")

    async def _watch_over(self, member: ClusterMembership) -> None:
        try:
            await member.run()
        except* ShoalError as errors:
            self._fail(first_error(errors))
        except* Exception as errors:  # the containers and the API continue without the cluster
            reason = f"internal error: {first_error(errors)!r}; the daemon's log says more"
            self.phase = Failed(reason, member)
            log.exception("this node cannot take part in the cluster: internal error")

    # --- for the swarm commands

    @contextlib.contextmanager
    def mark_joining(self) -> Iterator[None]:
        """Report the node as pending until its agent has a session, even after this context."""
        self.phase = Joining(None)
        try:
            yield
        finally:
            if isinstance(self.phase, Joining):
                if self.member is None:
                    self.phase = Inactive()
                elif self.member.welcomed.is_set():
                    self.phase = Active(self.member)
            self.join_attempts.withdraw_soon()

    async def wait_leader(self, member: ClusterMembership) -> None:
        """Wait until the cluster of `member` has a leader. Raises Unavailable."""
        try:
            await self.wait_while_member(member.wait_leader())
        except TimeoutError as error:
            raise Unavailable(
                "the cluster has no leader yet; it continues to start in the background: see "
                "`shoal info`",
                reason=Reason.NO_LEADER,
            ) from error

    async def wait_while_member(self, doing: Coroutine[Any, Any, object]) -> None:
        """Wait for `doing`. If the membership ends first, raise Unavailable with the reason."""
        assert self._running is not None
        async with race(doing, self._running) as (waiting, _):
            if not waiting.done():
                raise Unavailable(self.error or "this node's membership in the cluster has ended")
            await waiting

    async def unlock(self, key: str) -> None:
        """Unlock the keys of a locked manager, and wait some seconds until the manager runs.

        Raises Conflict if the manager is not locked, and Invalid or Unauthorized for a wrong key.
        """
        async with self.command_lock(member=True):
            if not isinstance(self.phase, AwaitingUnlock):
                raise Conflict("swarm is not locked")
            found = await self._load(AutolockKeyWrapper(key))
            if found is None:
                raise Unavailable("This node is not part of a swarm")
            await self._resume(*found)
            assert self.member is not None
            # After a timeout, the manager continues to start in the background.
            with contextlib.suppress(TimeoutError):
                await self.wait_while_member(self.member.wait_manager())
            log.info("this manager was unlocked")

    async def end_membership(self) -> None:
        """End the membership, and delete its files. The cluster's containers and networks stay."""
        await self.close()
        self.phase = Inactive()
        await run_in_thread_shielded(self.deps.files.wipe)
        self.join_attempts.withdraw_soon()

    @contextlib.asynccontextmanager
    async def command_lock(self, *, member: bool = False) -> AsyncIterator[None]:
        """Prevent other swarm commands within this context.

        Raises Conflict if another command is already running. Raises Unavailable if the node is in
        a cluster, or, with `member`, if the node is in no cluster.
        """
        if self._busy.locked():
            raise Conflict("another swarm command is under way on this node; wait for it")
        async with self._busy:
            inside = not isinstance(self.phase, Inactive)
            if member and not inside:
                raise Unavailable("This node is not part of a swarm")
            if inside and not member:
                self.check_unlocked()
                raise Unavailable(
                    'This node is already part of a swarm. Use "docker swarm leave" to leave this '
                    "swarm and join another one.",
                    reason=Reason.ALREADY_MEMBER,
                )
            try:
                yield
            except OSError as error:
                raise self._unavailable(error, "try again") from error
