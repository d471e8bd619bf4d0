"""Runs all loops of the leader with random services, updates and failures.

In the end, each slot has one running task. Plain containers use the services' network, and no
address is ever used twice. The nodes are scripted, because each run has hundreds of tasks, and
lasts for hours.
"""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from common import generic_resources
from common.errors import Conflict, Invalid, NotFound, NotSupported, Unavailable
from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.network_attachment import ContainerAttachment
from common.model.node import Availability, Node, NodeState
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    UpdateConfig,
)
from common.model.task import ResourceRequirements, Resources, RestartPolicy, Task, TaskState
from manager.api.rebalance import RebalanceApi
from manager.dry_run.planner import Planner
from manager.orchestrator import dependencies, update
from manager.orchestrator.reconcile_state import node_is_down
from manager.specs import defaults
from manager.store.store import View
from tests.support import build
from tests.support.fakes.fake_agents import running
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.support.simulation.chaos_seeds import chaos_seeds
from tests.unit.manager.orchestrator.conftest import ProductLeader, World

SEEDS = chaos_seeds("SERVICE_SEEDS", 5)
STEPS = 60
NODES = ("n1", "n2", "n3", "n4")
BAD = "bad:1"
ZONE = "node.labels.zone"
FOR_ALL = (
    extension_labels.DEPENDS_ON,
    extension_labels.LOSS_GRACE,
)  # labels that global services may have, too
SETTLE_S = 1500.0  # longer than each delay of the leader's loops
REFUSALS = (Conflict, Invalid, NotFound, NotSupported, Unavailable)


@contextlib.asynccontextmanager
async def cluster(rng: random.Random) -> AsyncIterator[World]:
    store = memory_store(delay_s=0.005)
    world = World(store)
    world.agents.full = True
    world.agents.fails[BAD] = TaskState.FAILED
    world.leader = ProductLeader(store, rng)
    found = build.cluster()
    found = replace(found, spec=replace(found.spec, labels={extension_labels.REBALANCE: "4"}))
    await world.put(build.network(subnets=["10.9.0.0/26"], attachable=True))
    await world.put(found, *(_node(id, index) for index, id in enumerate(NODES, 1)))
    agents = asyncio.get_running_loop().create_task(world.agents.run())
    world.leader.start()
    yield world
    await world.leader.kill()
    agents.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await agents
    await store.close()


def _node(id: str, index: int) -> Node:
    """Return a node with enough GPUs for all tasks, so that each task can run in the end."""
    node = build.node(id, index=index, labels={"zone": f"z{index % 2}"})
    gpus = generic_resources.parse(f"gpu=GPU-{number}" for number in range(100))
    resources = replace(node.description.resources, generic_resources=gpus)
    return replace(node, description=replace(node.description, resources=resources))


class Chaos:
    """Makes random changes to services and nodes, and causes failures."""

    def __init__(self, world: World, rng: random.Random) -> None:
        self.world = world
        self.rng = rng
        self.names: list[str] = []
        # found errors: two active tasks in a slot, or two tasks with the same address or resource
        self.double: list[str] = []
        self.addresses: dict[str, str] = {}  # id of a task or container -> its address
        self.planner = Planner(world.store, LoopClock())
        self.rebalancing = RebalanceApi(world.store)

    async def watch(self) -> None:
        with self.world.store.watch() as watcher:
            while True:
                for event in await watcher.next():
                    if isinstance(event.object, Task | ContainerAttachment):
                        self._note_address(event.object, gone=event.action == "remove")
                    if isinstance(event.object, Task):
                        self._look(event.object)

    def _note_address(self, one: Task | ContainerAttachment, *, gone: bool) -> None:
        self.addresses.pop(one.id, None)
        if isinstance(one, ContainerAttachment):
            address = one.address
        else:
            gone = gone or one.status.state > TaskState.RUNNING
            address = "".join(item.addresses[0] for item in one.networks_attachments)
        if address and not gone:
            self.double += [
                f"{one.id} {id}: {address}" for id, at in self.addresses.items() if at == address
            ]
            self.addresses[one.id] = address

    def _look(self, task: Task) -> None:
        """Check that no slot of a stop-first service has two tasks that get requests."""
        view = self.world.store.view()
        self._look_at_claims(view, task)
        service = view.get(Service, task.service_id)
        if service is None or service.spec.mode.is_job or not task.slot:
            return
        config = service.spec.update_config
        if config is not None and config.order == "start-first":
            return
        serving = [
            other.id
            for other in running(view.find(Task, service_id=task.service_id))
            if other.slot == task.slot and not node_is_down(view.get(Node, other.node_id))
        ]
        if len(serving) > 1:
            self.double.append(f"{task.name}: {serving}")

    def _look_at_claims(self, view: View, task: Task) -> None:
        """Check that no two tasks use the same resource of a node."""
        for other in view.find(Task, node_id=task.node_id) if _holds(task) else ():
            if other.id != task.id and _holds(other):
                mine, theirs = task.assigned_generic_resources, other.assigned_generic_resources
                if any(resource in theirs for resource in mine):
                    self.double.append(f"{task.name} and {other.name}: {mine}")

    async def step(self) -> None:
        actions = [self.create, self.change, self.scale, self.remove, self.drain, self.activate]
        actions += [self.lose, self.find, self.rebalance, self.plan, self.lead, self.fail]
        actions += [self.attach]
        weights = [14, 12, 10, 3, 8, 10, 7, 9, 8, 6, 2, 10, 15]
        action = self.rng.choices(actions, weights)[0]
        with contextlib.suppress(*REFUSALS):
            await action()

    async def attach(self) -> None:
        """Start or remove a plain container, which sometimes chooses its own address."""
        node, number = self.rng.choice(NODES), self.rng.randrange(20)
        wish = f"10.9.0.{number + 10}" if self.rng.random() < 0.3 else ""
        item = build.attachment(number, node=node, wish=wish)
        if self.world.store.view().get(ContainerAttachment, item.id) is None:
            await self.world.put(item)
        else:
            await self.world.store.update(lambda tx: tx.delete(ContainerAttachment, item.id))

    async def create(self) -> None:
        rng, name = self.rng, f"s{len(self.names)}"
        if len(self.names) >= 8:
            return
        wants: dict[str, str] = {}
        if self.names and rng.random() < 0.4:
            condition = rng.choice(["started", "healthy"])
            wants[extension_labels.DEPENDS_ON] = f"{rng.choice(self.names)}:{condition}"
        if rng.random() < 0.3:
            wants[extension_labels.LOSS_GRACE] = rng.choice(["10s", "2m"])
        for label in (extension_labels.NEAR_PREFERRED, extension_labels.APART_PREFERRED):
            if rng.random() < 0.3:
                wants[label] = rng.choice([name, *self.names]) + rng.choice(["", f":{ZONE}"])
        if rng.random() < 0.1:
            wants[extension_labels.STRATEGY] = "pack"
        self.names.append(name)
        if rng.random() < 0.15:
            wants |= {extension_labels.SCHEDULE: "*/2 * * * *"}
            wants |= {extension_labels.SCHEDULE_OVERLAP: rng.choice(["forbid", "allow", "replace"])}
            mode = ServiceMode(replicated_job=ReplicatedJob(total_completions=2))
            spec = build.service(name, labels=wants, restart=self._restart()).spec
            await self.world.services.create(replace(spec, mode=mode))
            return
        is_global = rng.random() < 0.2
        if is_global:
            wants = {name: text for name, text in wants.items() if name in FOR_ALL}
        gpus = Resources(generic_resources=(generic_resources.discrete_resource("gpu", 1),))
        await self.world.create(
            name,
            replicas=rng.randint(1, 6),
            global_=is_global,
            labels=wants,
            task=replace(
                build.task_spec(restart=self._restart(), networks=rng.choice([[], ["net"]])),
                resources=ResourceRequirements(reservations=gpus) if rng.random() < 0.3 else None,
            ),
            update=UpdateConfig(
                parallelism=rng.randint(1, 3),
                monitor=rng.choice([0, 5 * 10**9]),
                delay=rng.choice([0, 2 * 10**9]),
                order=rng.choice(["stop-first", "start-first"]),
                failure_action=rng.choice(["pause", "continue", "rollback"]),
            ),
        )

    def _restart(self) -> RestartPolicy:
        return RestartPolicy(delay=self.rng.choice([10**9, 5 * 10**9]))

    def _some(self) -> Service:
        if not self.names:
            raise NotFound("nothing yet")
        return self.world.services.get(self.rng.choice(self.names))

    async def change(self) -> None:
        image = BAD if self.rng.random() < 0.25 else f"web:{self.rng.randrange(100)}"
        await self.world.update(self._some(), image=image)

    async def scale(self) -> None:
        service = self._some()
        if service.spec.mode.name == "replicated":
            count = ReplicatedService(replicas=self.rng.randint(0, 8))
            await self.world.update(service, mode=ServiceMode(replicated=count))

    async def remove(self) -> None:
        await self.world.services.remove(self._some().id)

    async def drain(self) -> None:
        await self.world.node(self.rng.choice(NODES), availability=Availability.DRAIN)

    async def activate(self) -> None:
        await self.world.node(self.rng.choice(NODES), availability=Availability.ACTIVE)

    async def lose(self) -> None:
        await self.world.node(self.rng.choice(NODES), state=NodeState.DOWN)

    async def find(self) -> None:
        await self.world.node(self.rng.choice(NODES), state=NodeState.READY)

    async def rebalance(self) -> None:
        if self.rng.random() < 0.5:
            await self.rebalancing.rebalance_onto_node(self.rng.choice(NODES))
        else:
            await self.rebalancing.rebalance_service(self._some().id, force=True)

    async def plan(self) -> None:
        service = self._some()
        mode = ServiceMode(replicated=ReplicatedService(replicas=self.rng.randint(0, 8)))
        spec = replace(service.spec, mode=mode)
        change = await self.world.services.prepare_update(service.id, service.version.index, spec)
        await self.planner.plan(change)

    async def lead(self) -> None:
        await self.world.leader.kill()
        await asyncio.sleep(self.rng.uniform(0, 10))
        self.world.leader.start()

    async def fail(self) -> None:
        tasks = [t for t in self.world.tasks() if t.status.state is TaskState.RUNNING]
        if tasks:
            task = self.rng.choice(tasks)
            state = self.rng.choice([TaskState.FAILED, TaskState.COMPLETE])
            await self.world.put(replace(task, status=replace(task.status, state=state)))

    async def heal(self) -> None:
        """End all failures, and continue all paused updates."""
        self.world.agents.fails.clear()
        for id in NODES:
            await self.world.node(id, state=NodeState.READY, availability=Availability.ACTIVE)
        found = self.world.store.view().find(Cluster)[0]
        await self.world.put(replace(found, spec=replace(found.spec, labels={})))
        for name in self.names:
            with contextlib.suppress(NotFound):
                service = self.world.services.get(name)
                if service.spec.mode.is_job:
                    # a job that fails would be repeated forever
                    await self.world.services.remove(service.id)
                else:
                    await self.world.update(service, image="well:1")


def _holds(task: Task) -> bool:
    return bool(task.assigned_generic_resources) and task.status.state <= TaskState.RUNNING


def problems(world: World) -> list[str]:
    """Return a text for each service or task that does not match the services' specs."""
    view, found = world.store.view(), list[str]()
    waiting: set[str] = set()
    services = {service.id: service for service in view.find(Service)}
    for service in services.values():
        if service.pending_delete:
            found.append(f"{service.spec.name} is still there")
            continue
        if dependencies.wait_reasons(view, service) != dependencies.NOTHING:
            waiting.add(service.id)  # it may wait forever for a service that was removed
            continue
        if update.is_in_progress(service):
            found.append(f"{service.spec.name} is being updated: {service.update_status}")
        found += _slots(view.find(Task, service_id=service.id), service)
    for task in view.find(Task):
        if task.service_id not in services:
            found.append(f"{task.name} is of no service")
        if (
            task.service_id not in waiting
            and task.leaving
            and task.desired_state <= TaskState.RUNNING
        ):
            found.append(f"{task.name} is still leaving")
    return found


def _slots(tasks: list[Task], service: Service) -> list[str]:
    name, active = service.spec.name, defaultdict[object, list[Task]](list)
    for task in tasks:
        if task.desired_state <= TaskState.RUNNING:
            active[task.slot or task.node_id].append(task)
    if any(task.waits_for for of_slot in active.values() for task in of_slot):
        return [f"{name} waits for nothing"]
    replicated = service.spec.mode.name == "replicated"
    wanted = defaults.replicas(service.spec) if replicated else len(NODES)
    found = [] if len(active) == wanted else [f"{name} has {len(active)} slots of {wanted}"]
    for slot, of_slot in active.items():
        states = Counter(task.status.state.value for task in of_slot)
        if states != {"running": 1}:
            found.append(f"{name}.{slot}: {dict(states)}")
    return found


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", SEEDS)
async def test_each_slot_ends_with_one_running_task(seed: int) -> None:
    rng = random.Random(seed)
    async with cluster(rng) as world:
        chaos = Chaos(world, rng)
        watching = asyncio.get_running_loop().create_task(chaos.watch())
        for _ in range(STEPS):
            await chaos.step()
            await asyncio.sleep(rng.choice([0.0, 0.02, 0.5, 3.0, 20.0]))
        await chaos.heal()
        await asyncio.sleep(SETTLE_S)
        assert problems(world) == []
        for id in NODES:
            await chaos.rebalancing.rebalance_onto_node(id)
            await asyncio.sleep(SETTLE_S)
            assert problems(world) == []
        assert chaos.double == []
        version = world.store.version
        await asyncio.sleep(SETTLE_S)
        assert world.store.version == version, "something goes on for ever"
        watching.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await watching
