"""Measures the data plane of the cluster: `python -m bench.network [--quick]`.

Needs root, and Debian's gcc and busybox-static. `--peer haproxy,docker` also measures HAProxy and
Docker's overlay, and needs the packages haproxy and docker.io.

Network paths are compared with a direct path. All paths use the same client and server, which have
a processor each, and take turns of 25 ms. The table shows the median ratio of all turns, and its
quartiles. It also shows the ratio of the rates per second of CPU time, which is the CPU time of
client, server and proxies. If other programs use the machine, only this second ratio is reliable.
The direct path is measured twice, to show the noise.

    overlay    sandbox to sandbox on two lab machines, compared with the machines' own network
    vip        a service's virtual IP, compared with its task's address, from the same sandbox
    balancers  a virtual IP that nftables translates, compared with one that eBPF replaces
    ingress    a published port from outside, compared with a server on the machine itself
    changes    a change of one backend among 10 to 10,000 services; 10,000 endpoints of one network
    names      DNS queries to one node's resolver
    cluster    time from RUNNING until 20 lab machines with daemons all get answers from a task
    docker     Docker's overlay, with `--peer docker`; HAProxy has its rows in vip and ingress

The connection between the lab machines costs CPU time, too, and client and server share the
processors with the nodes. So in a real cluster, the differences are smaller. The virtual network
interfaces carry unsegmented frames, which makes the throughput look better.
"""

import argparse
import asyncio
import json
import os
import platform
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path

from bench.network import cluster as network_cluster
from bench.network import paths as network_paths
from bench.network import peers as network_peers
from bench.network import tables as network_tables
from bench.network.compare import Size
from bench.network.report import Report
from bench.network.testbed import Rig
from bench.network.tools import BenchError, check_tools

FULL, QUICK = Size(200), Size(60)
PARTS = ("overlay", "vip", "balancers", "ingress", "changes", "names", "cluster", "docker")
Part = Callable[[Rig], Awaitable[None]]


def _parts(options: argparse.Namespace, report: Report) -> dict[str, Part]:
    """Return the parts of the benchmark that run in this process, on two lab machines."""
    size = QUICK if options.quick else FULL
    proxy = "haproxy" in options.peer
    counts = (10, 1000, 10_000)

    async def changes(rig: Rig) -> None:
        await network_tables.endpoints(rig, report)
        await network_tables.updates(rig, counts, report)

    return {
        "overlay": lambda rig: network_paths.overlay(rig, size, report),
        "vip": lambda rig: network_paths.vip(rig, size, report, proxy),
        "balancers": lambda rig: network_paths.balancers(rig, size, report),
        "ingress": lambda rig: network_paths.ingress(rig, size, report, proxy),
        "changes": changes,
        "names": lambda rig: network_tables.names(rig, size.seconds, report),
    }


async def _measure(options: argparse.Namespace, report: Report) -> None:
    for name, part in _parts(options, report).items():
        if name not in options.only:
            continue
        rig = Rig()
        try:
            await rig.start(2)
            await part(rig)
        finally:
            await rig.stop()
    if "docker" in options.only and "docker" in options.peer:
        await network_peers.docker_overlay(QUICK if options.quick else FULL, report)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.network")
    parser.add_argument("--quick", action="store_true", help="measure in fewer turns")
    parser.add_argument("--peer", default="", help="measure these, too: haproxy,docker")
    parser.add_argument(
        "--only",
        default=",".join(PARTS),
        help="parts to measure (default: " + ",".join(PARTS) + ")",
    )
    parser.add_argument(
        "--machines",
        type=int,
        default=20,
        help="number of machines for the part `cluster` (default: 20)",
    )
    parser.add_argument(
        "--json", type=Path, metavar="FILE", help="also write the results to FILE as JSON"
    )
    options = parser.parse_args()
    options.peer = [name for name in options.peer.split(",") if name]
    options.only = [name for name in options.only.split(",") if name]
    for given, known in ((options.peer, network_peers.PEERS), (options.only, PARTS)):
        if unknown := set(given) - set(known):
            parser.error(f"{', '.join(sorted(unknown))}: not one of {', '.join(known)}")
    return options


def _describe() -> str:
    load = os.getloadavg()[0]
    return f"Linux {platform.release()}, {os.cpu_count()} processors, load before {load:.1f}"


def main() -> None:
    options = _options()
    report = Report()
    try:
        check_tools()
        network_peers.check(options.peer)
        report.title(_describe())
        with asyncio.Runner(loop_factory=_loop_factory()) as runner:
            runner.run(_measure(options, report))
        if "cluster" in options.only:
            turns = 3 if options.quick else 10
            network_cluster.reachable(options.machines, turns, report)
    except BenchError as error:
        sys.exit(f"bench.network: {error}")
    finally:
        if options.json:
            rows = [row._asdict() | {"missed": row.missed} for row in report.rows]
            options.json.write_text(json.dumps(rows, indent=1) + "\n")


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    """Return a function that creates event loops of the same kind as the daemon's."""
    import uvloop

    factory: Callable[[], asyncio.AbstractEventLoop] = uvloop.new_event_loop
    return factory


if __name__ == "__main__":
    main()
