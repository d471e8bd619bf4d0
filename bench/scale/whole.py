"""Measures everyday operations on real daemons with all their loops: `bench.scale --whole`.

The daemons run on the simulated cluster, with one manager. Its time is virtual, so only CPU time
counts. Each dimension of `sizes.py` is measured at a usual size and at ten times that.
"""

import asyncio
import importlib
import logging
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

import pytest
from aiohttp import web

from bench.scale.meter import Meter, Usage
from bench.scale.sizes import SIZES, Size, shop

# Imported by name, because tests have no types.
simulated: Any = importlib.import_module("tests.support.cluster.cluster")
Program: Any = importlib.import_module("tests.support.cluster.registry").Program
backups: Any = importlib.import_module("tests.support.cluster.backup_repository")
VirtualTimeLoop: Any = importlib.import_module(
    "tests.support.simulation.virtual_time"
).VirtualTimeLoop

LEADER = "m1"
STACK = "shop0"
_WIDTH = 13


class Measured(NamedTuple):
    leader: Usage
    worker_s: float  # CPU time of the busiest worker


class Operations:
    """What users and faults do to one cluster. Each operation needs the earlier ones."""

    def __init__(self, cluster: Any, size: Size) -> None:
        self._cluster = cluster
        self._size = size

    async def prepare(self) -> None:
        """Bring about all but the first stack."""
        cluster, size = self._cluster, self._size
        cluster.registry.push("report:1", Program(ports=(), exits_after_s=1))
        cluster.registry.push("crash:1", Program(exits_after_s=3, exit_code=1))
        cluster.registry.push("sidecar:1", Program(ports=()))
        cluster.registry.push("slow:1", Program(boot_s=3))
        receiver = web.Server(_accept_alert, access_log=None)
        cluster.network.listen(simulated.INTERNET, 8099).serve(lambda _: receiver())
        await cluster.shoal("alert add http://chat.test:8099/hook")
        await cluster.shoal("backup enable --kit recovery.kit", str(cluster.shared / "backups"))
        # The operations then move tasks and volumes among workers, whose work is not the leader's.
        await cluster.shoal("node drain", LEADER)
        ends = [""] * (size.stacks - 1) + ["rm"] * size.removed + ["stop"] * size.stopped
        for number in range(1, len(ends) + 1):
            name = f"shop{number}"
            cluster.write(shop(Size(), name))
            await cluster.shoal("stack deploy --detach", name)
        await cluster.settle()
        for number, end in enumerate(ends, 1):
            if end:
                await cluster.shoal("stack", end, f"shop{number}")

    async def _roll_out(self, command: str) -> None:
        if self._size.unplaced or self._size.crashing:  # such a stack never gets ready
            await self._cluster.shoal(command, "--detach", STACK)
            await asyncio.sleep(60)
        else:
            await self._cluster.shoal(command, STACK)

    async def deploy(self) -> None:
        self._cluster.write(shop(self._size, STACK))
        await self._roll_out("stack deploy")

    async def idle(self) -> None:
        await asyncio.sleep(60)

    async def small(self) -> None:
        await self._cluster.shoal("service create --name small small:1")

    async def plan(self) -> None:
        self._cluster.write(shop(self._size, STACK, release=2))
        await self._cluster.shoal("stack plan", STACK)

    async def update(self) -> None:
        await self._roll_out("stack deploy")

    async def why(self) -> None:
        await self._cluster.shoal("why")

    async def stop_and_start(self) -> None:
        await self._cluster.shoal("stack stop", STACK)
        await self._roll_out("stack start")

    async def drain(self) -> None:
        """Drain the node of the first stack's database, so that there are moves to plan."""
        [database] = self._cluster.running(f"{STACK}_db")
        await self._cluster.shoal("node drain", database.machine.name)
        await asyncio.sleep(30)
        await self._cluster.shoal("node activate", database.machine.name)

    async def lose_node(self) -> None:
        lost = max(self._cluster.machines[1:], key=lambda machine: len(machine.shim.processes))
        lost.power_off()
        await asyncio.sleep(45)
        await lost.start()

    async def restart(self) -> None:
        """This stands for a new leader."""
        await self._cluster[LEADER].restart_daemon()
        await asyncio.sleep(30)


OPERATIONS: dict[str, Callable[[Operations], Awaitable[None]]] = {
    "deploy": Operations.deploy,
    "idle minute": Operations.idle,
    "new service": Operations.small,
    "plan": Operations.plan,
    "update": Operations.update,
    "why": Operations.why,
    "stop, start": Operations.stop_and_start,
    "drain": Operations.drain,
    "node lost": Operations.lose_node,
    "restart": Operations.restart,
}


async def _accept_alert(request: web.BaseRequest) -> web.Response:
    return web.Response(status=204)


async def measure(size: Size) -> dict[str, Measured]:
    """Return the cost of each operation. Needs a `VirtualTimeLoop`."""
    meter, found = Meter(), {}
    async with simulated.simulated_cluster(workers=size.workers) as cluster:
        operations = Operations(cluster, size)
        await operations.prepare()
        for name, operate in OPERATIONS.items():
            with meter.measure() as usages:
                await operate(operations)
            leader = usages.pop(LEADER)
            found[name] = Measured(leader, max((one.cpu_s for one in usages.values()), default=0))
            await cluster.settle(deadline_s=6 if size.crashing else 30)  # crashes never end
    return found


def print_header() -> None:
    print("milliseconds of the leader's CPU time / of its longest callback")
    titles = "".join(f"{title:>{_WIDTH}}" for title in (*OPERATIONS, "idle worker"))
    print(f"{'':<16}{titles}{'sum':>{_WIDTH}}", flush=True)


def print_row(name: str) -> None:
    logging.disable(logging.WARNING)  # the daemons report lost nodes and crashes
    with (
        pytest.MonkeyPatch.context() as patch,
        asyncio.Runner(loop_factory=VirtualTimeLoop) as runner,
    ):
        backups.BackupRepository(patch)
        found = runner.run(measure(SIZES[name]))
    leaders = [one.leader for one in found.values()]
    cells = [f"{one.cpu_s * 1000:.0f}/{one.stall_s * 1000:.0f}" for one in leaders]
    cells.append(f"{found['idle minute'].worker_s * 1000:.0f}")
    cells.append(f"{sum(one.cpu_s for one in leaders):.2f} s CPU")
    print(f"{name:<16}" + "".join(f"{cell:>{_WIDTH}}" for cell in cells), flush=True)
