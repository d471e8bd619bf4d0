"""Gives a virtual machine swap, and checks that `shoal top` and `shoal why` count it."""

import contextlib
import re
from collections.abc import Iterator

from lab import greedy
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.vms import user

_SERVICE = "greedy"
_SWAP_MIB = 1024
_LIMIT_MIB, _HELD_MIB = 32, 100
_SWAP_ON = f"fallocate -l {_SWAP_MIB}M /swap; chmod 600 /swap; mkswap -q /swap; swapon /swap"


def memory_in_top(output: str, service: str) -> float:
    """Return the MiB in the row of `service`, or 0 if it has none yet."""
    found = re.search(rf"^{service} .* ([\d.]+)MiB ", output, re.MULTILINE)
    return float(found[1]) if found else 0


def size_in_why(output: str, service: str) -> int:
    """Return the MiB to which `service` is said to have grown, or 0."""
    found = re.search(rf"{service} grew from \d+ MiB to (\d+) MiB", " ".join(output.split()))
    return int(found[1]) if found else 0


def check_swap(cluster: Cluster) -> None:
    """Use a machine that does not lead, and leave it without swap. Raises LabError."""
    leader = cluster.leader()
    machine = next(one for one in cluster.machines if one is not leader)
    machine.api.load(greedy.archive(cluster.directory))
    machine.exec("sh", "-ec", _SWAP_ON)
    try:
        _check_top(leader, machine)
        _check_why(leader, machine)
    finally:
        machine.exec("sh", "-ec", "swapoff /swap; rm /swap")


def _check_top(leader: Machine, machine: Machine) -> None:
    def is_counted() -> bool:
        shown_mib = memory_in_top(user.shoal(leader, "top"), _SERVICE)
        return 0.9 * _HELD_MIB < shown_mib < 1.2 * _HELD_MIB

    limits = "--limit-memory", f"{_LIMIT_MIB}M", "--memory-swap", "-1"
    with _eating(leader, machine, _HELD_MIB, *limits):
        wait_until(is_counted, f"`top` shows {_HELD_MIB} MiB, most of which are in swap", 10, 5)


def _check_why(leader: Machine, machine: Machine) -> None:
    ram_mib = machine.api.get("/info")["MemTotal"] >> 20

    def is_killed() -> bool:
        reasons = (reason for problem in user.problems(leader) for reason in problem["Reasons"])
        return any(size_in_why(reason, _SERVICE) for reason in reasons)

    with _eating(leader, machine, 2 * (ram_mib + _SWAP_MIB)):
        try:
            wait_until(is_killed, f"`why` names the leak on {machine.name}", 20, 2)
        finally:
            size_mib = size_in_why(user.shoal(leader, "why"), _SERVICE)
    if not ram_mib < size_mib < ram_mib + _SWAP_MIB:
        raise LabError(
            f"`why` says {size_mib} MiB of a leak that filled {ram_mib} MiB and the swap"
        )


@contextlib.contextmanager
def _eating(leader: Machine, machine: Machine, mib: int, *limits: str) -> Iterator[None]:
    """Run a task on `machine` within this context, which tries once to take `mib` MiB."""
    options = "--detach", "--no-resolve-image", "--restart-condition", "none", *limits
    place = "--constraint", f"node.hostname=={machine.name}"
    program = greedy.NAME, "eat-memory", str(mib)
    user.shoal(leader, "service", "create", "--name", _SERVICE, *options, *place, *program)
    try:
        yield
    finally:
        user.shoal(leader, "service", "rm", _SERVICE)
