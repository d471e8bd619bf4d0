"""Whatever happens to nodes and leaders, a service on one node gets one spare copy of its image."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from common.disk.disk_space import DiskSpace
from common.errors import NotFound
from common.model.extension_labels import VOLUMES
from common.model.mounts import Mount
from common.model.node import EngineDescription, NodeDescription
from common.model.service import Service, UpdateStatus
from common.model.task import ContainerSpec, TaskState
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.layer_peers import ImageOffer, ImagePeer
from common.version import VERSION
from manager.dispatcher.spare_images import RETRY_S, rank_nodes
from tests.support import build
from tests.support.fakes.fake_engine import handlers_of
from tests.support.simulation import agents_world
from tests.support.simulation.agents_world import AgentsWorld, Machine
from worker.images import spare_images
from worker.images.spare_images import SpareImageKeeper

IMAGE = f"registry.example.org/web:1@sha256:{'a' * 64}"
GB = 10**9


class ImageMachine(Machine):
    """A node with a real keeper of copies. It is also that keeper's image store."""

    def __init__(self, world: AgentsWorld, number: int) -> None:
        super().__init__(world, number)
        self.describe(VERSION)
        self.has_image = False
        self.is_up = True
        self.spare_names: frozenset[str] = frozenset()
        self.service_images: tuple[str, ...] | None = None
        self.directory = SimpleNamespace(free=50 * GB)

    def describe(self, release: str) -> None:
        engine = EngineDescription(engine_version=release)
        self.description = NodeDescription(hostname=self.id, engine=engine)

    def get(self, name: str) -> Any:
        if not self.has_image:
            raise NotFound(name)
        return SimpleNamespace(id=name)

    def on_use(self, id: str) -> None: ...

    async def adopt_access(self, *_: object) -> None: ...

    async def pull_from_nodes(self, *_: object) -> None:
        await asyncio.sleep(self.world.rng.uniform(0, 20))
        self.has_image = True


class World(AgentsWorld):
    machines: list[Any]

    def peers(self, nodes: list[ImagePeer]) -> Any:
        async def find_offer(name: str) -> ImageOffer | None:
            ids = {node.node_id for node in nodes}
            has_source = any(m.id in ids and m.is_up and m.has_image for m in self.machines)
            return ImageOffer(id=name, size=GB, users=None) if has_source else None

        return SimpleNamespace(find_offer=find_offer)

    async def deploy(self, service: Service, *machines: ImageMachine) -> None:
        await self.store.update(lambda tx: tx.put(service))
        for machine in machines:
            task = await self.create(machine, service.id, spec=service.spec.task_template)
            await self.until_state(task, TaskState.RUNNING)
            machine.has_image = True

    def keepers(self) -> list[ImageMachine]:
        return [m for m in self.machines if m.is_up and m.has_image and m.spare_names]


@pytest.fixture
def world(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> World:
    made = World(tmp_path, seed=1, nodes=6, machine=ImageMachine)

    def with_keeper(engine: Any, *rest: Any) -> Any:
        machine = next(each for each in made.machines if each.engine is engine)
        return replace(handlers_of(engine, *rest), spares=SpareImageKeeper(machine, made.peers))

    monkeypatch.setattr(agents_world, "handlers_of", with_keeper)
    monkeypatch.setattr(spare_images, "read_disk_space", lambda at: DiskSpace(100 * GB, at.free))
    return made


@pytest.mark.long_matrix
@pytest.mark.parametrize("seed", range(4))
async def test_one_fit_node_keeps_the_image_after_any_faults(world: World, seed: int) -> None:
    world.rng.seed(seed)
    running, excluded, full, *fit = world.rng.sample(world.machines, 6)
    full.directory.free = 10 * GB
    async with world.running():
        constraints = [f"node.hostname!={excluded.id}"]
        await world.deploy(build.service(image=IMAGE, constraints=constraints), running)
        for _ in range(5):
            await world.until(world.keepers, RETRY_S + 120)
            holder = world.keepers()[0]
            match world.rng.choice(("leader", "daemon", "lost", "removed")):
                case "leader":
                    await world.end_term()
                    world.lead()
                case "daemon":
                    await holder.restart()
                case "removed":
                    holder.has_image = False
                case "lost":
                    holder.is_up = False
                    await holder.stop()
                    await world.until(world.keepers, RETRY_S + 120)
                    holder.is_up = True
                    holder.start()
            await asyncio.sleep(100)
            assert len(world.keepers()) == 1
            assert world.keepers()[0] in fit
        assert not any(machine.has_image for machine in (excluded, full))
        await world.store.update(lambda tx: tx.delete(Service, "service-web"))
        await world.until(lambda: not world.keepers())


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_a_new_leader_finds_the_only_copy(world: World, is_restarted: bool) -> None:
    async with world.running():
        running = world.machines[0]
        await world.deploy(build.service(image=IMAGE), running)
        await world.until(world.keepers)
        holder = world.keepers()[0]
        running.is_up = False
        await running.stop()
        await world.end_term()
        if is_restarted:
            await holder.restart()
        world.lead()
        await world.until(lambda: world.dispatcher.spares.sources(IMAGE) == [holder.id])
        await asyncio.sleep(60)
        assert world.keepers() == [holder]


@pytest.mark.parametrize(
    ("service", "nodes"),
    [
        (build.service(image=IMAGE, replicas=2), 2),
        (build.service(image=IMAGE, global_=True), 1),
        (build.service(image="web:1"), 1),
        (replace(build.service(image=IMAGE), update_status=UpdateStatus(state="updating")), 1),
    ],
)
async def test_no_copy_is_made_needlessly_or_during_an_update(
    world: World, service: Service, nodes: int
) -> None:
    async with world.running():
        await world.deploy(service, *world.machines[:nodes])
        await asyncio.sleep(60)
        assert not any(machine.spare_names for machine in world.machines)


async def test_a_node_that_has_the_image_for_another_service_is_preferred(world: World) -> None:
    async with world.running():
        first, second = world.machines[:2]
        await world.deploy(build.service("web", image=IMAGE), first)
        await world.deploy(build.service("worker", image=IMAGE), second)
        await asyncio.sleep(60)
        assert world.keepers() == [first, second]


@pytest.mark.parametrize(("policy", "copies"), [("home", 0), ("anywhere", 1)])
async def test_a_service_that_waits_for_its_volume_gets_no_copy(
    world: World, policy: str, copies: int
) -> None:
    mount = Mount(type="volume", source="data", target="/data")
    container = ContainerSpec(image=IMAGE, mounts=(mount,))
    service = build.service(container_spec=container, labels={VOLUMES: policy})
    home = world.machines[0]
    files = VolumeCopy(node_id=home.id, state=CopyState.USED, users=("web",))
    async with world.running():
        record = VolumeRecord(id="data", home=home.id, copies=(files,))
        await world.store.update(lambda tx: tx.put(record))
        await world.deploy(service, home)
        await asyncio.sleep(60)
        assert len(world.keepers()) == copies


def test_the_next_release_goes_to_the_node_that_has_most_of_its_layers() -> None:
    nodes = [f"node-{number}" for number in range(100)]
    releases = [f"registry.example.org:5000/web:{tag}@sha256:{tag:064x}" for tag in range(10)]
    others = [f"registry.example.org:5000/app-{name}@sha256:{'a' * 64}" for name in range(10)]
    assert len({rank_nodes(image, nodes, ())[0] for image in releases}) == 1
    assert len({rank_nodes(image, nodes, ())[0] for image in others}) > 5


async def test_all_nodes_learn_the_image_of_a_service_without_tasks(world: World) -> None:
    def all_know(*images: str) -> bool:
        return all(machine.service_images == images for machine in world.machines)

    async with world.running():
        await world.until(all_know, 30)
        await world.deploy(build.service(image=IMAGE))
        await world.until(lambda: all_know(IMAGE), 30)
        world.machines[0].service_images = None
        await world.machines[0].restart()
        await world.until(lambda: all_know(IMAGE), 30)
