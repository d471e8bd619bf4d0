"""Measures a backup of a large state while the leader writes: `python -m bench.backup`.

Three managers run as in `bench.consensus`, with real disks and mutual TLS. First, several asyncio
tasks write objects. Then they write again while the leader creates a backup. After that, the backup
file is checked, and read as for a restore. The last column compares values with their goals, or
with those without a backup.
"""

import argparse
import asyncio
import json
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import uvloop

from bench.consensus.cluster import Authority, Managers
from bench.consensus.load import Load, forget_peak, memory_mb
from bench.consensus.member import Fill, Order
from common.state_backups.backup_file import BackupReader
from common.state_backups.backup_key import new_backup_key, parse_backup_key
from manager.state_backups.restore import read_backup

BACKUP_S = 3.0  # this value and the next three are the goals
P99_MS = 100.0
MEMORY_MB = 50.0
CHECK_S = 1.0
QUIET_S = 3.0
VALUE_BYTES = 256

Row = dict[str, float]


async def measure(directory: Path, objects: int, writers: int) -> Row:
    managers = Managers(directory, Authority(), "")
    load = Load(writers=writers, size=VALUE_BYTES, seconds=QUIET_S)
    try:
        await managers.start()
        leader = managers.leader
        await leader.ask(Order(fill=Fill(objects=objects, size=VALUE_BYTES)))
        quiet = await managers.inside(load)
        forget_peak(leader.pid)
        before, _ = memory_mb(leader.pid)
        busy = await leader.ask(Order(backup=load))
        _, peak = memory_mb(leader.pid)
    finally:
        await managers.stop()
    path = Path(f"{leader.settings.directory}.backup")
    key = new_backup_key(random.Random(1))
    return {
        "objects": objects,
        "megabytes": busy["megabytes"],
        "backup_s": busy["backup_s"],
        "quiet_p99_ms": quiet["p99_ms"],
        "p99_ms": busy["p99_ms"],
        "stall_ms": busy["stall_ms"],
        "quiet_rate": quiet["rate"],
        "rate": busy["rate"],
        "grown_mb": peak - before,
        "check_s": _timed(
            path, lambda file: BackupReader(file, "", parse_backup_key(key)).verify()
        ),
        "read_s": _timed(path, lambda file: read_backup(file, "", key)),
    }


def _timed(path: Path, read: Callable[..., object]) -> float:
    with path.open("rb") as file:
        began = time.monotonic()
        read(file)
        return time.monotonic() - began


def show(row: Row) -> None:
    print(f"{row['objects']:.0f} objects, a file of {row['megabytes']:.1f} MB\n")
    for name, value, unit, other, what in (
        ("backup", row["backup_s"], "s", BACKUP_S, "goal"),
        ("p99 of writes meanwhile", row["p99_ms"], "ms", P99_MS, "goal"),
        ("", row["p99_ms"], "ms", row["quiet_p99_ms"], "writers alone"),
        ("writes/s meanwhile", row["rate"], "", row["quiet_rate"], "writers alone"),
        ("longest stop of the loop", row["stall_ms"], "ms", P99_MS, "goal"),
        ("memory of the leader", row["grown_mb"], "MB", MEMORY_MB, "goal"),
        ("--check", row["check_s"], "s", CHECK_S, "goal"),
    ):
        print(f"{name:<26}{value:>8.2f} {unit:<3}{value / other:>7.2f}x {what} ({other:.4g})")
    print(f"{'read for a restore':<26}{row['read_s']:>8.2f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--objects", type=int, default=100_000, help="number of objects (default: 100000)")
    add("--writers", type=int, default=16, help="number of writing asyncio tasks (default: 16)")
    add("--json", action="store_true", help="print JSON instead of a table")
    options = parser.parse_args()
    with (  # not in /tmp, which is in memory on some machines
        tempfile.TemporaryDirectory(prefix="shoal-bench-", dir="/var/tmp") as directory,
        asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner,
    ):
        row = runner.run(measure(Path(directory), options.objects, options.writers))
    if options.json:
        print(json.dumps({key: round(value, 3) for key, value in row.items()}))
    else:
        show(row)


if __name__ == "__main__":
    main()
