"""Measures the backups of volumes on one lab machine: `python -m bench.volume_backups [PART…]`.

files    `shoal backup run` beside plain restic, on new files of random bytes, and the growth of the
         repository by a second backup, after 1% of the files were replaced
pause    the longest gap between the ticks of a clock in PostgreSQL's container, under pgbench
large    the pause for each GB of one file that keeps changing, and for each 100,000 unchanged files
frequent the CPU time and the disk writes of each backup of PostgreSQL with shoal.backup.every
memory   the RSS of a manager's daemon without backups, beside that with the code of `--before`

The repositories are directories on the same disk. It needs root, restic and PostgreSQL.
"""

import argparse
import contextlib
import itertools
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from lab import cgroups, images, release
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.size import GB, Size

RATIO, PAUSE_S, MEMORY_MB = 1.2, 3.0, 1.0  # the goals
INTERVAL_S, CORE_SHARE, WRITTEN_MB = 900, 0.05, 500  # the goals of frequent backups
FILES, SMALL_FILES = 100, 20_000
_MB_FOR_SCALE = 15  # the size of pgbench's tables for each unit of its scale
_POSTGRES = """
export PATH=$PATH:{programs} PGDATABASE=postgres
chown 65534 /data
as() {{ /usr/bin/setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }}
as initdb -D /data/pg -U postgres --locale C
as pg_ctl start -D /data/pg -o "-k /tmp -h ''"
pgbench -h /tmp -U postgres -i -I dtGvp -s {scale}
"""
_CLOCK = """
pgbench -h /tmp -U postgres -c 4 -T 100000 &
while kill -0 $!; do read now _ </proc/uptime; echo $now >>/out/ticks; sleep 0.02; done
"""
# What changes between two backups. A page has 61 rows.
_CHANGES = {
    "1 % of the rows, side by side": "aid <= {rows} / 100",
    "1 % of the pages, scattered": "aid % 6100 = 7",
    "1 % of the rows, scattered": "aid % 100 = 8",
}


def shoal(machine: Machine, *arguments: str) -> float:
    """Run a command, and return its seconds."""
    return timed([sys.executable, "-m", "cli.main", *arguments], machine.shell_environment())


def timed(command: list[str], environment: dict[str, str]) -> float:
    began = time.monotonic()
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise LabError(f"{' '.join(command)}: {done.stdout}{done.stderr}")
    return time.monotonic() - began


@contextlib.contextmanager
def lab(work: Path, size: Size | None = None) -> Iterator[Machine]:
    cluster = Cluster(f"bench-volumes-{os.getpid()}", root=work, size=size)
    try:
        cluster.up(1)
        cluster.load(images.busybox(work / "busybox.tar"))
        yield cluster.machines[0]
    finally:
        cluster.down()


def serve(machine: Machine, name: str, script: str, *flags: str) -> Path:
    """Create a service with a volume of the same name, and return the volume's directory."""
    mount = f"--mount=type=volume,source={name},target=/data"
    create = ("service", "create", "--no-resolve-image", f"--name={name}", mount, *flags)
    shoal(machine, *create, "--stop-grace-period=0s", "busybox", "sh", "-ec", script)
    return machine.state_dir / "volumes" / name / "_data"


def enable(machine: Machine, work: Path) -> Path:
    (repository := work / "repository").mkdir()
    shoal(machine, "backup", "enable", str(repository), f"--kit={work}/kit")
    return repository


def megabytes(directory: Path) -> float:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file()) / 1e6


def files(work: Path, options: argparse.Namespace) -> None:
    def fill(directory: Path, count: int) -> None:
        for number in range(count):
            (directory / str(number)).write_bytes(os.urandom(options.files_mb * 10**6 // FILES))
        os.sync()

    with lab(work) as machine:
        repository = enable(machine, work)
        restic = ["restic", "-r", f"{work}/plain", "--cache-dir", f"{work}/cache"]
        variables = {**os.environ, "RESTIC_PASSWORD": "bench"}
        timed([*restic, "init"], variables)
        own, plain = [], []
        for run in range(options.runs):
            fill(volume := serve(machine, f"files{run}", "sleep 100000"), FILES)
            own.append(shoal(machine, "backup", "run", f"files{run}"))
            os.sync()
            plain.append(timed([*restic, "backup", str(volume)], variables))
        before = megabytes(repository)
        fill(volume, 1)
        again_s = shoal(machine, "backup", "run", f"files{options.runs - 1}")
        sent = megabytes(repository) - before
    own_s, plain_s = statistics.median(own), statistics.median(plain)
    print(f"backup of {options.files_mb} MB: {own_s:.1f} s; plain restic: {plain_s:.1f} s")
    print(f"  {own_s / plain_s:.2f}x restic (goal: {RATIO})")
    print(f"second backup: {again_s:.1f} s; {sent:.2f} MB for {options.files_mb / FILES:g} new MB")


def serve_postgres(machine: Machine, work: Path, scale: int, then: str, *more: str) -> Path:
    """Create the service `db`, which runs the script `then` when it has its tables."""
    (out := work / "out").mkdir()
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    script = _POSTGRES.format(programs=programs, scale=scale) + then
    system = filter(os.path.exists, ("/usr", "/lib", "/lib64", "/etc/passwd"))
    flags = [f"--mount=type=bind,source={path},target={path},readonly" for path in system]
    flags += [f"--mount=type=bind,source={out},target=/out", "--mount=type=tmpfs,target=/tmp"]
    return serve(machine, "db", script, "--label=shoal.volumes=home", *flags, *more)


def pause(work: Path, options: argparse.Namespace) -> None:
    out = work / "out"

    def ticks() -> list[float]:
        return list(map(float, (out / "ticks").read_text().split()))

    with lab(work) as machine:
        enable(machine, work)
        serve_postgres(machine, work, -(-options.database_mb // _MB_FOR_SCALE), _CLOCK)
        wait_until((out / "ticks").exists, "pgbench runs", 600)
        gaps = []
        for _ in range(options.runs):
            time.sleep(5)
            first = len(ticks())
            shoal(machine, "backup", "run", "db")
            gaps.append(max(b - a for a, b in itertools.pairwise(ticks()[first - 1 :])))
    shown = ", ".join(f"{gap:.2f}" for gap in gaps)
    print(f"pauses of PostgreSQL with {options.database_mb} MB: {shown} s (goal: {PAUSE_S:g})")


def frequent(work: Path, options: argparse.Namespace) -> None:
    scale = -(-options.frequent_mb // _MB_FOR_SCALE)
    psql = f"{max(Path('/usr/lib/postgresql').glob('*/bin'))}/psql"

    def sql(statement: str) -> None:
        command = (psql, "-h/tmp", "-Upostgres", f"-c{statement}", "-ccheckpoint")
        shoal(machine, "service", "exec", "db", *command)

    def used() -> tuple[float, float]:
        """Return the CPU seconds of the whole machine, and the MB written to its own disk."""
        machine.exec("sync", "-f", str(machine.state_dir), deadline_s=600)
        device = machine.state_dir.stat().st_dev
        disk = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
        return cpu_seconds(machine), int(disk.read_text().split()[6]) * 512 / 1e6

    def measure(title: str) -> None:
        cpu_s, written_mb = used()
        stored_mb = megabytes(repository)
        shoal(machine, "backup", "run", "db")
        after = used()
        print(
            f"{title}: {after[0] - cpu_s:.1f} CPU s, {(after[0] - cpu_s) / INTERVAL_S:.1%} of a "
            f"core; {after[1] - written_mb:.0f} MB written; "
            f"{megabytes(repository) - stored_mb:.0f} MB more in the repository",
            flush=True,
        )

    # The machine has a disk of its own, which counts its writes. The repository is not on it.
    with lab(work, Size(memory=8 * GB, disk=20 * GB + 8 * options.frequent_mb * 10**6)) as machine:
        repository = enable(machine, work)
        # An hour keeps the copy as 15 minutes do, and seldom adds a backup to the measured ones.
        label = "--label=shoal.backup.every=1h"
        volume = serve_postgres(machine, work, scale, "touch /out/ready; sleep 100000", label)
        wait_until((work / "out" / "ready").exists, "the tables are filled", 1800)
        sql("alter table pgbench_accounts set (autovacuum_enabled = off)")
        print(f"PostgreSQL with {megabytes(volume):.0f} MB, including its log, each {INTERVAL_S} s")
        print(f"  (goals: {CORE_SHARE:.0%} of a core, {WRITTEN_MB} MB written)")
        measure("first backup")
        for title, rows in _CHANGES.items():
            where = rows.format(rows=scale * 100_000)
            sql(f"update pgbench_accounts set abalance = abalance + 1 where {where}")
            measure(title)


def cpu_seconds(machine: Machine) -> float:
    """Return the CPU time of a machine with a size, which has all its processes in one cgroup."""
    tops = [hierarchy / machine.cgroup_parent for hierarchy in cgroups.hierarchies()]
    for top in tops:
        if (top / "cpuacct.usage").exists():
            return int((top / "cpuacct.usage").read_text()) / 1e9
    return int((tops[0] / "cpu.stat").read_text().split()[1]) / 1e6


def large(work: Path, options: argparse.Namespace) -> None:
    def paused_s(name: str) -> float:
        command = [sys.executable, "-m", "cli.main", "backup", "run", name]
        variables, runs = machine.shell_environment(), range(options.runs)
        said = b"".join(
            subprocess.check_output(command, env=variables, stderr=subprocess.STDOUT) for _ in runs
        )
        return statistics.median(map(float, re.findall(rb"paused for ([\d.]+)", said)))

    writer = "while :; do date 1<>/data/file; sleep 0.5; done"
    with lab(work) as machine:
        enable(machine, work)
        block, limit = os.urandom(10**6), "--label=shoal.backup.pause=10m"
        with (serve(machine, "one", writer, limit) / "file").open("ab") as file:
            file.writelines([block] * options.database_mb)
        os.sync()
        each_s = paused_s("one") * 1000 / options.database_mb
        print(f"pause for each GB of a changing file: {each_s:.2f} s")
        volume = serve(machine, "many", writer, limit)
        for number in range(SMALL_FILES):
            (volume / str(number)).write_text("small")
        time.sleep(3)  # younger files are copied again in the pause
        print(f"pause for each 100,000 files: {paused_s('many') * 100_000 / SMALL_FILES:.2f} s")


def memory(work: Path, options: argparse.Namespace) -> None:
    (old := work / "before").mkdir()
    archive = subprocess.check_output(["git", "archive", options.before], cwd=release.PRESENT)
    subprocess.run(["tar", "-x", "-C", old], input=archive, check=True)
    release.add_linux_calls(old)
    found: dict[Path, list[float]] = {release.PRESENT: [], old: []}
    for code in found:  # a daemon that has to compile its modules needs more memory
        packages = ("common", "manager", "node", "worker", "console")
        subprocess.run([sys.executable, "-m", "compileall", "-q", *packages], cwd=code, check=True)
    with lab(work) as machine:
        serve(machine, "idle", "sleep 100000")
        for code in [*found] * options.runs:
            machine.stop_daemon()
            machine.start_daemon(code=code)
            time.sleep(10)
            assert machine.daemon is not None
            status = Path(f"/proc/{machine.daemon.pid}/status").read_text()
            found[code].append(int(status.partition("VmRSS:")[2].split()[0]) * 1024 / 1e6)
    now, then = map(statistics.median, found.values())
    print(f"RSS without backups: {now:.2f} MB; at {options.before}: {then:.2f} MB")
    print(f"  {now - then:+.2f} MB (goal: {MEMORY_MB:g})")


def main() -> None:
    parts = {part.__name__: part for part in (files, pause, frequent, large, memory)}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help=f"{', '.join(parts)} (default: all)")
    add("--files-mb", type=int, default=2000, help="size of the files (default: 2000)")
    add("--database-mb", type=int, default=1000, help="size of the database (default: 1000)")
    add("--frequent-mb", type=int, default=2000, help="the same, for frequent (default: 2000)")
    add("--runs", type=int, default=3, help="repetitions (default: 3)")
    add("--before", default="2ecec50f", help="commit to compare with (default: 2ecec50f)")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"unknown part {min(unknown)!r}: use {', '.join(parts)}")
    for name in options.parts or parts:
        # not in /tmp, which is in memory on some machines
        with tempfile.TemporaryDirectory(prefix="shoal-bench-", dir="/var/tmp") as work:
            parts[name](Path(work), options)


if __name__ == "__main__":
    main()
