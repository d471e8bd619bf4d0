"""Calculates changes of the cluster's members, one member at a time (thesis 4.1, 4.2).

If two configurations differ in only one voter, their majorities overlap. So each change is safe if
the previous change is committed. This module calculates the next configuration, or explains why the
change is refused. The leader decides when a change may start.
"""

import ipaddress
from collections.abc import Callable

import msgspec

from common.errors import Conflict, Invalid, NotFound
from manager.raft import quorum
from manager.raft.message import MEMBERS_MAX, Configuration, Member


class AddLearner(msgspec.Struct, frozen=True):
    """Add `member` as a learner: it receives the log, but has no vote until `PromoteLearner`.

    If there already is a member with this id, only its address is changed.
    """

    member: Member


class PromoteLearner(msgspec.Struct, frozen=True):
    """Give the learner `id` a vote."""

    id: str


class RemoveMember(msgspec.Struct, frozen=True):
    """Remove the member `id` permanently. Its id can never be used again."""

    id: str


class UpdateAddress(msgspec.Struct, frozen=True):
    """Change the address of the member `id` to `address` ("host:port")."""

    id: str
    address: str


Change = AddLearner | PromoteLearner | RemoveMember | UpdateAddress


class MemberStates(msgspec.Struct, frozen=True):
    """The leader's information about the members of the cluster."""

    leader_id: str
    # Whether a member has answered the leader within the last election time-out. Always true for
    # the leader itself. False until the member has confirmed entries to this leader.
    active: Callable[[str], bool]
    # Whether a member has nearly the whole log, so that its vote would not delay commits.
    caught_up: Callable[[str], bool]


def next_configuration(
    configuration: Configuration, change: Change, states: MemberStates
) -> Configuration:
    """Return `configuration` after `change`, or the same object if nothing has to change.

    Raises NotFound, Invalid or Conflict, with the reason why the change is refused.
    """
    match change:
        case AddLearner(member):
            return _add(configuration, member)
        case PromoteLearner(member_id):
            return _promote(configuration, _known(configuration, member_id), states)
        case RemoveMember(member_id):
            return _remove(configuration, member_id, states)
        case UpdateAddress(member_id, address):
            member = _known(configuration, member_id)
            return _replace(configuration, msgspec.structs.replace(member, address=address))


def _add(configuration: Configuration, member: Member) -> Configuration:
    if not member.id or not member.node_id:
        raise Invalid("a manager needs a raft id and a node id to join")
    if member.id in configuration.removed:
        raise Conflict(
            f"manager {member.id} was removed from this cluster and cannot come back under the "
            "same raft id; let the node leave and join again"
        )
    if present := configuration.find(member.id):
        # The manager joins again, perhaps with another address, and keeps its vote.
        return _replace(configuration, msgspec.structs.replace(present, address=member.address))
    for other in configuration.members:
        if other.node_id == member.node_id:
            raise Conflict(
                f"node {member.node_id} is already manager {other.id}; remove that member first"
            )
        if other.address == member.address:
            raise Conflict(f"address {member.address} belongs to manager {other.id}")
    if len(configuration.members) >= MEMBERS_MAX:
        raise Conflict(
            f"the cluster has {MEMBERS_MAX} managers, which is the highest possible number"
        )
    return _replace(configuration, msgspec.structs.replace(member, learner=True))


def _promote(configuration: Configuration, member: Member, states: MemberStates) -> Configuration:
    if not member.learner:
        return configuration
    if not states.active(member.id) or not states.caught_up(member.id):
        raise Conflict(f"manager {member.id} has not caught up; try again later")
    promoted = _replace(configuration, msgspec.structs.replace(member, learner=False))
    _keep_quorum(promoted, states, f"promoting manager {member.id}")
    return promoted


def _remove(configuration: Configuration, member_id: str, states: MemberStates) -> Configuration:
    if member_id in configuration.removed:
        return configuration
    member = _known(configuration, member_id)
    if member_id == states.leader_id:
        raise Conflict(f"manager {member_id} leads; transfer leadership before removing it")
    rest = Configuration(
        tuple(other for other in configuration.members if other.id != member_id),
        (*configuration.removed, member_id),
    )
    if not member.learner:
        _keep_quorum(rest, states, f"removing manager {member_id}")
    return rest


def _keep_quorum(configuration: Configuration, states: MemberStates, what: str) -> None:
    voters = configuration.voters
    if not quorum.has_majority(voters, states.active):
        active = sum(map(states.active, voters))
        raise Conflict(
            f"{what} would leave only {active} of {len(voters)} managers reachable, which is not a "
            "majority; bring other managers back first"
        )


def _known(configuration: Configuration, member_id: str) -> Member:
    if member := configuration.find(member_id):
        return member
    raise NotFound(f"no manager has the raft id {member_id}")


def _replace(configuration: Configuration, member: Member) -> Configuration:
    """Return `configuration` with `member`.

    If there is a member with the same id, it is replaced. Another member may still be listed with
    its address: if two machines exchange their addresses, one has to be updated first.
    """
    _check_address(member.address)
    members = {other.id: other for other in configuration.members}
    if members.get(member.id) == member:
        return configuration
    return Configuration(tuple((members | {member.id: member}).values()), configuration.removed)


def _check_address(address: str) -> None:
    host, _, port = address.rpartition(":")
    plain = host.removeprefix("[").removesuffix("]")
    valid = bool(plain) and port.isascii() and port.isdigit() and 0 < int(port) < 65536
    if valid and ":" in plain:
        try:
            ipaddress.IPv6Address(plain)
        except ValueError:
            valid = False
    if not valid or len(address) > 300:
        raise Invalid(f"manager address {address!r} is not HOST:PORT")
