"""Continues the cluster with a single manager after most of the managers were lost.

The command is `swarm init --force-new-cluster`. The CA, tokens, networks, services, tasks and nodes
are kept. The nodes of the other managers become workers. If such a node comes back, it can be
promoted again. If not, its tasks are replaced.
"""

import asyncio
import collections
import datetime as dt
from collections.abc import Iterable
from typing import TYPE_CHECKING

import msgspec

from common.clock import Clock
from common.errors import Conflict, ShoalError
from common.model.base import Model
from common.model.cluster import Cluster, EncryptionConfig
from common.model.node import ManagerStatus, Node, Role
from common.waiting import at_most
from manager.ca import revocation
from manager.raft.keyring import Keyring
from manager.raft.message import Entry, EntryKind, Member
from manager.raft.recover_cluster import force_single_member, replay_log, summarize_log
from manager.raft.storage import FileStorage
from manager.store.change import Put, decode_entry, encode_entry, encode_put
from manager.store.store import Store, View
from manager.store.tables import KINDS

if TYPE_CHECKING:
    from manager.manager import Manager

MISSED_S = 5.0  # in seconds; longer than a manager needs to notice that the leader is lost


class LostManager(Model, frozen=True, kw_only=True):
    """A manager that would be removed by forcing a new cluster, or by a restore."""

    node_id: str
    hostname: str = ""
    addr: str = ""


class NewClusterPreview(Model, frozen=True, kw_only=True):
    """The effect of forcing a new cluster from this manager: what it would keep and remove."""

    node_id: str
    raft_id: str
    term: int
    last_index: int
    # If two managers have survived, the one with the higher (last_term, last_index) has more data.
    last_term: int
    committed_index: int
    uncommitted_entries: int
    # Changes in the log that are perhaps not committed: kind, such as "service written" -> number.
    uncommitted_changes: dict[str, int]
    dropped_managers: tuple[LostManager, ...]
    objects: dict[str, int]
    last_change: str = ""  # time of the newest change in this manager's store (RFC 3339)
    leader_silent_seconds: float | None = None  # None: no leader since this manager's start


def preview_new_cluster(manager: "Manager") -> NewClusterPreview:
    """Return the effect of forcing a new cluster from `manager`.

    Raises Conflict if a new cluster cannot be forced now.
    """
    check_quorum_lost(manager)
    raft, view = manager.raft.raft, manager.store.view()
    found = summarize_log(raft.log, raft.term)
    hostnames = {node.id: node.description.hostname for node in view.find(Node)}
    return NewClusterPreview(
        node_id=manager.node_id,
        raft_id=manager.raft.member_id,
        term=found.term,
        last_index=found.last_index,
        last_term=found.last_term,
        committed_index=found.commit,
        uncommitted_entries=len(found.tail),
        uncommitted_changes=_changes(found.tail),
        dropped_managers=tuple(
            LostManager(
                node_id=one.node_id, hostname=hostnames.get(one.node_id, ""), addr=one.address
            )
            for one in found.members
            if one.id != manager.raft.member_id
        ),
        objects=_count(view),
        last_change=_last_change(view),
        leader_silent_seconds=manager.raft.leader_silence_s,
    )


async def wait_until_leader_lost(manager: "Manager") -> None:
    """If the leader does not answer, wait until it does not count as the leader any more.

    The wait ends after twice MISSED_S seconds at the latest.
    """
    leader = manager.address if manager.is_leader else manager.leader_address
    try:
        async with asyncio.timeout(MISSED_S):
            await manager.catch_up()
    except (ShoalError, TimeoutError):
        if leader:
            async with at_most(MISSED_S):
                await manager.wait_for_new_leader(leader)


def check_quorum_lost(manager: "Manager") -> None:
    """Raise Conflict if the cluster still has a leader and other members.

    Forcing a new cluster would then result in two clusters. Conflict is also raised if this manager
    has no log yet.
    """
    status = manager.raft.status
    others = len(status.members) > 1
    if others and (manager.is_leader or manager.leader_address):
        raise Conflict(
            "this cluster has a leader, so nothing has to be forced; remove managers with "
            "`node demote` and `node rm`"
        )
    if not status.members:
        raise Conflict("this manager has no log yet; use another manager")


async def make_sole_member(disk: FileStorage, survivor: Member, clock: Clock) -> None:
    """Change the log on `disk`, so that `survivor` is the only member of the cluster.

    Closes `disk`. Raises ShoalError. After StorageFailed, the log has either the old or the new
    members. After any other error, it has the old ones.
    """
    store = Store(clock)
    try:
        await force_single_member(
            disk, survivor, store, lambda: _alone(store.view(), survivor, clock.now())
        )
    finally:
        await disk.close()


async def load_stored_state(disk: FileStorage, clock: Clock) -> View:
    """Return the cluster's state from the log on `disk`, and close `disk`.

    No RaftNode may use `disk` at the same time.

    Raises ShoalError.
    """
    store = Store(clock)
    try:
        await replay_log(disk, await disk.load(), store)
    finally:
        await disk.close()
    return store.view()


def autolock_repair_entry(view: View, keyring: Keyring) -> bytes:
    """Return a log entry that repeats a lost change of autolock, or b"" if none was lost.

    Otherwise, the keyring would return to an old unlock key, which the user has thrown away.
    """
    for cluster in view.find(Cluster):
        key = keyring.newest_unlock_key(cluster.unlock_key, cluster.version.index)
        if key != cluster.unlock_key:
            encryption = EncryptionConfig(auto_lock_managers=bool(key))
            spec = msgspec.structs.replace(cluster.spec, encryption_config=encryption)
            changed = msgspec.structs.replace(cluster, spec=spec, unlock_key=key)
            return encode_entry([encode_put(changed)])
    return b""


def _alone(view: View, survivor: Member, now: dt.datetime) -> bytes:
    """Return the content of a log entry that makes the survivor's node the only manager.

    Return b"" if nothing has to change.
    """
    changes = []
    for node in view.find(Node):
        changed = (
            _as_manager(node, survivor) if node.id == survivor.node_id else demote_to_worker(node)
        )
        if changed != node:
            changed = msgspec.structs.replace(changed, updated_at=now)
            changes.append(encode_put(changed))
    for cluster in view.find(Cluster):
        alone = cluster
        for node in view.find(Node):
            if node.role is Role.MANAGER and node.id != survivor.node_id:
                alone = revocation.revoke_lost_manager(alone, node.id, now)
        if alone != cluster:
            changes.append(encode_put(msgspec.structs.replace(alone, updated_at=now)))
    return encode_entry(changes) if changes else b""


def _as_manager(node: Node, survivor: Member) -> Node:
    spec = msgspec.structs.replace(node.spec, role=Role.MANAGER)
    status = ManagerStatus(addr=survivor.address, raft_id=survivor.id)
    return msgspec.structs.replace(node, spec=spec, role=Role.MANAGER, manager_status=status)


def demote_to_worker(node: Node) -> Node:
    spec = msgspec.structs.replace(node.spec, role=Role.WORKER)
    return msgspec.structs.replace(node, spec=spec, role=Role.WORKER, manager_status=None)


def _changes(tail: Iterable[Entry]) -> dict[str, int]:
    counts: collections.Counter[str] = collections.Counter()
    for entry in tail:
        if entry.kind is EntryKind.DATA:
            for change in decode_entry(entry.data):
                kind = type(change.object) if isinstance(change, Put) else change.kind
                verb = "written" if isinstance(change, Put) else "deleted"
                counts[f"{kind.__name__.lower()} {verb}"] += 1
    return dict(counts)


def _count(view: View) -> dict[str, int]:
    counts = {kind.type.__name__.lower(): len(view.find(kind.type)) for kind in KINDS}
    return {name: count for name, count in counts.items() if count}


def _last_change(view: View) -> str:
    moments = [object.updated_at for kind in KINDS for object in view.find(kind.type)]
    return max(moments).isoformat() if moments else ""
