"""Creates, joins, restores and leaves a cluster.

  inactive ──init──────────► active ──leave──► inactive
    └─────join──► pending ──┘
  error: the node is in a cluster but cannot take part; `error` holds the reason
  locked: a manager with autolock after a restart; unlock makes it active

If `init` or `join` fails before the node is in the cluster, the node deletes its new files. It also
asks the managers to forget the node.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

import msgspec

from common import rpc, tls
from common.asyncio_tasks import cancel_and_wait, first_error, race, run_in_thread_shielded
from common.backoff import Backoff
from common.csr import new_csr
from common.errors import (
    DISK_ERRORS,
    Conflict,
    Forbidden,
    Invalid,
    Locked,
    ShoalError,
    Unavailable,
    describe,
)
from common.protocol.ca import IssueRequest
from common.protocol.dispatcher import Manager as ManagerAddress
from common.tls import MANAGER, Credentials, Expired
from common.to_process import run_in_process
from manager.backup.restore import Backup
from manager.ca import join_tokens
from manager.dispatcher.node_listener import takes_connections
from manager.force_new_cluster import Prospect, check_lost, prospect, wait_until_leader_lost
from manager.manager import Manager, make_log
from manager.raft.errors import LogCorrupted
from manager.raft.keyring import KeyGuard, LockedGuard, guard_of
from manager.raft.message import Member as RaftMember
from node.host.address import (
    join_address,
    machine_interfaces,
    source_address,
    split_port,
)
from node.host.machine_watch import Fact
from node.membership.asked_addresses import addresses, bind_asked, bind_in_thread, check_data_port
from node.membership.expired_certificate import create_credentials, is_early, replace_credentials
from node.membership.force_new_cluster import (
    check_force,
    continue_alone,
    continue_with_rest,
    readdressed,
)
from node.membership.identity import NoCredentials, NodeIdentity, NoState
from node.membership.identity_from_log import rebuild_identity
from node.membership.init import (
    availability,
    check_init,
    first_cluster,
    first_identity,
    first_node,
    unlock_key,
)
from node.membership.join import request_certificate
from node.membership.local_state import LocalNodeState
from node.membership.member import ClusterMembership, MembershipDeps
from node.membership.requests import IN_A_CLUSTER, InitRequest, JoinRequest
from node.membership.restore import RestorePlan, prepare, write_files
from node.membership.root_ca import first_certificate

log = logging.getLogger(__name__)

WELCOME_S = 20.0  # how long `init` and `join` wait for a session with a manager, as in Docker
STOP_S = 10.0  # how long the manager may take to hand over leadership when the daemon stops
# How long to try to tell the managers that this node leaves. If that fails, the managers notice
# later that the node is gone.
TELL_MANAGERS_S = 5.0
# How long each manager may take to accept a connection; a manager without power never does.
CONNECT_S = 1.0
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
        self._deps = deps
        self._forget = forget
        self._running: asyncio.Task[None] | None = None
        self._busy = asyncio.Lock()
        self._retrying: asyncio.Task[None] | None = None
        self._starting = asyncio.Lock()
        self._is_early = False  # whether the last start found a certificate that is not valid yet
        # Set if this node's cluster membership ended because its Raft log is damaged.
        self._damage: LogCorrupted | None = None

    # --- start and end of the daemon

    async def start(self) -> None:
        """Continue the membership that is stored on disk, if any.

        Errors are stored in `error`. After one that may pass, such as a clock that is not set yet,
        the node tries again by itself. If the manager is locked, it starts only after `unlock`.
        """
        if await self._start_once():
            loop = asyncio.get_running_loop()
            self._retrying = loop.create_task(self._start_again(), name="start again")

    async def _start_once(self, *, trust_clock: bool = False) -> bool:
        """Try to continue the membership. Return whether another attempt may do better.

        With `trust_clock`, a manager replaces a certificate that is not valid yet.
        """
        files = self._deps.files
        try:
            found = await self._load()
            if found is None:
                self.error = ""
                # Files may remain from an interrupted join or leave. If the disk refuses to delete
                # them, the next start tries again.
                with contextlib.suppress(OSError):
                    await asyncio.to_thread(files.wipe)
                return False
            state, credentials = found
            if trust_clock:
                with contextlib.suppress(ShoalError):
                    credentials = await create_credentials(files, state, self._deps.clock)
            await self._resume(state, credentials)
        except Locked as error:
            self._locked, self.error = True, ""
            log.warning("this manager is locked", extra={"reason": str(error)})
        except ShoalError as error:
            self._set_error(error)
            self._is_early = is_early(error)
            return self._is_early or isinstance(error, Expired | Unavailable)
        except OSError as error:  # the API must start anyway, because it manages the containers
            self._set_error(self._unavailable(error, "restart shoald"))
            return True
        return False

    async def _start_again(self) -> None:
        loop, clock_set = asyncio.get_running_loop(), asyncio.Event()
        backoff, trust_at = Backoff(AGAIN_MIN_S, AGAIN_MAX_S), loop.time() + CLOCK_WAIT_S
        with self._deps.machine.subscribe(clock_set.set, Fact.CLOCK):
            while True:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(backoff.next_s()):
                        await clock_set.wait()
                clock_set.clear()
                trust_clock = self._is_early and loop.time() >= trust_at
                if trust_clock:
                    trust_at = loop.time() + CLOCK_WAIT_S
                async with self._starting:
                    if not await self._start_once(trust_clock=trust_clock):
                        return

    async def _stop_retrying(self) -> None:
        retrying, self._retrying = self._retrying, None
        if retrying is not None:
            async with self._starting:  # an attempt may be writing files
                await cancel_and_wait(retrying)

    def _set_error(self, error: BaseException) -> None:
        if str(error) != self.error:
            log.error("cannot take part in the cluster", extra={"reason": str(error)})
        self.error = str(error)

    def _unavailable(self, error: OSError, then: str) -> Unavailable:
        """Return the error to show to users for `error`. Its text ends with the advice `then`."""
        if error.filename is None and error.errno not in DISK_ERRORS:
            return Unavailable(f"a system call failed: {describe(error)}; {then}")
        return Unavailable(
            f"cannot write {error.filename or self._deps.files.folder}: {error.strerror or error}. "
            f"Free some space on the disk, or repair it, then {then}"
        )

    async def _load(self, guard: KeyGuard | None = None) -> tuple[NodeIdentity, Credentials] | None:
        """Return this node's stored identity and credentials, or None if it is in no cluster.

        Damaged files of a manager are restored from its Raft log if possible. Raises ShoalError.
        """
        files = self._deps.files
        try:
            return await asyncio.to_thread(files.load, guard)
        except NoState as error:
            state = await rebuild_identity(files, self._deps.clock, error)
            await asyncio.to_thread(files.put_state_aside, error)
            await asyncio.to_thread(files.save_state, state)
            return await self._load(guard)
        except NoCredentials as error:
            return error.state, await replace_credentials(
                files, error.state, self._deps.clock, error
            )

    async def _resume(self, state: NodeIdentity, credentials: Credentials) -> None:
        if state.raft_id and not await asyncio.to_thread(self._deps.files.has_log):
            if all(one.node_id == state.node_id for one in state.managers):
                raise Invalid(
                    f"the Raft log in {self._deps.files.raft_folder} is missing, and this node "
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
            member = ClusterMembership(self._deps, state, credentials)
        except Invalid as error:
            files, clock = self._deps.files, self._deps.clock
            member = ClusterMembership(
                self._deps, state, await replace_credentials(files, state, clock, error)
            )
        self._run(member)

    async def halt(self) -> None:
        """End the membership's asyncio tasks, and tell the managers that the node's tasks stop."""
        await self.close()
        if self._member is not None:
            await self._announce_leaving(self._member)

    async def pause(self) -> None:
        """End the membership's asyncio tasks, and tell the managers that the daemon has stopped.

        The containers keep running, and the managers wait a while for the next daemon.
        """
        await self.close()
        if self._member is not None:
            await self._tell_others(self._member, "/node/pause")

    async def close(self) -> None:
        """Hand over leadership, and end the membership's asyncio tasks.

        The node stays in the cluster.
        """
        await self._stop_retrying()
        member, running = self._member, self._running
        self._running = None
        if member is not None and running is not None and not running.done():
            with contextlib.suppress(TimeoutError, ShoalError):
                async with asyncio.timeout(STOP_S):
                    await member.stop()
        if running is not None:
            await cancel_and_wait(running)
        if member is not None:
            await member.close()  # if the asyncio task has not started yet, nothing else does this

    def _run(self, member: ClusterMembership) -> None:
        self._member = member
        self.error = ""
        self._damage = None
        loop = asyncio.get_running_loop()
        self._running = loop.create_task(self._watch_over(member), name="membership")

    async def _watch_over(self, member: ClusterMembership) -> None:
        try:
            await member.run()
        except* ShoalError as errors:
            error = first_error(errors)
            self._set_error(error)
            self._damage = error if isinstance(error, LogCorrupted) else None
        except* Exception as errors:  # the containers and the API continue without the cluster
            self.error = f"internal error: {first_error(errors)!r}; the daemon's log says more"
            log.exception("this node cannot take part in the cluster: internal error")

    # --- creating a cluster

    async def init(self, asked: InitRequest) -> str:
        """Create a cluster with this node as its first manager. Return the node's id."""
        async with self._exclusively():
            check_init(asked, self._deps.config)
            interfaces = await asyncio.to_thread(machine_interfaces)
            config, ids = self._deps.config, self._deps.ids
            state = first_identity(asked, config, ids, interfaces, ids.new())
            await asyncio.to_thread(check_data_port, asked.data_path_port or config.data_path_port)
            bound = await bind_in_thread(partial(bind_asked, state.listen, config))
            try:
                await self._create(asked, state, bound)
            except BaseException:
                await self._end_membership()
                bound.close()  # not before, because the cluster listener may still wait for it
                raise
            return state.node_id

    async def _create(self, asked: InitRequest, state: NodeIdentity, bound: socket.socket) -> None:
        files = self._deps.files
        credentials, root = await first_certificate(
            state,
            asked.spec.ca_config,
            self._deps.clock.now(),
            self._deps.rng,
            self._deps.config.proxies,
        )
        await run_in_thread_shielded(files.begin)
        key = unlock_key(asked, self._deps.rng)
        await run_in_thread_shielded(files.keyring.set_guard, guard_of(key))
        await run_in_thread_shielded(partial(files.save_credentials, credentials, sealed=True))
        raft_member = RaftMember(state.raft_id, state.node_id, state.address)
        await make_log(files.raft_folder, raft_member, files.keyring)
        member = ClusterMembership(self._deps, state, credentials, new=True)
        await member.listen(bound)
        self._run(member)
        cluster = first_cluster(asked, state, root, self._deps.config, key)
        node = first_node(asked, state, self._deps.clock.now())
        try:
            await self._while_running(member.create_cluster(cluster, node))
        except TimeoutError as error:
            raise Unavailable(
                "the new cluster's manager did not start in time, so there is no cluster: try "
                "again when this machine has less to do"
            ) from error
        await run_in_thread_shielded(files.save_state, state)
        member.start_agent()
        # The cluster exists, even if the agent of this node has no session yet.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(WELCOME_S):
                await self._while_running(member.welcomed.wait())
        log.info("created a cluster", extra={"cluster": state.cluster_id, "node": state.node_id})

    # --- restoring a cluster that has lost all its managers

    async def restore_plan(self, backup: Backup, asked: InitRequest) -> RestorePlan:
        """Return the effects that `restore` would have, and the reasons against it."""
        deps = self._deps
        found = await prepare(backup, asked, deps.config, deps.clock, deps.ids)
        if self.state == "inactive":
            return found.plan
        return msgspec.structs.replace(found.plan, against=(IN_A_CLUSTER,))

    async def restore(self, backup: Backup, asked: InitRequest) -> RestorePlan:
        """Continue the cluster in `backup` with this node as its only manager.

        Raises Unavailable if this node is in a cluster. Raises Conflict if `restore_plan` would
        return other reasons against it, for example because a manager of the cluster still answers.
        If the daemon crashes while it writes the files, this node is in no cluster, as before.
        """
        deps = self._deps
        async with self._exclusively():
            found = await prepare(backup, asked, deps.config, deps.clock, deps.ids)
            if found.plan.against or found.state is None or found.credentials is None:
                raise Conflict(". ".join(found.plan.against))
            state, credentials = found.state, found.credentials
            try:
                await write_files(deps.files, backup, state, credentials, deps.clock.now())
            except BaseException:
                await self._end_membership()
                raise
            member = ClusterMembership(deps, state, credentials, recovered=True)
            self._run(member)
            await self._wait_leader(member)
            log.warning("restored the cluster from a backup", extra={"cluster": state.cluster_id})
            return found.plan

    # --- continuing a cluster whose other managers are lost for good

    async def prospect(self) -> Prospect:
        """Return what `force_new_cluster` would keep and what it would lose.

        Raises ShoalError if `force_new_cluster` would be refused, or if the Raft log is damaged.
        """
        if self._damage is not None:
            raise Conflict(
                "the contents of a damaged Raft log cannot be shown beforehand; without --dry-run "
                "this manager continues with all readable entries, and keeps the damaged log"
            )
        await wait_until_leader_lost(self._running_manager())
        return prospect(self._running_manager())

    async def force_new_cluster(self, asked: InitRequest) -> str:
        """Continue this node's cluster with this node as its only manager. Return the node's id.

        Raises ShoalError. If the Raft log could not be changed, the cluster stays as it was.
        """
        async with self._exclusively(member=True):
            check_force(asked)
            if self._damage is not None:
                return await self._continue_with_rest(asked, self._damage)
            await wait_until_leader_lost(self._running_manager())
            check_lost(self._running_manager())
            before = self._member
            assert before is not None
            interfaces = await asyncio.to_thread(machine_interfaces)
            state = before.state
            alone = readdressed(asked, state, self._deps.config, interfaces)
            await self.close()
            try:
                await continue_alone(self._deps.files, alone, self._deps.clock)
                await asyncio.to_thread(self._deps.files.save_state, alone)
                state = alone
            finally:
                member = ClusterMembership(
                    self._deps, state, before.trust.credentials, recovered=True
                )
                self._run(member)
            member.trust.renew_soon()  # in case one of the next two steps fails
            await self._wait_leader(member)
            try:
                await member.trust.renew()
            except ShoalError as error:
                log.warning("cannot renew the certificate", extra={"reason": str(error)})
            log.warning(
                "continued the cluster with this node as its only manager (force-new-cluster)"
            )
            return state.node_id

    async def _continue_with_rest(self, asked: InitRequest, damage: LogCorrupted) -> str:
        """Continue with the readable part of a damaged log.

        Raises Conflict if there are other managers, because they may have the complete log.
        """
        before = self._member
        assert before is not None
        state, deps = before.state, self._deps
        if any(one.node_id != state.node_id for one in state.managers):
            raise Conflict(f"other managers may have all of the log. {damage}")
        interfaces = await asyncio.to_thread(machine_interfaces)
        state = readdressed(asked, state, deps.config, interfaces)
        await continue_with_rest(deps.files, state, deps.clock)
        await asyncio.to_thread(deps.files.save_state, state)
        member = ClusterMembership(deps, state, before.trust.credentials, recovered=True)
        self._run(member)
        await self._wait_leader(member)
        return state.node_id

    def _running_manager(self) -> Manager:
        self.check_unlocked()
        if self._member is None and not self.error:
            raise Unavailable(
                "This node is not part of a swarm, so there is no cluster to continue; leave out "
                "--force-new-cluster"
            )
        manager = self._member.manager if self._member else None
        if manager is None:
            why = f": {self.error}" if self.error else ""
            raise Conflict(f"this node runs no manager, so it cannot force a new cluster{why}")
        return manager

    # --- joining a cluster

    async def join(self, asked: JoinRequest) -> None:
        """Join the cluster of `asked.join_token`. The token decides the node's role."""
        async with self._exclusively():
            token = join_tokens.parse(asked.join_token)
            config = self._deps.config
            remotes = _remotes(asked.remote_addrs, config.listen_port)
            interfaces = await asyncio.to_thread(machine_interfaces)
            source = ""
            if not (asked.advertise_addr or config.advertise_addr):
                source = await asyncio.to_thread(_source, remotes)
            own = addresses(asked, config, interfaces, source)
            key, request = await run_in_process(new_csr)
            body = IssueRequest(
                token=asked.join_token.strip(),
                request=request.decode(),
                availability=availability(asked.availability),
            )
            self._joining = True
            try:
                remote, root, issued = await request_certificate(remotes, token, body)
                state = NodeIdentity(
                    node_id=issued.node_id,
                    cluster_id=issued.cluster_id,
                    managers=(ManagerAddress(node_id="", address=remote),),
                    **own._asdict(),
                )
                credentials = Credentials(
                    root=issued.roots.encode() or root,
                    certificate=issued.certificate.encode(),
                    key=key,
                )
                await self._complete_join(state, credentials)
            finally:
                self._joining = False

    async def _complete_join(self, state: NodeIdentity, credentials: Credentials) -> None:
        files, member = self._deps.files, None
        try:
            member = ClusterMembership(self._deps, state, credentials)
            await run_in_thread_shielded(files.begin)
            sealed = member.trust.role == MANAGER
            await run_in_thread_shielded(
                partial(files.save_credentials, credentials, sealed=sealed)
            )
            if member.trust.role == MANAGER:
                config = self._deps.config
                await member.listen(await bind_in_thread(partial(bind_asked, state.listen, config)))
                await member.join_raft()
            else:
                await run_in_thread_shielded(files.save_state, state)
        except BaseException:
            is_manager = member is not None and member.trust.role == MANAGER
            await _abandon(state, credentials, is_manager=is_manager)
            if member is not None:
                await member.close()
            await self._end_membership()
            raise
        self._run(member)
        await self._wait_joined(member)
        log.info("joined a cluster", extra={"cluster": state.cluster_id, "node": state.node_id})

    async def _wait_joined(self, member: ClusterMembership) -> None:
        """Wait until the agent has a session and, for some seconds, until the manager has a vote.

        Raises Unavailable if the agent gets no session in time. The agent then continues to try.
        """
        try:
            async with asyncio.timeout(WELCOME_S):
                await self._while_running(member.welcomed.wait())
        except TimeoutError as error:
            raise Unavailable(
                "Timeout was reached before node joined. The attempt to join the swarm will "
                'continue in the background. Use the "docker info" command to see the current '
                "swarm status of your node."
            ) from error
        # Wait until this manager has a vote in the Raft group. Before that, the loss of another
        # manager may stop the cluster.
        if member.trust.role == MANAGER:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WELCOME_S / 2):
                    await self._while_running(member.wait_until_voter())

    async def _wait_leader(self, member: ClusterMembership) -> None:
        """Wait until the cluster of `member` has a leader. Raises Unavailable."""
        try:
            await self._while_running(member.wait_leader())
        except TimeoutError as error:
            raise Unavailable(
                "the cluster has no leader yet; it continues to start in the background: see "
                "`shoal info`"
            ) from error

    async def _while_running(self, doing: Coroutine[Any, Any, object]) -> None:
        """Wait for `doing`. If the membership ends first, raise Unavailable with the reason."""
        assert self._running is not None
        async with race(doing, self._running) as (waiting, _):
            if not waiting.done():
                raise Unavailable(self.error or "this node's membership in the cluster has ended")
            await waiting

    # --- unlocking a manager

    async def unlock(self, key: str) -> None:
        """Unlock the keys of a locked manager, and wait some seconds until the manager runs.

        Raises Conflict if the manager is not locked, and Invalid or Unauthorized for a wrong key.
        """
        async with self._exclusively(member=True):
            if not self._locked:
                raise Conflict("swarm is not locked")
            found = await self._load(LockedGuard(key))
            if found is None:
                raise Unavailable("This node is not part of a swarm")
            await self._resume(*found)
            self._locked = False
            assert self._member is not None
            # After a timeout, the manager continues to start in the background.
            with contextlib.suppress(TimeoutError):
                await self._while_running(self._member.wait_manager())
            log.info("this manager was unlocked")

    # --- leaving the cluster

    async def leave(self, force: bool) -> None:
        """Leave the cluster, and remove its containers and networks from this machine.

        Without `force`, a manager does not leave: this raises Unavailable, and says what would be
        lost.
        """
        async with self._exclusively(member=True):
            member, others = self._member, self._other_managers()
            if not force:
                await self._check_leave(len(others))
            if member is not None and others and not member.is_copy:
                await self._leave_raft(member)
            elif member is not None and member.manager is None:
                # The cluster may still count this node as a manager: its manager may have failed,
                # or the node was just promoted. Any manager forwards the request to the leader.
                await self._tell_others(member, "/raft/leave")
            await self.close()
            if member is not None:
                await self._announce_leaving(member)
                if member.follower.original:
                    await member.follower.take_leave()
            # The membership's files are deleted last. If the daemon is killed before, the node is
            # still in the cluster, and the user can repeat the command.
            try:
                await self._forget()
            finally:
                await self._end_membership()
            log.info("left the cluster")

    def _other_managers(self) -> list[str]:
        """Return the node ids of the other managers, or [] if this node runs no manager."""
        member = self._member
        if member is None or member.manager is None:
            return []
        # A manager that has just joined may not have received the Raft log yet, which lists the
        # members.
        known = [one.node_id for one in member.manager.raft.status.members]
        known = known or [one.node_id for one in member.state.managers]
        return [node_id for node_id in known if node_id != self.node_id]

    async def _check_leave(self, other_managers: int) -> None:
        """Raise Unavailable if this node can leave only with --force. Say what would be lost."""
        files = self._deps.files
        if self._locked:
            raise Unavailable(
                "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore "
                "this message."
            )
        if self.is_manager:
            raise Unavailable(_warning(other_managers))
        if await asyncio.to_thread(files.has_log):
            raise Unavailable(
                f"This node is a manager that does not run, and {files.raft_folder} may hold the "
                "last copy of the cluster's state. Copy that directory, or see that other managers "
                "run; then use `--force` to remove it and leave."
            )

    async def _leave_raft(self, member: ClusterMembership) -> None:
        """Ask the leader to remove this manager from the Raft group.

        If the leader cannot do this, the node still leaves the cluster, because the user gave
        --force.
        """
        manager = member.manager
        assert manager is not None
        try:
            if manager.is_leader:
                await manager.raft.transfer()
            await manager.wait_leader(WELCOME_S / 4)
            leader = manager.leader_address
            await member.trust.client.call(leader, "POST", "/raft/leave", timeout_s=WELCOME_S)
        except ShoalError as error:
            log.warning(
                "this manager left, but the other managers may still count it as a member",
                extra={"reason": str(error)},
            )

    async def _announce_leaving(self, member: ClusterMembership) -> None:
        """Tell the managers that this node leaves or shuts down, so that they replace its tasks."""
        await self._tell_others(member, "/node/leave")

    async def _tell_others(self, member: ClusterMembership, path: str) -> None:
        """Send a POST request to `path` on one manager after another, until one accepts it.

        If none does, this is only logged.
        """
        if member.is_copy:
            return  # the managers would apply it to the original
        client = member.trust.new_client()
        try:
            async with asyncio.timeout(TELL_MANAGERS_S):
                for address in member.state.manager_addresses:
                    if address == member.state.address:
                        continue
                    if not await takes_connections(address, CONNECT_S):
                        continue
                    # Forbidden: another machine may have the address of this manager now
                    with contextlib.suppress(Unavailable, Forbidden):
                        await client.call(address, "POST", path)
                        return
        except (ShoalError, TimeoutError) as error:
            log.info(
                "could not tell the managers that this node stops",
                extra={"reason": describe(error)},
            )
        finally:
            await client.close()

    async def _end_membership(self) -> None:
        """End the membership, and delete its files. The cluster's containers and networks stay."""
        await self.close()
        self._member = None
        self._locked = False
        self.error = ""
        self._damage = None
        await asyncio.to_thread(self._deps.files.wipe)

    @contextlib.asynccontextmanager
    async def _exclusively(self, *, member: bool = False) -> AsyncIterator[None]:
        """Prevent other swarm commands within this context.

        Raises Conflict if another command is already running. Raises Unavailable if the node is in
        a cluster, or, with `member`, if the node is in no cluster.
        """
        if self._busy.locked():
            raise Conflict("another swarm command is under way on this node; wait for it")
        async with self._busy:
            inside = self._member is not None or self._locked or bool(self.error)
            if member and not inside:
                raise Unavailable("This node is not part of a swarm")
            if inside and not member:
                self.check_unlocked()
                raise Unavailable(
                    'This node is already part of a swarm. Use "docker swarm leave" to leave this '
                    "swarm and join another one."
                )
            try:
                yield
            except OSError as error:
                raise self._unavailable(error, "try again") from error


def _remotes(given: tuple[str, ...], default_port: int) -> list[str]:
    if not given:
        raise Invalid("the address of a manager is missing: shoal swarm join --token T HOST:PORT")
    return [join_address(*split_port(one, default_port, "remote address")) for one in given]


def _source(remotes: list[str]) -> str:
    """Return the address of this machine from which it can reach one of `remotes`.

    The first one that can be resolved and has a route counts. Call it in a thread: it blocks.
    Raises Invalid if there is none.
    """
    *others, last = remotes
    for remote in others:
        with contextlib.suppress(Invalid):
            return source_address(remote)
    return source_address(last)


async def _abandon(state: NodeIdentity, credentials: Credentials, *, is_manager: bool) -> None:
    """Tell the managers to remove a node that could not complete its join.

    A manager may already be in the Raft group. It has to leave the group, because the leader would
    refuse another manager with the same address.
    """
    with contextlib.suppress(ShoalError, OSError):  # OSError: the certificate is damaged
        client = rpc.Client(tls.client_context(credentials.root, credentials))
        manager = state.managers[0].address
        try:
            if is_manager:
                with contextlib.suppress(ShoalError):
                    await client.call(manager, "POST", "/raft/leave", {})
            await client.call(manager, "POST", "/ca/abandon", {})
        finally:
            await client.close()


def _warning(others: int) -> str:
    start = "You are attempting to leave the swarm on a node that is participating as a manager. "
    if not others:
        return start + (
            "Removing the last manager erases all current state of the swarm. "
            "Use `--force` to ignore this message."
        )
    if others == 1:
        advice = "With one manager left nothing survives the loss of that one. "
    elif others == 2:
        advice = "Two managers are no safer than one: the loss of either stops the swarm. "
    else:
        advice = ""
    return start + (
        f"Removing this node leaves {others} managers out of {others + 1}. {advice}"
        "Demote it first (`node demote`), which waits until the others can do without it, or use "
        "`--force` to suppress this message."
    )
