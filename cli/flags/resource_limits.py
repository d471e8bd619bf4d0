"""Options of `run`, `create` and `update`: limits of a container's resources, and --restart."""

from collections.abc import Callable
from typing import Any

import click

from cli.flags.flag_types import CPUS, SIZE, SWAP, parse_restart_policy
from cli.flags.option_groups import combine_options

_MEMORY: tuple[Callable[..., Any], ...] = (
    click.option(
        "-m",
        "--memory",
        type=SIZE,
        help="Memory that the container can use at most, such as 512m.",
    ),
    click.option(
        "--memory-reservation",
        type=SIZE,
        help="Memory that the kernel tries to leave to the container if memory is short.",
    ),
    click.option(
        "--memory-swap",
        type=SWAP,
        help="Memory and swap together that the container can use at most (default: twice "
        "--memory; -1: no limit).",
    ),
)
_CPUS: tuple[Callable[..., Any], ...] = (
    click.option(
        "--cpus",
        type=CPUS,
        help="Number of CPUs that the container can use at most, such as 0.5.",
    ),
    click.option(
        "-c",
        "--cpu-shares",
        type=int,
        help="Weight for CPU time among containers, if CPUs are busy (default: 1024).",
    ),
    click.option(
        "--cpu-period",
        type=int,
        metavar="µs",
        help="Period for --cpu-quota, in microseconds (default: 100000).",
    ),
    click.option(
        "--cpu-quota",
        type=int,
        metavar="µs",
        help="CPU time that the container can use in each period, in microseconds.",
    ),
    click.option(
        "--cpuset-cpus",
        metavar="LIST",
        help="CPUs on which the container may run, such as 0-3 or 0,1.",
    ),
    click.option(
        "--cpuset-mems",
        metavar="LIST",
        help="NUMA nodes whose memory the container may use, such as 0,1.",
    ),
)
_PROCESSES_AND_DISKS: tuple[Callable[..., Any], ...] = (
    click.option(
        "--pids-limit",
        type=int,
        help="Number of processes that the container can have at most (-1: no limit).",
    ),
    click.option(
        "--blkio-weight",
        type=int,
        help="Weight for disk access among containers, from 10 to 1000 (needs the BFQ scheduler).",
    ),
)
_RESTART = click.option(
    "--restart",
    metavar="POLICY",
    help=(
        "When to restart the container after it ends: no, always, unless-stopped or "
        "on-failure[:MAX] (default: no)."
    ),
)


# The options for limits and restarts of `run`, `create` and `update`.
limit_options = combine_options(*_MEMORY, *_CPUS, *_PROCESSES_AND_DISKS, _RESTART)


def parse_limits(flags: dict[str, Any]) -> dict[str, Any]:
    """Return the values of `limit_options` in the API's form. Raises click.BadParameter."""
    names = {
        "memory": "Memory",
        "memory_reservation": "MemoryReservation",
        "memory_swap": "MemorySwap",
        "cpus": "NanoCpus",
        "cpu_shares": "CpuShares",
        "cpu_period": "CpuPeriod",
        "cpu_quota": "CpuQuota",
        "cpuset_cpus": "CpusetCpus",
        "cpuset_mems": "CpusetMems",
        "pids_limit": "PidsLimit",
        "blkio_weight": "BlkioWeight",
    }
    request = {names[flag]: value for flag, value in flags.items() if flag in names}
    if "restart" in flags:
        request["RestartPolicy"] = parse_restart_policy(flags["restart"])
    return request
