"""Checks the settings of a new cluster, and creates its first objects. Does no I/O."""

import datetime as dt
import random
from collections.abc import Sequence

import msgspec

from common.config import DaemonConfig
from common.errors import Invalid
from common.ids import IdGenerator
from common.model.cluster import USUAL_RAFT, Cluster, EncryptionConfig, RootCA
from common.model.node import Availability, Node, NodeDescription, NodeSpec, Role
from common.protocol.dispatcher import ManagerAddress
from manager.api.cluster import merge_raft_settings, normalize_cluster_spec, validate_cluster_spec
from manager.raft.keyring import new_unlock_key
from manager.store.new_fields import NEWEST
from node.host.address import Interface
from node.membership.addresses.address_pools import check_address_pools, choose_node_pool
from node.membership.addresses.address_selection import select_addresses
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.credentials.identity import NodeIdentity
from node.membership.credentials.root_ca import user_supplied_root_ca


def check_init_request(asked: InitRequest, config: DaemonConfig) -> None:
    """Check the request for a new cluster.

    Raises NotSupported or Invalid if a setting in the request cannot be used.
    """
    validate_cluster_spec(asked.spec)
    user_supplied_root_ca(asked.spec.ca_config)
    merge_raft_settings(USUAL_RAFT, asked.spec.raft)
    parse_availability(asked.availability)
    if asked.data_path_port and not 1024 <= asked.data_path_port <= 49151:
        raise Invalid(f"data path port {asked.data_path_port} is not between 1024 and 49151")
    pools = asked.default_addr_pool or (config.overlay_pool,)
    check_address_pools(pools, asked.subnet_size or 24, config.node_pool)


def initial_identity(
    asked: InitRequest,
    config: DaemonConfig,
    ids: IdGenerator,
    interfaces: Sequence[Interface],
    cluster_id: str,
) -> NodeIdentity:
    """Return a new identity for this node, as the only manager of the cluster `cluster_id`.

    Raises Invalid if an address in the request or in the settings cannot be used.
    """
    state = NodeIdentity(
        node_id=ids.new(),
        cluster_id=cluster_id,
        raft_id=ids.new(),
        **select_addresses(asked, config, interfaces)._asdict(),
    )
    own = ManagerAddress(node_id=state.node_id, address=state.address)
    return msgspec.structs.replace(state, managers=(own,))


def initial_unlock_key(asked: InitRequest, rng: random.Random) -> str:
    """Return a new unlock key for the cluster's managers, or "" if autolock is off."""
    encryption = asked.spec.encryption_config
    return new_unlock_key(rng) if asked.auto_lock_managers or encryption.auto_lock_managers else ""


def parse_availability(text: str) -> Availability:
    try:
        return Availability(text or "active")
    except ValueError as error:
        raise Invalid(f"availability {text!r} is not active, pause or drain") from error


def initial_cluster(
    asked: InitRequest, state: NodeIdentity, root: RootCA, config: DaemonConfig, unlock_key: str
) -> Cluster:
    return Cluster(
        id=state.cluster_id,
        spec=msgspec.structs.replace(
            normalize_cluster_spec(asked.spec, USUAL_RAFT, root.certificate),
            name=asked.spec.name or "default",
            encryption_config=EncryptionConfig(auto_lock_managers=bool(unlock_key)),
        ),
        unlock_key=unlock_key,
        root_ca=root,
        default_addr_pool=asked.default_addr_pool or (config.overlay_pool,),
        subnet_size=asked.subnet_size or 24,
        data_path_port=asked.data_path_port or config.data_path_port,
        node_pool=choose_node_pool(config.node_pool, state.data_address),
        release=NEWEST,
        waits_for_homes=True,
    )


def initial_node(
    asked: InitRequest, state: NodeIdentity, interfaces: Sequence[Interface], now: dt.datetime
) -> Node:
    spec = NodeSpec(role=Role.MANAGER, availability=parse_availability(asked.availability))
    # `swarm init` names the other addresses at once, before the agent has described the node.
    addresses = (address for one in interfaces if one.is_external for address in one.addresses)
    return Node(
        description=NodeDescription(addresses4=tuple(addresses)),
        id=state.node_id,
        spec=spec,
        role=Role.MANAGER,
        certificate_issued_at=now.isoformat(),
    )
