"""Makes the kernel follow the cluster's endpoint table, and repairs it after an error."""

import asyncio
import contextlib
import errno
import logging

from msgspec.structs import replace

from common.errors import Unavailable
from common.host import port_holder
from common.protocol.endpoint_table import NetworkChange
from common.protocol.path_checks import PathCheck, PathReport
from worker.network.controller.attached_networks import Membership
from worker.network.controller.dataplane import subnets_of
from worker.network.controller.host_watch import HostWatch
from worker.network.controller.network_state import NetworkState
from worker.network.controller.operations import Operations, refused
from worker.network.controller.own_networks import OwnNetworks
from worker.network.ipam import node_subnet

_SAVE_AFTER_S = 2.0
# A large table is written less often, because it is written whole. But after a crash, the kernel
# gets the saved table until a manager sends the present one.
_SAVE_EACH_ITEM_S, _SAVE_AFTER_MAX_S = 0.01, 20.0
_NO_CHANGE = NetworkChange()

log = logging.getLogger(__name__)


class ClusterNetworks:
    """This node's part of the cluster's networks. Call its methods through `Operations`."""

    def __init__(
        self, *, state: NetworkState, operations: Operations, watch: HostWatch, own: OwnNetworks
    ) -> None:
        self._state = state
        self._operations = operations
        self._watch = watch
        self._own = own
        self.saving: asyncio.TimerHandle | None = None
        self.joined = False  # whether the kernel is configured for `NetworkState.member`
        # the membership for which configuring the kernel has failed; the next repair tries again
        self._joining: Membership | None = None
        self._leaving = False  # True if leaving the cluster has begun, but is not complete

    async def join(self, member: Membership) -> None:
        if self._state.member is not None and self._state.member.node_id == member.node_id:
            member = replace(member, mtu=self._state.member.mtu)
        if self.joined and member == self._state.member:
            return
        if self._leaving:
            await self.leave()
        subnet = node_subnet(member.pool, member.index)
        records = self._state.records.values()
        self.joined, self._joining = False, None
        try:
            await self._state.helper.run(
                self._state.machine.join, member, subnets_of(records, subnet), self._state.table
            )
        except OSError as error:
            # The kernel may have only a part of the change. `_repair` completes it.
            self._joining, self._state.damaged = member, True
            if error.errno == errno.EADDRINUSE:
                program = await self._state.helper.run(port_holder.by_program, "udp", member.port)
                raise Unavailable(
                    f"UDP port {member.port} of the overlay networks is in use{program}; stop "
                    "this program, or create the cluster with another port: "
                    "swarm init --data-path-port"
                ) from error
            raise refused(f"join the cluster's network as {member.address}", error) from error
        self._state.member, self.joined = member, True
        self._watch.note_ports()
        self._state.collect_used_addresses(subnet, records)
        try:
            await self._state.write(self._state.journal.put, "state", "member", member)
        except Unavailable as error:  # the managers send this data again after the next start
            log.warning("this node's number in the cluster is not saved: %s", error)

    async def leave(self) -> None:
        if not (
            self._state.member or self._joining or self._leaving or any(self._state.table.items())
        ):
            return
        self._state.member, self.joined, self._joining = None, False, None
        self._leaving = True
        self._state.table.apply(NetworkChange(complete=True))
        records = self._state.records.values()
        self._state.collect_used_addresses(self._state.own_subnet(), records)
        try:
            await asyncio.to_thread(self._state.journal.remove, "state", "member")
            await asyncio.to_thread(self._state.journal.remove, "state", "table")
            await self._state.helper.run(
                self._state.machine.leave, subnets_of(records, self._state.own_subnet())
            )
        except OSError as error:
            self._state.damaged = True
            raise refused("leave the cluster's network", error) from error
        self._leaving = False
        self._watch.note_ports()
        await self._own.tidy()

    async def apply(self, change: NetworkChange) -> None:
        if change == _NO_CHANGE and not self._state.damaged:
            await self._own.tidy()
            return
        touched = self._state.table.apply(change)
        try:
            if self._state.damaged:
                await self._repair()
            await self._state.helper.run(self._state.machine.apply, touched, self._state.table)
        except OSError as error:
            # A part of the kernel's state is now older than the endpoint table, but it is not known
            # which part. So repair everything.
            log.warning("repairing the network of this node after: %s", error)
            await self._repair()
        self._watch.note_ports()
        await self._own.tidy()
        if self.saving is None:
            loop = asyncio.get_running_loop()
            wait_s = len(self._state.table.items()) * _SAVE_EACH_ITEM_S
            wait_s = min(max(wait_s, _SAVE_AFTER_S), _SAVE_AFTER_MAX_S)
            self.saving = loop.call_later(wait_s, self._save_later)

    async def prepare_check(self, check: PathCheck, began: float) -> PathReport:
        if self._state.member is None or not self.joined:
            raise Unavailable("the cluster's networks are not set up on this node")
        member = replace(self._state.member, mtu=check.mtu or self._state.member.mtu)
        await self._state.helper.run(self._state.machine.follow_mtu, member, self._state.table)
        if member != self._state.member:
            self._state.member = member
            with contextlib.suppress(Unavailable):  # the leader sends it again after the next start
                await self._state.write(self._state.journal.put, "state", "member", member)
        return await self._state.paths.prepare(check, began)

    async def _repair(self) -> None:
        self._state.counts.repairs += 1
        # If this repair fails, `damaged` stays True. The next change of the endpoint table, or the
        # next comparison with the kernel, then repeats the repair.
        self._state.damaged = True
        if self._leaving:
            await self.leave()
        if self._joining is not None:
            await self.join(self._joining)
        try:
            await self._state.helper.run(self._state.machine.repair, self._state.table)
            await self._state.helper.run(
                self._state.machine.sandboxes.forget_flows, self._state.leftovers
            )
        except OSError as error:
            raise refused("configure the cluster's networks on this node", error) from error
        self._state.damaged = False
        self._state.planner.give_back(self._state.leftovers)
        self._state.leftovers = []

    async def repair_if(self, differs: bool) -> None:
        if differs or self._state.damaged:
            await self._repair()

    def _save_later(self) -> None:
        self.saving = None
        if self._state.member is not None and self._operations.opened:
            self._operations.start(self._save())

    async def _save(self) -> None:
        async with self._operations.lock:  # the endpoint table must not change while it is saved
            if self._state.member is not None:
                await asyncio.to_thread(self.save_table)

    def save_table(self) -> None:
        puts = tuple(self._state.table.items())
        try:
            self._state.journal.put("state", "table", NetworkChange(complete=True, puts=puts))
        except OSError as error:  # the managers send the table again after the next start
            log.warning("cannot save the data of the cluster's networks: %s", error)
