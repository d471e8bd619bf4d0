"""Makes the kernel follow the cluster's endpoint table, and repairs it after an error."""

import errno
import logging

from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Unavailable
from common.host import port_owners
from common.protocol.endpoint_table import NetworkChange
from worker.network.controller.attached_networks import ClusterMembership
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.endpoint_planner import EndpointPlanner
from worker.network.controller.host_network_watcher import HostNetworkWatcher
from worker.network.controller.local_network_operations import LocalNetworkOperations
from worker.network.controller.operation_queue import OperationQueue, wrap_os_error
from worker.network.drift import DriftCounters
from worker.network.endpoint_table import EndpointTable
from worker.network.ipam import node_subnet
from worker.network.netns import NetnsThread
from worker.network.state_files import JsonFileStore

_SAVE_AFTER_S = 2.0
# A large table is written less often, because it is written whole. But after a crash, the kernel
# gets the saved table until a manager sends the present one.
_SAVE_EACH_ITEM_S, _SAVE_AFTER_MAX_S = 0.01, 20.0
_NO_CHANGE = NetworkChange()

log = logging.getLogger(__name__)


class ClusterNetworks:
    """This node's part of the cluster's networks. Call its methods through `OperationQueue`."""

    def __init__(
        self,
        *,
        helper: NetnsThread,
        machine: DataPlane,
        table: EndpointTable,
        journal: JsonFileStore,
        planner: EndpointPlanner,
        counts: DriftCounters,
        operations: OperationQueue,
        watch: HostNetworkWatcher,
        own: LocalNetworkOperations,
    ) -> None:
        self._helper = helper
        self._machine = machine
        self._table = table
        self._journal = journal
        self._planner = planner
        self._counts = counts
        self._operations = operations
        self._watch = watch
        self._own = own
        self._wanted = machine.membership  # if the kernel refuses it, each repair tries again
        self.warnings: tuple[str, ...] = ()  # why the last repair has failed

    @property
    def membership(self) -> ClusterMembership | None:
        """Return the node's membership; None as soon as it has begun to leave."""
        return self._machine.membership if self._wanted else None

    async def join(self, member: ClusterMembership) -> None:
        node_subnet(member.pool, member.index)  # raises Invalid
        if self._wanted is None:
            if not self._machine.is_set_up_for(None):
                await self.leave()  # nothing of the last cluster may get into the next one
        elif self._wanted.node_id == member.node_id:
            member = replace(member, mtu=self._wanted.mtu)
        self._wanted = member
        if not self._machine.is_set_up_for(member):
            await self._converge(f"join the cluster's network as {member.address}")

    async def leave(self) -> None:
        self._wanted = None
        if self._table.items() or not self._machine.is_set_up_for(None):
            self._table.apply(NetworkChange(complete=True))
            await self._converge("leave the cluster's network")
            await self._own.remove_unused_copies()

    async def repair(self) -> None:
        """Make the kernel's state right again, if it is damaged."""
        if self._machine.damaged:
            # not on the helper thread, or DNS would read a half-filled table
            self._table.rebuild_indexes()
            try:
                await self._converge("configure the cluster's networks on this node", repair=True)
            except Unavailable as error:
                self.warnings = (f"containers may be unreachable: {error}",)
                raise
            self.warnings = ()

    async def _converge(self, what: str, *, repair: bool = False) -> None:
        """Make the kernel and the disk match the wanted membership; with `repair`, in every part.

        Raises Unavailable, which says that the node cannot do `what`. The next change of the
        endpoint table, or the next comparison with the kernel, then tries again.
        """
        machine, member = self._machine, self._wanted
        is_new = not machine.is_set_up_for(member)
        self._counts.repairs += repair
        try:
            if is_new and member is None:
                await run_in_thread_shielded(self._journal.remove, "state", "member")
                await run_in_thread_shielded(self._journal.remove, "state", "table")
            await self._helper.run(machine.converge, member, repair=repair)
            await self._helper.run(machine.sandboxes.flush_conntrack, machine.leftovers)
        except OSError as error:
            machine.damaged = True
            if member is not None and error.errno == errno.EADDRINUSE:
                program = await self._helper.run(port_owners.describe_owner, "udp", member.port)
                raise Unavailable(
                    f"UDP port {member.port} of the overlay networks is in use{program}; stop "
                    "this program, or create the cluster with another port: "
                    "swarm init --data-path-port"
                ) from error
            raise wrap_os_error(what, error) from error
        finally:
            if is_new:
                self._planner.node = machine.build_ipam()
        if is_new and member is not None:
            await self._save("member", member)
        if repair:
            self._planner.release_addresses(machine.leftovers)
            machine.damaged, machine.leftovers = False, []
        self._watch.handle_port_conflicts()

    async def apply_table_change(self, change: NetworkChange) -> None:
        if change == _NO_CHANGE and not self._machine.damaged:
            await self._own.remove_unused_copies()
            return
        touched = self._table.apply(change)
        await self.repair()
        try:
            await self._helper.run(self._machine.apply_table_changes, touched)
        except OSError as error:
            # A part of the kernel's state is now older than the endpoint table, but it is not known
            # which part. So repair everything.
            log.warning("repairing the network of this node after: %s", error)
            self._machine.damaged = True
            await self.repair()
        self._watch.handle_port_conflicts()
        await self._own.remove_unused_copies()
        wait_s = max(len(self._table.items()) * _SAVE_EACH_ITEM_S, _SAVE_AFTER_S)
        self._operations.run_later(min(wait_s, _SAVE_AFTER_MAX_S), self.save_endpoint_table)

    async def update_mtu(self, mtu: int) -> None:
        """Use the cluster's smallest MTU; 0: the last known one. Raises OSError, Unavailable."""
        if self._wanted is None or not self._machine.is_set_up_for(self._wanted):
            raise Unavailable("the cluster's networks are not set up on this node")
        if mtu not in (0, self._wanted.mtu):
            self._wanted = replace(self._wanted, mtu=mtu)
            await self._save("member", self._wanted)
        await self._helper.run(self._machine.update_mtu, self._wanted)

    async def save_endpoint_table(self) -> None:
        await self._save("table", NetworkChange(complete=True, puts=tuple(self._table.items())))

    async def _save(self, name: str, value: ClusterMembership | NetworkChange) -> None:
        if self.membership is not None:
            try:
                await run_in_thread_shielded(self._journal.put, "state", name, value)
            except OSError as error:  # the managers send it again after the next start
                log.warning("cannot save the data of the cluster's networks: %s", error)
