"""Flags for the CPUs, memory and other resources of a service's tasks."""

from cli.flags import flag_types
from cli.flags.flag_types import CPUS, SIZE, SWAP
from cli.flags.service.flag_builders import (
    CONTAINER,
    RESOURCES,
    FlagGroup,
    Spec,
    field_flag,
    list_flag,
)

_LIMITS = (*RESOURCES, "Limits")
_RESERVATIONS = (*RESOURCES, "Reservations")


def _kind(resource: Spec) -> tuple[str, ...]:
    return (str(next(iter(resource.values())).get("Kind", "")),)


TASK_RESOURCES = FlagGroup(
    "Resources of each task",
    (
        field_flag("--limit-cpu", path=(*_LIMITS, "NanoCPUs"), type=CPUS,
                help="Number of CPUs that a task can use at most, such as 0.5 "
                     "(default: no limit)."),
        field_flag("--limit-memory", path=(*_LIMITS, "MemoryBytes"), type=SIZE,
                help="Memory that a task can use at most, such as 512m (default: no limit)."),
        field_flag("--limit-pids", path=(*_LIMITS, "Pids"), type=int,
                help="Number of processes that a task can have at most (0: no limit)."),
        field_flag("--reserve-cpu", path=(*_RESERVATIONS, "NanoCPUs"), type=CPUS,
                help="Place a task only on a node with this number of CPUs unreserved "
                     "(default: 0)."),
        field_flag("--reserve-memory", path=(*_RESERVATIONS, "MemoryBytes"), type=SIZE,
                help="Place a task only on a node with this much memory unreserved (default: 0)."),
        list_flag("generic-resource", (*_RESERVATIONS, "GenericResources"), "KIND=N", "KIND",
               "Reserve N resources of this kind, such as gpu=1.",
               "Reserve no resources of this kind.",
               read=flag_types.parse_generic_resource, names=_kind),
        field_flag("--memory-swap", path=(*RESOURCES, "SwapBytes"), type=SWAP,
                help="Swap space for each task, in addition to --limit-memory (-1: no limit)."),
        field_flag("--memory-swappiness", path=(*RESOURCES, "MemorySwappiness"), type=int,
                help="How early the kernel moves memory to swap, from 0 (late) to 100 (early)."),
        field_flag("--oom-score-adj", path=(*CONTAINER, "OomScoreAdj"), type=int,
                help="Which processes the kernel kills if memory runs out, from -1000 (never "
                     "these) to 1000 (these first)."),
    ),
)  # fmt: skip
