"""Builds the JSON of Docker's API for the networks of this node."""

import datetime as dt
import functools
import hashlib
from collections.abc import Iterable
from ipaddress import IPv4Network
from typing import Any

from common.errors import NotFound
from common.model.base import to_builtins
from worker.network.ipam import gateway
from worker.network.local.config_only import ConfigOnlyNetwork
from worker.network.local.spec import LocalNetwork
from worker.network.sandbox.sandbox import SandboxRecord

BRIDGE, HOST, NONE = "bridge", "host", "none"
NAMES = (BRIDGE, HOST, NONE)
ID_LENGTH = 64  # Ids of a node's own networks are this long; ids of cluster networks are shorter.


@functools.lru_cache(16)
def predefined_network_id(owner: str, name: str) -> str:
    """Return the id of a predefined network. `owner`: the daemon's state directory."""
    return hashlib.sha256(f"{owner}\0{name}".encode()).hexdigest()


def endpoint_id(container_id: str, network: str) -> str:
    return hashlib.sha256(f"{container_id}\0{network}\0endpoint".encode()).hexdigest()


def predefined_network_json(
    owner: str, name: str, created: dt.datetime, subnet: IPv4Network, link: str
) -> dict[str, Any]:
    """Return Docker's JSON for the network bridge, host or none, with empty `Containers`."""
    config: list[dict[str, Any]] = []
    options: dict[str, str] = {}
    if name == BRIDGE:
        config = [{"Subnet": str(subnet), "Gateway": str(gateway(subnet))}]
        options = {
            "com.docker.network.bridge.default_bridge": "true",
            "com.docker.network.bridge.name": link,
        }
    return _network_json(
        predefined_network_id(owner, name),
        name,
        "null" if name == NONE else name,
        created,
        config,
        options,
    )


def config_network_json(config: ConfigOnlyNetwork) -> dict[str, Any]:
    """Return Docker's JSON for a configuration network (`--config-only`)."""
    spec = config.spec
    ranges = to_builtins(spec.ipam.config) if spec.ipam is not None else []
    return _network_json(
        config.id, spec.name, "null", config.created, ranges, dict(spec.options or {})
    ) | {
        "ConfigOnly": True,
        "EnableIPv4": spec.enable_ipv4 is not False,
        "EnableIPv6": bool(spec.enable_ipv6),
        "Labels": spec.labels,
    }


def network_json(network: LocalNetwork) -> dict[str, Any]:
    """Return Docker's JSON for a network that a user created, with empty `Containers`."""
    configs = []
    for subnet in network.subnets:
        config: dict[str, Any] = {"Subnet": subnet.subnet, "Gateway": subnet.gateway}
        if subnet.ip_range:
            config["IPRange"] = subnet.ip_range
        if subnet.aux:
            config["AuxiliaryAddresses"] = subnet.aux
        configs.append(config)
    return _network_json(
        network.id, network.name, network.driver, network.created, configs, network.options
    ) | {
        "EnableIPv4": network.subnet is not None,
        "EnableIPv6": network.subnet6 is not None,
        "Internal": network.internal,
        "Attachable": network.attachable,
        "ConfigFrom": {"Network": network.config},
        "Labels": network.labels,
    }


def _network_json(
    id: str,
    name: str,
    driver: str,
    created: dt.datetime,
    config: list[dict[str, Any]],
    options: dict[str, str],
) -> dict[str, Any]:
    return {
        "Name": name,
        "Id": id,
        "Created": created.isoformat().replace("+00:00", "Z"),
        "Scope": "local",
        "Driver": driver,
        "EnableIPv4": True,
        "EnableIPv6": False,
        "IPAM": {"Driver": "default", "Options": None, "Config": config},
        "Internal": False,
        "Attachable": False,
        "Ingress": False,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": options,
        "Labels": {},
    }


def containers_json(id: str, records: Iterable[SandboxRecord]) -> dict[str, Any]:
    """Return the field `Containers` of a network: the containers that have an interface on it."""
    return {
        record.spec.id: {
            "Name": record.spec.name or record.spec.hostname,
            "EndpointID": endpoint_id(record.spec.id, id),
            "MacAddress": interface.mac,
            "IPv4Address": interface.address,
            "IPv6Address": interface.address6,
        }
        for record in records
        for interface in record.sandbox.interfaces
        if interface.network_id == id
    }


def find_network(rows: Iterable[dict[str, Any]], ref: str) -> dict[str, Any]:
    """Return the network with this name, id or beginning of an id.

    Raises NotFound, also if several networks match.
    """
    found = [row for row in rows if ref in (row["Id"], row["Name"])]
    found = found or [row for row in rows if ref and row["Id"].startswith(ref)]
    if len(found) != 1:
        raise NotFound(f"network {ref} not found")
    return found[0]
