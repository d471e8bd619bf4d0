"""Creates, changes and removes the sandboxes (network namespaces) of this node's containers.

Use `SandboxManager` only on the thread of `NetnsThread`, except where a method says otherwise.
"""

import logging
import random
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address, ip_interface
from pathlib import Path
from typing import Protocol

from msgspec.structs import replace

from common.errors import ShoalError, Unavailable
from worker.network import ipv6_forwarding, netns
from worker.network.conntrack_cleanup import ConntrackSweepQueue, StaleConnections
from worker.network.endpoint_table import EndpointTable
from worker.network.ingress.nat_table import HostPortMapping, NatTable
from worker.network.ingress.port_allocator import PortAllocator
from worker.network.ipam import Address, Range
from worker.network.model import HostPort
from worker.network.netns import NetnsThread
from worker.network.sandbox.isolator import Isolator
from worker.network.sandbox.sandbox import (
    EmptyNamespace,
    Endpoint,
    EndpointLinkSpec,
    SandboxNamespace,
    SandboxRecord,
)
from worker.network.sandbox.sandbox_table import SandboxTable
from worker.network.state_files import JsonFileStore

log = logging.getLogger(__name__)


class NetworkAttacher(Protocol):
    """Connects sandboxes to the networks of this node. `AttachedNetworks` implements it."""

    def ensure_network(self, endpoint: Endpoint, table: EndpointTable) -> None:
        """Create the network of `endpoint` on this node if needed.

        Raises OSError, and the errors of `UserBridges.create`.
        """
        ...

    def prepare_link(self, endpoint: Endpoint, namespace: int) -> EndpointLinkSpec:
        """Return where to create the outer end of the endpoint's veth pair.

        A macvlan or ipvlan link has no outer end: this call creates the link itself, in
        `namespace`.
        """
        ...

    def attach(self, endpoint: Endpoint) -> None:
        """Connect the outer end of the veth pair to the network's bridge."""
        ...

    def load_vips(self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint]) -> None:
        """Replace the VIPs in `namespace` by those of the networks that these endpoints are on."""
        ...

    def unregister_endpoints(
        self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint]
    ) -> None:
        """Make the eBPF load balancer and the node's bridge forget these endpoints."""
        ...

    def remove_unused(self) -> None:
        """Remove the overlays that no sandbox uses."""
        ...


class SandboxManager:
    """All sandboxes of this node.

    `records` and `namespaces` are by container id. A container with host networking has only a
    record.
    """

    def __init__(
        self,
        *,
        helper: NetnsThread,
        journal: JsonFileStore,
        directory: Path,
        ports: PortAllocator,
        attacher: NetworkAttacher,
        present: SandboxTable,
        flows: ConntrackSweepQueue,
        isolator: Isolator,
        tables: tuple[NatTable, NatTable],
        rng: random.Random,
    ) -> None:
        self.isolator = isolator
        self._tables = tables  # for published ports: IPv4, IPv6
        self._flows = flows
        self._helper = helper
        self._journal = journal
        self._directory = directory
        self._ports = ports
        self._attacher = attacher
        self._rng = rng
        self._spare: EmptyNamespace | None = None  # an empty namespace, ready for the next sandbox
        self._present = present
        self.records, self.namespaces = present.records, present.namespaces
        # IPv6 subnet of the node's own bridge; None while it has no IPv6
        self.subnet6: Range | None = None

    def close(self) -> None:
        """Close the daemon's descriptors, and remove the spare namespace.

        The sandboxes stay, for the next daemon.
        """
        self._journal.write_backup_copies()
        for namespace in self.namespaces.values():
            namespace.close()
        if self._spare is not None:
            self._spare.remove()

    def adopt_existing(self, table: EndpointTable, overlays: Collection[str]) -> None:
        """Restore the sandboxes of an earlier daemon; drop records whose namespace is gone.

        `overlays`: ids of the overlays that still exist on this node. Endpoints on other overlays
        are created again.
        """
        found = self._journal.load_all("sandboxes", SandboxRecord)
        self._present.lost = self._journal.unreadable_ids("sandboxes", found)
        for record in found.values():
            container_id = record.spec.id
            if record.spec.mode == "host":
                self.records[container_id] = record
                continue
            namespace = SandboxNamespace.adopt(
                self._helper, Path(record.sandbox.netns), layouts=record.table_layouts
            )
            if namespace is None:
                self._journal.try_remove("sandboxes", container_id)
                continue
            self.namespaces[container_id] = namespace
            self.records[container_id] = record
            if record.spec.mode == "private":
                self._adopt(record, namespace, table, overlays)

    def _adopt(
        self,
        record: SandboxRecord,
        namespace: SandboxNamespace,
        table: EndpointTable,
        overlays: Collection[str],
    ) -> None:
        namespace.open_dns_sockets()
        cut = [
            endpoint.name
            for endpoint in record.legs
            if endpoint.network_id and not endpoint.local and endpoint.network_id not in overlays
        ]
        if cut:
            record = replace(record, changing=True, unfinished=(*record.unfinished, *cut))
        if record.changing:
            self._finish(record, namespace, table)
        self.isolator.isolate(namespace, record)
        self._attacher.load_vips(namespace, record.legs)
        for port in record.sandbox.host_ports:
            self._ports.claim(record.spec.id, port, force=True)
        self._open_hosts(record)

    def sync_subnet_routes(self, network_id: str, table: EndpointTable) -> None:
        """Give the sandboxes on an overlay routes to the subnets that it has got since their start.

        Raises OSError.
        """
        network = table.network(network_id)
        if network is None or len(subnets := [o.subnet for o in network.subnets]) == 1:
            return
        for container_id in self._present.containers_on_network(network_id):
            record, legs = self.records[container_id], []
            for leg in record.legs:
                own = [address for address in (leg.address, leg.address6) if address]
                if leg.network_id != network_id or len(own) + len(leg.routes) >= len(subnets):
                    legs.append(leg)
                    continue
                direct = {str(ip_interface(address).network) for address in own}
                legs.append(replace(leg, routes=tuple(one for one in subnets if one not in direct)))
                self.namespaces[container_id].set_subnet_routes(legs[-1])
            if tuple(legs) != record.legs:
                # The load balancer's rules name the subnets, too.
                self._attacher.load_vips(self.namespaces[container_id], legs)
                record = replace(record, legs=tuple(legs))
                self.isolator.set_up_host_routing(self.namespaces[container_id], record)
                self._keep_derived(record)

    def finish_interrupted_changes(self, table: EndpointTable) -> None:
        """Complete the interrupted changes of all sandboxes. Errors are only logged."""
        for container_id, record in list(self.records.items()):
            if record.changing:
                self._finish(record, self.namespaces[container_id], table)

    def _finish(
        self, record: SandboxRecord, namespace: SandboxNamespace, table: EndpointTable
    ) -> None:
        """Complete an interrupted change: make the links of the sandbox match `record`.

        Errors are only logged. The record then keeps `changing`, so the next audit tries again.
        """
        self.records[record.spec.id] = record  # even if the disk is full
        try:
            self._keep(record)
            complete = self._complete_links(record, namespace)
            for endpoint in record.legs:
                if endpoint.name not in complete:
                    self._connect(namespace, [endpoint], table)
            namespace.set_default_routes(record.legs)
            namespace.remove_ipv6_table()
            self._keep(replace(record, changing=False, unfinished=()))
        except (OSError, ShoalError) as error:
            log.error("container %s lacks a network: %s", record.spec.id[:12], error)

    def _complete_links(self, record: SandboxRecord, namespace: SandboxNamespace) -> set[str]:
        """Return the names of the sandbox's links that match `record`.

        If a change was interrupted, remove all other links.
        """
        names = {endpoint.name for endpoint in record.legs}
        if record.changing:
            there = namespace.link_names()
            names = names & there - {*record.unfinished}
            namespace.remove_links(sorted(there - names))
        return names

    def remove_orphans(self, others: Iterable[str]) -> list[Address]:
        """Remove namespaces that belong to no sandbox, except those at the paths in `others`.

        If some records cannot be read, no namespace is removed, because running containers may use
        them. Then return the addresses in the namespaces without a record: other containers must
        not get these.
        """
        known = {record.sandbox.netns for record in self.records.values()} | set(others)
        unknown = [path for path in self._directory.glob("*") if str(path) not in known]
        if self._present.lost:
            return [address for path in unknown for address in self._addresses(path)]
        for path in unknown:
            netns.unmount(path)
        return []

    def _addresses(self, path: Path) -> list[Address]:
        namespace = SandboxNamespace.adopt(self._helper, path, layouts=())
        if namespace is None:
            return []
        try:
            return namespace.addresses()
        finally:
            namespace.close()

    def claim_ports(
        self, container_id: str, wanted: Sequence[HostPort], ipv6: bool
    ) -> tuple[HostPort, ...]:
        """Reserve ports of this node for a container: all of them, or none if one fails.

        With `ipv6`, a port without an address is reserved for IPv4 and IPv6. Raises PortTaken,
        Invalid, Unavailable.
        """
        found = []
        try:
            for port in wanted:
                if port.host_ip == "::1" and not ipv6_forwarding.can_publish_on_loopback():
                    raise Unavailable(
                        f"port {port.published} cannot be published at ::1 while "
                        "net.bridge.bridge-nf-call-ip6tables is 1; use 127.0.0.1"
                    )
                both = ipv6 and not port.host_ip
                own = replace(port, host_ip="") if port.host_ip == "0.0.0.0" else port
                found.append(self._ports.claim(container_id, own, both=both))
                if both:
                    found.append(replace(found[-1], host_ip="::"))
            return tuple(found)
        except BaseException:
            self._ports.release(container_id)
            raise

    def check_ports_free(self, container_id: str, wanted: Sequence[HostPort], ipv6: bool) -> None:
        """Raise the errors of `claim_ports`, but not for the ports of services, which may go."""
        others = [port for port in wanted if not self._ports.is_published(port)]
        self.claim_ports(f"{container_id} on trial", others, ipv6)
        self.release_ports(f"{container_id} on trial")

    def release_ports(self, container_id: str) -> None:
        self._ports.release(container_id)

    def take_spare_netns(self, sysctls: dict[str, str]) -> EmptyNamespace | None:
        """Take the prepared namespace, and return it; None if there is none.

        With `sysctls`, the result is always None, because the prepared namespace does not have
        them. This method can also be called on the event loop.
        """
        if sysctls:
            return None
        spare, self._spare = self._spare, None
        return spare

    def create_empty_netns(self, sysctls: dict[str, str]) -> EmptyNamespace:
        """Create an empty network namespace.

        Raises OSError, or Invalid if the kernel refuses one of `sysctls`.
        """
        path = self._directory / f"{self._rng.getrandbits(48):012x}"
        return EmptyNamespace.create(self._helper, path, sysctls)

    def prepare_spare_netns(self) -> None:
        """Prepare an empty network namespace, so that the next sandbox starts about 1 ms sooner.

        Also write the copies of records that `set_up_sandbox` has delayed.
        """
        if self._spare is None:
            # if this fails, the creation of the next sandbox tries again, and reports the error
            with suppress(OSError):
                self._spare = self.create_empty_netns({})
        self._journal.write_backup_copies()

    def set_up_sandbox(
        self, record: SandboxRecord, empty: EmptyNamespace | None, table: EndpointTable
    ) -> None:
        """Turn `empty` into the sandbox of `record`; if that fails, remove `empty`.

        `empty` is None for a container with host networking.
        """
        namespace = empty and SandboxNamespace.from_empty(
            self._helper, empty, layouts=record.table_layouts
        )
        try:
            if namespace is not None and record.spec.mode == "private":
                self._equip(namespace, record, table)
            if namespace is not None:
                namespace.close_idle_netlink()
            self._keep(record, copy_later=True)
        except BaseException:
            if namespace is not None:
                self._attacher.unregister_endpoints(namespace, record.legs)
                namespace.destroy()
            self._release(record)
            raise
        if namespace is not None:
            self.namespaces[record.spec.id] = namespace

    def _keep(self, record: SandboxRecord, *, copy_later: bool = False) -> None:
        self._journal.put("sandboxes", record.spec.id, record, copy_later=copy_later)
        self.records[record.spec.id] = record

    def _keep_derived(self, record: SandboxRecord) -> None:
        """Keep a change that the next daemon can work out again from the endpoint table.

        A full disk is no error: a node that cannot apply the table does not even stop its tasks.
        """
        self.records[record.spec.id] = record
        try:
            self._keep(record)
        except OSError as error:
            log.warning("cannot save the networks of container %s: %s", record.spec.id[:12], error)

    def _equip(
        self, namespace: SandboxNamespace, record: SandboxRecord, table: EndpointTable
    ) -> None:
        for endpoint in record.legs:
            self._attacher.ensure_network(endpoint, table)
        namespace.open_dns_sockets()
        self._create_links(namespace, record.legs)
        self.isolator.isolate(namespace, record)
        self._attacher.load_vips(namespace, record.legs)
        self._open_hosts(record)

    def _connect(
        self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint], table: EndpointTable
    ) -> None:
        for endpoint in endpoints:
            self._attacher.ensure_network(endpoint, table)
        self._create_links(namespace, endpoints)

    def _create_links(self, namespace: SandboxNamespace, endpoints: Sequence[Endpoint]) -> None:
        self._flows.flush_before_reuse(_reached_at(endpoints))
        links = [
            self._attacher.prepare_link(endpoint, namespace.netns_fd) for endpoint in endpoints
        ]
        namespace.create_links(links)
        for link in links:
            if link.namespace >= 0:
                self._attacher.attach(link.endpoint)
        namespace.set_link_sysctls(endpoints)

    def replace_endpoints(self, record: SandboxRecord, table: EndpointTable) -> None:
        """Replace the endpoints of a sandbox by those of `record`.

        If the new endpoints cannot be created, the old ones are restored. If that fails, the record
        has `changing` afterwards. After a crash, `adopt_existing` completes the change.
        """
        container_id = record.spec.id
        old, namespace = self.records[container_id], self.namespaces[container_id]
        record = replace(record, changing=False, unfinished=())
        complete = self._complete_links(old, namespace)
        before = {one.name: one.network_id for one in old.legs if one.name in complete}
        after = {one.name: one.network_id for one in record.legs}
        fresh = [one for one in record.legs if before.get(one.name) != one.network_id]
        gone = [name for name, network_id in before.items() if after.get(name) != network_id]
        changed = tuple({*gone, *(one.name for one in fresh)})
        self._journal.put(
            "sandboxes", container_id, replace(record, changing=True, unfinished=changed)
        )
        try:
            namespace.remove_links(gone)
            self._connect(namespace, fresh, table)
            # The container may have set a default route of its own.
            if old.changing or _ways_out(old) != _ways_out(record):
                namespace.set_default_routes(record.legs)
            self._keep(record)
        except BaseException:
            # If the old endpoints cannot be restored now, `finish_interrupted_changes` does it
            # later.
            unfinished = (*old.unfinished, *changed)
            self.records[container_id] = replace(old, changing=True, unfinished=unfinished)
            namespace.remove_links(changed)
            self._connect(namespace, [one for one in old.legs if one.name in gone], table)
            namespace.set_default_routes(old.legs)
            self.isolator.isolate(namespace, old)
            self._keep(old)
            raise
        namespace.set_table_layouts(record.table_layouts)
        if left := {*_reached_at(old.legs)} - {*_addresses_of(record.legs)}:
            self.forget_udp_from(left)
        self._attacher.unregister_endpoints(namespace, old.legs)
        self.isolator.isolate(namespace, record)
        self._attacher.load_vips(namespace, record.legs)
        if self._way_in(old) != self._way_in(record):
            self._close_hosts(old)
            self._open_hosts(record)
        self._attacher.remove_unused()

    def assign_ipv6(self, wanted: Mapping[str, str], way: str) -> None:
        """Add IPv6 addresses to sandboxes on the node's bridge, and open their ports for IPv6.

        `wanted`: IPv4 address -> new IPv6 address (CIDR). `way`: the bridge's IPv6 address.
        Endpoints that have an IPv6 address are skipped, so the call can be repeated after a crash.
        """
        for record in list(self.records.values()):
            cidr = wanted.get(record.sandbox.node_address)
            endpoint = next((one for one in record.legs if not one.network_id), None)
            if cidr is None or endpoint is None or endpoint.address6:
                continue
            free = not any(one.gateway6 for one in record.legs)
            made = replace(endpoint, address6=cidr, gateway6=way if free else "")
            try:
                self.namespaces[record.spec.id].configure_ipv6([made])
            except (OSError, Unavailable) as error:  # the container may have deleted the link
                log.debug("no IPv6 for container %s: %s", record.spec.id[:12], error)
                continue
            endpoints = tuple(made if one is endpoint else one for one in record.legs)
            ports = record.sandbox.host_ports + (self._claim6(record) if free else ())
            sandbox = replace(record.sandbox, host_ports=ports)
            self._keep_derived(replace(record, legs=endpoints, sandbox=sandbox))
            self.isolator.set_up_host_routing(
                self.namespaces[record.spec.id], self.records[record.spec.id]
            )
            if free and any(one.address6 and one.overlay_subnets for one in endpoints):
                # For `udp_snat_rules`.
                self._attacher.load_vips(self.namespaces[record.spec.id], endpoints)
            self._open_hosts(self.records[record.spec.id])

    def refresh_host_routing(self) -> None:
        """Update the neighbours and routes of all sandboxes, for new addresses of the bridge."""
        for container_id, namespace in self.namespaces.items():
            self.isolator.set_up_host_routing(namespace, self.records[container_id])

    def _claim6(self, record: SandboxRecord) -> tuple[HostPort, ...]:
        """Reserve for IPv6 the ports that were published without an address, and return them.

        If a port cannot be reserved, this is only logged.
        """
        found = []
        # Only the spec tells 0.0.0.0 from no address. `claim_ports` has kept its order.
        asked = (port for port in record.spec.host_ports if ":" not in port.host_ip)
        claimed = (port for port in record.sandbox.host_ports if ":" not in port.host_ip)
        for wanted, port in zip(asked, claimed, strict=False):
            if not (wanted.host_ip or port.host_ip):
                try:
                    found.append(self._ports.claim(record.spec.id, replace(port, host_ip="::")))
                except ShoalError as error:
                    log.warning("container %s: %s", record.spec.id[:12], error)
        return tuple(found)

    def save_record(self, record: SandboxRecord) -> None:
        """Store a record whose change does not concern the kernel, such as a new name."""
        self._keep(record)

    def _open_hosts(self, record: SandboxRecord) -> None:
        for family, table in enumerate(self._tables):
            if targets := self._targets(record, family):
                table.add_host_ports(targets)

    def host_port_mappings(self, family: int) -> list[HostPortMapping]:
        """Return the host ports of all sandboxes on this node, for one IP version.

        `family`: 0 for IPv4, 1 for IPv6.
        """
        records = self.records.values()
        return [target for record in records for target in self._targets(record, family)]

    def _close_hosts(self, record: SandboxRecord) -> None:
        for family, table in enumerate(self._tables):
            if targets := self._targets(record, family):
                table.remove_host_ports(targets[0].address)

    def destroy(self, container_id: str, table: EndpointTable) -> None:
        """Remove a sandbox, its ports, and overlays that nothing else uses. Safe to repeat.

        After an error, published ports may still lead to the addresses of the sandbox.
        """
        record, namespace = self.records.get(container_id), self.namespaces.get(container_id)
        if record is not None and namespace is not None:
            lingers = namespace.has_lingering_sockets()
            if children := [
                leg.name for leg in record.legs if _must_go_first(leg, record, lingers=lingers)
            ]:
                with suppress(OSError):
                    namespace.remove_links(children)
            self._attacher.unregister_endpoints(namespace, record.legs)
            namespace.destroy()
            self._flows.remove_sandbox(namespace)
        self.records.pop(container_id, None)
        self.namespaces.pop(container_id, None)
        self._present.lost.discard(container_id)
        self._ports.release(container_id)
        self._journal.try_remove("sandboxes", container_id)
        if record is not None:
            self.forget_udp_from(_reached_at(record.legs))
            self._release(record)
            # Removing a backend from the endpoint table also flushes its conntrack entries.
            is_backend = any(map(table.is_backend_address, _reached_at(record.legs)))
            if is_backend or record.spec.host_ports or record.sandbox.host_ports:
                self.flush_conntrack(record.legs)

    def forget_udp_from(self, addresses: Iterable[str]) -> None:
        """Make conntrack forget the UDP connections that began at addresses without a sandbox.

        A server that sends to a client begins one, if conntrack has none. It leaves the node from
        the server's port, so the client's packets count as its replies. They keep it alive, and
        never reach the next task.
        """
        published = self._tables[0].published_ports
        has_udp_port = any(protocol == "udp" for protocol, _ in published)
        self._flows.add(StaleConnections(senders=set(addresses), may_hold_clients=has_udp_port))

    def flush_conntrack(self, endpoints: Iterable[Endpoint]) -> None:
        """Make conntrack forget the connections from published ports to removed endpoints."""
        self._flows.add(StaleConnections(gone=set(_reached_at(endpoints))))

    def _release(self, record: SandboxRecord) -> None:
        self._ports.release(record.spec.id)
        self._close_hosts(record)
        self._attacher.remove_unused()

    def _targets(self, record: SandboxRecord, family: int) -> list[HostPortMapping]:
        """Return the host ports of a sandbox, for one IP version.

        `family`: 0 for IPv4, 1 for IPv6.
        """
        address = self._way_in(record)[family]
        return [
            HostPortMapping(port.host_ip, port.protocol, port.published, address, port.target)
            for port in record.sandbox.host_ports
            if address and (":" in port.host_ip) is bool(family)
        ]

    def _way_in(self, record: SandboxRecord) -> tuple[str, str]:
        """Return the sandbox's addresses (IPv4, IPv6) to which its host ports lead; "" for none."""
        ipv4 = next((endpoint.address for endpoint in record.legs if endpoint.gateway), "")
        endpoint6 = next((endpoint for endpoint in record.legs if endpoint.gateway6), None)
        ipv6 = endpoint6.address6.partition("/")[0] if endpoint6 is not None else ""
        if endpoint6 is not None and not endpoint6.network_id:
            bridged = self.subnet6 is not None and ip_address(ipv6) in self.subnet6
            ipv6 = ipv6 if bridged else ""
        return ipv4.partition("/")[0], ipv6


def _ways_out(record: SandboxRecord) -> list[Endpoint]:
    return [endpoint for endpoint in record.legs if endpoint.default_routes]


def _reached_at(endpoints: Iterable[Endpoint]) -> Iterator[str]:
    """Yield the addresses of `endpoints` to which published ports can lead."""
    for endpoint in endpoints:
        if endpoint.address and (not endpoint.network_id or endpoint.gateway):
            yield endpoint.address.partition("/")[0]
        if endpoint.gateway6:
            yield endpoint.address6.partition("/")[0]


def _addresses_of(endpoints: Iterable[Endpoint]) -> Iterator[str]:
    for endpoint in endpoints:
        yield from (cidr.partition("/")[0] for cidr in (endpoint.address, endpoint.address6))


def _must_go_first(endpoint: Endpoint, record: SandboxRecord, *, lingers: bool) -> bool:
    """Whether to delete the link at once, which takes 30 ms, and not later with its namespace.

    This is needed if something that the link uses may soon be used again: the parent interface of a
    macvlan or ipvlan link; on a bridge, a MAC or address that the user chose; or any address, if
    other containers stay in the sandbox, or its namespace `lingers`. The old link would get the
    frames of the next one with its MAC. Only the bridge of an overlay is told each MAC's port.
    """
    if lingers and not endpoint.overlay_subnets:
        return True
    own = (item for item in record.spec.attachments if item.network_id == endpoint.network_id)
    if endpoint.local and any(item.address or item.address6 or item.mac for item in own):
        return True
    asked = any(item.mac == endpoint.mac for item in record.spec.attachments)
    return record.shared or not endpoint.near or (asked and not endpoint.network_id)
