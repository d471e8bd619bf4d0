"""Compares `shoal stack cp` with `tar | ssh`: `python -m bench.stack_cp [--megabytes N]`.

Needs root, busybox-static and sshd. Both copy a directory of random files to a machine and back.
`tar | ssh` goes straight to that machine. `shoal` logs in at the leader, or with `--via` elsewhere.
"""

import argparse
import json
import os
import re
import time
from pathlib import Path

from bench.delay_relay import DelayRelay
from lab import images
from lab.cluster import Cluster
from tests.support.lab.laptop_shell import LaptopShell

FILE_MB = 10


def memory_mb(pid: int, field: str) -> float:
    return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) / 1000


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def compare(shell: LaptopShell, title: str, megabytes: int, own: str, peer: str) -> None:
    def speed(script: str) -> float:
        shell.run("rm -rf back; mkdir back; sync -f .")
        began = time.monotonic()
        shell.run(script)
        return megabytes / (time.monotonic() - began)

    daemons = {one.name: one.daemon.pid for one in shell.cluster.machines if one.daemon}
    theirs = speed(peer)
    before = {pid: (memory_mb(pid, "VmRSS"), cpu_s(pid)) for pid in daemons.values()}
    for pid in before:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    ours = speed(own)
    print(f"{title}: {ours:.0f} MB/s; tar | ssh: {theirs:.0f} MB/s; ratio {ours / theirs:.2f}")
    for name, pid in daemons.items():
        growth, used = memory_mb(pid, "VmHWM") - before[pid][0], cpu_s(pid) - before[pid][1]
        print(f"  the daemon of {name} grew by {growth:.1f} MB, and used {used:.1f} s of CPU")


def address(cluster: Cluster, machine: str, round_trip_ms: int) -> str:
    ip = cluster.machine(machine).ip
    if not round_trip_ms:
        return f"ssh://root@{ip}"
    relay = DelayRelay(cluster, (ip, 22))
    relay.round_trip_s = round_trip_ms / 1000
    return f"ssh://root@127.0.0.1:{relay.port}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=2000)
    parser.add_argument("--via", choices=("m1", "m2", "m3"), default="m1", help="m3 has the task")
    parser.add_argument("--round-trip", type=int, default=0, metavar="MS")
    options = parser.parse_args()
    cluster = Cluster("bench-copy")
    cluster.down()
    try:
        shell = LaptopShell(cluster)
        shell.environment["SHOAL_HOST"] = address(cluster, options.via, options.round_trip)
        cluster.load(images.web_archive(cluster.directory, 1, healthcheck=False))
        place = {"placement": {"constraints": ["node.hostname==m3"]}}
        web = {"image": "web:1", "volumes": ["data:/data"], "deploy": place}
        project = {"services": {"web": web}, "volumes": {"data": {}}}
        (shell.home / "compose.yaml").write_text(json.dumps(project))
        shell.run("mkdir files; shoal stack deploy --resolve-image never app")
        count, data = max(options.megabytes // FILE_MB, 1), os.urandom(FILE_MB * 10**6)
        for number in range(count):
            (shell.home / f"files/{number}").write_bytes(data[number:] + data[:number])
        node, size = cluster.machine("m3"), count * FILE_MB
        host = address(cluster, node.name, options.round_trip)
        tar, cp = f"ssh {host} tar -C {node.directory}", "shoal stack cp app"
        compare(shell, "upload", size, f"{cp} files web:/data", f"tar -c files | {tar} -x")
        peer = f"{tar} -c files | tar -xC back"
        compare(shell, "download", size, f"{cp} web:/data/files back", peer)
        shell.run("diff -r files back/files")
    finally:
        cluster.down()
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")


if __name__ == "__main__":
    main()
