"""Calculates the resources that a task needs on its node: reservations and host-mode ports."""

from collections.abc import Iterable, Mapping

import msgspec

from common.generic_resources import GenericResource, counts_by_kind, names_by_kind
from common.model.task import PortConfig, Resources, Task, TaskSpec

HostPort = tuple[str, int]  # protocol, published port


class ResourceAmount(msgspec.Struct, frozen=True, gc=False):
    """An amount of CPU (in billionths), memory (in bytes) and generic resources (count by kind)."""

    nano_cpus: int = 0
    memory_bytes: int = 0
    generic: Mapping[str, int] = {}


class TaskResources(msgspec.Struct, frozen=True, gc=False):
    """The resources that one task uses on its node."""

    service_id: str
    amount: ResourceAmount
    ports: tuple[HostPort, ...]
    # (Kind, name) of each named generic resource that the task uses.
    names: tuple[tuple[str, str], ...] = ()
    memory_limit: int = 0

    def within_limit(self, memory: int) -> int:
        return min(memory, self.memory_limit or memory)


def resource_amount(resources: Resources | None) -> ResourceAmount:
    if resources is None:
        return _NOTHING
    generic = counts_by_kind(resources.generic_resources)
    if not (resources.nano_cpus or resources.memory_bytes or generic):
        return _NOTHING
    return ResourceAmount(resources.nano_cpus, resources.memory_bytes, generic)


def has_reservations(spec: TaskSpec) -> bool:
    wanted = spec.resources
    return wanted is not None and resource_amount(wanted.reservations) is not _NOTHING


def required_resources(task: Task) -> TaskResources:
    wanted = task.spec.resources
    ports = tuple(_host_ports(task.ports)) if task.ports else ()
    need = resource_amount(wanted.reservations if wanted else None)
    limit = wanted.limits.memory_bytes if wanted and wanted.limits else 0
    generic = task.assigned_generic_resources
    names = named_generic_resources(generic) if generic else ()
    return TaskResources(task.service_id, need, ports, names, limit)


def named_generic_resources(resources: Iterable[GenericResource]) -> tuple[tuple[str, str], ...]:
    """Return (kind, name) of each generic resource that has a name."""
    return tuple((kind, name) for kind, own in names_by_kind(resources).items() for name in own)


def _host_ports(ports: Iterable[PortConfig]) -> Iterable[HostPort]:
    for port in ports:
        if port.publish_mode == "host" and port.published_port:
            yield port.protocol, port.published_port


_NOTHING = ResourceAmount()
