"""The finder's simulated cluster: three workers, and a drained manager that their faults spare."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from common.model.node import Node, NodeState
from manager.api.api import Api
from manager.component_types import LeaderComponents
from manager.store.store import Store
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.daemon_process import current_machine
from tests.support.finders.volume_finder.machines import Machine
from tests.support.waiting import until

MACHINES = ("m1", "m2", "m3")
MANAGER = "manager"
DIRECTORY = "/srv/files"
REST_S = 40
QUIET_S = 7  # longer than the delay of a restart, the watch of a new task, and a late report


class Cluster:
    def __init__(self, simulated: SimulatedCluster) -> None:
        self.simulated = simulated
        self.machines: list[Machine] = []
        self._errors: list[Exception] = []

    @property
    def store(self) -> Store:
        return self.simulated.manager.store

    @property
    def api(self) -> Api:
        return self.simulated.manager.api

    @property
    def leader(self) -> LeaderComponents:
        return self.simulated.manager.leader_components

    def node_of(self, machine: Machine) -> Node | None:
        return self.store.view().get(Node, machine.node_id)

    def current_worker(self) -> Machine | None:
        """Return the worker whose daemon calls this."""
        return next((each for each in self.machines if each.host is current_machine()), None)

    async def form(self, open_files: contextlib.ExitStack) -> None:
        await self.simulated.add_machine(MANAGER)
        # Fewer heartbeats save CPU time. A node is still down before its tasks are replaced.
        await self.simulated.shoal("swarm init --availability drain --dispatcher-heartbeat 3s")
        for name in MACHINES:
            host = await self.simulated.add_machine(name)
            host.make_directory(DIRECTORY)
            self.machines.append(Machine(host, open_files))
            await self._join(self.machines[-1])

    async def join_again(self, machine: Machine) -> None:
        if not machine.host.is_on:
            machine.host.cut_off()  # or it would first come back as its old node
            await machine.host.start()
        await self.simulated.attempt("swarm leave --force", on=machine.name)
        machine.host.reconnect()
        await self._join(machine)

    async def _join(self, machine: Machine) -> None:
        result = await self.simulated.join(machine.name)
        assert result.exit_code == 0, result.output
        machine.node_id = machine.host.node_id

    async def elect(self) -> None:
        self.simulated[MANAGER].kill_daemon()
        await self.simulated[MANAGER].start()
        await self.simulated.until(self.simulated.find_leader)

    async def rest(self, is_all_well: Callable[[], bool]) -> None:
        """Wait until the leader knows which nodes are there, and has acted on it.

        Idle time is most of a run's cost, so only a cluster with trouble gets all of `REST_S`.
        """
        await until(self._are_nodes_known, deadline_s=600, period_s=1)
        quiet_s = 0
        for _ in range(REST_S):
            version = self.store.version
            await asyncio.sleep(1)
            quiet_s = quiet_s + 1 if self.store.version == version else 0
            if quiet_s == QUIET_S and is_all_well():
                return

    def _are_nodes_known(self) -> bool:
        members = (machine for machine in self.machines if not machine.has_left)
        reachable = {machine.node_id for machine in members if machine.host.is_reachable}
        reachable.add(self.simulated[MANAGER].node_id)
        return all(
            node.status.state is (NodeState.READY if node.id in reachable else NodeState.DOWN)
            for node in self.store.view().all(Node)
        )

    def in_term(self, work: Coroutine[Any, Any, None]) -> None:
        """Run `work` as a part of the manager's daemon, like a request, so that it ends with it."""

        async def run() -> None:
            with self.keeping_errors():
                await work

        context = self.simulated.leader.process.new_context()
        asyncio.get_running_loop().create_task(run(), context=context)

    @contextlib.contextmanager
    def keeping_errors(self) -> Iterator[None]:
        """Keep a finding for `raise_errors`, because a daemon would take it for its own error."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - it is raised later
            self._errors.append(error)

    def raise_errors(self) -> None:
        if self._errors:
            raise self._errors[0]
        assert not self.simulated.crashes, self.simulated.crashes[0]
