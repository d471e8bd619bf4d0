"""Gives the simulated cluster random services and failures.

It also checks rules, such as that no two tasks have the same address.
"""

import asyncio
import contextlib
import random
from collections.abc import Hashable, Iterable, Iterator

import pytest
from msgspec.structs import replace

from common.errors import ShoalError
from common.model.node import Availability, Node, NodeState, Role
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    UpdateConfig,
)
from common.model.service import ServiceSpec as Spec
from common.model.task import SECOND, PortConfig, RestartPolicy, Task, TaskState
from manager.api.services import Services
from manager.orchestrator.reconcile_state import node_is_down
from manager.orchestrator.update import is_in_progress
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.store import Event, Store
from tests.support import build
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.registry import Program
from tests.support.cluster.shim import Process
from tests.support.simulation.overlay_cluster import (
    overlay_cluster,
    set_availability,
)

S = TaskState
MODES = ("service", "service", "service", "job")
QUIET_S = 90.0  # seconds; longer than each delay in the product


class Workload:
    """Creates, changes and removes services at random."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.rng = random.Random(f"workload {cluster.seed}")
        self.broken: list[str] = []  # violations of rules that must be true at every moment
        self._made = 0
        self._has_elections = sum(bool(machine.manager) for machine in cluster.machines) > 1
        cluster.on_start = self._on_start

    @property
    def services(self) -> Services:
        return self.cluster.manager.api.services

    def _on_start(self, process: Process) -> None:
        process.program = Program(stop_s=self.rng.uniform(0, 0.5))

    async def step(self) -> None:
        what = self.rng.choices(
            ["create", "update", "scale", "remove", "node", "promote", "exit", "fault"],
            [14, 16, 14, 5, 14, 3, 12, 10],
        )[0]
        await self.cluster.until(self.cluster.find_leader)
        with contextlib.suppress(ShoalError):  # the API may refuse a random request
            await getattr(self, f"_{what}")()
        await self.cluster.until(self.cluster.find_leader)
        self.finish_jobs(0.3)

    def finish_jobs(self, share: float) -> None:
        """End the containers of some jobs."""
        view = self.cluster.view()
        for process in self.cluster.running():
            task = view.get(Task, process.task_id)
            if task is not None and task.job_iteration is not None and self.rng.random() < share:
                process.exit(1 if self.rng.random() < 0.2 else 0)

    async def activate_nodes(self) -> None:
        """Let all nodes take tasks, so that the cluster can reach the wanted state."""
        await asyncio.sleep(10)  # the last step may have begun a change of the leader
        for machine in self.cluster.machines:
            await set_availability(machine, Availability.ACTIVE)

    async def _create(self) -> None:
        if len(self.cluster.view().find(Service)) >= 6:
            return
        self._made += 1
        rng, name = self.rng, f"s{self._made}"
        ports: tuple[PortConfig, ...] = ()
        if rng.choice(MODES) == "job":
            at_once = rng.randint(1, 3)
            job = ReplicatedJob(
                max_concurrent=at_once, total_completions=at_once + rng.randint(0, 3)
            )
            mode = ServiceMode(replicated_job=job)
        else:
            mode = ServiceMode(replicated=ReplicatedService(replicas=rng.randint(1, 5)))
            ports = self._ports()
        update = UpdateConfig(
            parallelism=rng.randint(1, 2),
            monitor=SECOND // 2,
            failure_action="continue",
            order=rng.choice(["stop-first", "start-first"]) if not ports else "stop-first",
        )
        spec = replace(
            build.service(name, networks=["net"], ports=ports).spec,
            mode=mode,
            update_config=None if mode.is_job else update,
        )
        await self.services.create(_restarting(spec))

    def _ports(self) -> tuple[PortConfig, ...]:
        kind = self.rng.random()
        if kind < 0.3:
            return (build.port(80, 8000 + self.rng.randint(0, 2), publish_mode="host"),)
        return (build.port(80),) if kind < 0.6 else ()

    async def _update(self) -> None:
        if (service := self._any()) is not None:
            image = f"web:{self.rng.randint(1, 1000)}"
            template = build.task_spec(image=image, networks=["net"])
            spec = _restarting(replace(service.spec, task_template=template))
            await self.services.update(service.id, service.version.index, spec)

    async def _scale(self) -> None:
        service = self._any()
        if service is not None and service.spec.mode.replicated is not None:
            mode = ServiceMode(replicated=ReplicatedService(replicas=self.rng.randint(0, 6)))
            spec = replace(service.spec, mode=mode)
            await self.services.update(service.id, service.version.index, spec)

    async def _remove(self) -> None:
        if (service := self._any()) is not None:
            await self.services.remove(service.id)

    async def _node(self) -> None:
        machine = self.rng.choice(self.cluster.machines)
        choices = [Availability.ACTIVE, Availability.ACTIVE, Availability.DRAIN, Availability.PAUSE]
        await set_availability(machine, self.rng.choice(choices))

    async def _promote(self) -> None:
        if not self._has_elections:
            return  # a lone manager's Raft ticks too slowly for peers
        nodes = self.cluster.manager.api.nodes
        node = nodes.get(self.rng.choice(self.cluster.machines).name)
        spec = replace(node.spec, role=self.rng.choice(list(Role)))
        await nodes.update(node.id, node.version.index, spec)

    async def _exit(self) -> None:
        if processes := self.cluster.running():
            self.rng.choice(processes).exit(self.rng.choice([0, 1, 137]))

    async def _fault(self) -> None:
        machine = self.rng.choice(self.cluster.machines)
        match self.rng.choice(["cut", "silence", "restart", "leader"]):
            case "cut":
                self.cluster.network.close_connections(machine.address)
            case "silence":
                machine.cut_off()
                await asyncio.sleep(self.rng.uniform(0, 20))
                machine.reconnect()
            case "restart":
                await machine.restart_daemon()
            case "leader":
                leader = self.cluster.leader
                leader.kill_daemon()
                await asyncio.sleep(self.rng.uniform(0, 3))
                await leader.start()

    def _any(self) -> Service | None:
        found = [s for s in self.cluster.view().find(Service) if not s.pending_delete]
        return self.rng.choice(found) if found else None


class Checks:
    """Checks the rules that must be true at every moment. `broken` lists violations."""

    def __init__(self, cluster: SimulatedCluster, broken: list[str]) -> None:
        self.cluster = cluster
        self.broken = broken
        self._view = cluster.view()
        self._index = cluster.manager.store.version
        # service id -> version of its spec, and the slots that an update is changing
        self._engaged: dict[str, tuple[object, set[int]]] = {}
        # task id -> its addresses, also for tasks that were removed
        self._addresses: dict[str, tuple[Hashable, ...]] = {}

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Check each entry of the log on the first manager that applies it, whoever leads."""
        apply = Store.apply

        def apply_and_check(store: Store, index: int, data: bytes) -> None:
            is_managers = any(
                machine.manager and machine.manager.store is store
                for machine in self.cluster.machines
            )  # dry runs have stores too
            with store.watch() as watcher:
                apply(store, index, data)
                if is_managers and index > self._index:
                    self._index = index
                    self._view = store.view()
                    self._check(watcher.take_events())

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Store, "apply", apply_and_check)
            yield

    def _check(self, events: Iterable[Event]) -> None:
        for event in events:
            old, new = event.old, event.object
            if isinstance(new, Task) and event.action != "remove":
                self._note(old if isinstance(old, Task) else None, new)
        self._look()

    def _note(self, old: Task | None, new: Task) -> None:
        self._addresses[new.id] = tuple(
            (each.network_id, address)
            for each in new.networks_attachments
            for address in each.addresses
        )
        service = self._view.get(Service, new.service_id)
        if service is None or not is_in_progress(service) or new.job_iteration is not None:
            return
        spec, slots = self._engaged.get(service.id, (None, set()))
        if spec != service.spec_version:
            slots = set()
        if new.spec_version == service.spec_version:
            if new.status.state >= S.RUNNING or new.desired_state > S.RUNNING:
                slots.discard(new.slot)
            elif old is None and self._has_another(service, new):
                slots.add(new.slot)  # with start-first, a slot has two tasks for a while
        elif old is not None and self._is_replaced(old, new) and not _starts_first(service):
            slots.add(new.slot)
        elif new.status.state is S.RUNNING and not is_task_outdated(service, new, None):
            slots.discard(new.slot)  # a replacement from before the service was scaled
        self._engaged[service.id] = service.spec_version, slots
        most = service.spec.update_config.parallelism if service.spec.update_config else 1
        if most and len(slots) > most:
            self.broken.append(f"{service.spec.name}: {sorted(slots)} updated at once, not {most}")

    def _has_another(self, service: Service, new: Task) -> bool:
        """Whether the slot of `new` has a running task of an older spec, which `new` replaces.

        A task on a node that is down serves nobody, so an update goes on without its slot. A task
        on a drained node gets its successor from the drain.
        """
        view = self._view
        return any(
            task.status.state is S.RUNNING
            and task.desired_state is S.RUNNING
            and task.spec_version != service.spec_version
            and _keeps_tasks(view.get(Node, task.node_id))
            for task in view.find(Task, slot=(service.id, new.slot))
        )

    def _is_replaced(self, old: Task, new: Task) -> bool:
        """Whether an update replaces a task that ran well."""
        node = self._view.get(Node, new.node_id)
        return (
            old.desired_state is S.RUNNING
            and new.desired_state is S.SHUTDOWN
            and new.status.state is S.RUNNING
            and node is not None
            and node.status.state is NodeState.READY
            and node.spec.availability is not Availability.DRAIN
        )

    def _look(self) -> None:
        view = self._view
        tasks = [task for task in view.find(Task) if task.status.state <= S.RUNNING]
        owners: dict[Hashable, str] = {}
        for task in tasks:
            self._claim(owners, task.id, self._addresses.get(task.id, ()))
        for process in self.cluster.running():
            id = process.task_id
            self._claim(owners, id, self._addresses.get(id, ()))
            ports = [
                ("host", process.machine, port.published_port) for port in self._host_ports(id)
            ]
            self._claim(owners, id, ports)
        for service in view.find(Service):
            vips = [(vip.network_id, vip.addr) for vip in service.endpoint.virtual_ips]
            ports = [("ingress", "", p.published_port) for p in _ingress(service)]
            self._claim(owners, service.id, [*vips, *ports])
            self._check_job(service, tasks)

    def _host_ports(self, task_id: str) -> Iterable[PortConfig]:
        task = self._view.get(Task, task_id)
        return [p for p in task.ports if p.publish_mode == "host"] if task is not None else []

    def _claim(self, owners: dict[Hashable, str], owner: str, things: Iterable[Hashable]) -> None:
        for thing in things:
            other = owners.setdefault(thing, owner)
            if other != owner:
                self.broken.append(f"{thing} belongs to {other} and {owner}")

    def _check_job(self, service: Service, tasks: Iterable[Task]) -> None:
        job, status = service.spec.mode.replicated_job, service.job_status
        if job is None or status is None or not job.max_concurrent:
            return
        under_way = [
            task
            for task in tasks
            if task.service_id == service.id
            and task.desired_state <= S.COMPLETE
            and task.job_iteration == status.job_iteration
        ]
        if len(under_way) > job.max_concurrent:
            self.broken.append(f"{service.spec.name}: {len(under_way)} at once")


def unsettled(cluster: SimulatedCluster) -> list[str]:
    """Return a text for each difference between the cluster and its wanted state."""
    view, found = cluster.view(), []
    wanted: set[tuple[str, str]] = set()
    for task in view.find(Task):
        if not view.get(Service, task.service_id):
            found.append(f"{task.id} is left of a service that is gone")
        if task.desired_state is S.RUNNING and task.status.state is S.RUNNING:
            wanted.add((task.node_id, task.id))
    for service in view.find(Service):
        found += _unsettled(service, view.find(Task, service_id=service.id))
    there = {(process.machine.node_id, process.task_id) for process in cluster.running()}
    found += [f"{at} runs, but should not" for at in sorted(there - wanted)]
    found += [f"{at} should run" for at in sorted(wanted - there)]
    return found


def _unsettled(service: Service, tasks: list[Task]) -> list[str]:
    name = service.spec.name
    if service.pending_delete:
        return [f"{name} is still being removed"]
    active = [task for task in tasks if task.desired_state <= S.COMPLETE]
    if _cannot_all_have_their_port(service, active):
        return []
    if is_in_progress(service):
        return [f"{name} is still being updated: {service.update_status}"]
    job, mode = service.spec.mode.replicated_job, service.spec.mode.replicated
    if job is not None:
        done = {task.slot for task in active if task.status.state is S.COMPLETE}
        return [] if len(done) == len(active) == job.total_completions else [f"{name}: {done}"]
    replicas = mode.replicas if mode is not None else 0
    slots = sorted(task.slot for task in active if task.status.state is S.RUNNING)
    right = all(task.spec == service.spec.task_template for task in active)
    if len(slots) == len(set(slots)) == len(active) == replicas and right:
        return []
    return [f"{name}: {replicas} wanted, there are {[(t.slot, t.status.state) for t in active]}"]


def _keeps_tasks(node: Node | None) -> bool:
    is_drained = node is not None and node.spec.availability is Availability.DRAIN
    return not (is_drained or node_is_down(node))


def _starts_first(service: Service) -> bool:
    config = service.spec.update_config
    return config is not None and config.order == "start-first"


def _cannot_all_have_their_port(service: Service, active: list[Task]) -> bool:
    """Whether some tasks must wait for a host port.

    There are more replicas than nodes, or another service uses the same port.
    """
    waits = [task for task in active if task.status.state is S.PENDING and task.status.err]
    return bool(waits) and any("port" in task.status.err for task in waits)


def _ingress(service: Service) -> list[PortConfig]:
    return [port for port in service.endpoint.ports if port.publish_mode == "ingress"]


def _restarting(spec: Spec) -> Spec:
    policy = RestartPolicy(delay=SECOND // 2)
    return replace(spec, task_template=replace(spec.task_template, restart_policy=policy))


async def run(seed: int, steps: int, managers: int = 1) -> list[str]:
    """Run one simulation, and return the rules that the cluster broke during it or in the end."""
    async with overlay_cluster(seed, managers=managers, workers=4 - managers) as cluster:
        return await play(Workload(cluster), steps)


async def play(work: Workload, steps: int) -> list[str]:
    """Do the same as `run`, with any workload. The first step that breaks a rule is the last."""
    with Checks(work.cluster, work.broken).watching():
        for _ in range(steps):
            await work.step()
            await asyncio.sleep(work.rng.expovariate(2))
            if work.broken:
                return work.broken
        await work.activate_nodes()
        at_the_end = await _end(work.cluster, work)
    return work.broken + at_the_end


async def _end(cluster: SimulatedCluster, work: Workload) -> list[str]:
    for _ in range(240):
        work.finish_jobs(0.5)
        await asyncio.sleep(1)
        if not unsettled(cluster):
            break
    if differences := unsettled(cluster):
        return differences
    version = cluster.manager.store.version
    await asyncio.sleep(QUIET_S)
    writes = cluster.manager.store.version - version
    return [f"still writing after {QUIET_S} s: {writes} entries"] if writes > 5 else []
