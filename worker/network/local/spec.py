"""Checks a request for a network of this node, and returns its complete definition. Makes no I/O.

Options that only Docker supports are refused.
"""

import datetime as dt
import hashlib
import re
from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_address, ip_network

import msgspec

from common import reserved_subnets
from common.docker import value_syntax
from common.errors import Forbidden, Invalid, NotSupported
from common.model.network import IPAM, IPAMConfig, NetworkSpec
from common.whole_numbers import is_whole_number
from worker.network.ipam import Address, Range
from worker.network.local.config_only import config_from_name

BRIDGE, MACVLAN, IPVLAN = "bridge", "macvlan", "ipvlan"
DRIVERS = (BRIDGE, MACVLAN, IPVLAN)
PREDEFINED = ("bridge", "host", "none", "default")

LINK_NAME = "com.docker.network.bridge.name"
ICC = "com.docker.network.bridge.enable_icc"
MASQUERADE = "com.docker.network.bridge.enable_ip_masquerade"
HOST_ADDRESS = "com.docker.network.bridge.host_binding_ipv4"
MTU = "com.docker.network.driver.mtu"
GATEWAY_MODE, GATEWAY_MODE6 = (f"com.docker.network.bridge.gateway_mode_ipv{n}" for n in (4, 6))
# With nat-unprotected, other machines can use all ports of the containers if they have a route.
GATEWAY_MODES = ("nat", "nat-unprotected", "isolated")
PARENT = "parent"
MODES = {
    MACVLAN: ("macvlan_mode", ("bridge", "vepa", "passthru", "private")),
    IPVLAN: ("ipvlan_mode", ("l2", "l3", "l3s")),
}

_NAME = re.compile(r"^[a-zA-Z0-9](?:[a-zA-Z0-9_. -]{0,126}[a-zA-Z0-9_.-])?\Z")
_BRIDGE = re.compile(r"^(?!shoal)[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,14}\Z")
_LINK = re.compile(r"^[^\s/:]{1,15}\Z")
_BRIDGE_OPTIONS = {LINK_NAME, ICC, MASQUERADE, HOST_ADDRESS, MTU, GATEWAY_MODE, GATEWAY_MODE6}
_ROOM = 2  # minimum number of address bits of a subnet: enough for the gateway and one container


class LocalSubnet(msgspec.Struct, frozen=True, kw_only=True):
    subnet: str
    gateway: str
    ip_range: str = ""
    aux: dict[str, str] = {}

    @property
    def network(self) -> Range:
        return ip_network(self.subnet)


class LocalNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """A network of this node. `link`: its bridge or parent interface."""

    id: str
    name: str
    driver: str
    created: dt.datetime
    subnet: LocalSubnet | None = None  # A network has `subnet` (IPv4), `subnet6`, or both.
    link: str
    internal: bool = False
    attachable: bool = False
    labels: dict[str, str] = {}
    options: dict[str, str] = {}  # driver options as the user wrote them
    config: str = ""  # name of the configuration network that it was created from
    # whether it is a cluster network that this node created for its own containers
    shared: bool = False
    subnet6: LocalSubnet | None = None

    @property
    def subnets_by_family(self) -> tuple[LocalSubnet | None, LocalSubnet | None]:
        """Return the IPv4 and the IPv6 subnet, each of which may be None."""
        return self.subnet, self.subnet6

    @property
    def subnets(self) -> tuple[LocalSubnet, ...]:
        """Return the subnets that the network has, IPv4 first."""
        return tuple(filter(None, self.subnets_by_family))

    @property
    def is_icc_enabled(self) -> bool:
        """Whether the bridge lets its containers reach each other."""
        return parse_bool_option(self.options, ICC, default=True)

    @property
    def has_masquerade(self) -> bool:
        return not self.internal and parse_bool_option(self.options, MASQUERADE, default=True)

    def exposes_all_ports(self, family: int) -> bool:
        """Whether the bridge lets other machines reach all ports, not only published ones.

        `family`: 0 for IPv4, 1 for IPv6.
        """
        return not self.internal and self._gateway_mode(family) == "nat-unprotected"

    def is_isolated_from_host(self, family: int) -> bool:
        """Whether the bridge has no address, so that this machine cannot reach the containers."""
        return self._gateway_mode(family) == "isolated"

    def _gateway_mode(self, family: int) -> str:
        return self.options.get((GATEWAY_MODE, GATEWAY_MODE6)[family], "")

    @property
    def mtu(self) -> int:
        """Return the MTU in bytes; 0 means that of the machine's network."""
        return int(self.options.get(MTU, "0"))

    @property
    def driver_mode(self) -> str:
        """Return the mode of a macvlan or ipvlan network."""
        name, known = MODES[self.driver]
        return self.options.get(name) or known[0]


def plan_network(
    spec: NetworkSpec, network_id: str, now: dt.datetime, choose: Callable[[], IPv4Network]
) -> LocalNetwork:
    """Return the network that `spec` describes. `choose` finds an IPv4 subnet if `spec` has none.

    Raises Invalid, Forbidden, NotSupported, and the errors of `choose`.
    """
    driver = spec.driver or BRIDGE
    _check(spec, driver)
    options = dict(spec.options or {})
    link = options.get(LINK_NAME, f"br-{network_id[:12]}")
    if driver != BRIDGE:
        link = options.get(PARENT, "")
    ipv4, ipv6 = _by_family(spec)
    return LocalNetwork(
        id=network_id,
        name=spec.name,
        driver=driver,
        created=now,
        subnet=resolve_subnet(ipv4, choose) if spec.enable_ipv4 is not False else None,
        link=link,
        internal=spec.internal,
        attachable=spec.attachable,
        labels=spec.labels,
        options=options,
        config=config_from_name(spec),
        shared=spec.scope == "swarm",
        subnet6=resolve_subnet(ipv6, lambda: ipv6_ula_subnet(network_id))
        if spec.enable_ipv6
        else None,
    )


def check_name(name: str) -> None:
    """Check the name of a network. Raises Invalid, Forbidden."""
    if name in PREDEFINED:
        raise Forbidden(f"operation is not permitted on predefined {name} network")
    if not _NAME.match(name):
        raise Invalid(
            f"Name = {name[:80]!r} is not the name of a network: use letters, digits and _.-, and "
            "blanks only between them"
        )


def _check(spec: NetworkSpec, driver: str) -> None:
    check_name(spec.name)
    if driver in ("host", "null", "none"):
        kind = "null" if driver == "none" else driver
        raise Forbidden(f'only one instance of "{kind}" network is allowed')
    if driver not in DRIVERS:
        raise NotSupported(
            f"network driver {driver!r} is not supported: plugins can only provide volumes"
        )
    if spec.scope not in ("", "local", "swarm"):
        raise Invalid(f"network scope {spec.scope[:40]!r} is not valid: use local or swarm")
    if spec.ingress:
        raise NotSupported("Ingress is not supported for networks of this node")
    if spec.enable_ipv4 is False and not spec.enable_ipv6:
        raise Invalid("IPv4 or IPv6 must be enabled: add --ipv6, or leave out --ipv4=false")
    _check_options(driver, spec.options or {}, spec.internal, bool(spec.enable_ipv6))


def _check_options(driver: str, options: Mapping[str, str], internal: bool, ipv6: bool) -> None:
    known = _BRIDGE_OPTIONS if driver == BRIDGE else {PARENT, MODES[driver][0]}
    if unknown := sorted(set(options) - known):
        raise NotSupported(f"network option {unknown[0]!r} is not supported by {driver}")
    for name in (ICC, MASQUERADE):
        parse_bool_option(options, name, default=True)
    mtu, lowest = options.get(MTU, "0"), 1280 if ipv6 else 68
    if not is_whole_number(mtu) or not (mtu == "0" or lowest <= int(mtu) <= 65535):
        raise Invalid(f"{MTU} = {mtu!r} is not an MTU: use {lowest} to 65535")
    link = options.get(LINK_NAME, "br")
    # iptables reads a "+" at the end of a name as a wildcard, and the kernel replaces "%d" by a
    # number. Names like shoal0 belong to the daemon's own network interfaces.
    if not _BRIDGE.match(link) or link == "lo":
        raise Invalid(
            f"{LINK_NAME} = {link!r} is not a name for a bridge: use up to 15 letters, digits and "
            "_.-, and do not begin with shoal"
        )
    if address := options.get(HOST_ADDRESS):
        _address(HOST_ADDRESS, address)
    if driver == BRIDGE:
        for name in (GATEWAY_MODE, GATEWAY_MODE6):
            _check_gateway_mode(name, options.get(name) or "nat", internal)
        return
    if not _LINK.match(options.get(PARENT, "")):
        raise Invalid(f"{driver} needs an interface of this machine: add -o parent=NAME")
    name, modes = MODES[driver]
    if options.get(name, modes[0]) not in modes:
        raise Invalid(f"{name} = {options[name]!r} is not one of {', '.join(modes)}")


def _check_gateway_mode(name: str, mode: str, internal: bool) -> None:
    if mode == "routed":
        raise NotSupported(
            f"{name} = routed is not supported: use nat-unprotected, and {MASQUERADE}=false"
        )
    if mode not in GATEWAY_MODES:
        raise Invalid(f"{name} = {mode!r} is not one of {', '.join(GATEWAY_MODES)}")
    if mode == "isolated" and not internal:
        raise Invalid(f"{name} = isolated is for internal networks: add --internal")


def parse_bool_option(options: Mapping[str, str], name: str, *, default: bool) -> bool:
    """Return a driver option as a boolean. Raises Invalid."""
    text = options.get(name, "").lower()
    found = value_syntax.parse_bool(text) if text else default
    if found is None:
        raise Invalid(f"{name} = {text!r}: write true or false")
    return found


def ipv6_ula_subnet(network_id: str) -> IPv6Network:
    """Return a unique private IPv6 subnet (RFC 4193), derived from the network's random id."""
    drawn = hashlib.sha256(f"{network_id} IPv6".encode()).digest()[:7]
    return IPv6Network((b"\xfd" + drawn + bytes(8), 64))


def _by_family(spec: NetworkSpec) -> tuple[IPAMConfig, IPAMConfig]:
    """Return the requested IPv4 and IPv6 settings. Raises Invalid, NotSupported."""
    ipam = spec.ipam or IPAM()
    if ipam.driver not in ("", "default") or ipam.options:
        raise NotSupported("only the default IPAM driver without options is supported")
    ipv6 = [config for config in ipam.config if ":" in config.subnet]
    ipv4 = [config for config in ipam.config if ":" not in config.subnet]
    if max(len(ipv4), len(ipv6)) > 1:
        raise NotSupported("only one subnet of each family is supported for a network of this node")
    if ipv6 and not spec.enable_ipv6:
        raise Invalid(f"subnet {ipv6[0].subnet} is IPv6: add --ipv6")
    if ipv4 and spec.enable_ipv4 is False:
        raise Invalid(f"subnet {ipv4[0].subnet or ipv4[0]} is IPv4: leave out --ipv4=false")
    return (*ipv4, IPAMConfig())[0], (*ipv6, IPAMConfig())[0]


def resolve_subnet(config: IPAMConfig, choose: Callable[[], Range]) -> LocalSubnet:
    """Return the requested subnet, or one from `choose`, with its gateway.

    Raises Invalid, and the errors of `choose`.
    """
    if not config.subnet and (config.gateway or config.ip_range or config.aux_address):
        raise Invalid("a gateway, IP range or auxiliary address needs a subnet: add --subnet")
    subnet = _subnet(config.subnet) if config.subnet else choose()
    gateway = _inside("gateway", config.gateway or str(subnet.network_address + 1), subnet)
    aux = {
        name: str(_inside("auxiliary address", text, subnet))
        for name, text in config.aux_address.items()
    }
    return LocalSubnet(
        subnet=str(subnet),
        gateway=str(gateway),
        ip_range=_range(config.ip_range, subnet),
        aux=aux,
    )


def _subnet(text: str) -> Range:
    try:
        found = ip_network(text, strict=False)
    except ValueError as error:
        raise Invalid(f"invalid network config: invalid subnet {text}: {error}") from error
    if ip_address(text.partition("/")[0]) != found.network_address:
        raise Invalid(f"invalid network config: invalid subnet {text}: it should be {found}")
    if found.max_prefixlen - found.prefixlen < _ROOM:
        raise Invalid(f"subnet {text} is too small: use /{found.max_prefixlen - _ROOM} or larger")
    if conflict := reserved_subnets.describe_overlap(found):
        raise Invalid(f"subnet {text} overlaps with {conflict}: choose another --subnet")
    return found


def _address(what: str, text: str) -> IPv4Address:
    try:
        return IPv4Address(text)
    except ValueError as error:
        raise Invalid(f"{what} {text!r} is not an IPv4 address") from error


def _inside(what: str, text: str, subnet: Range) -> Address:
    try:
        address = ip_address(text)
    except ValueError as error:
        raise Invalid(f"{what} {text!r} is not an IP address") from error
    if address not in subnet or address in (subnet.network_address, subnet.broadcast_address):
        raise Invalid(f"{what} {text} is not an address in subnet {subnet}")
    return address


def _range(text: str, subnet: Range) -> str:
    if not text:
        return ""
    try:
        found = ip_network(text, strict=False)
    except ValueError as error:
        raise Invalid(f"IP range {text!r} is not valid: {error}") from error
    if not found.overlaps(subnet) or found.prefixlen < subnet.prefixlen:
        raise Invalid(f"IP range {text} is not in subnet {subnet}")
    return str(found)
