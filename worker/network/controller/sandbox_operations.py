"""Creates, changes and removes sandboxes, with their addresses, ports and resolvers."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path

from msgspec.structs import replace

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Forbidden, NotFound, ShoalError
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.dns_resolvers import SandboxResolvers
from worker.network.controller.endpoint_planner import (
    EndpointPlanner,
    HostDnsFiles,
    check_sandbox_spec,
)
from worker.network.controller.host_network_watcher import HostNetworkWatcher
from worker.network.controller.ingress_ipv6 import needs_node_ipv6
from worker.network.controller.local_network_operations import LocalNetworkOperations
from worker.network.controller.operation_queue import OperationQueue, wrap_os_error
from worker.network.dns.resolv_conf import HostResolvConf
from worker.network.endpoint_table import EndpointTable
from worker.network.local.network_planner import LocalNetworkPlanner, sandbox_network_ids
from worker.network.model import Attachment, HostPort, Sandbox, SandboxSpec
from worker.network.netns import NetnsThread
from worker.network.sandbox.sandbox import (
    EmptyNamespace,
    Endpoint,
    SandboxRecord,
    network_sysctls,
)

# seconds to wait before preparing the next sandbox, so that the new container gets the CPU first
_SPARE_AFTER_S = 0.008
_HOSTS = Path("/etc/hosts")


class SandboxOperations:
    """The steps of each change to a sandbox. Call its methods through `OperationQueue`."""

    def __init__(
        self,
        *,
        helper: NetnsThread,
        machine: DataPlane,
        table: EndpointTable,
        planner: EndpointPlanner,
        resolvers: SandboxResolvers,
        settings: HostResolvConf,
        node_networks: LocalNetworkPlanner,
        operations: OperationQueue,
        watch: HostNetworkWatcher,
        own: LocalNetworkOperations,
        state_dir: Path,
    ) -> None:
        self._helper = helper
        self._machine = machine
        self._table = table
        self._planner = planner
        self._resolvers = resolvers
        self._settings = settings
        self._node_networks = node_networks
        self._operations = operations
        self._watch = watch
        self._own = own
        self._state_dir = state_dir

    async def open_sandbox(
        self, spec: SandboxSpec, early: Callable[[Sandbox], Awaitable[None]] | None
    ) -> Sandbox:
        existing = self._machine.records.get(spec.id)
        if existing is not None:
            return existing.sandbox
        check_sandbox_spec(spec)
        await self._own.create_local_copies(spec.attachments)
        sandboxes, ports = self._machine.sandboxes, await self._claim_ports(spec)
        record = unused = None
        try:
            hosts = _read(_HOSTS) if spec.mode == "host" else ""
            machine = HostDnsFiles(self._settings.text, hosts)
            record = self._planner.plan_sandbox(spec, ports, machine)
            empty = unused = None if spec.mode == "host" else await self._empty_namespace(spec)
            if empty is not None:
                record = record.with_netns(empty.path)
            if early is not None:
                await early(record.sandbox)
            unused = None  # `set_up_sandbox` removes the namespace after its own errors
            await self._helper.run(sandboxes.set_up_sandbox, record, empty, self._table)
            self._operations.run_in_background(self._prepare_spare())
        except Exception as error:
            if record is not None:
                self._planner.release_addresses(record.legs)
            await self._helper.run(sandboxes.release_ports, spec.id)
            if unused is not None:
                await self._helper.run(unused.remove)
            if isinstance(error, OSError):
                raise wrap_os_error(
                    f"create the network of container {spec.id[:12]}", error
                ) from error
            raise
        if ports or needs_node_ipv6(record, self._table):
            await self._watch.retry_busy_ports()
            record = self._machine.records[spec.id]
        self._resolvers.start_resolver(record, sandboxes.namespaces.get(spec.id))
        self._node_networks.publish_sandbox_events("connect", record)
        return record.sandbox

    async def _claim_ports(self, spec: SandboxSpec) -> tuple[HostPort, ...]:
        """Reserve the published ports of a sandbox, unless all its networks are internal."""
        if not spec.host_ports or not self._planner.can_publish_ports(spec):
            return ()
        wanted, ipv6 = self._planner.host_ports(spec)
        claim = self._machine.sandboxes.claim_ports
        return await self._helper.run(claim, spec.id, wanted, ipv6)

    async def _empty_namespace(self, spec: SandboxSpec) -> EmptyNamespace:
        """Return an empty network namespace: the prepared one, or a new one."""
        sandboxes, sysctls = self._machine.sandboxes, network_sysctls(spec.sysctls)
        ready = sandboxes.take_spare_netns(sysctls)
        return (
            await self._helper.run(sandboxes.create_empty_netns, sysctls)
            if ready is None
            else ready
        )

    async def _prepare_spare(self) -> None:
        """Prepare an empty network namespace for the next sandbox."""
        await asyncio.sleep(_SPARE_AFTER_S)
        await self._helper.run(self._machine.sandboxes.prepare_spare_netns)

    async def close_sandbox(self, sandbox_id: str) -> None:
        await self._resolvers.stop_resolver(sandbox_id)
        record = self._machine.records.get(sandbox_id)
        try:
            await self._helper.run(self._machine.destroy_sandbox, sandbox_id)
        except OSError as error:
            # If its namespace could not be removed, the sandbox still exists.
            if record is not None and sandbox_id not in self._machine.records:
                self._give_back_later(record.legs)
            self._machine.damaged = True
            raise wrap_os_error(
                f"remove the network of container {sandbox_id[:12]}", error
            ) from error
        if record is not None:
            self._planner.release_addresses(record.legs)
            self._node_networks.publish_sandbox_events("disconnect", record)
        await self._own.remove_unused_copies()

    def _give_back_later(self, endpoints: Iterable[Endpoint]) -> None:
        """Release the addresses of removed endpoints at the end of the next repair.

        Until then, published ports may still lead to them.
        """
        self._machine.leftovers += endpoints
        self._machine.damaged = True

    async def set_attachments(
        self, sandbox_id: str, attachments: tuple[Attachment, ...]
    ) -> Sandbox:
        old = self._machine.records.get(sandbox_id)
        if old is None:
            raise NotFound(f"container {sandbox_id[:12]} has no network here")
        if old.spec.mode != "private":
            raise Forbidden(
                f"container {sandbox_id[:12]} cannot be connected to networks, because its network "
                f"mode is {old.spec.mode}"
            )
        await self._own.create_local_copies(attachments)
        spec = replace(old.spec, attachments=attachments, internal_only=not attachments)
        record = self._planner.plan_attachments(old, spec)
        fresh = [
            endpoint
            for endpoint in record.legs
            if endpoint.network_id not in sandbox_network_ids(old)
        ]
        gone = [
            endpoint
            for endpoint in old.legs
            if endpoint.network_id not in sandbox_network_ids(record)
        ]
        had_ports = bool(old.sandbox.host_ports)
        # If release 0.1.0 connected a container to its first open network, the ports may belong to
        # another container by now. This must not prevent later changes.
        was_open = any(endpoint.gateway or endpoint.gateway6 for endpoint in old.legs)
        try:
            if not (had_ports or was_open) and (ports := await self._claim_ports(spec)):
                record = replace(record, sandbox=replace(record.sandbox, host_ports=ports))
            await self._helper.run(self._machine.sandboxes.replace_endpoints, record, self._table)
        except (OSError, ShoalError) as error:
            # If only the load balancing or the ports failed, the container keeps its new addresses.
            now = self._machine.records[sandbox_id]
            if now == old or now.changing:
                self._machine.damaged |= now.changing
                self._planner.release_addresses(fresh)
                if not had_ports:
                    await self._helper.run(self._machine.sandboxes.release_ports, sandbox_id)
            else:
                self._give_back_later(gone)
                await self._announce(old, now)
            if isinstance(error, OSError):
                raise wrap_os_error(f"connect container {sandbox_id[:12]}", error) from error
            raise
        self._planner.release_addresses(gone)
        if record.sandbox.host_ports or needs_node_ipv6(record, self._table):
            await self._watch.retry_busy_ports()
            record = self._machine.records[sandbox_id]
        await self._announce(old, record)
        await self._own.remove_unused_copies()
        return record.sandbox

    async def _announce(self, old: SandboxRecord, record: SandboxRecord) -> None:
        """Tell DNS and the readers of events that a sandbox has other networks."""
        await self._resolvers.stop_resolver(old.spec.id)
        self._resolvers.start_resolver(record, self._machine.sandboxes.namespaces.get(old.spec.id))
        self._node_networks.publish_sandbox_events("disconnect", old, besides=record)
        self._node_networks.publish_sandbox_events("connect", record, besides=old)

    async def rename_sandbox(self, sandbox_id: str, name: str) -> None:
        old = self._machine.records.get(sandbox_id)
        if old is not None:
            record = replace(old, spec=replace(old.spec, name=name))
            await self._store(record)
            self._resolvers.register_names(record)

    async def renew_resolv_conf(self, sandbox_id: str, write: Callable[[str, str], None]) -> None:
        if (old := self._machine.records.get(sandbox_id)) is None:
            return
        text = self._planner.resolv_conf(old.spec, self._settings.text)
        if text != old.sandbox.resolv_conf:
            await run_in_thread_shielded(write, old.sandbox.resolv_conf, text)
            await self._store(replace(old, sandbox=replace(old.sandbox, resolv_conf=text)))

    async def mark_sandbox_shared(self, sandbox_id: str) -> None:
        old = self._machine.records.get(sandbox_id)
        if old is not None and not old.shared:
            await self._store(replace(old, shared=True))

    async def _store(self, record: SandboxRecord) -> None:
        try:
            await self._helper.run(self._machine.sandboxes.save_record, record)
        except OSError as error:
            raise wrap_os_error(f"write to {self._state_dir}", error) from error


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
