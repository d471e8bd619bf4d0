"""Finds a manager's node id and addresses in its Raft log, when `state.json` is lost."""

from common.asyncio_tasks import read_in_thread
from common.clock import Clock
from common.errors import Invalid
from common.model.cluster import Cluster
from common.model.node import Node
from common.protocol.dispatcher import ManagerAddress
from manager.raft.errors import EncryptionKeyMissing, IntegrityCheckFailed, LogCorrupted
from manager.raft.recover_cluster import load_state
from manager.raft.storage import FileStorage
from manager.raft.wal_segments import wal_member_id
from manager.store.store import Store
from node.host.address import join_host_port, machine_interfaces, split_host_port
from node.membership.addresses.address_selection import is_behind_nat, is_local_address
from node.membership.credentials.identity import IdentityFiles, NodeIdentity


async def rebuild_identity(files: IdentityFiles, clock: Clock, trouble: Invalid) -> NodeIdentity:
    """Return the identity of this manager, with the addresses in its Raft log.

    `trouble` is the error about `state.json`. It is raised if the log is corrupt, cannot be
    decrypted, or does not contain this manager. Raises another ShoalError, such as Locked, if the
    log cannot be read now.
    """
    store = Store(clock)
    try:
        raft_id = await read_in_thread(wal_member_id, files.raft_directory)
        disk = FileStorage(files.raft_directory, raft_id, keyring=files.keyring)
        try:
            configuration = await load_state(disk, store)
        finally:
            await disk.close()
    except (EncryptionKeyMissing, LogCorrupted, IntegrityCheckFailed) as error:
        raise trouble from error
    own, clusters = configuration.find(raft_id), store.view().find(Cluster)
    if own is None or not clusters:
        raise trouble
    host, port = split_host_port(own.address, 0, "address")
    node = store.view().get(Node, own.node_id)
    data_address = (node and node.status.addr) or host
    # Where the user asked to listen is lost, and it may not have been everywhere. But `host` may
    # belong to a router.
    interfaces = await read_in_thread(machine_interfaces)
    behind_nat = data_address == host and is_behind_nat(host, interfaces)
    is_own = (data_address == host and not behind_nat) or is_local_address(host, interfaces)
    return NodeIdentity(
        node_id=own.node_id,
        cluster_id=clusters[0].id,
        address=own.address,
        listen=join_host_port(host if is_own else "0.0.0.0", port),
        data_address=data_address,
        managers=tuple(
            ManagerAddress(node_id=one.node_id, address=one.address)
            for one in configuration.members
        ),
        raft_id=raft_id,
        behind_nat=behind_nat,
    )
