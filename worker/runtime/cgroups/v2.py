"""Manages cgroups of version 2: one tree for all controllers, and BPF programs for devices."""

import contextlib
import errno
import os
from collections.abc import Callable
from typing import Any

from worker.runtime.cgroups import devices
from worker.runtime.cgroups.base import (
    CgroupUsage,
    CgroupWrite,
    DiskIoStats,
    SupportedLimits,
    UnsupportedLimit,
    collect_disk_stats,
    cpuset_writes,
    has_limits,
    io_throttles,
    kill_each,
    list_pids,
    mkdir,
    parse_key_values,
    parse_limit,
    paths_by_name,
    pids_limit_writes,
    read,
    read_or_default,
    retry_until,
    rmdir,
    write,
)

_HANDED_DOWN = {"cpu", "cpuset", "memory", "pids", "io"}
_SUBTREE = "cgroup.subtree_control"


def resource_writes(resources: dict[str, Any]) -> list[CgroupWrite]:
    """Convert OCI's `resources` to files and values.

    Cgroups of version 2 have weights instead of CPU shares, and a separate limit for swap. Raises
    Unsupported for limits that version 2 does not have.
    """
    return [
        *_memory(resources.get("memory") or {}),
        *_cpu(resources.get("cpu") or {}),
        *pids_limit_writes(resources.get("pids") or {}),
        *_block(resources.get("blockIO") or {}),
        *(CgroupWrite("", name, value) for name, value in (resources.get("unified") or {}).items()),
    ]


def _memory(memory: dict[str, Any]) -> list[CgroupWrite]:
    found = []
    limit, swap = memory.get("limit"), memory.get("swap")
    if limit:
        found.append(CgroupWrite("memory", "memory.max", "max" if limit < 0 else str(limit)))
    if swap:
        value = "max" if swap < 0 else str(max(swap - (limit or 0), 0))
        found.append(CgroupWrite("memory", "memory.swap.max", value, optional=True))
    if reservation := memory.get("reservation"):
        found.append(CgroupWrite("memory", "memory.low", str(reservation)))
    for name, usual in (("disableOOMKiller", (None, False)), ("swappiness", (None,))):
        if memory.get(name) not in usual:
            raise UnsupportedLimit(
                errno.EOPNOTSUPP, f"memory.{name} does not exist in cgroup version 2"
            )
    return found


def _cpu(cpu: dict[str, Any]) -> list[CgroupWrite]:
    found = []
    if shares := cpu.get("shares"):
        found.append(CgroupWrite("cpu", "cpu.weight", str(cpu_shares_to_weight(shares))))
    quota, period = cpu.get("quota") or 0, cpu.get("period")
    if quota or period:
        amount = "max" if quota <= 0 else str(quota)
        # If only the quota is written, the kernel keeps the old period.
        found.append(CgroupWrite("cpu", "cpu.max", f"{amount} {period}" if period else amount))
    return found + cpuset_writes(cpu)


# The files that `with_dependent_limits` needs.
_PRESENT_FILES = (
    "memory.max",
    "memory.swap.max",
    "cpu.max",
)


def with_dependent_limits(resources: dict[str, Any], present: dict[str, str]) -> dict[str, Any]:
    """Add the limits that have to be written together with new limits. Does no I/O.

    `resources` are the new limits, and `present` has the contents of the files in `_PRESENT_FILES`.

    - OCI's `memory.swap` is the limit for memory plus swap, but the kernel's limit is for swap
      alone. So `resource_writes` needs the memory limit, too.
    - If only the memory limit changes, the swap limit changes as well (`memory_plus_swap`).
    - The file for `cpu.period` also contains the quota.
    """
    memory, cpu = resources.get("memory") or {}, resources.get("cpu") or {}
    if memory.get("swap") and not memory.get("limit"):
        memory = memory | {"limit": parse_limit(present["memory.max"])}
    elif memory.get("limit") and not memory.get("swap"):
        both = memory_plus_swap(memory["limit"], present["memory.max"], present["memory.swap.max"])
        memory = memory | {"swap": both}
    if cpu.get("period") and not cpu.get("quota"):
        cpu = cpu | {"quota": parse_limit(present["cpu.max"].split()[0])}
    return resources | {"memory": memory, "cpu": cpu}


def memory_plus_swap(limit: int, memory: str, swap: str) -> int:
    """Return the limit for memory plus swap, if only the memory limit changes to `limit`.

    This sum stays the same, as with cgroup version 1 and with runc. -1 means no limit, and 0 means
    that the swap limit does not change, because there is no such sum. `memory` and `swap` are the
    present contents of memory.max and memory.swap.max. Raises OSError if the sum is too small.
    """
    if limit < 0:
        return -1
    if "max" in (memory.strip(), swap.strip()):
        return 0
    both = int(memory) + int(swap)
    if limit > both:
        text = f"memory.limit {limit} is above the limit {both} for memory plus swap"
        raise OSError(errno.EINVAL, f"{text}: set memory.swap, too")
    return both


def _block(block: dict[str, Any]) -> list[CgroupWrite]:
    """Convert the weights and rates of disks.

    Weights are for the disk scheduler BFQ if the machine has it, otherwise for io.cost. If the
    weight of one disk is set to 0, the weight for all disks applies to it again. A rate of 0 means
    no limit.
    """
    found = []
    if given := block.get("weight"):
        found.append(_weight("default", given))
    found += [
        _weight(f"{e['major']}:{e['minor']}", e["weight"]) for e in block.get("weightDevice") or ()
    ]
    found += [
        CgroupWrite("io", "io.max", f"{major}:{minor} {kind}={rate or 'max'}")
        for kind, major, minor, rate in io_throttles(block)
    ]
    return found


def _weight(what: str, given: int) -> CgroupWrite:
    own, other = (given, blkio_to_io_weight(given)) if given else ("default", "default")
    return CgroupWrite(
        "io", "io.bfq.weight", f"{what} {own}", instead=("io.weight", f"{what} {other}")
    )


def cpu_shares_to_weight(shares: int) -> int:
    """Convert cpu.shares of version 1 (2 … 262144) to cpu.weight (1 … 10000).

    The scale is the kernel's: the default of 1024 shares is the default weight of 100.
    """
    return min(max(round(shares * 100 / 1024), 1), 10000)


def blkio_to_io_weight(given: int) -> int:
    """Convert blkio.weight of version 1 (10 … 1000) to io.weight (1 … 10000)."""
    return 1 + (max(given, 10) - 10) * 9999 // 990


def detect_supported_limits(files: set[str]) -> SupportedLimits:
    """Return the limits that a cgroup with these files can have.

    Cgroups of version 2 have no swappiness, and their OOM killer cannot be turned off.
    """
    return SupportedLimits(
        memory="memory.max" in files,
        memory_reservation="memory.low" in files,
        swap="memory.swap.max" in files,
        swappiness=False,
        oom_kill_disable=False,
        cpu_shares="cpu.weight" in files,
        cpu_quota="cpu.max" in files,
        cpuset="cpuset.cpus" in files,
        pids="pids.max" in files,
    )


def cgroup_of_process(path: str, text: str) -> str:
    """Return the cgroup of a process if it is below `path`, and otherwise `path`.

    `text` is the content of /proc/PID/cgroup. The path in this file does not always begin at the
    mount point.
    """
    own = next((line[3:] for line in text.splitlines() if line.startswith("0::")), "")
    _, found, rest = f"{own}/".partition(f"/{path}/")
    return f"{path}/{rest}".rstrip("/") if found else path


def _take_back(directory: str) -> None:
    """Undo the changes that an earlier run of the container made to its cgroup.

    The container may have created cgroups below its own, and passed controllers on to them. No
    process can be started in a cgroup that passes controllers on.
    """
    for entry in os.scandir(directory):
        if entry.is_dir(follow_symlinks=False):
            with contextlib.suppress(OSError):  # the cgroup's last process is still ending
                _take_back(entry.path)
                os.rmdir(entry.path)
    if given := read_or_default(f"{directory}/{_SUBTREE}", "").split():
        text = " ".join(f"-{name}" for name in given)
        write(f"{directory}/{_SUBTREE}", CgroupWrite("", _SUBTREE, text))


class CgroupV2:
    """The tree of cgroups that is mounted at `root`."""

    version = 2

    def __init__(self, root: str) -> None:
        self._root = root
        self._parents: set[str] = set()
        self._programs = devices.DeviceFilters()
        self._supported: SupportedLimits | None = None

    @property
    def root(self) -> str:
        return self._root

    @property
    def can_filter_devices(self) -> bool:
        return self._programs.is_available

    def supported_limits(self, parent: str) -> SupportedLimits:
        """Return the limits that `parent` can have.

        `parent` is created for this, because the top cgroup has no files for limits. Afterwards, it
        is removed again, unless it is in use or has limits.
        """
        if self._supported is None:
            self.make_parent(parent)
            self._supported = detect_supported_limits(set(os.listdir(f"{self._root}/{parent}")))
            self.remove_unused_parent(parent)
        return self._supported

    def create(self, path: str, resources: dict[str, Any]) -> None:
        parent = os.path.dirname(path)
        if parent not in self._parents:
            self.make_parent(parent)
            self._parents.add(parent)
        directory = f"{self._root}/{path}"
        try:
            os.mkdir(directory, 0o755)
        except FileNotFoundError:
            self.make_parent(parent)
            mkdir(directory)
        except FileExistsError:
            _take_back(directory)
        self._write(path, resources)
        rules = resources.get("devices")
        if rules and self.can_filter_devices:
            self._programs.attach(directory, rules)

    def update(self, path: str, resources: dict[str, Any]) -> None:
        present = {
            name: read_or_default(f"{self._root}/{path}/{name}", "max") for name in _PRESENT_FILES
        }
        self._write(path, with_dependent_limits(resources, present))

    def _write(self, path: str, resources: dict[str, Any]) -> None:
        for entry in resource_writes(resources):
            write(f"{self._root}/{path}/{entry.file}", entry)

    def make_parent(self, parent: str) -> None:
        """Create the parent cgroups. Each of them must pass its controllers on to the next."""
        directory = self._root
        for part in ("", *parent.split("/")):
            directory = f"{directory}/{part}" if part else directory
            mkdir(directory)
            available = set(read(f"{directory}/cgroup.controllers").split())
            wanted = sorted(available & _HANDED_DOWN)
            text = " ".join(f"+{name}" for name in wanted)
            if text:
                self._hand_down(directory, text)

    def _hand_down(self, directory: str, controllers: str) -> None:
        """Pass the controllers of a cgroup on to the cgroups below it.

        If Shoal runs in a container, the top cgroup contains processes, such as this one. The
        kernel then refuses the change. So this method moves these processes to the cgroup `init`,
        which it creates below the top cgroup.
        """
        entry = CgroupWrite("", _SUBTREE, controllers)
        try:
            write(f"{directory}/{_SUBTREE}", entry)
        except OSError as error:
            if error.errno != errno.EBUSY or directory != self._root:
                raise
            mkdir(f"{directory}/init")
            for pid in read(f"{directory}/cgroup.procs").split():
                with contextlib.suppress(ProcessLookupError):
                    write(f"{directory}/init/cgroup.procs", CgroupWrite("", "cgroup.procs", pid))
            write(f"{directory}/{_SUBTREE}", entry)

    def join(self, path: str) -> None:
        write(f"{self._root}/{path}/cgroup.procs", CgroupWrite("", "cgroup.procs", "0"))

    def join_deferring_memory(self, path: str) -> Callable[[], None]:
        self.join(path)
        return lambda: None

    def clone_into_cgroup_fd(self, path: str, beside: int = 0) -> int:
        if beside:
            path = cgroup_of_process(path, read(f"/proc/{beside}/cgroup"))
        return os.open(f"{self._root}/{path}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)

    def bind_mount_sources(self, path: str, whole: bool = False) -> list[tuple[str, str]]:
        return [(self._root if whole else f"{self._root}/{path}", "")]

    def watch_oom(self, path: str) -> tuple[int, ...]:
        return (os.open(f"{self._root}/{path}/memory.events", os.O_RDONLY | os.O_CLOEXEC),)

    def oom_kills(self, path: str) -> int:
        return parse_key_values(read_or_default(f"{self._root}/{path}/memory.events", "")).get(
            "oom_kill", 0
        )

    def pids(self, path: str) -> list[int]:
        return list_pids(f"{self._root}/{path}")

    def paths(self) -> dict[str, str]:
        return paths_by_name(self._root)

    def freeze(self, path: str, frozen: bool) -> None:
        directory, wanted = f"{self._root}/{path}", int(frozen)
        write(f"{directory}/cgroup.freeze", CgroupWrite("", "cgroup.freeze", str(wanted)))

        def attempt() -> bool:
            return parse_key_values(read(f"{directory}/cgroup.events")).get("frozen") == wanted

        try:
            retry_until(attempt, f"{path} did not {'freeze' if frozen else 'thaw'}")
        except TimeoutError:
            write(f"{directory}/cgroup.freeze", CgroupWrite("", "cgroup.freeze", "0"))
            raise

    def is_frozen(self, path: str) -> bool:
        return read_or_default(f"{self._root}/{path}/cgroup.freeze", "").strip() == "1"

    def kill(self, path: str) -> None:
        try:
            write(f"{self._root}/{path}/cgroup.kill", CgroupWrite("", "cgroup.kill", "1"))
        except UnsupportedLimit:  # kernels before 5.14 do not have this file
            kill_each(lambda: self.pids(path))

    def cpu_ns(self, path: str) -> int:
        cpu = parse_key_values(read(f"{self._root}/{path}/cpu.stat"))
        return cpu.get("usage_usec", 0) * 1000

    def usage(self, path: str) -> CgroupUsage:
        directory = f"{self._root}/{path}"
        cpu = parse_key_values(read(f"{directory}/cpu.stat"))
        stat = parse_key_values(read_or_default(f"{directory}/memory.stat", ""))
        # Pages of the swap cache are in memory, too. Version 1 has the rest in memory.stat.
        swap = parse_limit(read_or_default(f"{directory}/memory.swap.current", "0"))
        if swap > stat.get("swapcached", 0):
            stat["swap"] = swap - stat.get("swapcached", 0)
        return CgroupUsage(
            cpu_ns=cpu.get("usage_usec", 0) * 1000,
            cpu_user_ns=cpu.get("user_usec", 0) * 1000,
            cpu_system_ns=cpu.get("system_usec", 0) * 1000,
            throttled_periods=cpu.get("nr_throttled", 0),
            throttled_ns=cpu.get("throttled_usec", 0) * 1000,
            periods=cpu.get("nr_periods", 0),
            memory=parse_limit(read_or_default(f"{directory}/memory.current", "0")),
            memory_limit=parse_limit(read_or_default(f"{directory}/memory.max", "max")),
            memory_stat=stat,
            pids=parse_limit(read_or_default(f"{directory}/pids.current", "0")),
            pids_limit=parse_limit(read_or_default(f"{directory}/pids.max", "max")),
            disks=parse_io_stat(read_or_default(f"{directory}/io.stat", "")),
        )

    def remove_unused_parent(self, path: str) -> None:
        self._parents.discard(path)
        with contextlib.suppress(OSError):
            if not has_limits(f"{self._root}/{path}"):
                os.rmdir(f"{self._root}/{path}")

    def remove(self, path: str) -> bool:
        self._parents.discard(path)
        return rmdir(f"{self._root}/{path}")


def parse_io_stat(text: str) -> tuple[DiskIoStats, ...]:
    """Return the usage of disks from lines such as `254:0 rbytes=4096 wbytes=0 rios=1 wios=0`."""
    kinds = {"rbytes": ("bytes", "read"), "wbytes": ("bytes", "write"), "rios": ("ios", "read"),
             "wios": ("ios", "write")}  # fmt: skip
    rows = []
    for line in text.splitlines():
        device, *pairs = line.split()
        major, _, minor = device.partition(":")
        for name, _, value in (pair.partition("=") for pair in pairs):
            if name in kinds:
                rows.append((int(major), int(minor), *kinds[name], int(value)))
    return collect_disk_stats(rows)
