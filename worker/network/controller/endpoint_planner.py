"""Plans the endpoints of a sandbox: its networks, their addresses, and the default route.

Addresses on networks of this node are chosen here. Addresses on overlays come with the request,
because the managers choose them.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Interface, IPv6Interface, ip_address
from typing import NamedTuple

from msgspec.structs import replace

from common.docker.driver_opts import ENDPOINT_SYSCTLS
from common.errors import Forbidden, Invalid, NotFound, ShoalError, Unavailable
from worker.network.dns import resolv_conf
from worker.network.endpoint_table import EndpointTable
from worker.network.ipam import Address, Ipam, mac_from_ip
from worker.network.local import api_json
from worker.network.local.network_store import LocalNetworkStore
from worker.network.local.spec import BRIDGE, HOST_ADDRESS, IPVLAN
from worker.network.model import (
    Attachment,
    HostPort,
    Interface,
    Sandbox,
    SandboxSpec,
)
from worker.network.netlink.rtnl import mac_bytes
from worker.network.sandbox import sandbox
from worker.network.sandbox.sandbox import Endpoint, SandboxRecord

_ID = re.compile(r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,127}\Z")
_MODES = ("private", "none", "host")


class HostDnsFiles(NamedTuple):
    """DNS settings and the hosts file of this machine."""

    resolv_conf: str
    hosts: str


def check_sandbox_spec(spec: SandboxSpec) -> None:
    """Check a request for a sandbox. Raises Invalid."""
    if not _ID.match(spec.id):
        raise Invalid(f"{spec.id!r} cannot name a sandbox: use letters, digits and _.-")
    if spec.mode not in _MODES:
        raise Invalid(f"network mode {spec.mode!r} is not one of {', '.join(_MODES)}")
    if spec.mode != "private" and (spec.host_ports or spec.attachments):
        raise Invalid(f"network mode {spec.mode} allows no published ports and no networks")
    if spec.internal_only and spec.host_ports:
        raise Invalid("a container on internal networks only cannot publish ports")
    if spec.mode == "host" and any(name.startswith("net.") for name in spec.sysctls):
        raise Invalid(
            "network mode host allows no net.* sysctls, because they would change the machine"
        )
    check_dns_settings(spec.dns_servers, (*spec.dns_search, *spec.dns_options, spec.fqdn))


def check_dns_settings(servers: tuple[str, ...], words: tuple[str, ...]) -> None:
    """Check DNS servers, and names and options for resolv.conf and hosts. Raises Invalid."""
    for server in servers:
        try:
            ip_address(server)
        except ValueError as error:
            raise Invalid(f"DNS server {server!r} is not an IP address") from error
    for word in words:
        if not word.isprintable() or " " in word:
            raise Invalid(f"{word!r} is not valid as a host name or DNS option: use no spaces")


class EndpointPlanner:
    """Plans endpoints, and reserves their addresses.

    `near_name` returns a new name for the outer end of a veth pair at each call.
    """

    def __init__(
        self,
        *,
        table: EndpointTable,
        here: LocalNetworkStore,
        owner: str,
        node: Ipam,
        near_name: Callable[[], str],
    ) -> None:
        self._table = table
        self._here = here
        self._bridge_id = api_json.predefined_network_id(owner, api_json.BRIDGE)
        self._near_name = near_name
        self.node = node  # free and used addresses of the node's bridge

    def plan_sandbox(
        self, spec: SandboxSpec, ports: tuple[HostPort, ...], machine: HostDnsFiles
    ) -> SandboxRecord:
        """Return the record of a new sandbox, with all its endpoints.

        Raises Invalid, Forbidden, NotFound, Unavailable. After an error, no address stays reserved.
        """
        text = self.resolv_conf(spec, machine.resolv_conf)
        if spec.mode != "private":
            hosts = machine.hosts if spec.mode == "host" else sandbox.render_hosts(spec.fqdn, ())
            gateway = "" if spec.mode == "host" else str(self.node.gateway)
            made = Sandbox(
                id=spec.id, netns="", resolv_conf=text, hosts=hosts, node_gateway=gateway
            )
            return SandboxRecord(spec=spec, sandbox=made)
        empty = Sandbox(id=spec.id, netns="", host_ports=ports, resolv_conf=text)
        return self.plan_attachments(SandboxRecord(spec=spec, sandbox=empty), spec)

    def resolv_conf(self, spec: SandboxSpec, machine: str) -> str:
        """Return a sandbox's resolv.conf. `machine`: the text of the machine's file."""
        has_names = any(item.links or not self.is_node_bridge(item) for item in spec.attachments)
        return resolv_conf.render_for_sandbox(spec, machine, has_names=has_names)

    def plan_attachments(self, record: SandboxRecord, spec: SandboxSpec) -> SandboxRecord:
        """Return `record` with the networks of `spec`.

        Existing endpoints on these networks stay. The caller must release the addresses of all
        other endpoints in `record`. Raises the errors of `plan_sandbox`.
        """
        wanted = self._networks(spec)
        kept = {
            endpoint.network_id: endpoint
            for endpoint in record.legs
            if endpoint.network_id in wanted
        }
        made: list[Endpoint] = []
        try:
            for network_id, item in wanted.items():
                if network_id not in kept:
                    name = _free_name([*kept.values(), *made])
                    endpoint = self._new_endpoint(spec, name, network_id, item)
                    more = item.link_local if item is not None else ()
                    made.append(replace(endpoint, link_local=tuple(f"{each}/16" for each in more)))
            endpoints = {endpoint.network_id: endpoint for endpoint in (*kept.values(), *made)}
            ordered = [endpoints[network_id] for network_id in wanted]
            return self._record(record, spec, self._with_way_out(spec, ordered))
        except ShoalError:
            self.release_addresses(made)
            raise

    def release_addresses(self, endpoints: Sequence[Endpoint]) -> None:
        """Release the addresses of endpoints on this node's own networks."""
        for endpoint in endpoints:
            if not endpoint.network_id:
                self.node.release(IPv4Address(endpoint.address.split("/")[0]))
        self._here.release_addresses(endpoints)

    def can_publish_ports(self, spec: SandboxSpec) -> bool:
        """Whether the sandbox can publish ports. It cannot if all its networks are internal."""
        return any(self._gateway(id) or self._gateway6(id) for id in self._networks(spec))

    def host_ports(self, spec: SandboxSpec) -> tuple[tuple[HostPort, ...], bool]:
        """Return the host ports of `spec`, and whether "" as host address includes IPv6 addresses.

        Ports without a host address get the default one, which can be "" for all addresses. If the
        container has only IPv6, they get "::". Raises Invalid.
        """
        ipv6 = any(self._gateway6(item.network_id) for item in spec.attachments)
        ipv4 = not ipv6 or any(map(self._gateway, self._networks(spec)))
        for port in spec.host_ports:
            family = "IPv6" if ":" in port.host_ip else "IPv4"
            if port.host_ip and not (ipv6 if family == "IPv6" else ipv4):
                raise Invalid(
                    f"port {port.published} cannot be published at [{port.host_ip}]: the container "
                    f"has no {family} address; put it on a network that has {family}"
                )
        anywhere = self._host_address(spec) if ipv4 else "::"
        ports = [
            item if item.host_ip else replace(item, host_ip=anywhere) for item in spec.host_ports
        ]
        return tuple(ports), ipv4 and ipv6

    def _host_address(self, spec: SandboxSpec) -> str:
        """Return the host address for published ports without one; "" means all addresses."""
        for item in spec.attachments:
            if item.network_id in self._here:
                text = self._here.get(item.network_id).options.get(HOST_ADDRESS, "")
                if text not in ("", "0.0.0.0"):
                    return text
        return ""

    def _networks(self, spec: SandboxSpec) -> dict[str, Attachment | None]:
        """Return the networks of a sandbox by id, in the order of its interfaces.

        First come overlays, then networks of this node, then the node's own bridge (id ""). The
        bridge is included if the user asked for it, or if the sandbox needs it to reach other
        networks.
        """
        items = spec.attachments
        overlays = [
            item for item in items if not self.is_node_bridge(item) and not self._is_local(item)
        ]
        locals_ = [item for item in items if self._is_local(item)]
        bridged = next((item for item in items if self.is_node_bridge(item)), None)
        wanted: dict[str, Attachment | None] = {
            item.network_id: item for item in (*overlays, *locals_)
        }
        leads_out = any(self._gateway(item.network_id) for item in locals_)
        needs_way = bool(overlays) and not leads_out and not self._isolated(spec, overlays)
        if bridged is not None or needs_way or not (items or spec.internal_only):
            wanted[""] = bridged
        return wanted

    def is_node_bridge(self, item: Attachment) -> bool:
        """Whether `item` is the node's own bridge."""
        return item.network_id in (api_json.BRIDGE, self._bridge_id) or (
            item.network_name == api_json.BRIDGE
        )

    def _is_local(self, item: Attachment) -> bool:
        return not self.is_node_bridge(item) and item.network_id in self._here

    def _isolated(self, spec: SandboxSpec, overlays: Sequence[Attachment]) -> bool:
        """Whether the sandbox needs no connection to the outside.

        That is so if `internal_only` is set. It is also so if all its overlays are internal, and
        neither the sandbox nor its service publishes ports.
        """
        if spec.internal_only:
            return True
        if spec.host_ports:
            return False
        for item in overlays:
            network = self._table.network(item.network_id)
            if network is None or not network.internal:
                return False
            address, _, _ = _given(item)
            for found in self._table.find_by_address(item.network_id, address.split("/")[0]):
                service = self._table.service(getattr(found, "service_id", ""))
                if service is not None and service.ports:
                    return False
        return True

    def _gateway(self, network_id: str) -> str:
        """Return the IPv4 gateway of a network of this node; "" if it has none or is internal."""
        if not network_id:
            return str(self.node.gateway)
        if network_id not in self._here:
            return ""
        network = self._here.get(network_id)
        return "" if network.internal or not network.subnet else network.subnet.gateway

    def _gateway_of(self, endpoint: Endpoint) -> str:
        if endpoint.network_id:
            return self._gateway(endpoint.network_id)
        # The endpoint keeps its subnet when the node joins or leaves a cluster.
        return str(IPv4Interface(endpoint.address).network[1])

    def _gateway6(self, network_id: str) -> str:
        """Return the IPv6 gateway of a network of this node; "" if it has none or is internal."""
        if network_id not in self._here:
            return ""
        network = self._here.get(network_id)
        return "" if network.internal or not network.subnet6 else network.subnet6.gateway

    def _take_node_address(self, spec: SandboxSpec) -> Address:
        """Reserve an address on the node's bridge.

        A task that starts again gets its last one, because only a leader could announce another.
        """
        task_id = spec.name.rpartition(".")[2]  # see `Task.name`
        if last := self._table.backend_address(task_id):
            with suppress(Invalid, Forbidden):
                return self.node.claim(IPv4Address(last))
        return self.node.allocate()

    def _new_endpoint(
        self, spec: SandboxSpec, name: str, network_id: str, item: Attachment | None
    ) -> Endpoint:
        if not network_id:
            mac = _wanted_mac(item)
            address = self._take_node_address(spec)
            return Endpoint(
                name=name,
                near=self._near_name(),
                mac=mac or mac_from_ip(str(address)),
                address=f"{address}/{self.node.subnet.prefixlen}",
                sysctls=_sysctls(name, item),
                away=True,
            )
        assert item is not None
        if network_id in self._here:
            network, mac = self._here.get(network_id), _wanted_mac(item)
            cidr, cidr6 = self._here.allocate_addresses(network_id, item.address, item.address6)
            mac = mac or mac_from_ip((cidr or cidr6).partition("/")[0])
            return Endpoint(
                name=name,
                near=self._near_name() if network.driver == BRIDGE else "",
                mac=mac if network.driver != IPVLAN else "",
                address=cidr,
                network_id=network_id,
                local=True,
                sysctls=_sysctls(name, item),
                address6=cidr6,
            )
        return self._overlay_endpoint(name, item)

    def _overlay_endpoint(self, name: str, item: Attachment) -> Endpoint:
        shown = item.network_name or item.network_id
        if len(item.network_id) == api_json.ID_LENGTH:
            # The id belongs to a removed network of this node.
            raise NotFound(f"network {item.network_id} not found")
        network = self._table.network(item.network_id)
        if network is None:
            raise Unavailable(f"network {shown} is not known on this node")
        cidr, cidr6, mac = _given(item)
        try:
            address = IPv4Interface(cidr)
            address6 = str(IPv6Interface(cidr6)) if cidr6 else ""
            mac_bytes(mac)
        except ValueError as error:
            raise Invalid(
                f"network {shown}: address {cidr!r} {cidr6} with MAC {mac!r} is not usable"
            ) from error
        own = {str(address.network), str(IPv6Interface(address6).network) if address6 else ""}
        return Endpoint(
            name=name,
            near=self._near_name(),
            mac=mac,
            address=str(address),
            network_id=item.network_id,
            sysctls=_sysctls(name, item),
            address6=address6,
            routes=tuple(one.subnet for one in network.subnets if one.subnet not in own),
        )

    def _with_way_out(self, spec: SandboxSpec, endpoints: Sequence[Endpoint]) -> list[Endpoint]:
        """Return `endpoints`, with gateways for the default routes of IPv4 and IPv6.

        Of the networks with a gateway, the one with the highest priority gets the default route. If
        priorities are equal, the first network by name gets it. The node's bridge comes last,
        unless the user asked for it.
        """
        items = {item.network_id: item for item in spec.attachments}
        bridged = next((item for item in spec.attachments if self.is_node_bridge(item)), None)

        def rank(endpoint: Endpoint) -> tuple[bool, int, str]:
            item = items.get(endpoint.network_id) if endpoint.network_id else bridged
            return item is None, -item.priority if item else 0, item.network_name if item else ""

        ordered = sorted(endpoints, key=rank)
        way = next((endpoint for endpoint in ordered if self._gateway(endpoint.network_id)), None)
        ways6 = {endpoint.name: self._gateway6(endpoint.network_id) for endpoint in ordered}
        if not any(ways6.values()):
            ways6 = {endpoint.name: _bridge6(endpoint) for endpoint in ordered}
        way6 = next((name for name, gateway in ways6.items() if gateway), None)
        return [
            replace(
                endpoint,
                gateway=self._gateway_of(endpoint) if endpoint is way else "",
                gateway6=ways6[endpoint.name] if endpoint.name == way6 else "",
            )
            for endpoint in endpoints
        ]

    def _record(
        self, record: SandboxRecord, spec: SandboxSpec, endpoints: list[Endpoint]
    ) -> SandboxRecord:
        interfaces = tuple(self._interfaces(spec, endpoints))
        addresses = [address for interface in interfaces for address in interface.addresses]
        node = next(
            (endpoint.address.split("/")[0] for endpoint in endpoints if not endpoint.network_id),
            "",
        )
        made = replace(
            record.sandbox,
            interfaces=interfaces,
            attachments=spec.attachments,
            node_address=node,
            node_gateway=str(self.node.gateway),
            hosts=sandbox.render_hosts(spec.fqdn, addresses),
        )
        return replace(record, spec=spec, sandbox=made, legs=tuple(endpoints))

    def _interfaces(self, spec: SandboxSpec, endpoints: Sequence[Endpoint]) -> list[Interface]:
        """Return the interfaces to show to users.

        The node's bridge is left out if nobody asked for it and there are other interfaces.
        """
        names: Mapping[str, str] = {item.network_id: item.network_name for item in spec.attachments}
        shown = [endpoint for endpoint in endpoints if endpoint.network_id]
        bridged = any(self.is_node_bridge(item) for item in spec.attachments)
        if bridged or not shown:
            shown = list(endpoints)
        return [
            Interface(
                name=endpoint.name,
                network_id=endpoint.network_id or self._bridge_id,
                network_name=names.get(endpoint.network_id, "")
                if endpoint.network_id
                else api_json.BRIDGE,
                address=endpoint.address,
                gateway=self._gateway_of(endpoint),
                mac=endpoint.mac,
                address6=endpoint.address6 if endpoint.network_id else "",
                gateway6=self._gateway6(endpoint.network_id),
            )
            for endpoint in shown
        ]


def _bridge6(endpoint: Endpoint) -> str:
    """Return the bridge's IPv6 address if the endpoint got an IPv6 address on it, or "".

    See `ingress_ipv6.py`.
    """
    if endpoint.network_id or not endpoint.address6:
        return ""
    return str(IPv6Interface(endpoint.address6).network[1])


def _given(item: Attachment) -> tuple[str, str, str]:
    """Return the IPv4 address, IPv6 address and MAC that the cluster has chosen for an endpoint."""
    given = item.place or item
    return given.address, given.address6, given.mac


def _free_name(endpoints: Sequence[Endpoint]) -> str:
    taken = {endpoint.name for endpoint in endpoints}
    return next(name for name in map("eth{}".format, range(len(taken) + 1)) if name not in taken)


def _wanted_mac(item: Attachment | None) -> str:
    """Return the MAC that the user asked for, or "". Raises Invalid."""
    if item is None or not item.mac:
        return ""
    try:
        mac_bytes(item.mac)
    except ValueError as error:
        raise Invalid(f"MacAddress = {item.mac!r} is not a MAC address") from error
    return item.mac


def dry_run_link_sysctls(spec: SandboxSpec) -> dict[str, str]:
    """Return the sysctls of a sandbox's links, to be tried in a namespace without these links."""
    return {k: v for item in spec.attachments for k, v in _sysctls("lo", item).items()}


def _sysctls(link: str, item: Attachment | None) -> dict[str, str]:
    """Return the sysctls for the interface `link` from the options of its endpoint."""
    text = item.options.get(ENDPOINT_SYSCTLS, "") if item is not None else ""
    pairs = (setting.partition("=") for setting in text.split(",") if setting)
    return {name.lower().replace(".ifname.", f".{link}."): value for name, _, value in pairs}
