"""Simulates a cluster with a deployer, and builds stacks for it."""

import asyncio
import random

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.deployment import Deployment, DeploymentRequest, RollbackRequest
from common.model.extension_labels import DEPENDS_ON
from common.model.secret import Secret, SecretSpec
from common.model.service import EndpointSpec, ReplicatedService, ServiceMode, UpdateConfig
from common.model.stack import StackSpec
from common.model.task import (
    ContainerSpec,
    FileTarget,
    PortConfig,
    SecretReference,
    Task,
    TaskState,
)
from common.readiness_verdict import Verdict, VerdictState
from manager.allocator.allocator import Allocator
from manager.deployments.deployer import Deployer
from manager.deployments.garbage_collector import GarbageCollector
from manager.deployments.release_watcher import ReleaseWatcher
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.deployment_problems import deployment_problems
from manager.history.incident_detector import IncidentDetector
from tests.support import build
from tests.support.fakes.fake_agents import FakeAgents, Leader, image_of, running, until
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.unit.manager.api.conftest import World


class Agents(FakeAgents):
    def _place(self, view, task):
        lacks_addresses = task.spec.networks and not task.networks_attachments
        return "" if task.waits_for or lacks_addresses else super()._place(view, task)


class NoRoutes:
    def verdict(self, key, service_ids):
        return Verdict(VerdictState.READY)

    def forget(self, id):
        pass


def service(name, version, needs="", replicas=1):
    key = SecretReference(secret_id="", secret_name="s_key", file=FileTarget(name="key"))
    container = ContainerSpec(image=f"{name}:{version}", secrets=(key,) * (name != "db"))
    return build.service(
        f"s_{name}",
        replicas=replicas,
        labels={DEPENDS_ON: needs} if needs else {},
        update=UpdateConfig(order="start-first"),
        container_spec=container,
    ).spec


def stack(version, db=1, web="web"):
    services = (
        service("db", db),
        service("migrate", version, "db:healthy"),
        service(web, version, "migrate:completed", 2),
    )
    key = SecretSpec(name="s_key", data=f"key {version}".encode())
    return StackSpec(name="s", services=services, secrets=(key,))


class Cluster(World):
    def __init__(self):
        super().__init__(memory_store())
        self.agents, self.deployments = Agents(self.store), self.api.deployments
        incident_ids = IdGenerator(random.Random(3))
        self.leader = Leader(
            self.store,
            IdGenerator(random.Random(2)),
            lambda: [
                Allocator(),
                Deployer(self.deployments, NoRoutes()),
                ReleaseWatcher(),
                IncidentDetector(incident_ids, None),
                GarbageCollector(),
            ],
        )
        self.migrated = set()  # versions whose migration has completed
        self.too_early = []
        self.runs = set()  # ids of the tasks of migrations

    async def watch(self):
        async for event in self.store.events():
            if isinstance(task := event.object, Task):
                name, _, version = image_of(task).partition(":")
                if name == "migrate" and task.status.state.has_node:
                    self.runs.add(task.id)
                if name == "migrate" and task.status.state is TaskState.COMPLETE:
                    self.migrated.add(version)
                if name == "web" and task.node_id and version not in self.migrated:
                    self.too_early.append(task.name)

    async def start(self, spec, **more):
        proposal = self.deployments.prepare(DeploymentRequest(stack=spec, **more))
        return (await self.deployments.deploy(proposal)).deployment

    async def ended(self, number):
        def has_ended(view):
            return all(one.state != "running" for one in view.all(Deployment))

        async with asyncio.timeout(300):
            await until(self.store, has_ended)
        return await self.deployments.get("s", number)

    async def deploy(self, spec, **more):
        return await self.ended((await self.start(spec, **more)).number)

    async def roll_back(self, to=0):
        started = await self.deployments.roll_back("s", RollbackRequest(to=to))
        return await self.ended(started.deployment.number)

    def tasks(self, name="web"):
        found = running(self.store.view().find(Task))
        return [task for task in found if image_of(task).startswith(f"{name}:")]

    def serving(self, name="web"):
        return sorted(map(image_of, self.tasks(name)))

    def secrets_in_use(self):
        ids = (task.spec.container_spec.secrets[0].secret_id for task in self.tasks())
        return [self.store.view().get(Secret, id).spec.data for id in ids]

    def problems(self):
        return [
            one.text
            for one in deployment_problems(ClusterSnapshot(self.store.view(), LoopClock().now()))
        ]

    async def crash(self, index=0):
        task = self.tasks()[index]
        await self.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
        await asyncio.sleep(30)

    async def change_web(self, **fields):
        web = self.api.services.get("s_web")
        await self.api.services.update(web.id, web.version.index, replace(web.spec, **fields))
        await asyncio.sleep(30)

    async def scale(self, count):
        await self.change_web(mode=ServiceMode(replicated=ReplicatedService(replicas=count)))


@pytest.fixture
async def cluster():
    found = Cluster()
    await found.put(build.cluster(), *(build.node(name) for name in ("n1", "n2", "n3")))
    found.leader.start()
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(found.agents.run()), group.create_task(found.watch())]
        yield found
        for task in tasks:
            task.cancel()
    await found.leader.kill()
    await found.store.close()
    assert found.too_early == []


def site(version, **fronts):
    """Return a stack whose services have a host, or "" for port 80. `front` depends on `web`."""
    base, port = stack(version), PortConfig(target_port=80, published_port=80)
    specs = {spec.name: spec for spec in base.services}
    for name, host in fronts.items():
        spec = specs.get(f"s_{name}") or service(name, version, "web:started" * (name == "front"))
        if host:
            spec = replace(spec, labels=spec.labels | {"shoal.route": f"{host}:80"})
        else:
            spec = replace(spec, endpoint_spec=EndpointSpec(ports=(port,)))
        specs[spec.name] = spec
    return replace(base, services=tuple(specs.values()))
