"""Carries out `swarm join`.

If it fails before the node is in the cluster, the node deletes its new files. It also asks the
managers to forget the node. If the daemon is killed, the next one completes the join if its state
was saved, and otherwise withdraws it (`join_attempts.py`).
"""

import asyncio
import contextlib
import logging
from functools import partial

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.crypto import tls
from common.crypto.csr import new_csr
from common.crypto.tls import MANAGER, Credentials
from common.errors import Invalid, ShoalError, Unavailable
from common.protocol.ca import IssueCertRequest
from common.protocol.dispatcher import ManagerAddress
from common.to_process import run_in_process
from common.waiting import at_most
from common.wire import rpc
from manager.ca import join_tokens
from node.host.address import (
    join_host_port,
    machine_interfaces,
    source_address,
    split_host_port,
)
from node.membership import overlay_check
from node.membership.addresses.address_selection import (
    bind_for_new_member,
    bind_in_thread,
    select_addresses,
)
from node.membership.addresses.init_join_requests import JoinRequest
from node.membership.cluster_bootstrap import parse_availability
from node.membership.cluster_membership import ClusterMembership
from node.membership.credentials.identity import NodeIdentity
from node.membership.join_certificate import request_certificate
from node.membership.swarm_lifecycle import WELCOME_S, Swarm

log = logging.getLogger(__name__)


async def join_cluster(swarm: Swarm, asked: JoinRequest) -> list[str]:
    """Join the cluster of `asked.join_token`, which decides the node's role. Return warnings."""
    async with swarm.command_lock():
        token = join_tokens.parse(asked.join_token)
        config = swarm.deps.config
        remotes = _remotes(asked.remote_addrs, config.listen_port)
        interfaces = await read_in_thread(machine_interfaces)
        source = ""
        if not (asked.advertise_addr or config.advertise_addr):
            source = await read_in_thread(_source, remotes)
        own = select_addresses(asked, config, interfaces, source)
        key, request = await run_in_process(new_csr)
        body = IssueCertRequest(
            token=asked.join_token.strip(),
            request=request.decode(),
            availability=parse_availability(asked.availability),
        )
        with swarm.mark_joining():
            attempt, issued = await request_certificate(remotes, token, body, swarm.join_attempts)
            state = NodeIdentity(
                node_id=issued.node_id,
                cluster_id=issued.cluster_id,
                managers=(ManagerAddress(node_id="", address=attempt.manager),),
                **own._asdict(),
            )
            credentials = Credentials(
                root=(issued.roots or attempt.root).encode(),
                certificate=issued.certificate.encode(),
                key=key,
            )
            member = await _complete_join(swarm, state, credentials)
            await swarm.join_attempts.forget(attempt)
        return await overlay_check.fetch_warnings(member.trust.client, attempt.manager)


async def _complete_join(
    swarm: Swarm, state: NodeIdentity, credentials: Credentials
) -> ClusterMembership:
    files, member = swarm.deps.files, None
    try:
        member = ClusterMembership(swarm.deps, state, credentials)
        await run_in_thread_shielded(files.begin_membership)
        sealed = member.trust.role == MANAGER
        await run_in_thread_shielded(partial(files.save_credentials, credentials, sealed=sealed))
        if member.trust.role == MANAGER:
            bound = await bind_in_thread(
                partial(bind_for_new_member, state.listen, swarm.deps.config)
            )
            await member.listen(MANAGER, bound)
        # From here on, the next daemon completes the join if this one is killed. Otherwise, a Raft
        # member would be left, and the leader would refuse its address to the next attempt.
        await run_in_thread_shielded(files.save_state, state)
        if member.trust.role == MANAGER:
            await member.raft.join()
    except BaseException:
        is_manager = member is not None and member.trust.role == MANAGER
        await _abandon(state, credentials, is_manager=is_manager)
        if member is not None:
            await member.close()
        await swarm.end_membership()
        raise
    swarm.run(member)
    await _wait_joined(swarm, member)
    log.info("joined a cluster", extra={"cluster": state.cluster_id, "node": state.node_id})
    return member


async def _wait_joined(swarm: Swarm, member: ClusterMembership) -> None:
    """Wait until the agent has a session and, for some seconds, until the manager has a vote.

    Raises Unavailable if the agent gets no session in time. The agent then continues to try.
    """
    try:
        async with asyncio.timeout(WELCOME_S):
            await swarm.wait_while_member(member.welcomed.wait())
    except TimeoutError as error:
        raise Unavailable(
            "Timeout was reached before node joined. The attempt to join the swarm will "
            'continue in the background. Use the "docker info" command to see the current '
            "swarm status of your node."
        ) from error
    # Wait until this manager has a vote in the Raft group. Before that, the loss of another
    # manager may stop the cluster.
    if member.trust.role == MANAGER:
        async with at_most(WELCOME_S / 2):
            await swarm.wait_while_member(member.wait_until_voter())


def _remotes(given: tuple[str, ...], default_port: int) -> list[str]:
    if not given:
        raise Invalid("the address of a manager is missing: shoal swarm join --token T HOST:PORT")
    return [join_host_port(*split_host_port(one, default_port, "remote address")) for one in given]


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
    with contextlib.suppress(ShoalError, OSError):  # OSError: the certificate is corrupt
        client = rpc.Client(tls.client_context(credentials.root, credentials))
        manager = state.managers[0].address
        try:
            if is_manager:
                with contextlib.suppress(ShoalError):
                    await client.call(manager, "POST", "/raft/leave", {})
            await client.call(manager, "POST", "/ca/abandon", {})
        finally:
            await client.close()
