"""Manages all networks of one node: sandboxes, overlays, load balancing, DNS, published ports.

The engine, the agent and the API all change the same addresses, ports and kernel objects, and any
of them may be cancelled halfway. So `NetworkController`, on the event loop, hands each change to
`OperationQueue`, which runs one after the other, and each to its end. The steps of a change are in
`SandboxOperations`, `LocalNetworkOperations` and `ClusterNetworks`. `DataPlane` then changes the
kernel on the thread of `NetnsThread`.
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

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.config import DaemonConfig
from common.errors import NotFound, ShoalError, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import NetworkChange, OverlayEndpoint, OverlayNetwork
from common.protocol.overlay_probes import PathCheck, PathReport
from common.waiting import wait_for_event
from worker.network.controller.attached_networks import ClusterMembership
from worker.network.controller.cluster_networks import ClusterNetworks
from worker.network.controller.connectivity_checker import ConnectivityChecker
from worker.network.controller.conntrack_sweeper import ConntrackSweeper
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.dns_resolvers import SandboxResolvers
from worker.network.controller.drift_auditor import DriftAuditor
from worker.network.controller.endpoint_planner import (
    EndpointPlanner,
    check_sandbox_spec,
    dry_run_link_sysctls,
)
from worker.network.controller.host_network_watcher import HostNetworkWatcher
from worker.network.controller.local_network_operations import LocalNetworkOperations
from worker.network.controller.operation_queue import OperationQueue, wrap_os_error
from worker.network.controller.sandbox_operations import SandboxOperations
from worker.network.controller.standalone_attachments import Lost, StandaloneAttachments
from worker.network.dns.resolv_conf import HostResolvConf
from worker.network.dns.upstream import Upstream
from worker.network.drift import Drift, DriftCounters
from worker.network.endpoint_table import EndpointTable
from worker.network.host_subnets import HostSubnets
from worker.network.local import api_json
from worker.network.local.config_only import ConfigOnlyNetworks
from worker.network.local.network_planner import LocalNetworkPlanner, Tell
from worker.network.local.network_store import LocalNetworkStore
from worker.network.model import Attachment, Sandbox, SandboxSpec
from worker.network.netns import NetnsThread
from worker.network.sandbox.sandbox import SandboxRecord, network_sysctls
from worker.network.state_files import JsonFileStore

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
        process. `tell` sends Docker's events. `lost`: see `StandaloneAttachments`.
        """
        self._namespace = machine
        self._config = config
        self._clock = clock
        self._rng = rng
        self._journal = JsonFileStore(config.state_dir / "network")
        self._table = EndpointTable()
        self.local = LocalNetworkStore(self._journal)
        self.configs = ConfigOnlyNetworks(self._journal)
        self.counts = DriftCounters()
        self._settings = HostResolvConf(resolv_conf, config.dns)
        self._node_networks = LocalNetworkPlanner(
            owner=str(config.state_dir),
            created=clock.now(),
            here=self.local,
            configs=self.configs,
            table=self._table,
            tell=tell,
            dns_servers=lambda: self._settings.servers,
        )
        self._resolvers = SandboxResolvers(
            table=self._table,
            here=self.local,
            upstream=Upstream(lambda: self._settings.servers, rng),
            bridge=self._node_networks.bridge_id,
            rng=rng,
        )
        self.attachments = StandaloneAttachments(
            table=self._table,
            specs=lambda: (record.spec for record in self._records().values()),
            node_id=lambda: member.node_id if (member := self._member) else "",
            rng=rng,
            lost=lost,
        )
        self._operations = OperationQueue(after_each=lambda: self._sweeper.wake())

    # Start and stop

    async def open(self) -> None:
        """Restore the networks of an earlier daemon, and remove kernel state that is not needed.

        Raises Unavailable if the kernel refuses, or if the disk cannot be read.
        """
        helper = self._helper = NetnsThread(self._namespace)
        machine = self._machine = await self._take_over(helper)
        table, operations, state_dir = self._table, self._operations, self._config.state_dir
        self._planner = EndpointPlanner(
            table=table,
            here=self.local,
            owner=str(state_dir),
            node=machine.build_ipam(),
            # Names are not reused, because the link of a removed sandbox exists a moment longer.
            near_name=lambda: f"sh{self._rng.getrandbits(48):012x}",
        )
        self._paths = ConnectivityChecker(helper, machine, self._rng)
        self._watch = HostNetworkWatcher(helper=helper, machine=machine, operations=operations)
        self._own = LocalNetworkOperations(
            helper=helper,
            machine=machine,
            table=table,
            local=self.local,
            configs=self.configs,
            node_networks=self._node_networks,
            watch=self._watch,
            clock=self._clock,
            state_dir=state_dir,
        )
        self._cluster = ClusterNetworks(
            helper=helper,
            machine=machine,
            table=table,
            journal=self._journal,
            planner=self._planner,
            counts=self.counts,
            operations=operations,
            watch=self._watch,
            own=self._own,
        )
        self._sandboxes = SandboxOperations(
            helper=helper,
            machine=machine,
            table=table,
            planner=self._planner,
            resolvers=self._resolvers,
            settings=self._settings,
            node_networks=self._node_networks,
            operations=operations,
            watch=self._watch,
            own=self._own,
            state_dir=state_dir,
        )
        self._auditor = DriftAuditor(
            helper=helper,
            machine=machine,
            counts=self.counts,
            operations=operations,
            repair=self._cluster.repair,
        )
        searcher = NetnsThread(self._namespace)
        self._sweeper = ConntrackSweeper(
            helper, searcher, machine.flows, lambda: len(table.peers())
        )
        operations.opened = True
        await self._watch.watch_host_networks()
        self._watch.handle_port_conflicts()
        for name, record in machine.records.items():
            self._resolvers.start_resolver(record, machine.sandboxes.namespaces.get(name))
        if self._resolvers.served:
            self._resolvers.listed.mark_incomplete(asyncio.get_running_loop().time())

    async def _take_over(self, helper: NetnsThread) -> DataPlane:
        """Read what an earlier daemon has saved, and return a data plane that matches it."""
        config, journal, table = self._config, self._journal, self._table
        try:
            member = journal.get("state", "member", ClusterMembership)
            saved = journal.get("state", "table", NetworkChange)
        except OSError as error:
            what = f"read {error.filename or 'the state of the network'}; check the disk"
            raise wrap_os_error(what, error) from error
        if saved is not None and member is not None:
            table.apply(saved)
        try:
            machine = await helper.run(
                DataPlane, config=config, helper=helper, journal=journal, table=table, rng=self._rng
            )
            records = journal.load_all("sandboxes", SandboxRecord).values()
            self.configs.load()
            await helper.run(machine.start, member, records, self.local.load(records))
        except OSError as error:
            raise wrap_os_error("open the node's network", error) from error
        for record in records:
            if record.spec.id not in machine.records:  # the container ended, as by a reboot
                self.local.release_addresses(record.legs)
        for address in machine.taken:
            self.local.mark_address_used(address)
        return machine

    @property
    def _member(self) -> ClusterMembership | None:
        return self._cluster.membership if self._operations.opened else None

    @property
    def address_pool(self) -> str:
        """Return the address range of all nodes' own subnets."""
        return member.pool if (member := self._member) else self._config.node_pool

    async def close(self) -> None:
        """Stop the controller. Running containers and published ports continue to work.

        Until the next `open`, sandboxes cannot resolve names. If there are no containers and no
        published ports, Shoal's network interfaces and firewall rules are removed.
        """
        if not self._operations.opened:
            return
        self._auditor.close()
        await self._operations.close()
        await self._cluster.save_endpoint_table()
        await self._resolvers.close()
        await self._sweeper.close()
        await self._paths.close()
        await self._helper.run(self._machine.close)
        await run_in_thread_shielded(self._helper.close)

    # Membership in the cluster

    async def open_tunnel(self) -> None:
        """Create this node's WireGuard device, if the kernel supports it.

        Call this before the cluster needs the device's public key.
        """
        await self._operations.run_serialized(lambda: self._helper.run(self._machine.tunnel.open))

    @property
    def tunnel_key(self) -> str:
        """Return the public key for encrypted networks; "" if this node cannot encrypt."""
        return self._machine.tunnel.public_key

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
        member = ClusterMembership(
            node_id=node_id,
            index=node_index,
            pool=node_pool,
            address=address,
            port=data_path_port or self._config.data_path_port,
            behind_nat=behind_nat,
        )
        await self._operations.run_serialized(lambda: self._cluster.join(member))

    async def leave(self) -> None:
        """Remove all networks, published ports and data of the cluster from this node.

        Safe to repeat. Raises Unavailable if the kernel or the disk refuses.
        """
        await self._operations.run_serialized(lambda: self._cluster.leave())

    async def apply(self, change: NetworkChange) -> None:
        """Apply a change of the endpoint table to the kernel, the load balancers and DNS."""
        await self._operations.run_serialized(lambda: self._cluster.apply_table_change(change))

    def dns_listed_services(self) -> tuple[str, ...] | None:
        """Return the ids of the services whose tasks DNS has listed lately; None if unknown."""
        return self._resolvers.listed.service_ids(asyncio.get_running_loop().time())

    async def check_paths(self, check: PathCheck) -> PathReport:
        """Use the cluster's MTU, try the paths to some nodes, and return the results."""
        began = self._clock.now().timestamp()

        async def prepare() -> PathReport:
            await self._cluster.update_mtu(check.mtu)
            return await self._paths.prepare_report(check, began)

        try:
            report = await self._operations.run_serialized(prepare)
        except (OSError, ShoalError) as error:
            log.info("cannot check the paths to other nodes: %s", error)
            return PathReport(number=check.number, began=began, ended=began)
        async with asyncio.TaskGroup() as group:
            tunnels = group.create_task(self._paths.find_closed_tunnels(check))
            lost = await self._paths.find_unreachable(check)
        dropped = await self._paths.measure_packet_loss(
            [at for at in check.peers if at not in lost]
        )
        ended = self._clock.now().timestamp()
        return replace(
            report,
            lost=lost,
            dropped=dropped,
            closed_tunnels=tuple(sorted(tunnels.result() - lost.keys())),
            heard=self._paths.recently_seen_peers(lost),
            ended=ended,
        )

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a warning for each feature that does not work on this node as users may expect."""
        known = (*self._cluster.warnings, *self._watch.warnings, *self._machine.warnings)
        own = [(one.network, net.name) for net in self.local.all() for one in net.subnets]
        return (
            *known,
            *self._machine.node_address_pool.overlap_warnings(own, self._watch.around.networks),
        )

    @property
    def host_networks(self) -> HostSubnets:
        """Return the networks that this machine is in or has a route to.

        For networks of other programs, the answer may be up to a minute old.
        """
        return self._watch.around

    @property
    def dns_servers(self) -> tuple[str, ...]:
        """Return the DNS servers that get this machine's queries."""
        return self._settings.real_servers

    async def moved(self, timeout_s: float) -> None:
        """Wait for a change that the managers must know about.

        Changes since the end of the last call count, too. Return after `timeout_s` seconds at the
        latest.
        """
        if await wait_for_event(self._watch.moved, timeout_s):
            self._watch.moved.clear()

    # Comparison with the kernel

    async def dropped_packet_count(self) -> int:
        """Return the number of overlay packets that were dropped, because no node sent them."""
        return (
            (await self._helper.run(self._machine.dropped_packets)).packets
            if self._operations.opened
            else 0
        )

    async def repair_drift(self) -> list[Drift]:
        """Compare the kernel with the endpoint table, and repair the kernel's state if needed."""
        return await self._auditor.audit()

    @property
    def uses_ebpf_balancer(self) -> bool:
        """Whether an eBPF program balances TCP connections to virtual IPs, instead of nftables."""
        return self._operations.opened and self._machine.vips.sockets.is_enabled

    def digest(self) -> str:
        """Return the digest of the endpoint table, for comparison with the dispatcher's digest."""
        return self._table.digest()

    def is_backend(self, task_id: str) -> bool:
        """Whether the cluster's published ports lead to the task, or did until it had to stop."""
        return self._table.is_backend(task_id)

    def node_id_by_address(self, network_id: str, address: str) -> str:
        """Return the id of the node whose container has `address` on a network, or ""."""
        found = self._table.find_by_address(network_id, address)
        return next((one.node_id for one in found if isinstance(one, OverlayEndpoint)), "")

    # Sandboxes

    async def open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], Awaitable[None]] | None = None
    ) -> Sandbox:
        """Create a sandbox for a container, or return the existing one.

        `early` is awaited as soon as the sandbox's namespace exists, before it has networks.

        Raises Invalid, PortTaken, Unavailable (a network is not known on this node, no address is
        free, or the kernel refuses), and the errors of `StandaloneAttachments.reserve_addresses`
        and `create`. After an error, nothing of the sandbox remains.
        """
        async with self.attachments.reserve_addresses(spec) as ready:
            return await self._operations.run_serialized(
                lambda: self._sandboxes.open_sandbox(ready, early)
            )

    async def dry_run_sandbox(self, spec: SandboxSpec) -> None:
        """Raise Invalid or PortTaken if `open_sandbox` would. Nothing of the sandbox remains."""
        check_sandbox_spec(spec)
        sandboxes = self._machine.sandboxes
        if sysctls := network_sysctls(spec.sysctls) | dry_run_link_sysctls(spec):
            await self._helper.run(lambda: sandboxes.create_empty_netns(sysctls).remove())
        # The node may get a network only at the start.
        with contextlib.suppress(NotFound, Unavailable):
            if spec.host_ports and self._planner.can_publish_ports(spec):
                await self._helper.run(
                    sandboxes.check_ports_free, spec.id, *self._planner.host_ports(spec)
                )

    async def close_sandbox(self, sandbox_id: str) -> None:
        """Remove a sandbox whose processes have ended. It is no error if it does not exist."""
        await self._operations.run_serialized(lambda: self._sandboxes.close_sandbox(sandbox_id))
        self.attachments.on_sandbox_change()

    def _records(self) -> dict[str, SandboxRecord]:
        """Return a copy, because the helper thread adds and removes records at any time."""
        return self._machine.records.copy()

    def sandboxes(self) -> dict[str, Sandbox]:
        """Return all sandboxes by container id."""
        return {name: record.sandbox for name, record in self._records().items()}

    async def set_attachments(
        self, sandbox_id: str, attachments: tuple[Attachment, ...]
    ) -> Sandbox:
        """Replace the networks of a running sandbox by `attachments`.

        Existing interfaces on these networks are not changed. If new interfaces cannot be created,
        the sandbox stays connected as before. When a sandbox gets its first network that is not
        internal, its ports are published. Raises Invalid, Forbidden, NotFound, NotSupported,
        Conflict, Unavailable.
        """
        old = self._machine.records.get(sandbox_id)
        if old is None:
            raise NotFound(f"container {sandbox_id[:12]} has no network here")
        async with self.attachments.reserve_addresses(
            replace(old.spec, attachments=attachments)
        ) as ready:
            return await self._operations.run_serialized(
                lambda: self._sandboxes.set_attachments(sandbox_id, ready.attachments)
            )

    async def rename_sandbox(self, sandbox_id: str, name: str) -> None:
        """Change the name of a container in DNS. Nothing happens if the container does not run.

        Raises Unavailable if the disk refuses.
        """
        await self._operations.run_serialized(
            lambda: self._sandboxes.rename_sandbox(sandbox_id, name)
        )
        self.attachments.on_sandbox_change()

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        """Call `write(old, new)` in a thread if a sandbox's resolv.conf should have another text.

        Raises Unavailable if the disk refuses, and the errors of `write`.
        """
        await self._operations.run_serialized(
            lambda: self._sandboxes.renew_resolv_conf(sandbox_id, write)
        )

    async def mark_sandbox_shared(self, sandbox_id: str) -> None:
        """Record that another container will use this sandbox.

        When the sandbox is closed, its network interfaces are then removed at once. Otherwise, the
        other container would keep them and their addresses. Raises Unavailable if the disk refuses.
        """
        await self._operations.run_serialized(
            lambda: self._sandboxes.mark_sandbox_shared(sandbox_id)
        )

    # Networks of this node, for the API

    def list(self) -> list[dict[str, Any]]:
        """Return the node's own networks in Docker's JSON."""
        return [row | {"Containers": self.containers(row["Id"])} for row in self._own.list_json()]

    def inspect(self, ref: str) -> dict[str, Any]:
        """Return a network by name, id or beginning of an id, in Docker's JSON.

        Its field `Containers` is empty. Raises NotFound.
        """
        return api_json.find_network(self._own.list_json(), ref)

    def overlays(self) -> builtins.list[OverlayNetwork]:
        """Return the cluster's overlay networks that containers of this node use."""
        return [*self._table.networks()]

    def containers(self, network_id: str) -> dict[str, Any]:
        """Return the field `Containers` of a network, with the containers of this node."""
        return api_json.containers_json(network_id, self._records().values())

    @property
    def in_cluster(self) -> bool:
        """Whether this node is in a cluster."""
        return self._member is not None

    def check_address(self, network_id: str, address: str) -> None:
        """Check that a container can have `address` on a network of this node.

        Raises Invalid, NotFound.
        """
        self._node_networks.check_address(network_id, address)

    async def create(self, spec: NetworkSpec, network_id: str) -> None:
        """Create a network of this node.

        Raises Invalid, Forbidden, Conflict, NotSupported, NotFound if there is no parent interface
        or configuration network, or Unavailable if the kernel or the disk refuses. After an error,
        the network does not exist.
        """
        await self._operations.run_serialized(lambda: self._own.create(spec, network_id))

    async def remove(self, ref: str) -> None:
        """Remove a network of this node.

        Raises NotFound, Forbidden if the network is predefined or in use, or Unavailable if the
        kernel or the disk refuses.
        """
        await self._operations.run_serialized(lambda: self._own.remove(ref))
