"""Measures the CPU time of a proxy's checks of 1,000 tasks: `python -m bench.proxy_checks` (root).

The tasks are addresses in a second network namespace, behind a VXLAN. The kernel answers a ping
while it is sent, so the time includes the work of the tasks' nodes.
"""

import asyncio
import os
import subprocess
import time
from pathlib import Path

import uvloop

from common.protocol.route_table import RouteEntry
from lab.api import wait_until
from worker.network.netns_syscalls import unshare_net
from worker.proxy import haproxy_state
from worker.proxy.haproxy_control import HAProxyControl
from worker.proxy.reachability_checker import ReachabilityChecker

ADDRESSES = [f"10.1.{number // 250}.{number % 250 + 1}" for number in range(1000)]
MEASURE_S = 8.0


class OwnProcess(HAProxyControl):
    """Lets this process stand for HAProxy, which has no part in the checks."""

    async def pid(self) -> int:
        return os.getpid()


def ip(pid: int, *lines: str) -> None:
    command = ["nsenter", f"--net=/proc/{pid}/ns/net", "ip", "-batch", "-"]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)


def connect(far: int) -> None:
    ip(os.getpid(), f"link add wire type veth peer name wire netns {far}")
    for pid, own, other in ((os.getpid(), 1, 2), (far, 2, 1)):
        ip(
            pid,
            f"address add 192.0.2.{own}/24 dev wire",
            "link set wire up",
            f"link add overlay up type vxlan id 1 remote 192.0.2.{other} dstport 4789",
            f"address add 10.0.0.{own}/24 dev overlay",
        )
    ip(os.getpid(), "route add 10.1.0.0/16 via 10.0.0.2")
    ip(far, "link set lo up", "route add blackhole default")


async def measure(far: int, nodes: int) -> None:
    node_of = {address: str(number % nodes) for number, address in enumerate(ADDRESSES)}
    route = RouteEntry(host="a", path="", service="a", servers=tuple(f"{at}:80" for at in node_of))
    ip(far, *(f"route replace local {at} dev lo" for at in ADDRESSES))
    checks = ReachabilityChecker(node_of.__getitem__, lambda: None)
    checks.track_servers(
        haproxy_state.initial_state(haproxy_state.DesiredRoutes(routes=(route,))), ()
    )
    async with asyncio.TaskGroup() as group:
        running = group.create_task(checks.run(OwnProcess(Path())))
        await asyncio.sleep(1)
        for what, dead in (("all answer", []), ("one dies", ADDRESSES[::nodes])):
            ip(far, *(f"route del local {at} dev lo" for at in dead))
            before = time.process_time()
            await asyncio.sleep(MEASURE_S)
            share = (time.process_time() - before) / MEASURE_S
            found = f"{len(checks.unreachable)} of {len(dead)} dead tasks found"
            print(f"{nodes:3} nodes, {what:10}  {share:.2%} of a core; {found}")
        running.cancel()


def main() -> None:
    unshare_net()
    with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE) as far:
        wait_until(lambda: Path(f"/proc/{far.pid}/comm").read_text() == "cat\n", "it runs", 30)
        connect(far.pid)
        for nodes in (3, 100):
            uvloop.run(measure(far.pid, nodes))


if __name__ == "__main__":
    main()
