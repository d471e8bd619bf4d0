"""Promotes and demotes managers: makes the Raft members and certificates match `spec.role`.

A worker that should be a manager gets this role at once. Then it gets a new certificate, and asks
to join Raft. A manager that should be a worker is first removed from Raft, and gets its new role
after that. So no member with a vote ever has the certificate of a worker.

`plan_role_changes` finds the next steps by comparing the stored nodes with the Raft members. So a
step that failed is planned again, and a new leader continues where the previous one stopped.
"""

import asyncio
import datetime as dt
import logging
from collections.abc import Collection, Sequence
from typing import Protocol

import msgspec

from common.clock import Clock
from common.errors import ShoalError
from common.model.cluster import Cluster
from common.model.node import ManagerStatus, Node, Role
from common.waiting import wait_for_event
from manager.ca import revocation
from manager.raft.membership import Change, PromoteLearner, RemoveMember
from manager.raft.message import Member
from manager.raft.status import RaftStatus
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

# Seconds after which to repeat a change that Raft refused, for example because of a missing quorum.
RETRY_S = 1.0
# Seconds between rounds without a step. A change of nodes or members begins a round at once.
IDLE_S = 60.0
# Seconds between two checks whether a new manager has caught up. This is short, because a user may
# be waiting for the new manager.
LEARNER_S = 0.1


class SetRole(msgspec.Struct, frozen=True):
    """Set the role that the node's next certificate will have."""

    node_id: str
    role: Role


class SetManagerStatus(msgspec.Struct, frozen=True):
    """Store the address of the node's manager, or store that the node is not a manager."""

    node_id: str
    status: ManagerStatus | None


class TransferLeadership(msgspec.Struct, frozen=True):
    """Transfer leadership, because this manager has to be removed. The next leader removes it."""


RoleStep = SetRole | SetManagerStatus | PromoteLearner | RemoveMember | TransferLeadership


class Raft(Protocol):
    """The methods of `RaftNode` that this module needs."""

    @property
    def member_id(self) -> str: ...
    @property
    def status(self) -> RaftStatus: ...
    async def change_members(self, change: Change) -> None: ...
    async def transfer_leadership(self) -> None: ...
    async def wait_change(self, seen: RaftStatus) -> RaftStatus: ...


def plan_role_changes(
    nodes: Sequence[Node],
    members: Sequence[Member],
    own_id: str,
    refused: Collection[str] = (),
) -> list[RoleStep]:
    """Return the next steps to change the roles of nodes.

    At most one step changes the Raft members, because only one such change can run at a time.

    `refused` has the Raft ids of members that could not be promoted or removed yet. Other members
    come first, because their change may be what a removal needs to keep the quorum.
    """
    by_node = {member.node_id: member for member in members}
    steps: list[RoleStep] = [
        step for node in nodes for step in _role_steps(node, by_node.get(node.id))
    ]
    change = _member_change(nodes, members, own_id, refused)
    return steps if change is None else [*steps, change]


def _role_steps(node: Node, member: Member | None) -> list[RoleStep]:
    steps: list[RoleStep] = []
    if node.spec.role is Role.MANAGER and node.role is Role.WORKER:
        steps.append(SetRole(node.id, Role.MANAGER))
    if node.spec.role is Role.WORKER and node.role is Role.MANAGER and member is None:
        steps.append(SetRole(node.id, Role.WORKER))
    status = None if member is None else ManagerStatus(addr=member.address, raft_id=member.id)
    if node.manager_status != status:
        steps.append(SetManagerStatus(node.id, status))
    return steps


def _member_change(
    nodes: Sequence[Node], members: Sequence[Member], own_id: str, refused: Collection[str]
) -> PromoteLearner | RemoveMember | TransferLeadership | None:
    wanted = {node.id for node in nodes if node.spec.role is Role.MANAGER}
    surplus = [member for member in members if member.node_id not in wanted]
    others = [member for member in members if not member.learner and member.id != own_id]
    changes: list[PromoteLearner | RemoveMember] = [
        RemoveMember(one.id) for one in surplus if one.id != own_id
    ]
    if surplus and others and not changes:
        return TransferLeadership()
    # If this manager has to be removed, but no other one has a vote, a learner first needs a vote.
    changes += [PromoteLearner(one.id) for one in members if one.learner and one not in surplus]
    return min(changes, key=lambda change: change.id in refused, default=None)


class RoleManager:
    """Runs the steps of `plan_role_changes` on the leader."""

    def __init__(self, store: Store, raft: Raft, clock: Clock) -> None:
        self._store = store
        self._raft = raft
        self._clock = clock
        self._refused: set[str] = set()

    async def run(self) -> None:
        """Change the roles of nodes as needed, until cancelled.

        Errors of the store end this method, for example when leadership is lost.
        """
        news = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_nodes(news), name="nodes")
            group.create_task(self._watch_members(news), name="members")
            while True:
                news.clear()
                pause_s = await self._round()
                await wait_for_event(news, pause_s)

    async def _watch_nodes(self, news: asyncio.Event) -> None:
        with self._store.watch(kinds=frozenset({Node})) as watcher:
            while True:
                news.set()  # also at first, for a change from before the watch began
                await watcher.wait()

    async def _watch_members(self, news: asyncio.Event) -> None:
        status = self._raft.status
        while True:
            news.set()
            status = await self._raft.wait_change(status)

    async def _round(self) -> float:
        """Run the next steps until one fails, and forget nodes that were removed long ago.

        Return the maximum number of seconds until the next round.
        """
        await self._forget_removed()
        members = self._raft.status.members
        steps = plan_role_changes(
            self._store.view().find(Node), members, self._raft.member_id, self._refused
        )
        if writes := [step for step in steps if isinstance(step, SetRole | SetManagerStatus)]:
            await self._store.update(lambda tx: store_role_changes(tx, writes, self._clock.now()))
        for step in steps:
            try:
                await self._change(step)
            except ShoalError as error:
                log.debug("cannot change the Raft members yet", extra={"reason": str(error)})
                if isinstance(step, PromoteLearner | RemoveMember):
                    if step.id in self._refused:
                        self._refused.clear()  # all were tried, so each gets another turn
                    self._refused.add(step.id)
                return LEARNER_S if isinstance(step, PromoteLearner) else RETRY_S
        return RETRY_S if steps else IDLE_S

    async def _change(self, step: RoleStep) -> None:
        match step:
            case PromoteLearner() | RemoveMember():
                await self._raft.change_members(step)
                log.info("the Raft members have changed", extra={"change": step})
            case TransferLeadership():
                log.info("this manager was demoted; transferring leadership")
                await self._raft.transfer_leadership()
            case SetRole() | SetManagerStatus():
                pass  # `store_role_changes` has already stored the change

    async def _forget_removed(self) -> None:
        now = self._clock.now()
        if any(_expired(cluster, now) for cluster in self._store.view().find(Cluster)):
            await self._store.update(lambda tx: _forget(tx, now))


def store_role_changes(
    tx: Tx, writes: Sequence[SetRole | SetManagerStatus], now: dt.datetime
) -> None:
    """Store the changes of `writes`. A demotion also revokes the manager's certificates."""
    for step in writes:
        node = tx.get(Node, step.node_id)
        if node is None:
            continue
        if isinstance(step, SetRole):
            # Check the role again, because the user may have changed it in the meantime.
            if node.spec.role is step.role:
                tx.put(msgspec.structs.replace(node, role=step.role))
                for cluster in tx.find(Cluster):
                    if step.role is Role.WORKER:
                        tx.put(revocation.revoke_demoted_manager(cluster, node.id, now))
                    elif revocation.was_manager(cluster, node.id):
                        tx.put(revocation.clear_demotion(cluster, node.id))
        else:
            tx.put(msgspec.structs.replace(node, manager_status=step.status))


def _expired(cluster: Cluster, now: dt.datetime) -> list[str]:
    """Return the ids of removed nodes that can be taken off the list of removed nodes."""
    return [
        node_id
        for node_id, until in cluster.removed_nodes.items()
        if dt.datetime.fromisoformat(until) < now
    ]


def _forget(tx: Tx, now: dt.datetime) -> None:
    for cluster in tx.find(Cluster):
        gone = _expired(cluster, now)
        kept = {key: value for key, value in cluster.removed_nodes.items() if key not in gone}
        tx.put(msgspec.structs.replace(cluster, removed_nodes=kept))
