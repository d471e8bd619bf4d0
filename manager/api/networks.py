"""Reads, creates and removes the networks of the cluster."""

import asyncio
import ipaddress
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from common.errors import Conflict, Forbidden, Invalid, NotFound, NotSupported
from common.ids import IdGenerator
from common.model.caller_context import non_admin_caller
from common.model.cluster import Cluster, overlapping_node_subnets
from common.model.extension_labels import STACK
from common.model.network import (
    ENCRYPTED,
    INGRESS,
    IPAM,
    OVERLAY,
    VNI_OPTION,
    Network,
    NetworkSpec,
)
from common.model.network_attachment import ContainerAttachment
from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from common.waiting import at_most
from common.whole_numbers import is_whole_number
from manager.access.authorization import authorize_new_names
from manager.allocator import ipam
from manager.allocator.allocations import SUBNETS_MAX, is_allocated
from manager.allocator.host_networks import host_networks
from manager.allocator.vni import VNI_LAST, VNI_LOWEST, requested_vni
from manager.api import ingress_network, validate
from manager.api.services import PREDEFINED
from manager.deployments import removed_stacks
from manager.queries import visibility
from manager.queries.lookup import find_network
from manager.store.store import Store, Tx, View

NODE_DRIVERS = ("bridge", "macvlan", "ipvlan")
# Maximum number of seconds to wait until a new network has subnets, or until nodes report that they
# removed a network.
NEWS_S = 2.0
MTU_OPTION = "com.docker.network.driver.mtu"


class NodeNetworkOverlap(Conflict):
    """A subnet overlaps with a network or route that a node has reported."""


class Networks:
    """Reads, creates and removes networks. Hides networks that are being removed."""

    def __init__(self, store: Store, ids: IdGenerator) -> None:
        self._store = store
        self._ids = ids

    def list(self, dangling: Iterable[bool] = (True, False)) -> Sequence[Network]:
        """Return the networks of the cluster.

        `dangling` selects unused networks (True), networks in use (False), or both.
        """
        view = self._store.view()
        return [network for network in _live(view) if _is_dangling(view, network) in dangling]

    def get(self, ref: str) -> Network:
        """Return the network with this name, id or start of an id.

        Raises NotFound, or Invalid if several match.
        """
        return find_network(self._store.view(), ref)

    def ingress(self) -> Network | None:
        """Return the ingress network, or None if it was removed."""
        return ingress_network.get_network(self._store.view())

    async def create(self, spec: NetworkSpec) -> Network:
        """Create a network.

        Raises the errors of `validate_spec`, Conflict (name, subnet or VNI in use), and NotFound if
        another client has already removed the network.
        """
        validate_spec(spec)
        id = self._ids.new()
        if spec.ingress:
            await self._store.update(lambda tx: _put_ingress(tx, spec))
            network = self.ingress()
        else:
            id = await self._put(id, spec)
            network = self._store.view().get(Network, id)
        if network is None:  # another client removed the network just after its creation
            raise NotFound(f"network {spec.name} not found")
        return network

    async def _put(self, id: str, spec: NetworkSpec) -> str:
        """Store the new network, and return its id.

        If its subnet overlaps with a network of a node, the node has perhaps just removed that
        network, and not reported this yet. So wait for news from the nodes, and try again.
        """

        def write(tx: Tx) -> str:
            authorize_new_names(tx, [(Network, spec)])
            return store_new_network(tx, id, spec).id

        loop = asyncio.get_running_loop()
        until = loop.time() + NEWS_S
        with self._store.watch(kinds=frozenset({Node})) as news:
            while True:
                try:
                    return await self._store.update(write)
                except NodeNetworkOverlap:
                    left = until - loop.time()
                    if left <= 0 or not await news.wait(left):
                        raise

    async def wait_until_allocated(self, id: str) -> Network | None:
        """Wait until the network has its subnets or an error. Return it, or None if it was removed.

        Clients read a new network immediately after its creation, when it has no subnets yet. After
        NEWS_S seconds, the network is returned in any case.
        """

        def is_settled(view: View) -> bool:
            network = view.get(Network, id)
            return network is None or is_allocated(network) or bool(network.allocation_error)

        async with at_most(NEWS_S):
            await self._store.wait_until(is_settled, Network)
        return self._store.view().get(Network, id)

    async def remove(self, ref: str) -> None:
        """Remove a network. Users no longer see it.

        The network's addresses are freed after its last task has stopped. Raises NotFound, Invalid,
        Forbidden (predefined network), or Conflict if the network is in use.
        """

        def write(tx: Tx) -> None:
            if ref in PREDEFINED:
                raise Forbidden(f"{ref} is a pre-defined network and cannot be removed")
            if any(one.ingress and one.ingress.name == ref for one in tx.find(Cluster)):
                ingress_network.remove(tx)
                return
            network = find_network(tx, ref)
            _check_unused(tx, network)
            tx.put(replace(network, pending_delete=True))
            # `docker stack rm` removes the networks last.
            removed_stacks.retire_if_empty(tx, network.spec.labels.get(STACK, ""))

        await self._store.update(write)

    async def force_disconnect(self, ref: str, container: str) -> None:
        """Take the network `ref` from a container of a node that is down, and free its address.

        A node that comes back asks for the address again. Raises the errors of `stale_endpoints`.
        """

        def write(tx: Tx) -> None:
            for item in stale_endpoints(tx, ref, container):
                tx.delete(ContainerAttachment, item.id)

        await self._store.update(write)


def stale_endpoints(view: View, ref: str, container: str) -> list[ContainerAttachment]:
    """Return the attachments to the network `ref` of a container whose node is down.

    `container` is a name or a full id. Raises NotFound, Invalid, and Conflict if its node is up.
    """
    attached = view.find(ContainerAttachment, network_id=find_network(view, ref).id)
    found = [item for item in attached if container in (item.name, item.container_id)]
    if not found:
        raise NotFound(f"endpoint {container[:80]} not found")
    nodes = filter(None, (view.get(Node, item.node_id) for item in found))
    up = {node.id: node for node in nodes if node.status.state is not NodeState.DOWN}
    if stale := [item for item in found if item.node_id not in up]:
        return stale
    host = _hostname(up[found[0].node_id])
    raise Conflict(f"container {container} is on node {host}, which is up; disconnect it there")


def _live(view: View) -> Sequence[Network]:
    return [network for network in view.find(Network) if not network.pending_delete]


def store_new_network(tx: Tx, id: str, spec: NetworkSpec) -> Network:
    """Store a new network with a checked spec. Raises Conflict (name, subnet or VNI in use).

    If a removed network with this spec still has tasks of a service, it comes back with its own
    id: a new one would wait for its subnet, and the update of these tasks for the new one.
    """
    driver = spec.driver or OVERLAY
    if spec.ingress or any(
        one.ingress and one.ingress.name == spec.name for one in tx.find(Cluster)
    ):
        raise Conflict(
            f"network {spec.name} is the ingress network, which is created automatically"
        )
    if driver == OVERLAY:
        _check_overlap(tx, _subnets(spec))
        _check_vni(tx, requested_vni(spec))
    stored = replace(spec, driver=driver, scope="swarm", check_duplicate=False)
    for old in tx.find(Network):
        if old.pending_delete and old.spec == stored and _has_tasks_of_services(tx, old):
            return tx.put(replace(old, pending_delete=False))
    return tx.put(Network(id=id, spec=stored))


def _has_tasks_of_services(view: View, network: Network) -> bool:
    tasks = view.find(Task, network_id=network.id)
    services = (view.get(Service, task.service_id) for task in tasks)
    return any(service is not None and not service.pending_delete for service in services)


def _put_ingress(tx: Tx, spec: NetworkSpec) -> None:
    if any(network.spec.name == spec.name for network in _live(tx)):
        raise Conflict(f"network with name {spec.name} already exists")
    ingress_network.create(tx, spec)


def validate_spec(spec: NetworkSpec) -> None:
    """Check a network's spec without looking at the cluster.

    Raises Invalid, Forbidden (reserved names) and NotSupported.
    """
    validate.name("network", spec.name)
    if spec.ipam is not None and len(spec.ipam.config) > SUBNETS_MAX:
        raise Invalid(
            f"network {spec.name} has {len(spec.ipam.config)} subnets; use at most {SUBNETS_MAX}"
        )
    if spec.name in PREDEFINED or (spec.name == INGRESS and not spec.ingress):
        raise Forbidden(f"network name {spec.name} is reserved; choose another")
    if spec.driver in NODE_DRIVERS:
        _check_on_nodes(spec)
    else:
        _check_overlay(spec)


def _check_on_nodes(spec: NetworkSpec) -> None:
    """Check the spec of a network that each node creates itself. Raises Invalid."""
    config = (spec.config_from or {}).get("Network", "")
    if spec.config_only:
        raise Invalid("a configuration network belongs to a single node: leave out the scope")
    if spec.ingress:
        raise Invalid(
            f"the ingress network cannot have the driver {spec.driver}: leave out --driver"
        )
    given = bool(spec.options or (spec.ipam is not None and spec.ipam.config))
    if config and given:
        raise Invalid(
            "user specified configurations are not supported if the network depends on a "
            f"configuration network: leave them out, or put them into {config}"
        )
    if not config and (given or spec.driver != "bridge"):
        raise Invalid(
            f"each node needs its own ranges and options for a {spec.driver} network: create a "
            "configuration on each with network create --config-only, and name it here with "
            "--config-from"
        )


def _check_overlay(spec: NetworkSpec) -> None:
    if spec.driver not in ("", OVERLAY):
        raise NotSupported(
            f"network driver {spec.driver!r} is not supported: use overlay, "
            f"{', '.join(NODE_DRIVERS)}"
        )
    if spec.scope not in ("", "swarm"):
        raise Invalid(f"network scope {spec.scope!r} is not valid for an overlay; use swarm")
    refused = {
        "config-only": (spec.config_only, "give the options to the network itself"),
        "config-from": (bool((spec.config_from or {}).get("Network")), "give the options here"),
        "IPv6-only": (spec.enable_ipv4 is False, "leave out --ipv4=false"),
    }
    for what, (asked, remedy) in refused.items():
        if asked:
            raise NotSupported(f"{what} networks are not supported; {remedy}")
    _check_options(spec)
    plan = spec.ipam or IPAM()
    if plan.driver not in ("", "default") or plan.options:
        raise NotSupported("only the default IPAM driver without options is supported")
    _subnets(spec)


def _check_options(spec: NetworkSpec) -> None:
    options = dict(spec.options or {})
    lowest_mtu = 1280 if spec.enable_ipv6 else 68
    numbers = {MTU_OPTION: (lowest_mtu, 65535), VNI_OPTION: (VNI_LOWEST, VNI_LAST)}
    for name, (first, last) in numbers.items():
        text = options.pop(name, str(first))
        if not is_whole_number(text) or not first <= int(text) <= last:
            raise Invalid(
                f"network option {name} = {text!r} is not a number from {first} to {last}"
            )
    encrypted = options.pop(ENCRYPTED, "")
    if encrypted.lower() not in ("", "true", "1"):
        raise Invalid(f"network option encrypted={encrypted!r}: give it no value, or leave it out")
    if options:
        option = sorted(options)[0]
        raise NotSupported(f"network option {option!r} is not supported; leave it out")


def _subnets(spec: NetworkSpec) -> list[ipam.Range]:
    """Return the subnets that `spec` asks for. Raises Invalid if one of them is wrong."""
    try:
        return list(ipam.requested_subnets(spec))
    except ipam.BadSubnet as error:
        raise Invalid(str(error)) from error


def _check_vni(view: View, vni: int) -> None:
    # Networks that are being removed do not matter: the new network waits until their VNI is
    # free.
    for network in _live(view) if vni else ():
        if vni in (network.vni, requested_vni(network.spec)):
            raise Conflict(
                f"VXLAN identifier {vni} is in use by "
                f"{visibility.describe_if_visible(network)}; choose "
                "another"
            )


def _check_overlap(view: View, subnets: Sequence[ipam.Range]) -> None:
    for cluster in view.find(Cluster):
        for subnet in subnets:
            _check_nodes(view, subnet, cluster.node_pool)
    taken = []
    # Networks that are being removed do not matter: the new network waits until their subnets are
    # free.
    for network in _live(view):
        asked = network.spec.ipam.config if network.spec.ipam is not None else ()
        ranges = {config.subnet for config in (*network.ipam.config, *asked) if config.subnet}
        taken += [(range, visibility.describe_if_visible(network)) for range in sorted(ranges)]
    for subnet in subnets:
        for range, owner in taken:
            if subnet.overlaps(ipaddress.ip_network(range, strict=False)):
                raise Conflict(
                    f"subnet {subnet} overlaps with {range} of {owner}; choose another --subnet"
                )
    for item in host_networks(view) if subnets else ():
        for subnet in filter(item.collides, subnets):
            raise NodeNetworkOverlap(
                f"subnet {subnet} overlaps with {item}; choose another --subnet"
            )


def _check_nodes(view: View, subnet: ipam.Range, node_pool: str) -> None:
    """Raise Conflict if `subnet` overlaps with the part of `node_pool` that is in use."""
    numbers = overlapping_node_subnets(node_pool, subnet)
    if not numbers:
        return
    users = {node.index: f"containers on node {_hostname(node)}" for node in view.all(Node)}
    for number, user in sorted((users | {0: "published ports"}).items()):
        if number in numbers:
            raise Conflict(
                f"subnet {subnet} overlaps with the addresses of {user}; choose another --subnet"
            )


def _check_unused(view: View, network: Network) -> None:
    for service in view.find(Service, network=network.id):
        if not service.pending_delete:
            raise Conflict(
                f"network {network.spec.name} is in use by "
                f"{visibility.describe_if_visible(service)}; "
                "remove the service first"
            )
    for task in view.find(Task, network_id=network.id):
        if task.desired_state.to_run and not task.status.state.has_ended:
            service_left = view.get(Service, task.service_id)
            if service_left is None or not service_left.pending_delete:
                is_seen = service_left is None or visibility.is_visible(service_left)
                user = f"task {task.name}" if is_seen else "a task"
                raise Conflict(
                    f"network {network.spec.name} is in use by {user}; "
                    "try again when it has stopped"
                )
    check_no_containers(view, network)


def check_no_containers(view: View, network: Network) -> None:
    """Raise Conflict if a container that is not a task uses the network."""
    for item in view.find(ContainerAttachment, network_id=network.id):
        node = view.get(Node, item.node_id)
        host = _hostname(node) if node is not None else item.node_id
        user = "a container" if non_admin_caller() else f"container {item.name}"
        raise Conflict(
            f"network {network.spec.name} is in use by {user} on node {host}; "
            "disconnect it first, with --force if its node is down"
        )


def _hostname(node: Node) -> str:
    return node.description.hostname or node.id


def _is_dangling(view: View, network: Network) -> bool:
    return not (
        view.has(Service, network=network.id)
        or view.has(Task, network_id=network.id)
        or view.has(ContainerAttachment, network_id=network.id)
    )
