"""Changes this node's files and addresses for `swarm init --force-new-cluster`."""

import shutil
from collections.abc import Sequence

from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig
from common.disk import state_files
from common.disk.atomic_files import sync_directory
from common.errors import Invalid
from common.protocol.dispatcher import ManagerAddress
from manager.force_new_cluster import autolock_repair_entry, make_sole_member
from manager.raft.message import Member
from manager.raft.recover_cluster import salvage_log
from manager.raft.storage import FileStorage
from manager.store.store import Store
from node.host.address import (
    Interface,
    join_host_port,
    resolve_advertise_addr,
    resolve_data_path_addr,
    split_host_port,
)
from node.membership.addresses.address_change import strip_port
from node.membership.addresses.address_selection import (
    check_advertised_port,
    has_explicit_listen_addr,
    is_local_address,
    listen_address,
    parse_interface_name,
)
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.credentials.identity import IdentityFiles, NodeIdentity


def check_force_request(asked: InitRequest) -> None:
    """Raise Invalid if the request has settings that `--force-new-cluster` does not change."""
    for field, given in (
        ("DefaultAddrPool", asked.default_addr_pool),
        ("DataPathPort", asked.data_path_port),
        ("AutoLockManagers", asked.auto_lock_managers),
        ("Availability", asked.availability not in ("", "active")),
    ):
        if given:
            raise Invalid(
                f"{field} cannot be changed by force-new-cluster, which keeps the cluster as it "
                "was; leave it out and change it afterwards"
            )


def with_requested_addresses(
    asked: InitRequest, state: NodeIdentity, config: DaemonConfig, interfaces: Sequence[Interface]
) -> NodeIdentity:
    """Return `state` with the addresses in the request, and this node as the only manager.

    An address that comes from the daemon's settings does not change. Raises Invalid.
    """
    host, port = split_host_port(state.address, config.listen_port, "address")
    if has_explicit_listen_addr(asked.listen_addr):
        listen = listen_address(asked.listen_addr, config, interfaces)
        if listen[0] != "0.0.0.0" and not is_local_address(listen[0], interfaces):
            raise Invalid(f"cannot listen on {listen[0]}: it is not an address of this machine")
        port = listen[1] if is_local_address(host, interfaces) else port
        state = replace(state, listen=join_host_port(*listen), address=join_host_port(host, port))
        state = replace(state, listen_interface=parse_interface_name(asked.listen_addr, interfaces))
    if asked.advertise_addr and not config.advertise_addr:
        before, (host, port) = host, resolve_advertise_addr(asked.advertise_addr, port, interfaces)
        check_advertised_port(
            host, port, split_host_port(state.listen, 1, "listen address")[1], interfaces
        )
        is_same = state.data_path and state.data_path == strip_port(state.advertise)
        # The same address for both moves for both.
        if is_same and is_local_address(host, interfaces):
            state = replace(state, data_address=host, data_path=strip_port(asked.advertise_addr))
        state = replace(
            state,
            address=join_host_port(host, port),
            advertise=asked.advertise_addr,
            has_own_address=is_local_address(host, interfaces),
        )
        given = asked.data_path_addr or config.data_path_addr or state.data_path
        if state.data_address == before and not given:
            state = replace(state, data_address=resolve_data_path_addr("", host, interfaces))
        elif state.behind_nat and not config.data_path_addr:
            state = replace(state, data_address=host, data_path=host)
            state = replace(state, behind_nat=not is_local_address(host, interfaces))
    if asked.data_path_addr and not config.data_path_addr:
        overlay = resolve_data_path_addr(asked.data_path_addr, host, interfaces)
        state = replace(state, data_address=overlay, data_path=asked.data_path_addr)
        state = replace(state, behind_nat=not is_local_address(overlay, interfaces))
    return replace(state, managers=(ManagerAddress(node_id=state.node_id, address=state.address),))


async def become_sole_manager(files: IdentityFiles, state: NodeIdentity, clock: Clock) -> None:
    """Change this node's Raft log, so that this node is the only manager of its cluster.

    `state` has the node's ids and address. Nothing else may use the log meanwhile. Raises
    ShoalError. After StorageFailed, the log may have changed. After any other error, it is
    unchanged.
    """
    disk = FileStorage(files.raft_directory, state.raft_id, keyring=files.keyring)
    await make_sole_member(disk, Member(state.raft_id, state.node_id, state.address), clock)


async def salvage_raft_log(files: IdentityFiles, state: NodeIdentity, clock: Clock) -> int:
    """Replace the corrupt log of the only manager with a new log of everything before the damage.

    Return the index of the last entry before the damage. The corrupt log is kept under another
    name. If this raises a ShoalError, the corrupt log is unchanged.
    """
    directory = files.raft_directory
    new = directory.with_name("raft.new")
    # The directory exists if an earlier call has failed.
    await run_in_thread_shielded(shutil.rmtree, new, ignore_errors=True)
    damaged, fresh = (
        FileStorage(each, state.raft_id, keyring=files.keyring) for each in (directory, new)
    )
    try:
        own = Member(state.raft_id, state.node_id, state.address)
        store = Store(clock)
        last = await salvage_log(
            damaged, fresh, own, store, lambda: autolock_repair_entry(store.view(), files.keyring)
        )
    finally:
        await damaged.close()
        await fresh.close()

    def exchange() -> None:
        remedy = f"This manager continues with what could be read, up to entry {last}."
        state_files.quarantine(directory, "see the error before", remedy)
        new.rename(directory)
        sync_directory(directory.parent)

    await run_in_thread_shielded(exchange)
    return last
