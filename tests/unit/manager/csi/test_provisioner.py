"""Tests how the leader lets plugins create, publish and delete volumes."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping

import pytest
from msgspec.structs import replace

from common.csi.client import PluginFailed
from common.model.node import Availability
from common.model.secret import Secret, SecretSpec
from common.model.volume import (
    ClusterVolume,
    PublishState,
    PublishStatus,
    TopologyRequirement,
    VolumeInfo,
    VolumeSecret,
)
from manager.csi.provisioner import AT_ONCE, RETRY_MAX_S, Provisioner
from manager.store.store import Store
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer, memory_store

PENDING, PUBLISHED, LEAVING = (
    PublishState.PENDING_PUBLISH,
    PublishState.PUBLISHED,
    PublishState.PENDING_UNPUBLISH,
)


class Plugin:
    """A storage plugin.

    `broken` has the calls that fail, such as "publish n1"; `silent` those without an answer.
    """

    def __init__(self) -> None:
        self.broken: dict[str, PluginFailed] = {}
        self.silent: set[str] = set()
        self.calls: list[str] = []
        self.times: list[float] = []
        self.secrets: list[Mapping[str, str]] = []
        self.hangs = ""  # name of a driver that never answers

    async def _call(self, *words: str, secrets: Mapping[str, str]) -> None:
        self.calls.append(" ".join(words))
        self.times.append(asyncio.get_running_loop().time())
        self.secrets.append(secrets)
        await asyncio.sleep(0.01)
        if " ".join(words) in self.silent:
            await asyncio.Event().wait()
        if error := self.broken.get(" ".join(words)):
            raise error

    async def create(
        self,
        volume: ClusterVolume,
        secrets: Mapping[str, str],
        places: TopologyRequirement | None,
    ) -> VolumeInfo:
        await self._call("create", volume.name, secrets=secrets)
        if volume.driver == self.hangs:
            await asyncio.Event().wait()
        return VolumeInfo(volume_id=f"fake-{volume.name}")

    async def delete(self, volume: ClusterVolume, secrets: Mapping[str, str]) -> None:
        await self._call("delete", volume.name, secrets=secrets)

    async def publish(
        self, volume: ClusterVolume, node: str, secrets: Mapping[str, str]
    ) -> dict[str, str]:
        await self._call("publish", node, secrets=secrets)
        return {"disk": node}

    async def unpublish(self, volume: ClusterVolume, node: str, secrets: Mapping[str, str]) -> None:
        await self._call("unpublish", node, secrets=secrets)


class World:
    """A store whose leader uses `plugin`."""

    def __init__(self, store: Store, plugin: Plugin) -> None:
        self.store, self.plugin = store, plugin

    async def put(self, volume: ClusterVolume) -> None:
        await self.store.update(lambda tx: tx.put(volume))

    def volume(self, name: str = "data") -> ClusterVolume | None:
        return self.store.view().get(ClusterVolume, f"volume-{name}")

    def states(self) -> dict[str, PublishState]:
        found = self.volume()
        return {} if found is None else {each.node_id: each.state for each in found.publish_status}

    async def until(self, condition: Callable[[], bool]) -> None:
        await until(self.store, lambda _: condition(), "the expected state of the volume")


@contextlib.asynccontextmanager
async def leading(store: Store, plugin: Plugin) -> AsyncIterator[World]:
    running = asyncio.get_running_loop().create_task(Provisioner(store, plugin).run())
    try:
        yield World(store, plugin)
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running


@pytest.fixture
async def world() -> AsyncIterator[World]:
    async with leading(memory_store(), Plugin()) as found:
        yield found


def publish_statuses(**states: PublishState) -> tuple[PublishStatus, ...]:
    return tuple(
        PublishStatus(node_id=node, state=state, plugin_node_id=node)
        for node, state in states.items()
    )


async def test_a_volume_is_created_with_its_secrets(world: World) -> None:
    made = build.volume(made=False)
    spec = replace(made.spec, secrets=(VolumeSecret(key="password", secret="db"),))
    secret = Secret(id="s1", spec=SecretSpec(name="db", data=b"hidden"))
    await world.store.update(lambda tx: tx.put(secret))
    await world.put(replace(made, spec=spec))
    await world.until(lambda: (found := world.volume()) is not None and found.info is not None)
    assert world.plugin.calls == ["create data"]
    assert world.plugin.secrets == [{"password": "hidden"}]


async def test_publishing_that_fails_on_a_node_does_not_delay_other_nodes(world: World) -> None:
    """The leader tries the failing node again less and less often."""
    world.plugin.broken["publish n1"] = PluginFailed("no such disk")
    volume = build.volume(
        "data", "multi", "all", publish_status=publish_statuses(n1=PENDING, n2=PENDING)
    )
    await world.put(volume)
    await world.until(lambda: world.states() == {"n1": PENDING, "n2": PUBLISHED})
    found = world.volume()
    assert found is not None
    assert found.publish_status[1].publish_context == {"disk": "n2"}
    await asyncio.sleep(3 * RETRY_MAX_S)
    assert Counter(world.plugin.calls)["publish n2"] == 1
    calls = zip(world.plugin.times, world.plugin.calls, strict=True)
    tries = [time for time, call in calls if call == "publish n1"]
    pauses = [after - before for before, after in itertools.pairwise(tries)]
    assert pauses[:3] == pytest.approx([0.11, 0.21, 0.41])
    assert max(pauses) == pytest.approx(RETRY_MAX_S + 0.01)
    found = world.volume()
    assert found is not None
    assert found.error == "no such disk"
    world.plugin.broken.clear()
    paused = replace(found.spec, availability=Availability.PAUSE)
    before = asyncio.get_running_loop().time()
    await world.put(replace(found, spec=paused))  # any change of the spec causes a new attempt
    await world.until(lambda: world.states()["n1"] is PUBLISHED)
    assert asyncio.get_running_loop().time() < before + 1


async def test_a_plugin_that_does_not_answer_delays_no_other_plugin(world: World) -> None:
    world.plugin.hangs = "dead"
    for number in range(2 * AT_ONCE):
        await world.put(replace(build.volume(str(number), made=False), driver="dead"))
    await world.put(build.volume(made=False))
    await world.until(lambda: (found := world.volume()) is not None and found.info is not None)
    # The hanging plugin also does not delay calls to publish its existing volumes.
    await world.put(
        replace(build.volume(publish_status=publish_statuses(n1=PENDING)), driver="dead")
    )
    await world.until(lambda: world.states() == {"n1": PUBLISHED})


def volume_on_500_nodes(state: PublishState) -> ClusterVolume:
    nodes = {f"n{number}": state for number in range(500)}
    return build.volume("data", "multi", "all", publish_status=publish_statuses(**nodes))


@pytest.mark.parametrize(
    ("before", "after", "call"), [(PENDING, {PUBLISHED}, "publish"), (LEAVING, set(), "unpublish")]
)
async def test_changes_of_a_volume_on_many_nodes_are_stored_together(
    before: PublishState, after: set[PublishState], call: str
) -> None:
    """Each write contains all nodes of a volume.

    With one write for each node, the total would grow with the square of their number.
    """
    store = Store(LoopClock())
    written = MemoryProposer(store)
    store.become_leader(written)
    async with leading(store, Plugin()) as world:
        await world.put(volume_on_500_nodes(before))
        await world.until(lambda: {*world.states().values()} == after)
        assert world.plugin.calls == [f"{call} n{number}" for number in range(500)]
    sizes = [len(data) for _, data in written.entries]
    assert sum(sizes) < 30 * sizes[0]


async def test_a_published_volume_is_stored_before_the_next_node_answers(world: World) -> None:
    world.plugin.silent.add("publish n3")
    await world.put(volume_on_500_nodes(PENDING))
    await world.until(lambda: [*world.states().values()].count(PUBLISHED) == 3)


async def test_a_single_node_volume_is_unpublished_before_the_next_node_gets_it(
    world: World,
) -> None:
    world.plugin.broken["unpublish n1"] = PluginFailed("still busy")
    await world.put(build.volume(publish_status=publish_statuses(n1=LEAVING, n2=PENDING)))
    await asyncio.sleep(60)
    assert set(world.plugin.calls) == {"unpublish n1"}
    world.plugin.broken.clear()
    await world.until(lambda: world.states() == {"n2": PUBLISHED})


async def test_a_removed_volume_stays_stored_until_its_plugin_has_deleted_it(world: World) -> None:
    world.plugin.broken["delete data"] = PluginFailed("busy", final=True)
    volume = build.volume(pending_delete=True, publish_status=publish_statuses(n1=PUBLISHED))
    await world.put(volume)
    await asyncio.sleep(60)
    assert world.plugin.calls == []
    await world.put(replace(volume, publish_status=publish_statuses(n1=LEAVING)))
    await asyncio.sleep(60)
    assert world.plugin.calls[:2] == ["unpublish n1", "delete data"]
    assert world.volume() is not None
    world.plugin.broken.clear()
    await world.until(lambda: world.volume() is None)


async def test_a_volume_that_may_exist_is_created_again_before_its_deletion(world: World) -> None:
    """If the answer to a volume's creation was lost, only the plugin knows whether it exists.

    So the leader creates the volume again to delete it. If the plugin refuses this permanently, the
    volume does not exist.
    """
    world.plugin.broken["create data"] = PluginFailed("took too long")
    await world.put(build.volume(made=False, pending_delete=True))
    await asyncio.sleep(60)
    assert world.volume() is not None
    world.plugin.broken.clear()
    await world.until(lambda: world.volume() is None)
    assert world.plugin.calls[-2:] == ["create data", "delete data"]
    world.plugin.broken["create data"] = PluginFailed("no such option", final=True)
    await world.put(build.volume(made=False, pending_delete=True))
    await world.until(lambda: world.volume() is None)
    assert world.plugin.calls[-1] == "create data"


async def test_a_volume_can_be_deleted_although_its_secret_is_gone(world: World) -> None:
    """Plugins may not need the secret for that. To mount the volume, it is required."""
    wishes = (VolumeSecret(key="password", secret="gone"), VolumeSecret(key="user", secret="db"))
    secret = Secret(id="s1", spec=SecretSpec(name="db", data=b"me"))
    await world.store.update(lambda tx: tx.put(secret))
    volume = build.volume(pending_delete=True, publish_status=publish_statuses(n1=LEAVING))
    await world.put(replace(volume, spec=replace(volume.spec, secrets=wishes)))
    await world.until(lambda: world.volume() is None)
    assert world.plugin.calls == ["unpublish n1", "delete data"]
    assert world.plugin.secrets == [{"user": "me"}] * 2
    volume = build.volume(publish_status=publish_statuses(n1=PENDING))
    await world.put(replace(volume, spec=replace(volume.spec, secrets=wishes)))
    await world.until(lambda: (found := world.volume()) is not None and bool(found.error))
    found = world.volume()
    assert found is not None
    assert found.error == "volume data needs secret gone, which does not exist; create it again"


async def test_a_new_leader_continues_to_publish_a_volume() -> None:
    store, dead, plugin = memory_store(), Plugin(), Plugin()
    dead.broken["publish n1"] = PluginFailed("nobody is there")
    async with leading(store, dead) as world:
        await world.put(build.volume(publish_status=publish_statuses(n1=PENDING)))
        await asyncio.sleep(60)
    async with leading(store, plugin) as world:
        await world.until(lambda: world.states() == {"n1": PUBLISHED})


async def test_a_removal_ends_the_backoff(world: World) -> None:
    world.plugin.broken["create data"] = PluginFailed("no such share")
    await world.put(build.volume(made=False))
    await asyncio.sleep(RETRY_MAX_S)
    world.plugin.broken.clear()
    await world.put(replace(world.volume(), pending_delete=True))
    await asyncio.sleep(1)
    assert world.volume() is None
