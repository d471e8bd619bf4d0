"""Manages all networks of one node: sandboxes, overlays, load balancing, DNS, published ports.

The engine, the agent and the API all change the same addresses, ports and kernel objects, and any
of them may be cancelled halfway. So `NetworkController`, on the event loop, hands each change to
`Operations`, which runs one after the other, and each to its end. The steps of a change are in
`SandboxOperations`, `OwnNetworks` and `ClusterNetworks`, which share a `NetworkState`. `DataPlane`
then changes the kernel on the thread of `NamespaceHelper`.
"""

import asyncio
import builtins
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from common.clock import Clock
from common.config import DaemonConfig
from common.errors import NotFound, ShoalError, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import NetworkChange, OverlayNetwork
from common.protocol.path_checks import PathCheck, PathReport
from worker.network.controller.attachable import Attachments, Lost
from worker.network.controller.attached_networks import Membership
from worker.network.controller.auditor import Auditor
from worker.network.controller.cluster_networks import ClusterNetworks
from worker.network.controller.dataplane import DataPlane, subnets_of
from worker.network.controller.endpoint_planner import (
    check,
    link_sysctls_on_loopback,
)
from worker.network.controller.flow_sweeper import FlowSweeper
from worker.network.controller.host_watch import HostWatch
from worker.network.controller.network_state import NetworkState
from worker.network.controller.operations import Operations, refused
from worker.network.controller.own_networks import OwnNetworks
from worker.network.controller.path_checker import PathChecker
from worker.network.controller.sandbox_operations import SandboxOperations
from worker.network.drift import Counts, Drift
from worker.network.host_networks import HostNetworks
from worker.network.local import api_view
from worker.network.local.service import Tell
from worker.network.model import Attachment, Sandbox, SandboxSpec
from worker.network.netns import NamespaceHelper
from worker.network.sandbox.sandbox import (
    SandboxRecord,
    network_sysctls,
)

_RESOLV_CONF = Path("/etc/resolv.conf")


log = logging.getLogger(__name__)


async def _without_engine(container_id: str, network_id: str) -> None:
    """Do nothing. This is the default for `lost`, for a node without a container engine."""


class NetworkController:
    """The networks of this node, for the engine and the agent. Call `open` first."""

    def __init__(
        self,
        config: DaemonConfig,
        clock: Clock,
        rng: random.Random,
        *,
        resolv_conf: Path = _RESOLV_CONF,
        machine: int | None = None,
        tell: Tell = lambda kind, action, id, attributes: None,
        lost: Lost = _without_engine,
    ) -> None:
        """Create the controller. `open` starts it.

        `machine`: descriptor of the machine's network namespace; None for the namespace of this
        process. `tell` sends Docker's events. `lost`: see `Attachments`.
        """
        self._namespace = machine
        self._state = state = NetworkState(
            config=config, clock=clock, rng=rng, resolv_conf=resolv_conf, tell=tell
        )
        self.local = state.local
        self.configs = state.configs
        self.attachments = Attachments(
            table=state.table,
            specs=lambda: (record.spec for record in state.records.values()),
            node_id=lambda: state.member.node_id if state.member else "",
            rng=rng,
            lost=lost,
        )
        self._operations = operations = Operations()
        self._watch = watch = HostWatch(state=state, operations=operations)
        self._own = own = OwnNetworks(state=state, watch=watch)
        self._cluster = ClusterNetworks(state=state, operations=operations, watch=watch, own=own)
        self._sandboxes = SandboxOperations(
            state=state, operations=operations, watch=watch, own=own
        )

    # Start and stop

    async def open(self) -> None:
        """Restore the networks of an earlier daemon, and remove kernel state that is not needed.

        Raises Unavailable if the kernel refuses, or if the disk cannot be read.
        """
        state = self._state
        try:
            state.member = state.journal.get("state", "member", Membership)
            saved = state.journal.get("state", "table", NetworkChange)
        except OSError as error:
            what = f"read {error.filename or 'the state of the network'}; check the disk"
            raise refused(what, error) from error
        if saved is not None and state.member is not None:
            state.table.apply(saved)
        state.helper = NamespaceHelper(self._namespace)
        state.machine = DataPlane(
            helper=state.helper,
            journal=state.journal,
            run_dir=state.config.run_dir,
            owner=state.owner,
            mtu=state.config.mtu,
            rng=state.rng,
            sources=state.config.data_path_sources,
        )
        state.paths = PathChecker(state.helper, state.machine, state.rng)
        self._auditor = Auditor(
            helper=state.helper,
            machine=state.machine,
            table=state.table,
            counts=state.counts,
            run_in_turn=self._operations.run_in_turn,
            repair=self._cluster.repair_if,
            start=self._operations.start,
        )
        try:
            state.number = await state.helper.run(state.machine.open)
            # The sandboxes show which subnets are in use, so their records are read first.
            records = state.journal.load("sandboxes", SandboxRecord).values()
            state.collect_used_addresses(state.own_subnet(), records)
            subnets = subnets_of(records, state.own_subnet())
            networks = self.local.load(records)
            self.configs.load()
            self._cluster.joined = await state.helper.run(
                state.machine.start, subnets, state.member, state.table, networks
            )
        except OSError as error:
            raise refused("open the node's network", error) from error
        # `DataPlane.start` has found the addresses of containers whose records cannot be read. So
        # create the list of used addresses again.
        state.collect_used_addresses(state.own_subnet(), state.records.values())
        for record in records:
            if record.spec.id not in state.records:  # the container ended, for example by a reboot
                self.local.give_back(record.legs)
        for address in state.machine.taken:
            self.local.note(address)
        self._operations.opened = True
        self._auditor.open()
        searcher = NamespaceHelper(self._namespace)
        self._operations.sweeper = FlowSweeper(
            state.helper, searcher, state.machine.flows, lambda: len(state.table.peers())
        )
        await self._watch.watch_host_networks()
        self._watch.note_ports()
        for name, record in state.records.items():
            state.resolvers.serve(record, state.machine.sandboxes.namespaces.get(name))
        if state.resolvers.served:
            state.resolvers.listed.note_missed(asyncio.get_running_loop().time())

    @property
    def pool(self) -> str:
        """Return the address range of all nodes' own subnets."""
        return (
            self._state.member.pool
            if self._state.member is not None
            else self._state.config.node_pool
        )

    async def close(self) -> None:
        """Stop the controller. Running containers and published ports continue to work.

        Until the next `open`, sandboxes cannot resolve names. If there are no containers and no
        published ports, Shoal's network interfaces and firewall rules are removed.
        """
        if not self._operations.opened:
            return
        self._operations.opened = False
        self._auditor.close()
        await self._operations.running.wait()
        async with self._operations.lock:
            for timer in (self._cluster.saving, self._watch.retrying, self._watch.looking):
                if timer is not None:
                    timer.cancel()
            if self._state.member is not None:
                await asyncio.to_thread(self._cluster.save_table)
            await self._state.resolvers.close()
            await self._operations.sweeper.close()
            await self._state.paths.close()
            await self._state.helper.run(self._state.machine.close)
            await asyncio.to_thread(self._state.helper.close)

    # Membership in the cluster

    async def open_tunnel(self) -> None:
        """Create this node's WireGuard device, if the kernel supports it.

        Call this before the cluster needs the device's public key.
        """
        await self._operations.run_in_turn(self._state.helper.run(self._state.machine.tunnel.open))

    @property
    def tunnel_key(self) -> str:
        """Return the public key for encrypted networks; "" if this node cannot encrypt."""
        return self._state.machine.tunnel.key

    async def join(
        self,
        node_id: str,
        node_index: int,
        node_pool: str,
        address: str,
        data_path_port: int,
        *,
        behind_nat: bool = False,
    ) -> None:
        """Configure the networks for node `node_id` of a cluster.

        The node gets the subnet (/22) with the number `node_index` in `node_pool`. Existing
        sandboxes keep their addresses. Safe to repeat. Raises Unavailable, or Invalid if
        `node_pool` has no such subnet.
        """
        member = Membership(
            node_id=node_id,
            index=node_index,
            pool=node_pool,
            address=address,
            port=data_path_port or self._state.config.data_path_port,
            behind_nat=behind_nat,
        )
        await self._operations.run_in_turn(self._cluster.join(member))

    async def leave(self) -> None:
        """Remove all networks, published ports and data of the cluster from this node.

        Safe to repeat. Raises Unavailable if the kernel or the disk refuses.
        """
        await self._operations.run_in_turn(self._cluster.leave())

    async def apply(self, change: NetworkChange) -> None:
        """Apply a change of the endpoint table to the kernel, the load balancers and DNS."""
        await self._operations.run_in_turn(self._cluster.apply(change))

    def listed(self) -> tuple[str, ...] | None:
        """Return the ids of the services whose tasks DNS has listed lately; None if unknown."""
        return self._state.resolvers.listed.recent(asyncio.get_running_loop().time())

    async def check_paths(self, check: PathCheck) -> PathReport:
        """Use the cluster's MTU, try the paths to some nodes, and return the results."""
        began = self._state.clock.now().timestamp()
        try:
            report = await self._operations.run_in_turn(self._cluster.prepare_check(check, began))
        except (OSError, ShoalError) as error:
            log.info("cannot check the paths to other nodes: %s", error)
            return PathReport(number=check.number, began=began, ended=began)
        lost = await self._state.paths.lost(check)
        ended = self._state.clock.now().timestamp()
        return replace(report, lost=lost, heard=self._state.paths.heard(lost), ended=ended)

    async def forget_stale_flows(self) -> None:
        """Make conntrack forget stale connections now. Otherwise, that happens in a moment."""
        await self._operations.sweeper.sweep()

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a warning for each feature that does not work on this node as users may expect."""
        known = (
            *self._watch.warnings,
            *(self._state.machine.firewall_warnings if self._operations.opened else ()),
        )
        own = [(one.network, net.name) for net in self.local.all() for one in net.subnets]
        return (*known, *self._state.nodes.warnings(own, self._watch.around.networks))

    @property
    def around(self) -> HostNetworks:
        """Return the networks that this machine is in or has a route to.

        For networks of other programs, the answer may be up to a minute old.
        """
        return self._watch.around

    async def moved(self, timeout_s: float) -> None:
        """Wait for a change that the managers must know about.

        Changes since the end of the last call count, too. Return after `timeout_s` seconds at the
        latest.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._state.moved.wait()
                self._state.moved.clear()

    # Comparison with the kernel

    @property
    def counts(self) -> Counts:
        """Return the numbers of comparisons with the kernel, of differences and of repairs."""
        return self._state.counts

    async def refused_packets(self) -> int:
        """Return the number of overlay packets that were dropped, because no node sent them."""
        return (
            (await self._state.helper.run(self._state.machine.refused)).packets
            if self._operations.opened
            else 0
        )

    async def audit(self) -> list[Drift]:
        """Compare the kernel with the endpoint table, and repair the kernel's state if needed."""
        return await self._auditor.audit()

    @property
    def balances_sockets(self) -> bool:
        """Whether an eBPF program balances TCP connections to virtual IPs, instead of nftables."""
        return self._operations.opened and self._state.machine.vips.sockets.is_on

    def digest(self) -> str:
        """Return the digest of the endpoint table, for comparison with the dispatcher's digest."""
        return self._state.table.digest()

    def is_backend(self, task_id: str) -> bool:
        """Whether the cluster's published ports lead to the task, or did until it had to stop."""
        return self._state.table.is_backend(task_id)

    # Sandboxes

    async def open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], Awaitable[None]] | None = None
    ) -> Sandbox:
        """Create a sandbox for a container, or return the existing one.

        `early` is awaited as soon as the sandbox's namespace exists, before it has networks.

        Raises Invalid, PortTaken, Unavailable (a network is not known on this node, no address is
        free, or the kernel refuses), and the errors of `Attachments.held` and `create`. After an
        error, nothing of the sandbox remains.
        """
        async with self.attachments.held(spec) as ready:
            return await self._operations.run_in_turn(self._sandboxes.open_sandbox(ready, early))

    async def try_sandbox(self, spec: SandboxSpec) -> None:
        """Raise Invalid or PortTaken if `open_sandbox` would. Nothing of the sandbox remains."""
        check(spec)
        sandboxes = self._state.machine.sandboxes
        if sysctls := network_sysctls(spec.sysctls) | link_sysctls_on_loopback(spec):
            await self._state.helper.run(lambda: sandboxes.create_empty(sysctls).remove())
        # The node may get a network only at the start.
        with contextlib.suppress(NotFound, Unavailable):
            if spec.host_ports and self._state.planner.leads_in(spec):
                await self._state.helper.run(
                    sandboxes.try_ports, spec.id, *self._state.planner.ports(spec)
                )

    async def close_sandbox(self, sandbox_id: str) -> None:
        """Remove a sandbox whose processes have ended. It is no error if it does not exist."""
        await self._operations.run_in_turn(self._sandboxes.close_sandbox(sandbox_id))
        self.attachments.sandboxes_changed()

    def sandboxes(self) -> dict[str, Sandbox]:
        """Return all sandboxes by container id."""
        return {name: record.sandbox for name, record in self._state.records.items()}

    async def reconnect(self, sandbox_id: str, attachments: tuple[Attachment, ...]) -> Sandbox:
        """Replace the networks of a running sandbox by `attachments`.

        Existing interfaces on these networks are not changed. If new interfaces cannot be created,
        the sandbox stays connected as before. When a sandbox gets its first network that is not
        internal, its ports are published. Raises Invalid, Forbidden, NotFound, NotSupported,
        Conflict, Unavailable.
        """
        old = self._state.records.get(sandbox_id)
        if old is None:
            raise NotFound(f"container {sandbox_id[:12]} has no network here")
        async with self.attachments.held(replace(old.spec, attachments=attachments)) as ready:
            return await self._operations.run_in_turn(
                self._sandboxes.reconnect(sandbox_id, ready.attachments)
            )

    async def rename(self, sandbox_id: str, name: str) -> None:
        """Change the name of a container in DNS. Nothing happens if the container does not run.

        Raises Unavailable if the disk refuses.
        """
        await self._operations.run_in_turn(self._sandboxes.rename(sandbox_id, name))
        self.attachments.sandboxes_changed()

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        """Call `write(old, new)` in a thread if a sandbox's resolv.conf should have another text.

        Raises Unavailable if the disk refuses, and the errors of `write`.
        """
        await self._operations.run_in_turn(self._sandboxes.renew_resolv_conf(sandbox_id, write))

    async def share(self, sandbox_id: str) -> None:
        """Record that another container will use this sandbox.

        When the sandbox is closed, its network interfaces are then removed at once. Otherwise, the
        other container would keep them and their addresses. Raises Unavailable if the disk refuses.
        """
        await self._operations.run_in_turn(self._sandboxes.share(sandbox_id))

    # Networks of this node, for the API

    def list(self) -> list[dict[str, Any]]:
        """Return the node's own networks in Docker's JSON."""
        return [row | {"Containers": self.containers(row["Id"])} for row in self._state.rows()]

    def inspect(self, ref: str) -> dict[str, Any]:
        """Return a network by name, id or beginning of an id, in Docker's JSON.

        Its field `Containers` is empty. Raises NotFound.
        """
        return api_view.find(self._state.rows(), ref)

    def overlays(self) -> builtins.list[OverlayNetwork]:
        """Return the cluster's overlay networks that containers of this node use."""
        return [*self._state.table.networks()]

    def containers(self, network_id: str) -> dict[str, Any]:
        """Return the field `Containers` of a network, with the containers of this node."""
        return api_view.containers(network_id, self._state.records.values())

    @property
    def in_cluster(self) -> bool:
        """Whether this node is in a cluster."""
        return self._state.member is not None

    def check_address(self, network_id: str, address: str) -> None:
        """Check that a container can have `address` on a network of this node.

        Raises Invalid, NotFound.
        """
        self._state.node_networks.check_address(network_id, address)

    async def create(self, spec: NetworkSpec, network_id: str) -> None:
        """Create a network of this node.

        Raises Invalid, Forbidden, Conflict, NotSupported, NotFound if there is no parent interface
        or configuration network, or Unavailable if the kernel or the disk refuses. After an error,
        the network does not exist.
        """
        await self._operations.run_in_turn(self._own.create(spec, network_id))

    async def remove(self, ref: str) -> None:
        """Remove a network of this node.

        Raises NotFound, Forbidden if the network is predefined or in use, or Unavailable if the
        kernel or the disk refuses.
        """
        await self._operations.run_in_turn(self._own.remove(ref))
