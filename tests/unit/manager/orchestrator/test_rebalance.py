"""Tests how running tasks move to emptier nodes, on request and automatically."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model import extension_labels
from common.model.cluster import Cluster
from common.model.mounts import Mount
from common.model.node import Availability
from common.model.service import Service, UpdateConfig
from common.model.task import ContainerSpec, Task, TaskState
from manager.api import cluster as cluster_api
from manager.api.rebalance import RebalanceApi
from manager.orchestrator import way_back
from manager.orchestrator.rebalance import is_movable
from tests.support import build
from tests.support.fakes.fake_agents import running, until
from tests.unit.manager.orchestrator.conftest import World

FAST = UpdateConfig(parallelism=1, monitor=0)


@pytest.fixture
async def world(full_world: World) -> World:
    """Start a cluster with three nodes, of which n3 is drained."""
    await full_world.node("n3", availability=Availability.DRAIN)
    return full_world


def counts(world: World, service: Service) -> dict[str, int]:
    return dict(Counter(task.node_id for task in running(world.tasks(service.id))))


async def wait_for_counts(world: World, service: Service, **wanted: int) -> None:
    await until(
        world.store,
        lambda view: (
            Counter(t.node_id for t in running(view.find(Task, service_id=service.id))) == wanted
            and not any(t.leaving for t in running(view.find(Task)))
        ),
        f"{wanted}",
    )


async def allow_moves(world: World, moves: int) -> None:
    cluster = world.store.view().find(Cluster)[0]
    spec = replace(cluster.spec, labels={extension_labels.REBALANCE: str(moves)})
    await world.put(replace(cluster, spec=spec))


def with_volume() -> ContainerSpec:
    mount = Mount(type="volume", source="data", target="/data")
    return ContainerSpec(image="db:1", mounts=(mount,))


@pytest.mark.parametrize("order", ["stop-first", "start-first"])
async def test_a_requested_rebalancing_follows_the_update_config(world: World, order: str) -> None:
    web = await world.create(replicas=6, update=replace(FAST, parallelism=2, order=order))
    await world.all_running(web, 6)
    await world.node("n3", availability=Availability.ACTIVE)
    await asyncio.sleep(120)
    assert counts(world, web) == {"n1": 3, "n2": 3}  # tasks do not move without a request
    api = RebalanceApi(world.store)
    dry = await api.rebalance_service("web", dry=True)
    assert not any(task.leaving for task in world.tasks())
    told = await api.rebalance_service("web")
    assert told == dry
    assert [move.to_node for move in told] == ["n3", "n3"]
    least = 6
    with world.store.watch() as watcher:
        service = await world.state(web, "updating")
        assert service.update_status is not None
        assert service.update_status.rebalancing
        while counts(world, web) != {"n1": 2, "n2": 2, "n3": 2}:
            await watcher.wait(60)
            watcher.take_events()
            tasks = world.tasks(web.id)
            up = {task.slot for task in tasks if task.status.state is TaskState.RUNNING}
            least = min(least, len(up))
    assert least == (6 if order == "start-first" else 4)
    done = await world.state(web, "completed")
    assert done.update_status is not None
    assert done.update_status.message == "rebalancing completed"
    assert done.spec_version == web.spec_version
    assert await api.rebalance_service("web") == []


async def test_a_failed_move_ends_a_rebalancing_without_a_rollback(world: World) -> None:
    rules = UpdateConfig(parallelism=1, failure_action="rollback", order="start-first")
    web = await world.create(replicas=6, update=rules)
    await world.all_running(web, 6)
    await world.update(web, labels={"a": "b"})  # now there is an earlier spec for a rollback
    await world.node("n3", availability=Availability.ACTIVE)
    world.agents.fails["web:1"] = TaskState.FAILED
    await RebalanceApi(world.store).rebalance_service("web")
    done = await world.state(web, "completed")
    assert done.update_status is not None
    assert done.update_status.message.startswith("rebalancing ended early due to failure")
    assert done.spec.labels == {"a": "b"}
    assert not any(task.leaving for task in running(world.tasks()))
    await asyncio.sleep(60)
    assert counts(world, web) == {"n1": 3, "n2": 3}


async def test_the_cluster_moves_only_the_allowed_number_of_tasks_a_minute(world: World) -> None:
    await allow_moves(world, 2)
    web = await world.create(replicas=12, update=FAST)
    await world.all_running(web, 12)
    await world.node("n3", availability=Availability.ACTIVE)
    began = world.now
    await until(world.store, lambda view: any(t.leaving for t in view.find(Task)), "a move")
    assert 29 < world.now - began < 31  # seconds for which the nodes must not change
    await wait_for_counts(world, web, n1=5, n2=5, n3=2)
    assert world.now - began < 40
    await world.leader.kill()
    world.leader.start()
    await wait_for_counts(world, web, n1=4, n2=4, n3=4)
    assert 60 <= world.now - began < 100
    await asyncio.sleep(60)
    version = world.store.version
    await asyncio.sleep(600)
    assert world.store.version == version


async def test_rebalancing_skips_services_with_volumes_or_the_label_off(world: World) -> None:
    """Global services are skipped, too. A label allows moves of tasks with volumes."""
    api = RebalanceApi(world.store)
    db = await world.create("db", replicas=4, update=FAST, container_spec=with_volume())
    off = await world.create(
        "off", replicas=4, update=FAST, labels={extension_labels.REBALANCE: "off"}
    )
    everywhere = await world.create("agent", global_=True)
    for service in (db, off):
        await world.all_running(service, 4)
    await world.node("n3", availability=Availability.ACTIVE)
    await world.all_running(everywhere, 3)
    await allow_moves(world, 100)
    await asyncio.sleep(300)
    assert counts(world, db) == counts(world, off) == {"n1": 2, "n2": 2}
    assert await api.rebalance_onto_node("n3") == []
    for name, why in (("db", "volumes"), ("off", "label says so"), ("agent", "not replicated")):
        with pytest.raises(Conflict, match=why):
            await api.rebalance_service(name)
    assert len(await api.rebalance_service("off", force=True)) == 2
    await wait_for_counts(world, off, n1=1, n2=1, n3=2)  # n3 has the fewest tasks of all
    await world.update(db, labels={extension_labels.REBALANCE: "on"})
    await until(
        world.store,
        lambda view: any(t.node_id == "n3" for t in running(view.find(Task, service_id=db.id))),
        "db may move now",
    )


async def test_packed_services_cannot_be_rebalanced(world: World) -> None:
    wants = {extension_labels.STRATEGY: "pack", extension_labels.REBALANCE: "on"}
    packed = await world.create("packed", labels=wants)
    assert not is_movable(packed)
    with pytest.raises(Conflict, match="is packed"):
        await RebalanceApi(world.store).rebalance_service("packed", force=True)


async def test_tasks_can_be_moved_to_a_node_except_during_an_update(world: World) -> None:
    api = RebalanceApi(world.store)
    services = [await world.create(f"s{i}", update=FAST) for i in range(9)]
    for service in services:
        await world.all_running(service, 1)
    with pytest.raises(Conflict, match="accepts no tasks"):
        await api.rebalance_onto_node("n3")
    await world.node("n3", availability=Availability.ACTIVE)
    assert len(await api.rebalance_onto_node("n3")) == 3
    await until(
        world.store,
        lambda view: sum(t.node_id == "n3" for t in running(view.find(Task))) == 3,
        "three on n3",
    )
    slow = await world.create("slow", replicas=2, update=UpdateConfig(delay=3600 * 10**9))
    await world.all_running(slow, 2)
    await world.update(slow, image="web:2")
    await world.state(slow, "updating")
    with pytest.raises(Conflict, match="in progress or paused"):
        await api.rebalance_service("slow")


async def test_an_update_during_a_rebalancing_replaces_the_rebalancing(world: World) -> None:
    web = await world.create(replicas=6, update=UpdateConfig(parallelism=1, monitor=10**9))
    await world.all_running(web, 6)
    await world.node("n3", availability=Availability.ACTIVE)
    await RebalanceApi(world.store).rebalance_service("web")
    await world.state(web, "updating")
    await world.update(web, image="web:2")
    done = await world.state(web, "completed")
    assert done.update_status is not None
    assert not done.update_status.rebalancing
    assert world.images(web) == ["web:2"] * 6


async def test_undoing_a_change_during_a_rebalancing_keeps_the_release(world: World) -> None:
    web = await world.create(replicas=6, update=FAST)
    await world.all_running(web, 6)
    await world.update(web, image="web:2")
    await world.state(web, "completed")
    await world.node("n3", availability=Availability.ACTIVE)
    await RebalanceApi(world.store).rebalance_service("web")
    moving = await world.state(web, "updating")
    target = way_back.rollback_target(moving, replace(moving.spec, labels={"a": "b"}))
    assert target.task_template.container_spec.image == "web:2"


def test_invalid_labels_of_the_cluster_are_refused() -> None:
    for bad in (
        *({extension_labels.REBALANCE: text} for text in ("many", "9" * 5000)),
        {"shoal.rebalanse": "1"},
    ):
        with pytest.raises(Invalid):
            cluster_api.validate_cluster_spec(replace(build.cluster().spec, labels=bad))
    cluster_api.validate_cluster_spec(
        replace(build.cluster().spec, labels={extension_labels.REBALANCE: "6", "a": "b"})
    )


async def test_the_plan_names_the_new_node_of_each_task(world: World) -> None:
    await world.node("n2", availability=Availability.DRAIN)
    web = await world.create(replicas=6, update=FAST)
    await world.all_running(web, 6)
    for name in ("n2", "n3"):
        await world.node(name, availability=Availability.ACTIVE)
    plan = {
        move.slot: move.to_node for move in await RebalanceApi(world.store).rebalance_service("web")
    }
    await world.state(web, "completed")
    actual = {task.slot: task.node_id for task in running(world.tasks(web.id))}
    assert plan == {slot: actual[slot] for slot in plan}


async def test_the_cluster_does_not_repeat_a_failed_move(world: World) -> None:
    web = await world.create(replicas=6, update=UpdateConfig(order="start-first"))
    await world.all_running(web, 6)
    world.agents.fails["web:1"] = TaskState.FAILED
    await world.node("n3", availability=Availability.ACTIVE)
    await allow_moves(world, 2)
    done = await world.state(web, "completed")
    await asyncio.sleep(300)
    assert world.services.get(web.id).update_status == done.update_status


async def test_a_service_with_a_volume_of_a_group_does_not_move(world: World) -> None:
    assert not is_movable(await world.create(container_spec=build.with_volumes("group:disks")))


async def test_tasks_with_a_shared_cluster_volume_move_on_request(world: World) -> None:
    await world.put(build.volume("data", "multi", "all"), build.node("n4", index=4, zone="a"))
    web = await world.create(replicas=2, container_spec=build.with_volumes("data"))
    await world.all_running(web, 2)
    await world.put(build.node("n5", index=5, zone="a"))
    assert [move.to_node for move in await RebalanceApi(world.store).rebalance_service("web")] == [
        "n5"
    ]


async def test_a_failed_move_can_be_tried_again(world: World) -> None:
    web = await world.create(replicas=6, update=UpdateConfig(parallelism=1, order="start-first"))
    await world.all_running(web, 6)
    await world.node("n3", availability=Availability.ACTIVE)
    world.agents.fails["web:1"] = TaskState.FAILED
    await RebalanceApi(world.store).rebalance_service("web")
    await world.state(web, "completed")
    world.agents.fails.clear()
    await RebalanceApi(world.store).rebalance_service("web")
    await wait_for_counts(world, web, n1=2, n2=2, n3=2)


async def test_the_cluster_moves_no_more_services_than_the_balance_needs(world: World) -> None:
    for number in range(6):
        await world.all_running(await world.create(f"web{number}", update=FAST), 1)
    await world.node("n3", availability=Availability.ACTIVE)
    await allow_moves(world, 6)
    await asyncio.sleep(600)
    assert len(world.tasks()) == 6 + 2
    assert Counter(task.node_id for task in running(world.tasks())) == {"n1": 2, "n2": 2, "n3": 2}


@pytest.mark.parametrize(
    ("before", "after", "targets"), [(["node.id!=n3"], [], ["n3"]), ([], ["node.id!=n3"], [])]
)
async def test_moves_follow_constraints_that_have_replaced_no_task(
    world: World, before: list[str], after: list[str], targets: list[str]
) -> None:
    web = await world.create(replicas=3, constraints=before)
    await world.all_running(web, 3)
    await world.node("n3", availability=Availability.ACTIVE)
    await world.update(web, task={"placement": build.task_spec(constraints=after).placement})
    planned = await RebalanceApi(world.store).rebalance_service("web", dry=True)
    assert [move.to_node for move in planned] == targets
    await allow_moves(world, 6)
    await asyncio.sleep(600)
    assert len(world.tasks()) == 3 + len(targets)
