"""The requests that the engine and the agent send to the network code, and its answers.

This module defines only data types.
"""

import msgspec

# Option of an attachment to the node's bridge: the container reaches no other container there.
ISOLATED = "shoal.isolated"


class AssignedAddresses(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses that the cluster gave to a container that belongs to no task.

    See `controller/standalone_attachments.py`.
    """

    id: str
    network_id: str
    address: str = ""  # address with prefix length; "" on a network that each node creates itself
    mac: str = ""
    address6: str = ""  # IPv6 address with prefix length


class Attachment(msgspec.Struct, frozen=True, kw_only=True):
    """A network that a sandbox should be connected to.

    For a task's overlays, the manager has chosen `address`, `address6` (both with prefix length)
    and `mac`. For networks of this node, the node chooses them. But if the user gave an address, it
    is in `address` or `address6`, without prefix length.

    `shared`: True for a network of the cluster, if the container belongs to no task. Then the
    managers choose the addresses: `place` has their answer.

    `aliases`: more DNS names of this container on the network. `links` ("NAME_OR_ID:ALIAS"):
    names that only this sandbox can resolve. Of the networks with a gateway, the one with the
    highest `priority` provides the default route.
    """

    network_id: str
    network_name: str
    address: str = ""
    mac: str = ""
    aliases: tuple[str, ...] = ()
    links: tuple[str, ...] = ()
    priority: int = 0
    options: dict[str, str] = {}
    link_local: tuple[str, ...] = ()  # more addresses of the interface, without prefix length
    shared: bool = False
    place: AssignedAddresses | None = None
    address6: str = ""


class HostPort(msgspec.Struct, frozen=True, kw_only=True):
    """A port that is published for a single container (`mode=host`, or `docker run -p`)."""

    protocol: str  # tcp or udp
    published: int  # 0: a free port is chosen
    target: int
    last: int = 0  # If this is set, the first free port from `published` to `last` is chosen.
    # In a request, "" means all addresses of the node, unless a network has another default. In an
    # answer, "" means all IPv4 addresses, and "::" all IPv6 addresses.
    host_ip: str = ""


class SandboxSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A sandbox (network namespace) to create for one container.

    The `mode` "private" means a new namespace with `attachments`. If the sandbox needs the node's
    bridge to reach other networks, it also gets an endpoint there, unless `internal_only` is set.
    "none" means a new namespace with only a loopback interface, and "host" the machine's own
    namespace.

    `name` is the container's name, by which other containers find it on networks of users.
    """

    id: str  # container id
    mode: str = "private"
    attachments: tuple[Attachment, ...] = ()
    host_ports: tuple[HostPort, ...] = ()
    internal_only: bool = False
    hostname: str = ""
    domainname: str = ""
    name: str = ""
    dns_servers: tuple[str, ...] = ()
    dns_search: tuple[str, ...] = ()
    dns_options: tuple[str, ...] = ()
    sysctls: dict[str, str] = {}

    @property
    def fqdn(self) -> str:
        """Return the host name with the domain, as `hostname -f` prints it."""
        return f"{self.hostname}.{self.domainname}" if self.domainname else self.hostname


class Interface(msgspec.Struct, frozen=True, kw_only=True):
    """A network interface of a sandbox."""

    name: str  # name inside the sandbox: eth0, eth1 …
    network_id: str
    network_name: str
    address: str  # IPv4 address with prefix length, such as 10.0.1.5/24; "" if there is none
    gateway: str = ""
    mac: str = ""
    address6: str = ""
    gateway6: str = ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """Return the IPv4 and the IPv6 address, without prefix lengths."""
        return tuple(cidr.partition("/")[0] for cidr in (self.address, self.address6) if cidr)


class Sandbox(msgspec.Struct, frozen=True, kw_only=True):
    """A sandbox, as the container engine sees it.

    While its container starts, the networks may not be connected yet.
    """

    id: str
    netns: str  # path of the namespace for setns; "" in mode host
    interfaces: tuple[Interface, ...] = ()
    attachments: tuple[Attachment, ...] = ()  # the networks that were requested for the sandbox
    node_address: str = ""  # address on the node's bridge, without prefix length
    node_gateway: str = ""  # the node's own address on its bridge
    host_ports: tuple[HostPort, ...] = ()  # published ports of the sandbox, with the chosen numbers
    resolv_conf: str = ""  # text for /etc/resolv.conf
    hosts: str = ""  # text for /etc/hosts
