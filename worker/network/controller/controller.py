"""Manages all networks of one node: sandboxes, overlays, load balancing, DNS, published ports.

`NetworkController` runs on the event loop. It keeps the endpoint table, plans changes, and answers
DNS queries. `DataPlane` then changes the kernel on the thread of `NamespaceHelper`. Operations run
one after the other.
"""

import asyncio
import builtins
import contextlib
import errno
import logging
import random
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any, ParamSpec, TypeVar

from msgspec.structs import replace

from common import port_holder
from common.clock import Clock
from common.config import DaemonConfig
from common.errors import Forbidden, NotFound, ShoalError, Unavailable
from common.model.network import NetworkSpec
from common.protocol.endpoint_table import NetworkChange, OverlayNetwork
from common.protocol.path_checks import PathCheck, PathReport
from worker.background_tasks import BackgroundTasks
from worker.network.controller.attachable import Attachments, Lost
from worker.network.controller.attached_networks import Membership
from worker.network.controller.auditor import Auditor
from worker.network.controller.dataplane import DataPlane, default_subnet, subnets_of
from worker.network.controller.endpoint_planner import (
    Planner,
    Settings,
    check,
    link_sysctls_on_loopback,
)
from worker.network.controller.flow_sweeper import FlowSweeper
from worker.network.controller.path_checker import PathChecker
from worker.network.controller.resolvers import Resolvers
from worker.network.dns.resolv_conf import MachineSettings
from worker.network.dns.upstream import Upstream
from worker.network.drift import Counts, Drift
from worker.network.endpoint_table import Table
from worker.network.host_networks import HostNetworks
from worker.network.ipam import Ipam, node_subnet
from worker.network.local import api_view
from worker.network.local.config_only import Configs
from worker.network.local.networks import LocalNetworks
from worker.network.local.service import NodeNetworks, Tell, network_ids
from worker.network.model import Attachment, HostPort, Sandbox, SandboxSpec
from worker.network.netns import NamespaceHelper
from worker.network.node_pool import NodePool
from worker.network.sandbox.sandbox import (
    EmptyNamespace,
    Endpoint,
    SandboxRecord,
    network_sysctls,
)
from worker.network.state_files import Journal

P = ParamSpec("P")
R = TypeVar("R")

_SAVE_AFTER_S = 2.0
_AROUND_S = 60.0  # seconds between two checks of the networks that this machine is in
_PORTS_S = 2.0  # seconds between attempts to publish a port that is in use on this node
# seconds to wait before preparing the next sandbox, so that the new container gets the CPU first
_SPARE_AFTER_S = 0.008
_RESOLV_CONF = Path("/etc/resolv.conf")
_HOSTS = Path("/etc/hosts")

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
        self._config = config
        self._clock = clock
        self._rng = rng
        self._owner = str(config.state_dir)
        self._journal = Journal(config.state_dir / "network")
        self._table = Table()
        self.local = LocalNetworks(self._journal)
        self.configs = Configs(self._journal)
        self._planner = Planner(self._table, self.local, self._owner, self._near_name)
        self._member: Membership | None = None
        self.attachments = Attachments(
            self._table,
            lambda: (record.spec for record in self._records.values()),
            lambda: self._member.node_id if self._member else "",
            rng,
            lost,
        )
        self._settings = MachineSettings(resolv_conf, config.dns)
        upstream = Upstream(lambda: self._settings.servers, rng)
        self._node_networks = NodeNetworks(
            self._owner, clock.now(), self.local, self.configs, self._table, tell
        )
        self._resolvers = Resolvers(
            self._table, self.local, upstream, self._node_networks.bridge_id, rng
        )
        self._lock = asyncio.Lock()
        self._running = BackgroundTasks()
        self._saving: asyncio.TimerHandle | None = None
        self._retrying: asyncio.TimerHandle | None = None
        self._looking: asyncio.TimerHandle | None = None
        self._counts = Counts()
        self._around = HostNetworks()
        self._moved = asyncio.Event()  # set when the managers must know about a change
        self._warnings: tuple[str, ...] = ()
        self._namespace = machine
        self._opened = False
        self._joined = False  # whether the kernel is configured for `_member`
        # the membership for which configuring the kernel has failed; the next repair tries again
        self._joining: Membership | None = None
        self._leaving = False  # True if leaving the cluster has begun, but is not complete
        self._damaged = False
        # removed endpoints whose addresses are released by the next repair
        self._leftovers: list[Endpoint] = []

    # Start and stop

    async def open(self) -> None:
        """Restore the networks of an earlier daemon, and remove kernel state that is not needed.

        Raises Unavailable if the kernel refuses, or if the disk cannot be read.
        """
        try:
            self._member = self._journal.get("state", "member", Membership)
            saved = self._journal.get("state", "table", NetworkChange)
        except OSError as error:
            what = f"read {error.filename or 'the state of the network'}; check the disk"
            raise _refused(what, error) from error
        if saved is not None and self._member is not None:
            self._table.apply(saved)
        self._helper = NamespaceHelper(self._namespace)
        self._machine = DataPlane(
            self._helper,
            self._journal,
            self._config.run_dir,
            self._owner,
            self._config.mtu,
            self._rng,
            self._config.data_path_sources,
        )
        self._paths = PathChecker(self._helper, self._machine, self._rng)
        self._auditor = Auditor(
            self._helper,
            self._machine,
            self._table,
            self._counts,
            self._run_in_turn,
            self._repair_if,
            self._start,
        )
        try:
            self._number = await self._helper.run(self._machine.open)
            # The sandboxes show which subnets are in use, so their records are read first.
            records = self._journal.load("sandboxes", SandboxRecord).values()
            self._collect_used_addresses(self._own_subnet(), records)
            subnets = subnets_of(records, self._own_subnet())
            networks = self.local.load(records)
            self.configs.load()
            self._joined = await self._helper.run(
                self._machine.start, subnets, self._member, self._table, networks
            )
        except OSError as error:
            raise _refused("open the node's network", error) from error
        # `DataPlane.start` has found the addresses of containers whose records cannot be read. So
        # create the list of used addresses again.
        self._collect_used_addresses(self._own_subnet(), self._records.values())
        for record in records:
            if record.spec.id not in self._records:  # the container ended, for example by a reboot
                self.local.give_back(record.legs)
        for address in self._machine.taken:
            self.local.note(address)
        self._opened = True
        self._auditor.open()
        searcher = NamespaceHelper(self._namespace)
        self._sweeper = FlowSweeper(self._helper, searcher, self._machine.flows)
        await self._watch_host_networks()
        self._note_ports()
        for name, record in self._records.items():
            self._resolvers.serve(record, self._machine.sandboxes.namespaces.get(name))

    @property
    def _records(self) -> dict[str, SandboxRecord]:
        return self._machine.sandboxes.records

    def _own_subnet(self) -> IPv4Network:
        if self._member is not None:
            return node_subnet(self._member.pool, self._member.index)
        return default_subnet(self._config.node_pool, self._number)

    @property
    def pool(self) -> str:
        """Return the address range of all nodes' own subnets."""
        return self._member.pool if self._member is not None else self._config.node_pool

    @property
    def _nodes(self) -> NodePool:
        """Return the address ranges that nodes use for their containers.

        Other networks must not use them.
        """
        alone = default_subnet(self._config.node_pool, self._number)
        if self._member is None:
            return NodePool((alone,))
        own = self._member.index
        others = {one.index: one.address for one in self._table.peers() if one.index != own}
        return NodePool((self._own_subnet(), alone), self._member.pool, others)

    def _collect_used_addresses(
        self, subnet: IPv4Network, records: Iterable[SandboxRecord]
    ) -> None:
        taken = [
            *self._machine.taken,
            *(
                IPv4Address(record.sandbox.node_address)
                for record in records
                if record.sandbox.node_address
            ),
            *(
                IPv4Interface(endpoint.address).ip
                for endpoint in self._leftovers
                if not endpoint.network_id
            ),
        ]
        self._planner.node = Ipam(subnet, taken)

    async def close(self) -> None:
        """Stop the controller. Running containers and published ports continue to work.

        Until the next `open`, sandboxes cannot resolve names. If there are no containers and no
        published ports, Shoal's network interfaces and firewall rules are removed.
        """
        if not self._opened:
            return
        self._opened = False
        self._auditor.close()
        await self._running.wait()
        async with self._lock:
            for timer in (self._saving, self._retrying, self._looking):
                if timer is not None:
                    timer.cancel()
            if self._member is not None:
                await asyncio.to_thread(self._save_table)
            await self._resolvers.close()
            await self._sweeper.close()
            await self._paths.close()
            await self._helper.run(self._machine.close)
            await asyncio.to_thread(self._helper.close)

    # Membership in the cluster

    async def open_tunnel(self) -> None:
        """Create this node's WireGuard device, if the kernel supports it.

        Call this before the cluster needs the device's public key.
        """
        await self._run_in_turn(self._helper.run(self._machine.tunnel.open))

    @property
    def tunnel_key(self) -> str:
        """Return the public key for encrypted networks; "" if this node cannot encrypt."""
        return self._machine.tunnel.key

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
            port=data_path_port or self._config.data_path_port,
            behind_nat=behind_nat,
        )
        await self._run_in_turn(self._join(member))

    async def _join(self, member: Membership) -> None:
        if self._member is not None and self._member.node_id == member.node_id:
            member = replace(member, mtu=self._member.mtu)
        if self._joined and member == self._member:
            return
        if self._leaving:
            await self._leave()
        subnet = node_subnet(member.pool, member.index)
        records = self._records.values()
        self._joined, self._joining = False, None
        try:
            await self._helper.run(
                self._machine.join, member, subnets_of(records, subnet), self._table
            )
        except OSError as error:
            # The kernel may have only a part of the change. `_repair` completes it.
            self._joining, self._damaged = member, True
            if error.errno == errno.EADDRINUSE:
                program = await self._helper.run(port_holder.by_program, "udp", member.port)
                raise Unavailable(
                    f"UDP port {member.port} of the overlay networks is in use{program}; stop "
                    "this program, or create the cluster with another port: "
                    "swarm init --data-path-port"
                ) from error
            raise _refused(f"join the cluster's network as {member.address}", error) from error
        self._member, self._joined = member, True
        self._note_ports()
        self._collect_used_addresses(subnet, records)
        try:
            await self._write(self._journal.put, "state", "member", member)
        except Unavailable as error:  # the managers send this data again after the next start
            log.warning("this node's number in the cluster is not saved: %s", error)

    async def leave(self) -> None:
        """Remove all networks, published ports and data of the cluster from this node.

        Safe to repeat. Raises Unavailable if the kernel or the disk refuses.
        """
        await self._run_in_turn(self._leave())

    async def _leave(self) -> None:
        if not (self._member or self._joining or self._leaving or any(self._table.items())):
            return
        self._member, self._joined, self._joining = None, False, None
        self._leaving = True
        self._table.apply(NetworkChange(complete=True))
        records = self._records.values()
        self._collect_used_addresses(self._own_subnet(), records)
        try:
            await asyncio.to_thread(self._journal.remove, "state", "member")
            await asyncio.to_thread(self._journal.remove, "state", "table")
            await self._helper.run(self._machine.leave, subnets_of(records, self._own_subnet()))
        except OSError as error:
            self._damaged = True
            raise _refused("leave the cluster's network", error) from error
        self._leaving = False
        self._note_ports()
        await self._tidy()

    async def apply(self, change: NetworkChange) -> None:
        """Apply a change of the endpoint table to the kernel, the load balancers and DNS."""
        await self._run_in_turn(self._apply(change))

    async def _apply(self, change: NetworkChange) -> None:
        touched = self._table.apply(change)
        try:
            if self._damaged:
                await self._repair()
            await self._helper.run(self._machine.apply, touched, self._table)
        except OSError as error:
            # A part of the kernel's state is now older than the endpoint table, but it is not known
            # which part. So repair everything.
            log.warning("repairing the network of this node after: %s", error)
            await self._repair()
        self._note_ports()
        await self._tidy()
        if self._saving is None:
            loop = asyncio.get_running_loop()
            self._saving = loop.call_later(_SAVE_AFTER_S, self._save_later)

    async def check_paths(self, check: PathCheck) -> PathReport:
        """Use the cluster's MTU, try the paths to some nodes, and return the results."""
        began = self._clock.now().timestamp()
        try:
            report = await self._run_in_turn(self._prepare_check(check, began))
        except (OSError, ShoalError) as error:
            log.info("cannot check the paths to other nodes: %s", error)
            return PathReport(number=check.number, began=began, ended=began)
        lost = await self._paths.lost(check)
        ended = self._clock.now().timestamp()
        return replace(report, lost=lost, heard=self._paths.heard(lost), ended=ended)

    async def _prepare_check(self, check: PathCheck, began: float) -> PathReport:
        if self._member is None or not self._joined:
            raise Unavailable("the cluster's networks are not set up on this node")
        member = replace(self._member, mtu=check.mtu or self._member.mtu)
        await self._helper.run(self._machine.follow_mtu, member, self._table)
        if member != self._member:
            self._member = member
            with contextlib.suppress(Unavailable):  # the leader sends it again after the next start
                await self._write(self._journal.put, "state", "member", member)
        return await self._paths.prepare(check, began)

    async def forget_stale_flows(self) -> None:
        """Make conntrack forget stale connections now. Otherwise, that happens in a moment."""
        await self._sweeper.sweep()

    async def _repair(self) -> None:
        self._counts.repairs += 1
        # If this repair fails, `_damaged` stays True. The next change of the endpoint table, or the
        # next comparison with the kernel, then repeats the repair.
        self._damaged = True
        if self._leaving:
            await self._leave()
        if self._joining is not None:
            await self._join(self._joining)
        try:
            await self._helper.run(self._machine.repair, self._table)
            await self._helper.run(self._machine.sandboxes.forget_flows, self._leftovers)
        except OSError as error:
            raise _refused("configure the cluster's networks on this node", error) from error
        self._damaged = False
        self._planner.give_back(self._leftovers)
        self._leftovers = []

    def _save_later(self) -> None:
        self._saving = None
        if self._member is not None and self._opened:
            self._start(self._save())

    async def _save(self) -> None:
        async with self._lock:  # the endpoint table must not change while it is saved
            if self._member is not None:
                await asyncio.to_thread(self._save_table)

    def _save_table(self) -> None:
        puts = tuple(self._table.items())
        try:
            self._journal.put("state", "table", NetworkChange(complete=True, puts=puts))
        except OSError as error:  # the managers send the table again after the next start
            log.warning("cannot save the data of the cluster's networks: %s", error)

    @property
    def warnings(self) -> tuple[str, ...]:
        """Return a warning for each feature that does not work on this node as users may expect."""
        known = (*self._warnings, *(self._machine.firewall_warnings if self._opened else ()))
        own = [(one.network, net.name) for net in self.local.all() for one in net.subnets]
        return (*known, *self._nodes.warnings(own, self._around.networks))

    @property
    def around(self) -> HostNetworks:
        """Return the networks that this machine is in or has a route to.

        For networks of other programs, the answer may be up to a minute old.
        """
        return self._around

    async def moved(self, timeout_s: float) -> None:
        """Wait for a change that the managers must know about.

        Changes since the end of the last call count, too. Return after `timeout_s` seconds at the
        latest.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._moved.wait()
                self._moved.clear()

    async def _read_host_networks(self) -> None:
        before = self._around
        try:
            self._around = await self._helper.run(self._machine.host_networks)
        except OSError as error:
            log.warning("cannot read the routes of this machine: %s", error)
        if self._around != before:
            self._moved.set()

    async def _watch_host_networks(self) -> None:
        await self._read_host_networks()
        if self._opened:
            loop = asyncio.get_running_loop()
            self._looking = loop.call_later(_AROUND_S, self._watch_later)

    def _watch_later(self) -> None:
        if self._opened:
            self._start(self._watch_host_networks())

    def _note_ports(self) -> None:
        """Log published ports that are already in use on this node, and try them again later."""
        before, self._warnings = self._warnings, self._machine.unanswered()
        for line in self._warnings:
            if line not in before:
                log.warning("%s", line)
        if self._warnings != before:
            self._moved.set()
        if self._warnings and self._retrying is None:
            loop = asyncio.get_running_loop()
            self._retrying = loop.call_later(_PORTS_S, self._retry_later)

    def _retry_later(self) -> None:
        self._retrying = None
        if self._opened:
            self._start(self._locked(self._retry_ports()))

    async def _retry_ports(self) -> None:
        if not self._opened:
            return
        try:
            await self._helper.run(self._machine.retry_ports, self._table)
        except OSError as error:
            log.warning("repairing the network of this node after: %s", error)
            self._damaged = True
        self._note_ports()

    # Comparison with the kernel

    @property
    def counts(self) -> Counts:
        """Return the numbers of comparisons with the kernel, of differences and of repairs."""
        return self._counts

    async def refused_packets(self) -> int:
        """Return the number of overlay packets that were dropped, because no node sent them."""
        return (await self._helper.run(self._machine.refused)).packets if self._opened else 0

    async def audit(self) -> list[Drift]:
        """Compare the kernel with the endpoint table, and repair the kernel's state if needed."""
        return await self._auditor.audit()

    async def _repair_if(self, differs: bool) -> None:
        if differs or self._damaged:
            await self._repair()

    @property
    def balances_sockets(self) -> bool:
        """Whether an eBPF program balances TCP connections to virtual IPs, instead of nftables."""
        return self._opened and self._machine.vips.sockets.is_on

    def digest(self) -> str:
        """Return the digest of the endpoint table, for comparison with the dispatcher's digest."""
        return self._table.digest()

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
            return await self._run_in_turn(self._open_sandbox(ready, early))

    async def try_sandbox(self, spec: SandboxSpec) -> None:
        """Raise Invalid or PortTaken if `open_sandbox` would. Nothing of the sandbox remains."""
        check(spec)
        sandboxes = self._machine.sandboxes
        if sysctls := network_sysctls(spec.sysctls) | link_sysctls_on_loopback(spec):
            await self._helper.run(lambda: sandboxes.create_empty(sysctls).remove())
        # The node may get a network only at the start.
        with contextlib.suppress(NotFound, Unavailable):
            if spec.host_ports and self._planner.leads_in(spec):
                await self._helper.run(sandboxes.try_ports, spec.id, *self._planner.ports(spec))

    async def _open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], Awaitable[None]] | None
    ) -> Sandbox:
        existing = self._records.get(spec.id)
        if existing is not None:
            return existing.sandbox
        check(spec)
        await self._create_own_copies(spec.attachments)
        sandboxes, ports = self._machine.sandboxes, await self._claim_ports(spec)
        record = None
        try:
            hosts = _read(_HOSTS) if spec.mode == "host" else ""
            machine = Settings(self._settings.text, hosts)
            record = self._planner.open(spec, ports, machine)
            empty = None if spec.mode == "host" else await self._empty_namespace(spec)
            if empty is not None:
                record = record.with_netns(empty.path)
            if early is not None:
                await early(record.sandbox)
            await self._helper.run(sandboxes.complete, record, empty, self._table)
            self._start(self._prepare_spare())
        except (OSError, ShoalError) as error:
            if record is not None:
                self._planner.give_back(record.legs)
            await self._helper.run(sandboxes.release_ports, spec.id)
            if isinstance(error, OSError):
                raise _refused(f"create the network of container {spec.id[:12]}", error) from error
            raise
        if ports:
            await self._retry_ports()
            record = self._records[spec.id]
        self._resolvers.serve(record, sandboxes.namespaces.get(spec.id))
        self._node_networks.tell_all("connect", record)
        return record.sandbox

    async def _claim_ports(self, spec: SandboxSpec) -> tuple[HostPort, ...]:
        """Reserve the published ports of a sandbox, unless all its networks are internal."""
        if not spec.host_ports or not self._planner.leads_in(spec):
            return ()
        wanted, ipv6 = self._planner.ports(spec)
        claim = self._machine.sandboxes.claim_ports
        return await self._helper.run(claim, spec.id, wanted, ipv6)

    async def _create_own_copies(self, attachments: Iterable[Attachment]) -> None:
        """Create missing networks of `attachments` that each node of the cluster creates itself."""
        for item in attachments:
            network = self._table.node_network(item.network_id)
            if network is not None and network.id not in self.local:
                await self._create(network.spec, network.id)

    async def _empty_namespace(self, spec: SandboxSpec) -> EmptyNamespace:
        """Return an empty network namespace: the prepared one, or a new one."""
        sandboxes, sysctls = self._machine.sandboxes, network_sysctls(spec.sysctls)
        ready = sandboxes.take_spare(sysctls)
        return await self._helper.run(sandboxes.create_empty, sysctls) if ready is None else ready

    async def _prepare_spare(self) -> None:
        """Prepare an empty network namespace for the next sandbox."""
        await asyncio.sleep(_SPARE_AFTER_S)
        await self._helper.run(self._machine.sandboxes.prepare_spare)

    def _near_name(self) -> str:
        """Return a new name for the outer end of a veth pair.

        Names are not reused, because the link of a removed sandbox exists for a moment longer.
        """
        return f"sh{self._rng.getrandbits(48):012x}"

    async def close_sandbox(self, sandbox_id: str) -> None:
        """Remove a sandbox whose processes have ended. It is no error if it does not exist."""
        await self._run_in_turn(self._close_sandbox(sandbox_id))
        self.attachments.sandboxes_changed()

    async def _close_sandbox(self, sandbox_id: str) -> None:
        await self._resolvers.stop(sandbox_id)
        record = self._records.get(sandbox_id)
        try:
            await self._helper.run(self._machine.sandboxes.destroy, sandbox_id)
        except OSError as error:
            # If its namespace could not be removed, the sandbox still exists.
            if record is not None and sandbox_id not in self._records:
                self._give_back_later(record.legs)
            self._damaged = True
            raise _refused(f"remove the network of container {sandbox_id[:12]}", error) from error
        if record is not None:
            self._planner.give_back(record.legs)
            self._node_networks.tell_all("disconnect", record)
        await self._tidy()

    def _give_back_later(self, endpoints: Iterable[Endpoint]) -> None:
        """Release the addresses of removed endpoints at the end of the next repair.

        Until then, published ports may still lead to them.
        """
        self._leftovers += endpoints
        self._damaged = True

    def sandboxes(self) -> dict[str, Sandbox]:
        """Return all sandboxes by container id."""
        return {name: record.sandbox for name, record in self._records.items()}

    async def reconnect(self, sandbox_id: str, attachments: tuple[Attachment, ...]) -> Sandbox:
        """Replace the networks of a running sandbox by `attachments`.

        Existing interfaces on these networks are not changed. If new interfaces cannot be created,
        the sandbox stays connected as before. When a sandbox gets its first network that is not
        internal, its ports are published. Raises Invalid, Forbidden, NotFound, NotSupported,
        Conflict, Unavailable.
        """
        old = self._records.get(sandbox_id)
        if old is None:
            raise NotFound(f"container {sandbox_id[:12]} has no network here")
        async with self.attachments.held(replace(old.spec, attachments=attachments)) as ready:
            return await self._run_in_turn(self._reconnect(sandbox_id, ready.attachments))

    async def _reconnect(self, sandbox_id: str, attachments: tuple[Attachment, ...]) -> Sandbox:
        old = self._records.get(sandbox_id)
        if old is None:
            raise NotFound(f"container {sandbox_id[:12]} has no network here")
        if old.spec.mode != "private":
            raise Forbidden(
                f"container {sandbox_id[:12]} cannot be connected to networks, because its network "
                f"mode is {old.spec.mode}"
            )
        await self._create_own_copies(attachments)
        spec = replace(old.spec, attachments=attachments, internal_only=not attachments)
        record = self._planner.connected(old, spec)
        fresh = [
            endpoint for endpoint in record.legs if endpoint.network_id not in network_ids(old)
        ]
        gone = [endpoint for endpoint in old.legs if endpoint.network_id not in network_ids(record)]
        had_ports = bool(old.sandbox.host_ports)
        # If release 0.1.0 connected a container to its first open network, the ports may belong to
        # another container by now. This must not prevent later changes.
        was_open = any(endpoint.gateway or endpoint.gateway6 for endpoint in old.legs)
        try:
            if not (had_ports or was_open) and (ports := await self._claim_ports(spec)):
                record = replace(record, sandbox=replace(record.sandbox, host_ports=ports))
            await self._helper.run(self._machine.sandboxes.change, record, self._table)
        except (OSError, ShoalError) as error:
            # If only the load balancing or the ports failed, the container keeps its new addresses.
            now = self._records[sandbox_id]
            if now == old or now.changing:
                self._damaged |= now.changing
                self._planner.give_back(fresh)
                if not had_ports:
                    await self._helper.run(self._machine.sandboxes.release_ports, sandbox_id)
            else:
                self._give_back_later(gone)
            if isinstance(error, OSError):
                raise _refused(f"connect container {sandbox_id[:12]}", error) from error
            raise
        self._planner.give_back(gone)
        if record.sandbox.host_ports:
            await self._retry_ports()
            record = self._records[sandbox_id]
        await self._resolvers.stop(sandbox_id)
        self._resolvers.serve(record, self._machine.sandboxes.namespaces.get(sandbox_id))
        self._node_networks.tell_all("disconnect", old, besides=record)
        self._node_networks.tell_all("connect", record, besides=old)
        await self._tidy()
        return record.sandbox

    async def rename(self, sandbox_id: str, name: str) -> None:
        """Change the name of a container in DNS. Nothing happens if the container does not run.

        Raises Unavailable if the disk refuses.
        """
        await self._run_in_turn(self._rename(sandbox_id, name))
        self.attachments.sandboxes_changed()

    async def _rename(self, sandbox_id: str, name: str) -> None:
        old = self._records.get(sandbox_id)
        if old is not None:
            record = replace(old, spec=replace(old.spec, name=name))
            await self._store(record)
            self._resolvers.show(record)

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        """Call `write(old, new)` in a thread if a sandbox's resolv.conf should have another text.

        Raises Unavailable if the disk refuses, and the errors of `write`.
        """
        await self._run_in_turn(self._renew_resolv_conf(sandbox_id, write))

    async def _renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        if (old := self._records.get(sandbox_id)) is None:
            return
        text = self._planner.resolv_conf(old.spec, self._settings.text)
        if text != old.sandbox.resolv_conf:
            await asyncio.to_thread(write, old.sandbox.resolv_conf, text)
            await self._store(replace(old, sandbox=replace(old.sandbox, resolv_conf=text)))

    async def share(self, sandbox_id: str) -> None:
        """Record that another container will use this sandbox.

        When the sandbox is closed, its network interfaces are then removed at once. Otherwise, the
        other container would keep them and their addresses. Raises Unavailable if the disk refuses.
        """
        await self._run_in_turn(self._share(sandbox_id))

    async def _share(self, sandbox_id: str) -> None:
        old = self._records.get(sandbox_id)
        if old is not None and not old.shared:
            await self._store(replace(old, shared=True))

    async def _store(self, record: SandboxRecord) -> None:
        try:
            await self._helper.run(self._machine.sandboxes.store, record)
        except OSError as error:
            raise _refused(f"write to {self._config.state_dir}", error) from error

    # Networks of this node, for the API

    def list(self) -> list[dict[str, Any]]:
        """Return the node's own networks in Docker's JSON."""
        return [row | {"Containers": self.containers(row["Id"])} for row in self._rows()]

    def _rows(self) -> builtins.list[dict[str, Any]]:
        return self._node_networks.rows(f"shoal{self._number}", self._own_subnet())

    def inspect(self, ref: str) -> dict[str, Any]:
        """Return a network by name, id or beginning of an id, in Docker's JSON.

        Its field `Containers` is empty. Raises NotFound.
        """
        return api_view.find(self._rows(), ref)

    def overlays(self) -> builtins.list[OverlayNetwork]:
        """Return the cluster's overlay networks that containers of this node use."""
        return [*self._table.networks()]

    def containers(self, network_id: str) -> dict[str, Any]:
        """Return the field `Containers` of a network, with the containers of this node."""
        return api_view.containers(network_id, self._records.values())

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
        await self._run_in_turn(self._create(spec, network_id))

    async def _create(self, spec: NetworkSpec, network_id: str) -> None:
        if spec.config_only:
            config = self._node_networks.plan_config(spec, network_id, self._clock.now())
            await self._write(self.configs.add, config)
            self._moved.set()
            return
        await self._read_host_networks()
        network = self._node_networks.plan(
            spec, network_id, self._clock.now(), self._nodes, self._around
        )
        await self._write(self.local.add, network)
        try:
            await self._helper.run(self._machine.create_network, network)
        except (OSError, ShoalError) as error:
            await self._write(self.local.drop, network_id)
            if isinstance(error, OSError):
                self._damaged = True  # the repair removes what is left of the network's interface
                raise _refused(f"make network {network.name}", error) from error
            raise
        await self._read_host_networks()
        self._node_networks.tell("create", network.id, network.name, network.driver)

    async def remove(self, ref: str) -> None:
        """Remove a network of this node.

        Raises NotFound, Forbidden if the network is predefined or in use, or Unavailable if the
        kernel or the disk refuses.
        """
        await self._run_in_turn(self._remove(ref))

    async def _remove(self, ref: str) -> None:
        row = self.inspect(ref)
        self._node_networks.check_removable(row, self._records.values())
        if row["ConfigOnly"]:
            await self._write(self.configs.drop, row["Name"])
            self._moved.set()
        else:
            await self._drop(row["Id"], row["Name"], row["Driver"])

    async def _drop(self, network_id: str, name: str, driver: str) -> None:
        await self._write(self.local.drop, network_id)
        try:
            await self._helper.run(self._machine.remove_network, network_id)
        except OSError as error:
            self._damaged = True  # the repair removes the interface
            raise _refused(f"remove the interface of network {name}", error) from error
        await self._read_host_networks()
        self._node_networks.tell("destroy", network_id, name, driver)

    async def _write(self, function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Call `function`, which writes to the disk, in a thread. Raises Unavailable."""
        try:
            await asyncio.to_thread(function, *args, **kwargs)
        except OSError as error:
            raise _refused(f"write to {self._config.state_dir}", error) from error

    async def _tidy(self) -> None:
        """Remove copies of cluster networks that this node does not need any more.

        Errors are only logged: the next call, or the next repair, completes the removal.
        """
        for network_id in self._node_networks.unneeded(self._records.values()):
            network = self.local.get(network_id)
            try:
                await self._drop(network_id, network.name, network.driver)
            except (OSError, ShoalError) as error:
                log.warning("trying again later to remove network %s: %s", network.name, error)

    # Execution of operations

    async def _run_in_turn(self, work: Coroutine[Any, Any, R]) -> R:
        """Run an operation after all earlier ones have ended.

        It runs to its end, even if the caller is cancelled. Otherwise, the kernel could be left
        with half of a change.
        """
        if not self._opened:
            work.close()
            raise Unavailable(
                "the networks of this node are not ready; try again when shoald has started"
            )
        return await self._running.finish(self._locked(work), "network operation")

    async def _locked(self, work: Coroutine[Any, Any, R]) -> R:
        async with self._lock:
            try:
                return await work
            finally:
                self._sweeper.wake()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._running.start(work, "network upkeep")


def _refused(what: str, error: OSError) -> Unavailable:
    return Unavailable(f"cannot {what}: {error.strerror or error}")


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
