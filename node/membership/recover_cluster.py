"""Continues a cluster that has lost its managers permanently.

If all are lost, `restore_cluster` starts from a backup. If this manager is left without a quorum,
`force_new_cluster` starts from its Raft log. Either way, this node becomes the only manager.
"""

import logging
from collections.abc import Awaitable, Callable

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.errors import Conflict, ShoalError, Unavailable
from manager.force_new_cluster import (
    NewClusterPreview,
    check_quorum_lost,
    preview_new_cluster,
    wait_until_leader_lost,
)
from manager.manager import Manager
from manager.raft.errors import LogCorrupted
from manager.state_backups.restore import StateBackup
from node.host.address import machine_interfaces
from node.membership.addresses.init_join_requests import IN_A_CLUSTER, InitRequest
from node.membership.cluster_membership import ClusterMembership
from node.membership.force_new_cluster import (
    become_sole_manager,
    check_force_request,
    salvage_raft_log,
    with_requested_addresses,
)
from node.membership.local_state import Inactive
from node.membership.restore_from_backup import RestorePlan, prepare_restore, write_restored_files
from node.membership.swarm_lifecycle import Swarm

log = logging.getLogger(__name__)


async def preview_restore(swarm: Swarm, backup: StateBackup, asked: InitRequest) -> RestorePlan:
    """Return the effects that `restore_cluster` would have, and the reasons against it."""
    deps = swarm.deps
    found = await prepare_restore(backup, asked, deps.config, deps.clock, deps.ids)
    if isinstance(swarm.phase, Inactive):
        return found.plan
    return msgspec.structs.replace(found.plan, against=(IN_A_CLUSTER,))


async def restore_cluster(
    swarm: Swarm,
    backup: StateBackup,
    asked: InitRequest,
    first: Callable[[], Awaitable[None]] | None = None,
) -> RestorePlan:
    """Continue the cluster in `backup` with this node as its only manager.

    `first` is called when nothing speaks against it, but before the cluster exists.

    Raises Unavailable if this node is in a cluster. Raises Conflict if `preview_restore` would
    return other reasons against it, for example because a manager of the cluster still answers.
    If the daemon crashes while it writes the files, this node is in no cluster, as before.
    """
    deps = swarm.deps
    async with swarm.command_lock():
        found = await prepare_restore(backup, asked, deps.config, deps.clock, deps.ids)
        if found.plan.against or found.state is None or found.credentials is None:
            raise Conflict(". ".join(found.plan.against))
        state, credentials = found.state, found.credentials
        if first is not None:
            await first()
        try:
            await write_restored_files(deps.files, backup, state, credentials, deps.clock.now())
        except BaseException:
            await swarm.end_membership()
            raise
        member = ClusterMembership(deps, state, credentials, recovered=True)
        swarm.run(member)
        await swarm.wait_leader(member)
        log.warning("restored the cluster from a backup", extra={"cluster": state.cluster_id})
        return found.plan


async def preview_force_new_cluster(swarm: Swarm) -> NewClusterPreview:
    """Return what `force_new_cluster` would keep and what it would lose.

    Raises ShoalError if `force_new_cluster` would be refused, or if the Raft log is corrupt.
    """
    if swarm.damage is not None:
        raise Conflict(
            "the contents of a damaged Raft log cannot be shown beforehand; without --dry-run "
            "this manager continues with all readable entries, and keeps the damaged log"
        )
    await wait_until_leader_lost(_running_manager(swarm))
    return preview_new_cluster(_running_manager(swarm))


async def force_new_cluster(swarm: Swarm, asked: InitRequest) -> str:
    """Continue this node's cluster with this node as its only manager. Return the node's id.

    Raises ShoalError. If the Raft log could not be changed, the cluster stays as it was.
    """
    async with swarm.command_lock(member=True):
        check_force_request(asked)
        if swarm.damage is not None:
            return await _continue_with_rest(swarm, asked, swarm.damage)
        await wait_until_leader_lost(_running_manager(swarm))
        check_quorum_lost(_running_manager(swarm))
        before = swarm.member
        assert before is not None
        interfaces = await read_in_thread(machine_interfaces)
        state = before.state
        alone = with_requested_addresses(asked, state, swarm.deps.config, interfaces)
        await swarm.close()
        try:
            await become_sole_manager(swarm.deps.files, alone, swarm.deps.clock)
            await run_in_thread_shielded(swarm.deps.files.save_state, alone)
            state = alone
        finally:
            member = ClusterMembership(swarm.deps, state, before.trust.credentials, recovered=True)
            swarm.run(member)
        member.trust.renew_soon()  # in case one of the next two steps fails
        await swarm.wait_leader(member)
        try:
            await member.trust.renew_certificate()
        except ShoalError as error:
            log.warning("cannot renew the certificate", extra={"reason": str(error)})
        log.warning("continued the cluster with this node as its only manager (force-new-cluster)")
        return state.node_id


async def _continue_with_rest(swarm: Swarm, asked: InitRequest, damage: LogCorrupted) -> str:
    """Continue with the readable part of a corrupt log.

    Raises Conflict if there are other managers, because they may have the complete log.
    """
    before = swarm.member
    assert before is not None
    state, deps = before.state, swarm.deps
    if any(one.node_id != state.node_id for one in state.managers):
        raise Conflict(f"other managers may have all of the log. {damage}")
    interfaces = await read_in_thread(machine_interfaces)
    state = with_requested_addresses(asked, state, deps.config, interfaces)
    await salvage_raft_log(deps.files, state, deps.clock)
    await run_in_thread_shielded(deps.files.save_state, state)
    member = ClusterMembership(deps, state, before.trust.credentials, recovered=True)
    swarm.run(member)
    await swarm.wait_leader(member)
    return state.node_id


def _running_manager(swarm: Swarm) -> Manager:
    swarm.check_unlocked()
    if isinstance(swarm.phase, Inactive):
        raise Unavailable(
            "This node is not part of a swarm, so there is no cluster to continue; leave out "
            "--force-new-cluster"
        )
    manager = swarm.member.manager if swarm.member else None
    if manager is None:
        reason = swarm.paused_manager.warning if swarm.paused_manager else swarm.error
        why = f": {reason}" if reason else ""
        raise Conflict(f"this node runs no manager, so it cannot force a new cluster{why}")
    return manager
