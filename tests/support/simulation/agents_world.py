"""Simulates a dispatcher with its store, and nodes with agents on fake engines, in virtual time."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from common.csi.client import CSIPlugins
from common.errors import Unavailable
from common.model.cluster import Cluster
from common.model.node import Node, NodeDescription, NodeState
from common.model.task import NetworkAttachment, Task, TaskState
from common.protocol.dispatcher import SessionUpdate, Welcome
from common.protocol.port_checks import PortCheck
from common.wire.message_stream import Stream
from common.wire.rpc import CONNECT_S, unreachable_error
from manager.ca.authority import node_removed_error
from manager.dispatcher.assignments.secret_fetcher import FetchSecret
from manager.dispatcher.dispatcher import Dispatcher, _no_drivers
from manager.routes.route_table import RouteTable
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.fake_engine import FakeEngine, FakeNetworks, NoLocalVolumes, handlers_of
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.fakes.memory_stream import Wire
from worker.agent.agent import Agent, AgentEnvironment
from worker.agent.task_secrets import TaskSecrets
from worker.volumes.cluster_volumes import ClusterVolumes

MANAGER = "manager:2377"


class Machine:
    """A node: its agent, and everything that survives a restart of the agent."""

    def __init__(self, world: "AgentsWorld", number: int) -> None:
        self.id = f"node-{number}"
        self.world = world
        self.engine = FakeEngine(world.rng, f"10.192.{4 * number}")
        self.networks: Any = FakeNetworks(world.rng)
        self.description = NodeDescription(hostname=self.id)
        self.storage: Any = CSIPlugins(world.directory / "csi")
        self.local_volumes: Any = NoLocalVolumes()
        self.resources: Any = None  # see `AgentComponents.resources`
        self.shortages: Any = None  # see `AgentComponents.shortages`
        self.boot_id = "first"
        self.wires: list[Wire] = []
        self.unreachable = False
        self.connected_at = 0.0  # time when the agent last connected to a manager
        self.number = number
        self.listener = f"192.0.2.{number}:2377"
        self._running: asyncio.Task[None] | None = None
        self.release_mismatch = ""
        self.roles: list[object] = []

    def start(self) -> None:
        self.engine.files = TaskSecrets()  # these files exist only in the daemon's memory
        self.engine.volumes = ClusterVolumes(self.world.directory / self.id, self.storage)
        self._managers = [MANAGER]
        host = AgentEnvironment(
            describe=self._describe,
            task_db=self.world.directory / f"{self.id}.sqlite",
            boot_id=self.boot_id,
            clock=LoopClock(),
            rng=self.world.rng,
        )
        handlers = handlers_of(self.engine, self.networks, self.local_volumes)
        handlers = replace(handlers, resources=self.resources, shortages=self.shortages)
        self.agent = Agent(self, host, self.engine, handlers, gate=self.engine)
        self.agent.add_handler(PortCheck, self.engine.check_ports)
        self._running = asyncio.get_running_loop().create_task(self._run())

    async def _run(self) -> None:
        await self.agent.run()

    async def stop(self) -> None:
        """Stop the daemon. Its containers continue."""
        assert self._running is not None
        self._running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await self._running
        self.cut()

    async def restart(self) -> None:
        await self.stop()
        self.start()

    async def ended(self) -> None:
        assert self._running is not None
        await self._running

    @property
    def failed(self) -> BaseException | None:
        return _failure(self._running)

    def cut(self) -> None:
        for wire in self.wires:
            wire.cut()
        self.wires.clear()

    def silence(self, silent: bool) -> None:
        """Interrupt or restore the network between this node and the manager."""
        self.unreachable = silent
        for wire in self.wires:
            wire.silence(silent)

    @property
    def in_session(self) -> bool:
        return bool(self.wires) and not self.wires[-1].closed

    async def _describe(self) -> NodeDescription:
        return self.description

    # The agent's `Membership`

    @property
    def state(self) -> Any:
        return SimpleNamespace(
            address=self.listener,
            data_address=f"192.0.2.{self.number}",
            behind_nat=False,
            manager_addresses=self._managers,
        )

    def on_role(self, update: SessionUpdate | Welcome) -> None:
        self._managers = [one.address for one in update.managers] or self._managers
        self.roles.append(update)

    def on_duplicate_node(self, reason: str) -> None: ...

    def set_release_mismatch(self, reason: str) -> None:
        self.release_mismatch = reason

    async def connect(self, address: str) -> Stream:
        task = asyncio.current_task()
        assert task is not None
        assert not task.cancelling(), "on Python 3.11.2 a timeout would end the agent"
        if self.unreachable:  # TCP repeats its first packet once within the time limit
            await asyncio.sleep(1)
        if self.unreachable:
            await asyncio.sleep(CONNECT_S - 1)
            raise unreachable_error(address, TimeoutError()) from TimeoutError()
        wire = Wire(self.world.rng, self.world.delay_s)
        await asyncio.sleep(self.world.rng.uniform(0, self.world.delay_s))
        self.world.accept(self.id, wire)
        self.wires.append(wire)
        self.connected_at = asyncio.get_running_loop().time()
        return wire.ends[0]


class AgentsWorld:
    """A cluster with one leader at a time, and `nodes` machines."""

    def __init__(
        self,
        directory: Path,
        seed: int,
        nodes: int,
        machine: "Callable[[AgentsWorld, int], Machine]" = Machine,
    ) -> None:
        self.directory = directory
        self.rng = random.Random(seed)
        self.delay_s = 0.01
        self.orphan_s = 24 * 3600.0
        self.store: Store = memory_store(delay_s=0.003)
        # managers whose messages do not reach the leader's Raft
        self.silent_managers: set[str] = set()
        # nodes whose listeners accept connections, even if their agents do not answer
        self.busy: set[str] = set()
        self.ask_driver: FetchSecret = _no_drivers
        self.leads = False
        self.lead_since = 0.0
        # whether the next leader saw no leader before it, as after a power failure
        self.first_leader = False
        self.machines = [machine(self, number) for number in range(1, nodes + 1)]
        self._term: asyncio.Task[None] | None = None
        self._handlers: set[asyncio.Task[None]] = set()
        self._tasks = 0

    def _dispatcher(self) -> Dispatcher:
        return Dispatcher(
            self.store,
            LoopClock(),
            self.rng,
            make_routes=RouteTable,
            orphan_s=self.orphan_s,
            silent_elsewhere=self.silent_managers.__contains__,
            ask_driver=self.ask_driver,
            takes_connections=self._takes_connections,
            first_leader=self.first_leader,
        )

    async def _takes_connections(self, address: str, timeout_s: float) -> bool:
        """Whether a manager accepts connections. Dead machines do not answer at all."""
        await asyncio.sleep(self.delay_s if address in self.busy else timeout_s)
        return address in self.busy

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator["AgentsWorld"]:
        def found(tx) -> None:  # type: ignore[no-untyped-def]
            tx.put(build.cluster())
            for machine in self.machines:
                tx.put(build.node(machine.id, index=machine.number))
            tx.put(replace(build.network("net"), id="net-1", vni=4097))

        await self.store.update(found)
        self.lead()
        for machine in self.machines:
            machine.start()
        try:
            yield self
        finally:
            for machine in self.machines:
                await machine.stop()
            await self.end_term()
            await asyncio.gather(*self._handlers, return_exceptions=True)

    # Managers

    def lead(self) -> None:
        self.dispatcher = self._dispatcher()
        self._term = asyncio.get_running_loop().create_task(self._run_term())
        self.leads = True
        self.lead_since = asyncio.get_running_loop().time()

    async def _run_term(self) -> None:
        await self.dispatcher.run()

    async def end_term(self) -> None:
        self.leads = False
        if self._term is not None:
            self._term.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._term

    @property
    def term_failed(self) -> BaseException | None:
        return _failure(self._term)

    def accept(self, node_id: str, wire: Wire) -> None:
        if not self.leads:
            raise Unavailable("nobody leads")
        if any(node_id in one.removed_nodes for one in self.store.view().find(Cluster)):
            raise node_removed_error(node_id)  # the cluster listener raises the same error
        serve = self.dispatcher.serve(node_id, wire.ends[1])
        handler = asyncio.get_running_loop().create_task(serve)
        self._handlers.add(handler)
        handler.add_done_callback(self._handlers.discard)

    # Tasks

    async def create(self, machine: Machine, service: str = "", **more: object) -> str:
        """Create a task on `machine` and on the overlay, and return its id."""
        self._tasks += 1
        number = self._tasks
        id = f"task-{number:04}"
        task = build.task(
            id=id,
            slot=number,
            node=machine.id,
            state=TaskState.ASSIGNED,
            networks_attachments=(
                NetworkAttachment(
                    network_id="net-1",
                    network_name="net",
                    addresses=(f"10.0.{number // 250}.{number % 250 + 2}/16",),
                    mac="02:42:0a:00:00:02",
                ),
            ),
            **more,
        )
        made = replace(task, service_id=service)
        await self.store.update(lambda tx: tx.put(made))
        return id

    async def want(self, task_id: str, desired: TaskState) -> None:
        def change(tx) -> None:  # type: ignore[no-untyped-def]
            task = tx.get(Task, task_id)
            if task is not None and task.desired_state < desired:
                tx.put(replace(task, desired_state=desired))

        await self.store.update(change)

    async def delete(self, task_id: str) -> None:
        await self.store.update(lambda tx: tx.delete(Task, task_id))

    def task(self, task_id: str) -> Task:
        task = self.store.view().get(Task, task_id)
        assert task is not None
        return task

    def state(self, task_id: str) -> TaskState:
        return self.task(task_id).status.state

    def node_state(self, number: int) -> NodeState:
        node = self.store.view().get(Node, self.machines[number].id)
        assert node is not None
        return node.status.state

    async def until(self, condition, timeout_s: float = 60.0) -> None:  # type: ignore[no-untyped-def]
        """Wait in virtual time until a condition is true."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while not condition():
            assert loop.time() < deadline, f"not in {timeout_s} s: {condition}"
            if self.term_failed:
                raise self.term_failed
            for machine in self.machines:
                if machine.failed:
                    raise machine.failed
            await asyncio.sleep(0.01)

    async def until_state(self, task_id: str, state: TaskState, timeout_s: float = 60.0) -> Task:
        await self.until(lambda: self.state(task_id) is state, timeout_s)
        return self.task(task_id)


def _failure(task: asyncio.Task[None] | None) -> BaseException | None:
    if task is None or not task.done() or task.cancelled():
        return None
    return task.exception()
