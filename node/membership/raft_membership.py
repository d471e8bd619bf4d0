"""Takes this node into the managers' Raft group, and keeps its entry there up to date."""

import asyncio
import contextlib
import logging

from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.crypto.tls import MANAGER, WORKER
from common.errors import Conflict, Forbidden, Invalid, ShoalError, Unavailable
from common.protocol.ca import RaftJoin, RaftJoined
from common.protocol.timeouts import RETRY_MAX_S, retry_backoff
from common.version import VERSION
from common.waiting import wait_for_event
from manager.manager import Manager
from manager.raft.keyring import key_wrapper_for
from node.membership.credentials.identity import IdentityFiles, NodeIdentity, StoredIdentity
from node.membership.credentials.security_config import SecurityConfig

log = logging.getLogger(__name__)

# If a manager without a vote has heard of no leader for this long, it asks the other managers
# whether it is still in the Raft group.
NO_LEADER_S = 5.0


class RaftMembership:
    """Owns this node's Raft id, and deletes the log that belongs to a former one."""

    def __init__(
        self, identity: StoredIdentity, files: IdentityFiles, trust: SecurityConfig
    ) -> None:
        self._identity = identity
        self._files = files
        self._trust = trust
        self.news = asyncio.Event()  # set when the Raft members or this node's addresses change
        self.next_id = ""  # the Raft id with which to start again, if the present one was removed
        self._refusal = ""  # why the leader does not let this node join

    @property
    def warnings(self) -> tuple[str, ...]:
        if not self._refusal:
            return ()
        return (f"this node was promoted, but cannot join the managers: {self._refusal}",)

    @property
    def _state(self) -> NodeIdentity:
        return self._identity.state

    async def _save_id(self, raft_id: str) -> None:
        await self._identity.save(replace(self._state, raft_id=raft_id))

    async def ensure_joined(self) -> None:
        """Join the Raft group if this manager is not a member yet, for example after a promotion.

        Tries again until it succeeds, or until the node is demoted.
        """
        try:
            await self._enter()
        finally:
            self._refusal = ""

    async def _enter(self) -> None:
        backoff = retry_backoff()
        while not self._state.raft_id and self._trust.role == MANAGER:
            try:
                if self.next_id:
                    new, self.next_id = self.next_id, ""
                    await self._save_id(new)
                else:
                    await self.join()
            except (ShoalError, OSError) as error:
                log.warning("cannot join the managers yet", extra={"reason": str(error)})
                if isinstance(error, Invalid | Conflict):  # these do not pass by themselves
                    self._refusal = str(error)
                # Perhaps only the last step failed, which saves the Raft id.
                self._identity.save_soon(self._state)
                await asyncio.sleep(backoff.next_delay_s())

    async def join(self) -> None:
        """Ask the leader to add this manager to the Raft group. Does not try again after an error.

        The listener must be running, because the leader connects to it first.
        """
        asked = RaftJoin(address=self._state.address, release=VERSION)
        async with self._trust.lock_certificate():
            joined = await self._trust.call_any_manager(RaftJoined, "/raft/join", asked)
        files = self._files
        await run_in_thread_shielded(files.wipe_raft)
        # Store the version of the autolock setting even if autolock is off. The Raft log may
        # contain older versions of the setting, which the keyring then ignores.
        if joined.lock_version:
            guard = key_wrapper_for(joined.unlock_key)
            await run_in_thread_shielded(files.keyring.set_wrapper, guard, joined.lock_version)
        await self._save_id(joined.raft_id)

    async def delete_log(self) -> None:
        """Delete the Raft log and the Raft id, which are not valid any more.

        On a worker, this also deletes the keyring. If the disk is full or read-only, this waits
        until it is not.
        """
        files, had_id = self._files, bool(self._state.raft_id)
        while True:
            try:
                await run_in_thread_shielded(files.wipe_raft)
                if self._trust.role == WORKER:
                    await run_in_thread_shielded(files.wipe_keyring)
                if had_id:
                    await self._save_id("")
            except OSError as error:
                log.warning("cannot delete the old Raft log yet", extra={"reason": str(error)})
                await asyncio.sleep(RETRY_MAX_S)
            else:
                return

    async def sync_own_address(self, manager: Manager) -> None:
        """Keep this manager's address in the Raft log up to date.

        Also find out whether this manager was removed from the Raft group. A manager without a vote
        starts no elections, so it does not learn about its removal from the other managers. It asks
        them when it has heard of no leader for `NO_LEADER_S` seconds. If it was removed, this
        method stops `manager`, which then joins again under a new Raft id.
        """
        while True:
            self.news.clear()
            members = manager.raft.status.members
            own = next((one for one in members if one.id == self._state.raft_id), None)
            stranded = (own is None or own.learner) and not manager.leader_timeout_s(NO_LEADER_S)
            if stranded or (own is not None and own.address != self._state.address):
                with contextlib.suppress(ShoalError):
                    self.next_id = await self._notify_managers(manager)
                if self.next_id:
                    log.info(
                        "this manager was removed from the Raft group; it joins again as a new "
                        "member"
                    )
                    await manager.raft.stop()
                    return
            await wait_for_event(self.news, NO_LEADER_S)

    async def watch_members(self, manager: Manager) -> None:
        status = manager.raft.status
        while True:
            status = await manager.raft.wait_change(status)
            self.news.set()

    async def _notify_managers(self, manager: Manager) -> str:
        """Send this node's address to the managers, because the leader may still use the old one.

        Any manager forwards the request to the leader. Returns a new Raft id if this node's old one
        was removed from the Raft group, or else "".
        """
        asked = RaftJoin(address=self._state.address, raft_id=self._state.raft_id, release=VERSION)
        # Unlike `manager.is_leader`, this is already true while the leader's control loops are
        # starting.
        if manager.raft.status.is_leader:
            await manager.raft.update_address(self._state.address)
            return ""
        for one in self._state.managers:
            if one.node_id != self._state.node_id:
                # Forbidden: another machine may have the address of this manager now
                with contextlib.suppress(Unavailable, Forbidden):
                    path = "/raft/join"
                    async with self._trust.lock_certificate():
                        found = await self._trust.client.post(RaftJoined, one.address, path, asked)
                    return "" if found.raft_id == asked.raft_id else found.raft_id
        return ""
