"""Explains which resources the nodes lack for a task.

The explanation says how much the task requests, and how much is free.
"""

from collections.abc import Callable, Iterator, Sequence
from math import ceil, floor

from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.task_resources import ResourceAmount

_MIB, _GIB = 1 << 20, 1 << 30
Round = Callable[[float], int]


def describe_shortfall(wanted: ResourceAmount, refused: Sequence[NodeInfo]) -> str:
    """Return what the nodes in `refused` lack, such as "2 CPUs asked, at most 1 free".

    Free amounts are rounded down, so small changes rarely lead to a new text. Each new text has to
    be stored.
    """
    if all(exceeds_capacity(wanted, info.capacity) for info in refused):
        return ", ".join((*_each(wanted, refused), "too little even without other tasks"))
    return "; ".join(_each(wanted, refused))


def exceeds_capacity(wanted: ResourceAmount, capacity: ResourceAmount) -> bool:
    return (
        wanted.nano_cpus > capacity.nano_cpus
        or wanted.memory_bytes > capacity.memory_bytes
        or any(count > capacity.generic.get(kind, 0) for kind, count in wanted.generic.items())
    )


def _each(wanted: ResourceAmount, refused: Sequence[NodeInfo]) -> Iterator[str]:
    cpus = [info.capacity.nano_cpus - info.nano_cpus for info in refused]
    yield from _text(wanted.nano_cpus, cpus, _cpus, "CPUs")
    memory = [info.capacity.memory_bytes - info.memory_bytes for info in refused]
    yield from _text(wanted.memory_bytes, memory, _size, "of memory")
    for kind, count in wanted.generic.items():
        free = [info.capacity.generic.get(kind, 0) - info.generic.get(kind, 0) for info in refused]
        yield from _text(count, free, lambda amount, _: str(amount), kind)


def _text(
    asked: int, free: Sequence[int], shown: Callable[[int, Round], str], what: str
) -> Iterator[str]:
    """Yield the text for one resource, if at least one node has too little of it."""
    if short := [amount for amount in free if amount < asked]:
        yield f"{shown(asked, ceil)} {what} asked, at most {shown(max(0, *short), floor)} free"


def _cpus(nano: int, rounded: Round) -> str:
    return f"{rounded(nano / 10**7) / 100:g}"


def _size(count: int, rounded: Round) -> str:
    if count < _GIB:
        return f"{rounded(count / _MIB)} MiB"
    return f"{rounded(count * 10 / _GIB) / 10:g} GiB"
