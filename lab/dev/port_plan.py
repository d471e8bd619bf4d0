"""Decides which machine serves each published port, and at which port of the computer."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

Listing = Sequence[Mapping[str, Any]]  # services or containers, as the API lists them

_SHIFT = 20_000  # not 10,000, because browsers refuse port 10080
_STACK = "com.docker.stack.namespace"
_SERVICE = "com.docker.swarm.service.name"


class Key(NamedTuple):
    """A published port. In mode `host`, owners on different machines can have the same one."""

    protocol: str
    port: int
    owner: str  # a service or a container


class Target(NamedTuple):
    """Where a port is published. `loopback` is set if it is only at that address of the machine."""

    machine: str
    stack: str
    port: int  # that of the container
    loopback: str = ""


def choose_targets(services: Listing, containers: Mapping[str, Listing]) -> dict[Key, Target]:
    """Return the target of each port. `containers` has the running machines, the best one first."""
    targets: dict[Key, Target] = {}
    for machine, listed in containers.items():
        for service in services:
            spec = service["Spec"]
            stack = (spec.get("Labels") or {}).get(_STACK, "")
            for port in (service.get("Endpoint") or {}).get("Ports") or ():
                if port.get("PublishedPort") and port.get("PublishMode") != "host":
                    key = Key(port["Protocol"], port["PublishedPort"], spec["Name"])
                    targets.setdefault(key, Target(machine, stack, port.get("TargetPort", 0)))
        for container in listed:
            labels = container.get("Labels") or {}
            owner = labels.get(_SERVICE) or container["Names"][0].lstrip("/")
            for port in container.get("Ports") or ():
                if port.get("PublicPort") and ":" not in port["IP"]:
                    loopback = port["IP"] if port["IP"].startswith("127.") else ""
                    target = Target(machine, labels.get(_STACK, ""), port["PrivatePort"], loopback)
                    targets.setdefault(Key(port["Type"], port["PublicPort"], owner), target)
    return targets


def local_ports(key: Key, moved: Mapping[Key, int]) -> list[int]:
    """Return the computer's ports to try. The published one may need root, or be in use."""
    shifted = _SHIFT + key.port % 10_000
    return [moved.get(key, key.port), *range(shifted, shifted + 10)]
