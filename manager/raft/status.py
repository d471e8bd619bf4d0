"""Describes the status of a Raft member for the rest of the manager."""

import msgspec

from manager.raft.core import Raft
from manager.raft.message import Member
from manager.raft.pending_work import Role


class FollowerStatus(msgspec.Struct, frozen=True):
    """The status of another member, as the leader sees it."""

    id: str
    match: int  # index of the last entry that the follower certainly has
    mode: str  # probe, replicate or snapshot (see follower_progress.py)
    recently_active: bool
    disk_hangs: bool = False  # it answers heartbeats, but stores nothing


class RaftStatus(msgspec.Struct, frozen=True):
    """The status of a Raft member. Only the leader knows `followers`."""

    role: str  # follower, pre-candidate, candidate or leader
    term: int
    leader_id: str  # "" if there is no known leader
    members: tuple[Member, ...]
    commit: int
    applied: int
    followers: tuple[FollowerStatus, ...] = ()
    removed: bool = False  # True: the cluster has removed this member permanently

    @property
    def is_leader(self) -> bool:
        return self.role == Role.LEADER.value

    @property
    def leader(self) -> Member | None:
        return next((member for member in self.members if member.id == self.leader_id), None)

    def has_quorum_without(self, node_id: str) -> bool:
        """Whether the leader would still hear from a majority if the node `node_id` were off."""
        voters = [member.node_id for member in self.members if not member.learner]
        left = [id for id in voters if id != node_id and not self.is_peer_unreachable(id)]
        return 2 * len(left) > len(voters)

    def is_peer_unreachable(self, node_id: str) -> bool:
        """Whether the leader gets no messages from the member on the node `node_id`.

        Return False if the node has no Raft member, or if this is not the status of the leader.
        """
        ids = {member.id for member in self.members if member.node_id == node_id}
        return any(one.id in ids and not one.recently_active for one in self.followers)


Identity = tuple[str, int, str, tuple[Member, ...], bool]


def status_fingerprint(raft: Raft) -> Identity:
    """Return the fields of the status whose changes end `RaftNode.wait_change`."""
    members = raft.log.configuration.members
    return (raft.role.value, raft.term, raft.leader_id, members, raft.removed)


def build_status(raft: Raft, applied: int) -> RaftStatus:
    """Return the status of `raft`.

    `applied` is the index of the last entry in its state machine.
    """
    return RaftStatus(
        role=raft.role.value,
        term=raft.term,
        leader_id=raft.leader_id,
        members=raft.log.configuration.members,
        commit=raft.log.commit,
        applied=applied,
        followers=_followers(raft),
        removed=raft.removed,
    )


def _followers(raft: Raft) -> tuple[FollowerStatus, ...]:
    leadership = raft.leadership
    if leadership is None:
        return ()
    return tuple(
        FollowerStatus(
            member,
            progress.match,
            progress.mode.value,
            leadership.is_follower_healthy(member),
            disk_hangs=leadership.is_follower_active(member)
            and not leadership.is_follower_healthy(member),
        )
        for member, progress in leadership.progress.items()
    )
