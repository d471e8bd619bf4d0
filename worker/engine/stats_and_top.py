"""Measures a container's resources, and lists its processes, for `docker stats` and `top`.

Its functions block: call them in a thread.
"""

import contextlib
import datetime as dt
import os
import pwd
import re
import shlex
import subprocess
from pathlib import Path
from typing import Any

from common import subprocesses
from common.errors import Invalid, NotSupported
from common.health.boot_watch import CpuSample
from worker.engine.inspect import format_time
from worker.runtime.cgroups import CgroupUsage, Hierarchy
from worker.runtime.cgroups.machine_memory import machine_memory

_PS_S = 10.0
_PS_PIDS = 16_000  # more do not fit into one argument
_COLUMN = "ppid|uid|user|comm|args|cmd|command|stat|time|etime|rss|vsz|pcpu|pmem|%cpu|%mem|nlwp"
_PLAIN = re.compile(rf"|-[eAfFlw]+|-?[aux]+w*|(-e |)-e?o ?pid(,({_COLUMN}))*")
_TICK = os.sysconf("SC_CLK_TCK")


def stats_json(
    usage: CgroupUsage | None, name: str, container_id: str, pid: int, now: dt.datetime
) -> dict[str, Any]:
    """Return one sample of a container's statistics.

    `usage` is None if the container does not run.
    """
    shown: dict[str, Any] = {
        "id": container_id,
        "name": f"/{name}",
        "read": format_time(now),
        "os_type": "linux",
        "num_procs": 0,
        "storage_stats": {},
        "pids_stats": {},
        "blkio_stats": {"io_service_bytes_recursive": None},
        "cpu_stats": {"cpu_usage": {"total_usage": 0}, "throttling_data": {}},
        "memory_stats": {},
    }
    if usage is None:
        return shown
    shown["pids_stats"] = {"current": usage.pids}
    if usage.pids_limit:
        shown["pids_stats"]["limit"] = usage.pids_limit
    shown["cpu_stats"] = {
        "cpu_usage": {
            "total_usage": usage.cpu_ns,
            "usage_in_kernelmode": usage.cpu_system_ns,
            "usage_in_usermode": usage.cpu_user_ns,
        },
        "system_cpu_usage": machine_cpu_ns(),
        "online_cpus": os.cpu_count() or 1,
        "throttling_data": {
            "periods": usage.periods,
            "throttled_periods": usage.throttled_periods,
            "throttled_time": usage.throttled_ns,
        },
    }
    shown["blkio_stats"] = {
        "io_service_bytes_recursive": [
            {"major": disk.major, "minor": disk.minor, "op": op, "value": value}
            for disk in usage.disks
            for op, value in (("read", disk.read_bytes), ("write", disk.write_bytes))
        ],
        "io_serviced_recursive": [
            {"major": disk.major, "minor": disk.minor, "op": op, "value": value}
            for disk in usage.disks
            for op, value in (("read", disk.reads), ("write", disk.writes))
        ],
    }
    limit = usage.memory_limit or machine_memory()
    shown["memory_stats"] = {"usage": usage.memory, "limit": limit, "stats": usage.memory_stat}
    shown["networks"] = network_counters(pid)
    return shown


def machine_cpu_ns(*, idle: bool = True) -> int:
    """Return the CPU time of the whole machine since its start, in ns.

    `idle`: whether to include idle time.
    """
    with open("/proc/stat") as file:
        fields = [int(field) for field in file.readline().split()[1:9]]
    if not idle:
        del fields[3:5]  # the fields for idle and iowait
    return sum(fields) * (1_000_000_000 // _TICK)


def network_counters(pid: int) -> dict[str, dict[str, int]]:
    """Return the counters of all interfaces in a process's network namespace, except loopback."""
    names = ("bytes", "packets", "errors", "dropped")
    found = {}
    try:
        lines = _text(f"/proc/{pid}/net/dev").splitlines()[2:]
    except OSError:
        return {}
    for line in lines:
        name, _, numbers = line.partition(":")
        fields = [int(number) for number in numbers.split()]
        if name.strip() != "lo" and len(fields) >= 16:
            received = {f"rx_{n}": v for n, v in zip(names, fields[:4], strict=True)}
            sent = {f"tx_{n}": v for n, v in zip(names, fields[8:12], strict=True)}
            found[name.strip()] = received | sent
    return found


def top(hierarchy: Hierarchy, cgroup: str, now: dt.datetime) -> dict[str, Any]:
    """Return the container's processes as `ps -ef` on the host shows them."""
    rows = [row for pid in hierarchy.pids(cgroup) if (row := _process(pid, now)) is not None]
    titles = ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"]
    return {"Titles": titles, "Processes": rows}


def cpu_sample(hierarchy: Hierarchy, cgroup: str) -> CpuSample:
    """Return what a container has used of the CPU, and whether it wants more. Raises OSError."""
    used_s = hierarchy.cpu_ns(cgroup) / 1e9
    return CpuSample(used_s, any(map(_has_runnable_thread, hierarchy.pids(cgroup))))


def _has_runnable_thread(pid: int) -> bool:
    """A thread has state R also while it is throttled or waits for a CPU, and D for a disk."""
    with contextlib.suppress(OSError):  # it has just ended
        for thread in os.listdir(f"/proc/{pid}/task"):
            stat = _text(f"/proc/{pid}/task/{thread}/stat")
            if stat.rpartition(")")[2].lstrip().startswith(("R", "D")):
                return True
    return False


def are_safe_ps_options(arguments: str) -> bool:
    """Whether these options of ps show no environment, and leave no doubt about the column PID.

    With others, such as `-o uid=PID`, the machine's processes can pass as a container's.
    """
    return _PLAIN.fullmatch(" ".join(arguments.split())) is not None


def run_ps(hierarchy: Hierarchy, cgroup: str, arguments: str) -> dict[str, Any]:
    """Run the machine's ps with `arguments`, and return the container's processes.

    Raises Invalid, and NotSupported if the machine has no ps.
    """
    try:
        words = shlex.split(arguments)
    except ValueError as error:
        raise Invalid(f"ps_args = {arguments[:80]!r}: {error}") from error
    own = {str(pid) for pid in hierarchy.pids(cgroup)}
    # By itself, ps selects only processes with the daemon's user and terminal.
    chosen = [f"-q{','.join(sorted(own, key=int))}"] if 0 < len(own) <= _PS_PIDS else []
    try:
        done = subprocesses.run(["ps", *words, *chosen], _PS_S)
        if chosen and done.returncode != 0:  # some options, such as --sort, exclude -q
            done = subprocesses.run(["ps", *words], _PS_S)
    except FileNotFoundError:
        raise NotSupported("the machine has no ps; leave the arguments out") from None
    except subprocess.TimeoutExpired:
        raise Invalid(f"ps {arguments[:80]} does not end") from None
    if done.returncode != 0:
        text = done.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise Invalid(f"ps {arguments[:80]}: {text or 'it failed'}")
    return parse_ps_output(done.stdout.decode(errors="replace"), own)


def parse_ps_output(text: str, own: set[str]) -> dict[str, Any]:
    """Return the rows of ps's output that belong to the processes `own`. Raises Invalid.

    Does no I/O.
    """
    lines = text.splitlines()
    titles = lines[0].split() if lines else []
    if "PID" not in titles:
        raise Invalid("Couldn't find PID field in ps output: ask for the pid column too")
    place, last = titles.index("PID"), len(titles) - 1
    rows = [line.split(None, last) for line in lines[1:]]
    found = [row for row in rows if len(row) > place and row[place] in own]
    return {"Titles": titles, "Processes": found}


def _text(path: str) -> str:
    """Return the text of a file in /proc. Containers can put any bytes there, as names."""
    with open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace")


def _process(pid: int, now: dt.datetime) -> list[str] | None:
    try:
        name, _, rest = _text(f"/proc/{pid}/stat").rpartition(")")
        uid = os.stat(f"/proc/{pid}").st_uid
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        uptime = float(Path("/proc/uptime").read_text().split()[0])
    except (FileNotFoundError, ProcessLookupError):
        return None
    fields = rest.split()
    used, started = int(fields[11]) + int(fields[12]), int(fields[19]) / _TICK
    begun = now - dt.timedelta(seconds=max(uptime - started, 0))
    command = b" ".join(words).decode(errors="replace").strip()
    share = min(int(100 * used / _TICK / max(uptime - started, 1)), 99)
    return [
        _user(uid),
        str(pid),
        fields[1],
        str(share),
        format_start_time(begun.astimezone(), now.astimezone()),
        "?" if fields[4] == "0" else f"pts/{int(fields[4]) & 0xFF}",
        format_cpu_time(used // _TICK),
        command or f"[{name.partition('(')[2]}]",
    ]


def format_start_time(begun: dt.datetime, now: dt.datetime) -> str:
    """Return the start time of a process as ps shows it: the time, or only the day or year."""
    if begun.date() == now.date():
        return begun.strftime("%H:%M")
    return begun.strftime("%b%d" if begun.year == now.year else "%Y")


def format_cpu_time(seconds: int) -> str:
    """Return the CPU time of a process as ps shows it: [DAYS-]HH:MM:SS."""
    days, rest = divmod(seconds, 86400)
    text = f"{rest // 3600:02d}:{rest // 60 % 60:02d}:{rest % 60:02d}"
    return f"{days}-{text}" if days else text


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)
