"""Carries out `swarm leave`, or says what would be lost by it."""

import contextlib
import logging

from common.asyncio_tasks import read_in_thread
from common.disk import lookup
from common.errors import ShoalError, Unavailable
from node.membership.cluster_membership import ClusterMembership
from node.membership.credentials.identity import IdentityFiles
from node.membership.local_state import AwaitingUnlock
from node.membership.notify_managers import announce_leaving, announce_stopped, notify_any_manager
from node.membership.swarm_lifecycle import WELCOME_S, Swarm

log = logging.getLogger(__name__)


async def leave_cluster(swarm: Swarm, force: bool) -> None:
    """Leave the cluster, and remove its containers and networks from this machine.

    Without `force`, a manager does not leave: this raises Unavailable, and says what would be
    lost.
    """
    async with swarm.command_lock(member=True):
        if not force:
            await _check_leave(swarm)
        member, others = swarm.member, _other_managers(swarm)
        if member is not None and others and not member.is_clone:
            await _leave_raft(member)
        elif member is not None and member.manager is None:
            # The cluster may still count this node as a manager: its manager may have failed,
            # or the node was just promoted. Any manager forwards the request to the leader.
            await notify_any_manager(member, "/raft/leave")
        await swarm.close()
        if member is not None:
            await announce_leaving(member)
            if member.follower.original:
                await member.follower.notify_clone_gone()

        async def finish() -> None:
            if member is not None:
                await announce_stopped(member, for_good=True)
            await swarm.end_membership()

        # The membership's files are deleted last. If the daemon is killed before, the node is
        # still in the cluster, and the user can repeat the command.
        try:
            await swarm.forget()
        except Exception:  # not a cancellation, after which tasks may still run
            await finish()
            raise
        await finish()
        log.info("left the cluster")


def _other_managers(swarm: Swarm) -> list[str]:
    """Return the node ids of the other managers, or [] if this node runs no manager."""
    member = swarm.member
    if member is None or member.manager is None:
        return []
    # A manager that has just joined may not have received the Raft log yet, which lists the
    # members.
    known = [one.node_id for one in member.manager.raft.status.members]
    known = known or [one.node_id for one in member.state.managers]
    return [node_id for node_id in known if node_id != swarm.node_id]


async def _check_leave(swarm: Swarm) -> None:
    """Raise Unavailable if this node can leave only with --force. Say what would be lost."""
    files = swarm.deps.files
    if isinstance(swarm.phase, AwaitingUnlock):
        raise Unavailable(
            "Swarm is encrypted and locked. Please unlock it first or use `--force` to ignore "
            "this message."
        )
    # The disk comes first, because the manager of a promoted node may start meanwhile.
    has_state = await read_in_thread(_may_have_state, files, has_started=bool(swarm.member))
    if swarm.is_manager:
        raise Unavailable(_warning(len(_other_managers(swarm))))
    if has_state:
        raise Unavailable(
            f"This node is a manager that does not run, and {files.directory} may hold the "
            "last copy of the cluster's state. Copy that directory, or see that other managers "
            "run; then use `--force` to remove it and leave."
        )


def _may_have_state(files: IdentityFiles, *, has_started: bool) -> bool:
    """Whether leaving would delete a Raft log, or the keys of one that was moved. It blocks."""
    may_be_moved = not has_started or any(lookup.glob(files.directory, "*/*.wal"))
    return files.has_raft_log() or (may_be_moved and lookup.exists(files.keyring.path))


async def _leave_raft(member: ClusterMembership) -> None:
    """Ask the leader to remove this manager from the Raft group.

    If the leader cannot do this, the node still leaves the cluster, because the user gave
    --force.
    """
    manager = member.manager
    assert manager is not None
    try:
        if manager.is_leader:
            with contextlib.suppress(ShoalError):  # for example if no other one has a vote yet
                await manager.raft.transfer_leadership()
        await manager.wait_leader(WELCOME_S / 4)
        if leader := manager.leader_address:
            await member.trust.client.call(leader, "POST", "/raft/leave", timeout_s=WELCOME_S)
        else:  # a demoted leader hands over as soon as it can
            await manager.demote_leaving_manager(member.trust.certificate.identity)
    except ShoalError as error:
        log.warning(
            "this manager left, but the other managers may still count it as a member",
            extra={"reason": str(error)},
        )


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
