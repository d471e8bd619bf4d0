"""Describes which managers there are, which one leads, and which ones are reachable."""

from collections.abc import Callable, Sequence

import msgspec

from manager.raft.status import RaftStatus


class ManagerInfo(msgspec.Struct, frozen=True):
    """A member of the Raft cluster.

    `reachability` is "reachable", "unreachable" or "unknown". Only the leader knows it for all
    members. On other managers, the leader is "reachable", and the other members are "unknown". A
    new member that has no vote yet is "unknown" instead of "reachable".
    """

    node_id: str
    raft_id: str
    address: str
    leader: bool
    reachability: str
    votes: bool = True
    disk_hangs: bool = False  # if so, it is "unreachable"


Managers = Callable[[], Sequence[ManagerInfo]]


def list_managers(status: RaftStatus) -> list[ManagerInfo]:
    """Return all managers, as the manager with this Raft status sees them."""
    reach = {
        follower.id: "reachable" if follower.recently_active else "unreachable"
        for follower in status.followers
    }
    reach |= {
        member.id: "unknown"
        for member in status.members
        if member.learner and reach.get(member.id) == "reachable"
    }
    if status.leader_id:
        reach[status.leader_id] = "reachable"
    return [
        ManagerInfo(
            node_id=member.node_id,
            raft_id=member.id,
            address=member.address,
            leader=member.id == status.leader_id,
            reachability=reach.get(member.id, "unknown"),
            votes=not member.learner,
            disk_hangs=any(one.disk_hangs for one in status.followers if one.id == member.id),
        )
        for member in status.members
    ]
