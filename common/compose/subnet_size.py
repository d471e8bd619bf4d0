"""Checks that the subnets in a compose file have room for the stack.

Managers add subnets to a full network only if they have chosen its subnets themselves.
"""

import ipaddress

from common.compose.container_spec import Spec


def subnet_size_error(network: Spec, services: list[Spec]) -> str:
    """Return why the IPv4 subnets of `network` are too small for `services`, or ""."""
    room = 0
    for config in network.get("IPAM", {}).get("Config", ()):
        try:
            subnet = ipaddress.ip_network(config.get("Subnet", ""), strict=False)
            given = ipaddress.ip_network(config.get("IPRange") or subnet, strict=False)
        except ValueError:
            return ""  # managers name the mistake
        if subnet.version == 4:
            # The first and the last address, and the gateway, are never assigned.
            room += min(given.num_addresses, subnet.num_addresses - 3)
    needed = sum(_addresses(one) for one in services if _is_on(one, network["Name"]))
    if room <= 0 or needed <= room:
        return ""
    length = 32 - (2 * needed + 2).bit_length()  # an update needs addresses for new tasks, too
    return (
        f"has room for {room} addresses, but the stack needs {needed}: one for each service and "
        f"each task; write a subnet of /{length}, or remove ipam: so that the network grows as "
        "needed. If the network exists already, give it another name, too"
    )


def _is_on(service: Spec, network: str) -> bool:
    task = service.get("TaskTemplate", {})  # a service with mistakes may have none
    return any(one["Target"] == network for one in task.get("Networks", ()))


def _addresses(service: Spec) -> int:
    """Return how many addresses a service holds at least. Jobs hold theirs only for a while."""
    mode = service.get("Mode") or {"Replicated": {}}
    tasks = mode["Replicated"].get("Replicas", 1) if "Replicated" in mode else "Global" in mode
    return int(tasks) + int(service.get("EndpointSpec", {}).get("Mode") != "dnsrr")
