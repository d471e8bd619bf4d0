"""Explains for what the nodes have no room, and finds the reservations that would fit."""

import bisect
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from manager.diagnosis.advice import Advice, format_names, service_update_command
from manager.diagnosis.placement_analyzer import NodeRejection, PlacementFailure
from manager.queries.nodes import hostname_or_id
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.task_resources import ResourceAmount, required_resources

_MIB = 1 << 20
_CPU = 10**9


class _Resource(NamedTuple):
    """A resource that a task reserves. Amounts are rounded to multiples of `unit`."""

    name: str
    asked: int
    unit: int
    total: Callable[[NodeInfo], int]
    used: Callable[[NodeInfo], int]
    shown: Callable[[int], str]
    flags: Callable[[int], tuple[str, ...]]  # the flags that reserve an amount

    def free(self, info: NodeInfo) -> int:
        return max(self.total(info) - self.used(info), 0) // self.unit * self.unit


def explain_resource_shortage(case: PlacementFailure) -> Advice:
    """Return what the nodes have free, and the largest reservations with which the tasks fit."""
    service, tasks, first, refusals = case.service, case.tasks, case.task, case.refusals
    need = required_resources(first)
    most = first.spec.placement.max_replicas if first.spec.placement is not None else 0
    if first.node_id or need.ports:
        most = 1
    # How many of the tasks each node can take, according to the resources seen so far
    has = (refusal.info.active_of.get(service.id, 0) for refusal in refusals)
    room = [max(most - count, 1) if most else len(tasks) for count in has]
    wanted = min(len(tasks), sum(room))
    reasons, flags = [], list[str]()
    for resource in _resources(need.amount):
        free = [resource.free(refusal.info) for refusal in refusals]
        if min(free) < resource.asked:
            reasons.append(_free_text(resource, refusals))
        amount = _largest(resource, free, room, wanted)
        if amount < resource.asked:
            flags += resource.flags(amount)
        room = _room(free, room, amount)
    ways = ("reserve less: " + service_update_command(service, *flags),) if flags else ()
    others = f"let other services reserve less on {case.node_names}"
    return Advice(tuple(reasons), (*ways, *case.add_node_remedies, others))


def _room(free: Sequence[int], room: Sequence[int], amount: int) -> list[int]:
    return [
        min(most, has // amount) if amount else most for has, most in zip(free, room, strict=True)
    ]


def _largest(resource: _Resource, free: Sequence[int], room: Sequence[int], wanted: int) -> int:
    """Return the largest amount, up to the one asked, with which `wanted` tasks have room."""
    if sum(_room(free, room, resource.asked)) >= wanted:
        return resource.asked
    amounts = range(0, min(resource.asked, max(free) + 1), resource.unit)
    too_large = bisect.bisect(amounts, False, key=lambda a: sum(_room(free, room, a)) < wanted)
    return amounts[too_large - 1]


def _free_text(resource: _Resource, refusals: Sequence[NodeRejection]) -> str:
    shown = resource.shown
    each = (
        f"{shown(resource.free(r.info))} of {shown(resource.total(r.info))} on "
        f"{hostname_or_id(r.node)}"
        for r in sorted(refusals, key=lambda r: -resource.free(r.info))
    )
    return (
        f"a task reserves {shown(resource.asked)} {resource.name}; available: {format_names(each)}"
    )


def _resources(asked: ResourceAmount) -> Iterator[_Resource]:
    if asked.memory_bytes:
        yield _Resource(
            name="of memory",
            asked=asked.memory_bytes,
            unit=16 * _MIB,  # more than the smallest reservation that is accepted
            total=lambda info: info.capacity.memory_bytes,
            used=lambda info: info.memory_bytes,
            shown=lambda count: f"{count // _MIB} MiB",
            flags=lambda count: ("--reserve-memory", f"{count // _MIB}M" if count else "0"),
        )
    if asked.nano_cpus:
        yield _Resource(
            name="CPUs",
            asked=asked.nano_cpus,
            unit=_CPU // 100,
            total=lambda info: info.capacity.nano_cpus,
            used=lambda info: info.nano_cpus,
            shown=lambda nano: f"{nano / _CPU:g}",
            flags=lambda nano: ("--reserve-cpu", f"{nano / _CPU:g}"),
        )
    for kind, count in asked.generic.items():
        yield _generic(kind, count)


def _generic(kind: str, asked: int) -> _Resource:
    def flags(count: int) -> tuple[str, ...]:
        add = ("--generic-resource-add", f"{kind}={count}") if count else ()
        return "--generic-resource-rm", kind, *add

    return _Resource(
        name=kind,
        asked=asked,
        unit=1,
        total=lambda info: info.capacity.generic.get(kind, 0),
        used=lambda info: info.generic.get(kind, 0),
        shown=str,
        flags=flags,
    )
