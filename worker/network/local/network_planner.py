"""Checks requests for networks of this node, lists these networks, and sends their events.

`LocalNetworkOperations` carries the requests out.
"""

import datetime as dt
from collections.abc import Callable, Iterable, Iterator
from ipaddress import IPv4Network, ip_network
from typing import Any

from common.errors import Conflict, Forbidden, Invalid
from common.model.network import NetworkSpec
from worker.network.endpoint_table import EndpointTable
from worker.network.host_subnets import HostSubnets
from worker.network.ipam import Range
from worker.network.local import api_json, config_only, default_pools
from worker.network.local import spec as local_spec
from worker.network.local.config_only import ConfigOnlyNetwork, ConfigOnlyNetworks
from worker.network.local.network_store import LocalNetworkStore, check_requested_address
from worker.network.local.spec import LocalNetwork
from worker.network.node_address_pool import NodeAddressPool
from worker.network.sandbox.sandbox import SandboxRecord

Tell = Callable[[str, str, str, dict[str, str]], None]


class LocalNetworkPlanner:
    """The networks of this node, as users see them. `tell` gets (kind, action, id, attributes)."""

    def __init__(
        self,
        *,
        owner: str,
        created: dt.datetime,
        here: LocalNetworkStore,
        configs: ConfigOnlyNetworks,
        table: EndpointTable,
        tell: Tell,
        dns_servers: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._owner = owner
        self._created = created
        self._here = here
        self._configs = configs
        self._table = table
        self._tell = tell
        self._dns_servers = dns_servers
        self.bridge_id = api_json.predefined_network_id(owner, api_json.BRIDGE)

    # List of networks

    def list_json(self, link: str, subnet: IPv4Network) -> list[dict[str, Any]]:
        """Return Docker's JSON for the networks of this node, with empty `Containers`.

        `link` and `subnet` are those of the node's own bridge.
        """
        return [
            *(
                api_json.predefined_network_json(self._owner, name, self._created, subnet, link)
                for name in api_json.NAMES
            ),
            *(api_json.network_json(network) for network in self._here.all() if not network.shared),
            *(api_json.config_network_json(config) for config in self._configs.all()),
        ]

    def check_address(self, network_id: str, address: str) -> None:
        """Check that a user can choose `address` for a container on a network of this node.

        Raises Invalid, or NotFound if there is no such network.
        """
        if network_id == self.bridge_id:
            raise Invalid("user specified IP address is supported on user defined networks only")
        check_requested_address(self._here.get(network_id), address)

    # Creation and removal

    def plan_network(
        self,
        spec: NetworkSpec,
        network_id: str,
        now: dt.datetime,
        nodes: NodeAddressPool,
        around: HostSubnets,
    ) -> LocalNetwork:
        """Return the network that `spec` describes.

        Raises Invalid, Forbidden, Conflict, NotSupported, or NotFound if `spec` uses an unknown
        configuration network.
        """
        spec, taken = self._configs.apply_config_from(spec), list(self._taken(around))
        pools = [*nodes.own, *map(IPv4Network, filter(None, [nodes.pool]))]
        # Users may choose a subnet with a DNS server, because it can be one of their containers.
        pools += [IPv4Network(server) for server in self._dns_servers() if ":" not in server]
        routes = [(IPv4Network(text), "a route of this machine") for text in around.routes]
        network = local_spec.plan_network(
            spec,
            network_id,
            now,
            lambda: default_pools.choose_free_subnet(
                (*pools, *(subnet for subnet, _ in (*taken, *routes)))
            ),
        )
        if not network.shared:
            self._check_name(network.name)
        self._here.check_no_conflict(network)
        if network.driver == local_spec.BRIDGE:
            for one in network.subnets:
                # If this machine has a route to a larger range, such as a VPN's, the subnet can be
                # in this range, because little of such a range is in use.
                inside = (each for each in routes if not _is_wider(each[0], one.network))
                _check_subnet(one.network, (*taken, *inside), nodes)
        return network

    def _taken(self, around: HostSubnets) -> Iterator[tuple[Range, str]]:
        for network in self._here.all():
            yield from ((one.network, f"network {network.name}") for one in network.subnets)
        for overlay in self._table.networks():
            for one in overlay.subnets:
                yield ip_network(one.subnet, strict=False), f"network {overlay.name}"
        for text in (*around.networks, *around.ipv4):  # a /32 address is in no network
            yield IPv4Network(text), "this machine"
        for peer in self._table.peers():  # only the default route may lead to them
            if peer.address:
                yield ip_network(peer.address), "a node of the cluster"

    def check_removable(self, row: dict[str, Any], records: Iterable[SandboxRecord]) -> None:
        """Check that a network can be removed.

        Raises Forbidden if it is predefined, or if running containers or other networks use it.
        """
        name, network_id = row["Name"], row["Id"]
        if name in api_json.NAMES:
            raise Forbidden(f"{name} is a pre-defined network and cannot be removed")
        if row["ConfigOnly"]:
            made = [network.name for network in self._here.all() if network.config == name]
            if made:
                raise Forbidden(f"configuration network {name} is in use by network {made[0]}")
            return
        users = [record.spec for record in records if network_id in sandbox_network_ids(record)]
        if users:
            ids = [api_json.endpoint_id(spec.id, network_id)[:12] for spec in users]
            listed = ", ".join(
                f'name:"{spec.name or spec.id}" id:"{id}"'
                for spec, id in zip(users, ids, strict=True)
            )
            raise Forbidden(
                f"error while removing network: network {name} has active endpoints ({listed})"
            )

    def plan_config_network(
        self, spec: NetworkSpec, network_id: str, now: dt.datetime
    ) -> ConfigOnlyNetwork:
        """Return the configuration network that `spec` describes.

        Raises Invalid, Forbidden, or Conflict if the name is in use.
        """
        config_only.check_spec(spec)
        for config in spec.ipam.config if spec.ipam else ():
            local_spec.resolve_subnet(config, lambda: default_pools.choose_free_subnet(()))
        local_spec.check_name(spec.name)
        self._check_name(spec.name)
        return ConfigOnlyNetwork(id=network_id, created=now, spec=spec)

    def _check_name(self, name: str) -> None:
        """Raise Conflict if a network or configuration network of this node has this name."""
        names = [network.name for network in self._here.all() if not network.shared]
        if name in (*names, *(config.spec.name for config in self._configs.all())):
            raise Conflict(f"network with name {name} already exists")

    def unused_network_ids(self, records: Iterable[SandboxRecord]) -> list[str]:
        """Return the ids of cluster networks that this node created, but does not need any more.

        They have no container here, and are not in the endpoint table any more.
        """
        shared = [network.id for network in self._here.all() if network.shared]
        if not shared:
            return []
        used = set().union(*map(sandbox_network_ids, records))
        return [
            id for id in shared if id not in used and self._table.node_local_network(id) is None
        ]

    # Events

    def publish_event(self, action: str, network_id: str, name: str, driver: str) -> None:
        """Send the event for a network that was created or removed."""
        self._tell("network", action, network_id, {"name": name, "type": driver})

    def publish_sandbox_events(
        self, action: str, record: SandboxRecord, besides: SandboxRecord | None = None
    ) -> None:
        """Send an event for each network of the sandbox `record`, except the networks of `besides`.

        `besides` is the record of the same sandbox before or after its networks were changed.
        """
        others = {one.network_id for one in besides.sandbox.interfaces} if besides else ()
        for one in record.sandbox.interfaces:
            if one.network_id not in others:
                attributes = {"container": record.spec.id, "name": one.network_name}
                kind = self._driver(one.network_id)
                self._tell("network", action, one.network_id, attributes | {"type": kind})

    def _driver(self, network_id: str) -> str:
        if network_id in self._here:
            return self._here.get(network_id).driver
        return api_json.BRIDGE if network_id == self.bridge_id else "overlay"


def sandbox_network_ids(record: SandboxRecord) -> set[str]:
    """Return the ids of a sandbox's networks; "" is the node's own bridge."""
    return {endpoint.network_id for endpoint in record.legs}


def _is_wider(route: IPv4Network, subnet: Range) -> bool:
    """Whether `route` leads to a larger range that contains `subnet`."""
    return isinstance(subnet, IPv4Network) and subnet != route and subnet.subnet_of(route)


def _check_subnet(
    subnet: Range, taken: Iterable[tuple[Range, str]], nodes: NodeAddressPool
) -> None:
    found = (f"{other} of {whose}" for other, whose in taken if subnet.overlaps(other))
    if conflict := nodes.describe_overlap(subnet) or next(found, ""):
        raise Forbidden(
            "invalid pool request: Pool overlaps with other one on this address space: "
            f"{subnet} with {conflict}; choose another --subnet"
        )
