"""Checks that this machine has the CPUs and memory nodes that a container asks for."""

import re
from collections.abc import Callable
from pathlib import Path

from common.errors import Invalid
from common.model.container import Limits

_PART = re.compile(r"(\d{1,4})(?:-(\d{1,4}))?\Z")


def read_online_cpuset(kind: str) -> str:
    """Return the online CPUs (`kind` "cpu") or memory nodes (`kind` "node"), such as 0-3,6."""
    try:
        return Path(f"/sys/devices/system/{kind}/online").read_text().strip()
    except FileNotFoundError:  # a kernel without support for several memory nodes
        return "0"


def check_available(wanted: Limits, online: Callable[[str], str] = read_online_cpuset) -> None:
    """Raise Invalid if the machine does not have the requested CPUs or memory nodes."""
    if wanted.nano_cpus:
        count = len(_members(online("cpu")))
        if wanted.nano_cpus > count * 1_000_000_000:
            raise Invalid(
                f"range of CPUs is from 0.01 to {count}.00, as there are only {count} CPUs "
                "available"
            )
    _check_set("CpusetCpus", "CPUs", wanted.cpuset_cpus, "cpu", online)
    _check_set("CpusetMems", "memory nodes", wanted.cpuset_mems, "node", online)


def _check_set(field: str, what: str, text: str, kind: str, online: Callable[[str], str]) -> None:
    if not text:
        return
    try:
        asked = _members(text)
    except ValueError as error:
        raise Invalid(f"HostConfig.{field} = {text[:80]!r} is not a list such as 0-3,6") from error
    there = online(kind)
    if not asked <= _members(there):
        raise Invalid(f"Requested {what} are not available - requested {text}, available: {there}")


def _members(text: str) -> set[int]:
    """Return the numbers in a list such as 0-3,6. Raises ValueError."""
    found: set[int] = set()
    for part in text.split(","):
        match = _PART.match(part.strip())
        if match is None or int(match[2] or match[1]) < int(match[1]):
            raise ValueError(part)
        found |= set(range(int(match[1]), int(match[2] or match[1]) + 1))
    return found
