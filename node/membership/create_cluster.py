"""Carries out `swarm init`. If it fails, the node deletes its new files."""

import logging
import socket
from collections.abc import Sequence
from functools import partial

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.crypto.tls import MANAGER
from common.errors import Unavailable
from common.waiting import at_most
from manager.manager import create_raft_log
from manager.raft.keyring import key_wrapper_for
from manager.raft.message import Member as RaftMember
from node.host.address import Interface, machine_interfaces
from node.membership.addresses.address_selection import (
    bind_for_new_member,
    bind_in_thread,
    check_vxlan_port_free,
)
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_bootstrap import (
    check_init_request,
    initial_cluster,
    initial_identity,
    initial_node,
    initial_unlock_key,
)
from node.membership.cluster_membership import ClusterMembership
from node.membership.credentials.identity import NodeIdentity
from node.membership.credentials.root_ca import bootstrap_certificates
from node.membership.swarm_lifecycle import WELCOME_S, Swarm

log = logging.getLogger(__name__)


async def create_cluster(swarm: Swarm, asked: InitRequest) -> str:
    """Create a cluster with this node as its first manager. Return the node's id."""
    async with swarm.command_lock():
        check_init_request(asked, swarm.deps.config)
        interfaces = await read_in_thread(machine_interfaces)
        config, ids = swarm.deps.config, swarm.deps.ids
        state = initial_identity(asked, config, ids, interfaces, ids.new())
        await read_in_thread(check_vxlan_port_free, asked.data_path_port or config.data_path_port)
        bound = await bind_in_thread(partial(bind_for_new_member, state.listen, config))
        try:
            await _create(swarm, asked, state, interfaces, bound)
        except BaseException:
            await swarm.end_membership()
            bound.close()  # not before, because the cluster listener may still wait for it
            raise
        return state.node_id


async def _create(
    swarm: Swarm,
    asked: InitRequest,
    state: NodeIdentity,
    interfaces: Sequence[Interface],
    bound: socket.socket,
) -> None:
    files = swarm.deps.files
    credentials, root = await bootstrap_certificates(
        state,
        asked.spec.ca_config,
        swarm.deps.clock.now(),
        swarm.deps.rng,
        swarm.deps.config.proxies,
    )
    await run_in_thread_shielded(files.begin_membership)
    key = initial_unlock_key(asked, swarm.deps.rng)
    await run_in_thread_shielded(files.keyring.set_wrapper, key_wrapper_for(key))
    await run_in_thread_shielded(partial(files.save_credentials, credentials, sealed=True))
    raft_member = RaftMember(state.raft_id, state.node_id, state.address)
    await create_raft_log(files.raft_directory, raft_member, files.keyring)
    member = ClusterMembership(swarm.deps, state, credentials, new=True)
    await member.listen(MANAGER, bound)
    swarm.run(member)
    cluster = initial_cluster(asked, state, root, swarm.deps.config, key)
    node = initial_node(asked, state, interfaces, swarm.deps.clock.now())
    try:
        await swarm.wait_while_member(member.create_cluster(cluster, node))
    except TimeoutError as error:
        raise Unavailable(
            "the new cluster's manager did not start in time, so there is no cluster: try "
            "again when this machine has less to do"
        ) from error
    await run_in_thread_shielded(files.save_state, member.state)
    member.start_agent()
    # The cluster exists, even if the agent of this node has no session yet.
    async with at_most(WELCOME_S):
        await swarm.wait_while_member(member.welcomed.wait())
    log.info("created a cluster", extra={"cluster": state.cluster_id, "node": state.node_id})
