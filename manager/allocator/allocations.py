"""Records which VNIs, subnets, addresses, ports and node indexes are in use, and assigns new ones.

A new leader calculates these records from the store, with `AllocationState.from_store`. A task
keeps its addresses until its state is final, or until it is deleted. Before that, a process could
still answer at these addresses.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Generator, Hashable, Iterator
from functools import partial
from itertools import zip_longest
from typing import TypeVar

from msgspec.structs import replace

from common.log import rate_limited_logger
from common.model import proxy_network
from common.model.cluster import NODE_POOL, Cluster, overlapping_node_subnets
from common.model.network import IPAM, ON_EVERY_NODE, Network
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node
from common.model.service import Endpoint, EndpointSpec, Service, VirtualIP
from common.model.sidecars import owner_key
from common.model.task import NetworkAttachment, NetworkAttachmentConfig, Task
from manager.allocator.host_networks import HostSubnet, likely_provider_ranges, widest_overlap_hint
from manager.allocator.ipam import (
    SIZE6,
    AddressPool,
    BadSubnet,
    DualStackPools,
    PoolFull,
    SubnetPool,
    address_pools_by_family,
    allocate_extra_subnet,
    allocate_subnets,
    ipv6_ula_prefix,
    mac_for_ip,
    parse_subnet,
    requested_subnets,
)
from manager.allocator.port_allocator import PortAllocator, PortTaken
from manager.allocator.vni import new_node_index_pool, new_vni_pool, requested_vni
from manager.control.chunked_iteration import for_each_in_chunks
from manager.specs.defaults import endpoint_ports
from manager.store.view import View

log = rate_limited_logger(__name__)

T = TypeVar("T")

# Values of `AllocationBlocked.cause`. The cause can also be ("network", id or name) or ("service",
# id).
SUBNETS = "subnets"
PORTS = "ports"
INDEXES = "indexes"

PENDING_MESSAGE = "pending task scheduling"  # message of a task that waits for the scheduler
# A network grows to at most this many IPv4 subnets. Each container has a route for each of them.
SUBNETS_MAX = 64


class AllocationBlocked(Exception):
    """An object, such as a service or a task, cannot get its addresses or ports now.

    `cause` says what is missing. When this changes, try again. `reason` is a text for the user.
    `full_network` is the name of the network that has no free address, if any.
    """

    def __init__(self, cause: Hashable, reason: str, full_network: str = "") -> None:
        super().__init__(reason)
        self.cause = cause
        self.reason = reason
        self.full_network = full_network


class NetworkFull(AllocationBlocked):
    """A network has no free IPv4 address."""

    def __init__(self, network: Network, reason: str) -> None:
        super().__init__(("network", network.id), reason, network.spec.name)
        self.network = network


def holds_addresses(task: Task) -> bool:
    """Whether a container of `task` could still use the task's addresses."""
    return not task.status.state.has_ended


def is_allocated(network: Network) -> bool:
    return network.is_node_local or bool(network.vni and network.ipam.config)


class AllocationState:
    """Records which VNIs, subnets, addresses, ports and node indexes are in use."""

    def __init__(self, cluster: Cluster | None) -> None:
        self.subnets = _pools(cluster)
        self.vnis = new_vni_pool()
        self.indexes = new_node_index_pool(cluster)
        self.node_pool = cluster.node_pool if cluster else NODE_POOL
        self.ports = PortAllocator()
        # network id -> its addresses: one item for IPv4, and one for IPv6 if the network uses it
        self._networks: dict[str, tuple[AddressPool, ...]] = {}

    @classmethod
    def from_store(cls, view: View) -> Generator[None, None, "AllocationState"]:
        """Build the records from the objects in the store, and return them.

        This is a generator that yields between small steps.
        """
        books = cls(next(iter(view.find(Cluster)), None))
        yield from for_each_in_chunks(view.all(Node), books._claim_node)
        yield from for_each_in_chunks(view.all(Network), books.claim_network)
        yield from for_each_in_chunks(view.all(Service), books._claim_service)
        yield from for_each_in_chunks(view.all(Task), books.claim_task)
        yield from for_each_in_chunks(view.all(ContainerAttachment), books._claim_container)
        books._resume()
        return books

    def _claim_node(self, node: Node) -> None:
        if node.index:
            self.indexes.mark_used(node.index)

    def _claim_service(self, service: Service) -> None:
        self.ports.mark_used(service.id, service.endpoint.ports)
        for vip in service.endpoint.virtual_ips:
            self._claim_address(service.id, vip.network_id, vip.addr)

    def _claim_container(self, item: ContainerAttachment) -> None:
        for address in filter(None, (item.address, item.address6)):
            self._claim_address(item.id, item.network_id, address)

    def _resume(self) -> None:
        for rotation in (self.vnis, self.indexes, self.ports, self.subnets):
            rotation.resume_after_highest()
        for families in self._networks.values():
            for addresses in families:
                addresses.resume_after_highest()

    def set_address_pools(self, cluster: Cluster) -> None:
        """Use the address pools in the settings of `cluster`, which was just created."""
        pools = _pools(cluster)
        for pool, before in zip(pools, self.subnets, strict=True):
            pool.copy_used_from(before)
        self.subnets = pools
        self.node_pool = cluster.node_pool
        indexes, self.indexes = self.indexes, new_node_index_pool(cluster)
        self.indexes.copy_used_from(indexes)

    def claim_network(self, network: Network) -> None:
        """Record the VNI and subnets of a network, as far as it already has them."""
        if network.vni:
            self.vnis.mark_used(network.vni)
        if network.ipam.config:
            self._networks[network.id] = address_pools_by_family(network.ipam.config)
            for config in network.ipam.config:
                subnet = parse_subnet(config.subnet)
                self.subnets.pool_for(subnet).mark_used(subnet, network.spec.name)

    def claim_task(self, task: Task) -> None:
        if holds_addresses(task):
            for attachment in task.networks_attachments:
                for address in attachment.addresses:
                    self._claim_address(task.id, attachment.network_id, address)

    def _claim_address(self, owner: str, network_id: str, cidr: str) -> None:
        for addresses in self._networks.get(network_id, ()):
            addresses.mark_used(owner, cidr)

    # Networks

    def allocate_network(self, network: Network, near: Collection[HostSubnet] = ()) -> Network:
        """Assign a VNI and subnets to `network`, and return it. Raises AllocationBlocked.

        `near` has the nodes' own networks, and their routes. A subnet from the pool does not
        overlap with these networks. The subnet lies within the range of a route only if no other
        subnet is free. The same applies to the `likely_provider_ranges`.
        """
        requested = requested_vni(network.spec)
        if not network.vni and requested in self.vnis:
            raise AllocationBlocked(
                SUBNETS, f"VXLAN identifier {requested} is in use by another network"
            )
        if not network.ipam.config:
            try:
                ipam = self._plan(network, near)
            except BadSubnet as error:
                raise AllocationBlocked(SUBNETS, str(error)) from error
            network = replace(network, ipam=ipam)
            self._networks[network.id] = address_pools_by_family(ipam.config)
        if not network.vni:
            vni = requested or self.vnis.allocate()
            if vni is None:
                raise AllocationBlocked(SUBNETS, "all VXLAN network identifiers are in use")
            if requested:
                self.vnis.mark_used(requested)
            network = replace(network, vni=vni)
        return replace(network, allocation_error="")

    def _plan(self, network: Network, near: Collection[HostSubnet]) -> IPAM:
        for subnet in requested_subnets(network.spec):
            if any(
                number in self.indexes
                for number in overlapping_node_subnets(self.node_pool, subnet)
            ):
                raise BadSubnet(f"subnet {subnet} overlaps with addresses of the nodes' containers")
        return self._beside(near, partial(allocate_subnets, network, self.subnets))

    def _beside(self, near: Collection[HostSubnet], take: Callable[[set[str]], T]) -> T:
        """Call `take` with the ranges to avoid. If it finds no subnet, allow large routes.

        If that is not enough, allow what a single worker reports: it must not stop the others.
        """
        likely = likely_provider_ranges(near, self.subnets.ipv4.ranges)

        def take_beside(items: Collection[HostSubnet]) -> T:
            known = {str(item.range) for item in items}
            for ranges in likely:
                with contextlib.suppress(PoolFull):
                    return take(known | ranges)
            return take(known)

        try:
            return take_beside(near)
        except BadSubnet:
            size = self.subnets.ipv4.size
            hard = [item for item in near if not item.routed or item.range.prefixlen >= size]
        with contextlib.suppress(PoolFull):
            return take_beside(hard)
        reporters = Counter(range for range, _ in {(item.range, item.node) for item in hard})
        hard = [item for item in hard if not item.of_worker or reporters[item.range] > 1]
        try:
            taken = take_beside(hard)
        except PoolFull as error:
            raise BadSubnet(
                f"{error}{widest_overlap_hint(hard, self.subnets.ipv4.ranges)}"
            ) from error
        log.warning("the address pool is full, so an overlay network overlaps with a worker's own")
        return taken

    def add_subnet(self, network: Network, near: Collection[HostSubnet]) -> Network:
        """Return `network` with one more IPv4 subnet from the pool. Raises BadSubnet.

        For `near`, see `allocate_network`.
        """
        addresses = self._networks[network.id][0]
        if len(addresses.ranges) >= SUBNETS_MAX:
            raise BadSubnet(f"it has {SUBNETS_MAX} subnets; use a network with a larger --subnet")
        config = self._beside(near, partial(allocate_extra_subnet, network, self.subnets.ipv4))
        addresses.add_subnet(config)
        return replace(network, ipam=replace(network.ipam, config=(*network.ipam.config, config)))

    def release_network(self, network: Network) -> None:
        if network.vni:
            self.vnis.release(network.vni)
        for addresses in self._networks.pop(network.id, ()):
            for range in addresses.ranges:
                self.subnets.pool_for(range).release(range)

    # Services

    def allocate_endpoint(self, service: Service, view: View) -> Endpoint:
        """Assign the published ports and VIPs of `service`, and return them.

        With endpoint mode `vip`, the service gets one VIP for each overlay, or two if the overlay
        uses IPv6. Ports and VIPs that the service already has and still needs do not change.
        `release_unused` frees those that it no longer needs. Raises AllocationBlocked if a port,
        network or VIP is not available.
        """
        wanted = endpoint_spec(service)
        networks = list(_networks(service, view)) if wanted.mode == "vip" else []
        is_dynamic = any(not port.published_port for port in wanted.ports)
        named = {
            (port.protocol, port.published_port)
            for other in (view.all(Service) if is_dynamic else ())
            for port in endpoint_ports(other.spec)
        }
        try:
            ports = self.ports.allocate(service.id, wanted.ports, service.endpoint, named)
        except PortTaken as error:
            owner = view.get(Service, error.owner)
            by = f" by service {owner.spec.name}" if owner is not None else ""
            raise AllocationBlocked(PORTS, f"{error}{by}") from error
        try:
            vips = tuple(
                VirtualIP(network_id=network.id, addr=address)
                for network in networks
                for address in self._take(service.id, network)
            )
        # Free the new ports and VIPs, because the service did not get all that it needs.
        except AllocationBlocked:
            self.ports.release(service.id, keep=service.endpoint.ports)
            had = {vip.network_id for vip in service.endpoint.virtual_ips}
            for network in networks:
                if network.id not in had:
                    self._release(service.id, network.id)
            raise
        return Endpoint(spec=wanted, ports=ports, virtual_ips=vips)

    def release_unused(self, service: Service, endpoint: Endpoint) -> Iterator[Hashable]:
        """Free the ports and VIPs of `service` that `endpoint` no longer has.

        Yield each `AllocationBlocked.cause` that has changed: objects that wait for it can be tried
        again.
        """
        if self.ports.release(service.id, keep=endpoint.ports):
            yield PORTS
        kept = {vip.network_id for vip in endpoint.virtual_ips}
        for vip in service.endpoint.virtual_ips:
            if vip.network_id not in kept and self._release(service.id, vip.network_id):
                yield ("network", vip.network_id)

    # Tasks

    def attach_task(self, task: Task, view: View) -> tuple[NetworkAttachment, ...]:
        """Assign addresses to the task on its overlays, and return its connections to networks.

        Raises AllocationBlocked if a network is missing, is not ready or has no free address. In
        this case, the task gets no addresses at all.
        """
        attachments = list(_requested_networks(task, view))
        try:
            attached = tuple(
                _attachment(
                    network,
                    attachment,
                    () if network.is_node_local else self._take(task.id, network),
                )
                for network, attachment in attachments
            )
        except AllocationBlocked:
            for network, _ in attachments:
                self._release(task.id, network.id)
            raise
        if proxy_network.is_proxy_task(task):
            return tuple(map(_as_proxy, attached))
        return attached

    def release_task(self, task: Task) -> Iterator[Hashable]:
        """Free the addresses of a task that has ended or was deleted.

        Yield each `AllocationBlocked.cause` that has changed: objects that wait for it can be tried
        again.
        """
        for attachment in task.networks_attachments:
            if self._release(task.id, attachment.network_id):
                yield ("network", attachment.network_id)

    # Containers that are not tasks

    def attach_container(self, item: ContainerAttachment, view: View) -> ContainerAttachment:
        """Assign addresses to `item`, and return it. Raises AllocationBlocked if this fails."""
        network = view.get(Network, item.network_id)
        if network is None or not is_allocated(network):
            problem = network.allocation_error if network is not None else "it was removed"
            raise AllocationBlocked(
                SUBNETS, f"the network is not ready: {problem or 'it has no addresses'}"
            )
        try:
            found = self._take(item.id, network, item.wish, item.wish6)
        except AllocationBlocked:
            self._release(item.id, network.id)
            raise
        return replace(
            item, address=found[0], address6="".join(found[1:]), mac=mac_for_ip(found[0])
        )

    def release_container(self, item: ContainerAttachment) -> Iterator[Hashable]:
        """Free the addresses of `item`.

        Yield each `AllocationBlocked.cause` that has changed: objects that wait for it can be tried
        again.
        """
        if self._release(item.id, item.network_id):
            yield ("network", item.network_id)

    def _take(self, owner: str, network: Network, *requested: str) -> tuple[str, ...]:
        """Return an IPv4 address for `owner`, and an IPv6 address if the network uses IPv6.

        `requested` are the addresses that `owner` asks for. Without one, `owner` keeps its address,
        or gets the next free one. Raises AllocationBlocked if an address is not available.
        """
        families, found, cause = self._networks[network.id], [], ("network", network.id)
        if any(requested[len(families) :]):
            raise AllocationBlocked(
                cause, f"network {network.spec.name} has no IPv6; create it with --ipv6"
            )
        for addresses, fixed in zip_longest(families, requested[: len(families)]):
            try:
                address = addresses.reserve(owner, fixed) if fixed else addresses.allocate(owner)
            except BadSubnet as error:
                raise AllocationBlocked(cause, str(error)) from error
            if address is None:
                why = (
                    f"no free address in network {network.spec.name}: {addresses.usage_text} in use"
                )
                if addresses is families[0]:
                    raise NetworkFull(network, why)
                raise AllocationBlocked(cause, why, network.spec.name)
            found.append(address)
        return tuple(found)

    def _release(self, owner: str, network_id: str) -> bool:
        """Free the addresses of `owner` in a network. Return whether it had any."""
        freed = [addresses.release(owner) for addresses in self._networks.get(network_id, ())]
        return any(freed)


def _pools(cluster: Cluster | None) -> DualStackPools:
    if cluster is None:
        return DualStackPools(SubnetPool((), 24), SubnetPool((ipv6_ula_prefix(""),), SIZE6))
    ipv4 = SubnetPool(cluster.default_addr_pool, cluster.subnet_size, (cluster.node_pool,))
    return DualStackPools(ipv4, SubnetPool((ipv6_ula_prefix(cluster.id),), SIZE6))


def endpoint_spec(service: Service) -> EndpointSpec:
    """Return the endpoint settings of `service`. The default mode is `vip`."""
    spec = service.spec.endpoint_spec or EndpointSpec()
    return replace(spec, mode=spec.mode or "vip")


def needs_no_allocation(service: Service) -> bool:
    """Whether new tasks of `service` need neither addresses nor new ports."""
    wanted = service.spec.task_template.networks or service.spec.networks
    endpoint = service.endpoint
    return not (wanted or endpoint.virtual_ips) and endpoint.spec == endpoint_spec(service)


def is_endpoint_current(service: Service, view: View) -> bool:
    """Whether the service's ports and VIPs match its current spec."""
    wanted = endpoint_spec(service)
    if service.endpoint.spec != wanted:
        return False
    have = {vip.network_id for vip in service.endpoint.virtual_ips}
    if wanted.mode != "vip":
        return not have
    if owner_key(service.spec.task_template):
        return True  # a sidecar needs no new VIP
    try:
        return have == {network.id for network in _networks(service, view)}
    except AllocationBlocked:
        return False


def _networks(service: Service, view: View) -> Iterator[Network]:
    if owner_key(service.spec.task_template):
        # A sidecar keeps the VIPs that it had before, since clients may still use them.
        had = dict.fromkeys(vip.network_id for vip in service.endpoint.virtual_ips)
        yield from filter(None, (view.get(Network, id) for id in had))
    attachments = service.spec.task_template.networks or service.spec.networks
    for network, _ in _resolved(attachments, view):
        if not network.is_node_local:
            yield network


def _requested_networks(
    task: Task, view: View
) -> Iterator[tuple[Network, NetworkAttachmentConfig]]:
    attachments = task.spec.networks
    service = view.get(Service, task.service_id) if task.service_id and not attachments else None
    return _resolved(attachments or (service.spec.networks if service is not None else ()), view)


def _resolved(
    attachments: tuple[NetworkAttachmentConfig, ...], view: View
) -> Iterator[tuple[Network, NetworkAttachmentConfig]]:
    """Yield each network that `attachments` ask for, once, with its first attachment.

    Networks in ON_EVERY_NODE are left out. Raises AllocationBlocked if a network is missing or has
    no subnet yet.
    """
    seen = set()
    for attachment in attachments:
        if attachment.target in ON_EVERY_NODE:
            continue
        network = find_network(attachment.target, view)
        if network is None:
            cause = ("network", attachment.target)
            raise AllocationBlocked(cause, f"network {attachment.target} does not exist; create it")
        if not is_allocated(network):
            problem = network.allocation_error or "it has no addresses yet"
            reason = f"network {network.spec.name} is not ready: {problem}"
            raise AllocationBlocked(("network", network.id), reason)
        if network.id not in seen:
            seen.add(network.id)
            yield network, attachment


def find_network(target: str, view: View) -> Network | None:
    """Return the network with this id or name, or None."""
    found = view.get(Network, target)
    return found or next(iter(view.find(Network, name=target)), None)


def _as_proxy(attachment: NetworkAttachment) -> NetworkAttachment:
    if attachment.network_id != proxy_network.NETWORK_ID:
        return attachment
    prefix = proxy_network.PROXY_MAC
    return replace(attachment, mac=prefix + attachment.mac[len(prefix) :])


def _attachment(
    network: Network, attachment: NetworkAttachmentConfig, addresses: tuple[str, ...]
) -> NetworkAttachment:
    return NetworkAttachment(
        network_id=network.id,
        network_name=network.spec.name,
        addresses=addresses,
        mac=mac_for_ip(addresses[0]) if addresses else "",
        aliases=attachment.aliases,
        options=attachment.driver_opts,
        config=(network.spec.config_from or {}).get("Network", ""),
        encrypted=network.spec.is_encrypted,
        internal=network.spec.internal,
    )
