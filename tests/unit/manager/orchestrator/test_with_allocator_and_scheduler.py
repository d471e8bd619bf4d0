"""Tests the orchestrators together with the real allocator and scheduler."""

import asyncio
import datetime as dt
import random
from typing import Any

import pytest
from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.extension_labels import LOSS_GRACE
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.network import Network
from common.model.node import Availability, Node, NodeState
from common.model.service import EndpointSpec, ReplicatedService, Service, ServiceMode, UpdateConfig
from common.model.task import (
    ContainerSpec,
    Placement,
    Platform,
    PortConfig,
    RestartPolicy,
    Task,
    TaskState,
)
from manager.api.networks import Networks
from manager.dispatcher.node_status import set_down
from manager.store.view import View
from tests.support import build
from tests.support.fakes.fake_agents import image_of, running, until
from tests.unit.manager.orchestrator.conftest import World

ELSEWHERE = VolumeOptions(driver_config=DriverConfig(name="elsewhere"))
NOWHERE = Placement(constraints=("node.id==mistyped",))


async def test_a_service_is_created_updated_moved_and_removed(full_world: World) -> None:
    """The tasks move because a node is drained."""
    networks = Networks(full_world.store, IdGenerator(random.Random(3)))
    net = await networks.create(build.network("front").spec)
    began = full_world.now
    web = await full_world.create(
        replicas=20,
        networks=["front"],
        ports=[PortConfig(target_port=80, published_port=8080)],
        update=UpdateConfig(parallelism=5, monitor=0),
    )
    await full_world.all_running(web, 20)
    assert full_world.now - began < 0.5
    addresses = {task.networks_attachments[0].addresses for task in running(full_world.tasks())}
    assert len(addresses) == 20

    began = full_world.now
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert full_world.now - began < 3.5
    assert full_world.images(web) == ["web:2"] * 20

    await full_world.node("n1", availability=Availability.DRAIN)
    await full_world.all_running(web, 20, "web:2")

    await full_world.services.remove(web.id)
    await networks.remove("front")
    await until(full_world.store, lambda view: not view.find(Task), "all tasks are deleted")
    await until(full_world.store, lambda view: view.get(Network, net.id) is None, "and the network")


async def test_services_created_before_the_first_node_start_when_a_node_joins(
    full_world: World,
) -> None:
    nodes = full_world.store.view().find(Node)
    await full_world.store.update(lambda tx: [tx.delete(Node, node.id) for node in nodes])
    web, everywhere = (
        await full_world.create(replicas=2),
        await full_world.create("agent", global_=True),
    )
    await asyncio.sleep(60)
    assert {task.status.err for task in full_world.tasks()} == {"no suitable node"}
    await full_world.put(build.node("late"))
    await full_world.all_running(web, 2)
    await full_world.all_running(everywhere, 1)


async def test_a_global_service_waits_until_its_nodes_have_enough_memory(full_world: World) -> None:
    web = await full_world.create(global_=True, memory=6 * build.GIB)
    await full_world.all_running(web, 3)
    other = await full_world.create("other", global_=True, memory=6 * build.GIB)
    await asyncio.sleep(10)
    waiting = [
        task for task in full_world.tasks(other.id) if task.status.state is TaskState.PENDING
    ]
    assert len(waiting) == 3
    assert all(task.status.err for task in waiting)
    await full_world.services.remove(web.id)
    await full_world.all_running(other, 3)


async def test_a_service_that_fills_its_nodes_can_be_updated(full_world: World) -> None:
    """With stop-first, the new task fits on the node only after the old one has stopped."""
    web = await full_world.create(
        replicas=3, memory=6 * build.GIB, update=UpdateConfig(monitor=0, parallelism=2)
    )
    await full_world.all_running(web, 3)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert full_world.images(web) == ["web:2"] * 3


async def test_a_start_first_update_without_a_free_node_can_become_stop_first(
    full_world: World,
) -> None:
    """The tasks use host ports on all nodes, so a new one cannot start beside an old one."""
    config = UpdateConfig(monitor=0, order="start-first")
    ports = [PortConfig(target_port=80, published_port=8080, publish_mode="host")]
    web = await full_world.create(replicas=3, ports=ports, update=config)
    await full_world.all_running(web, 3)
    await full_world.update(web, image="web:2")
    await asyncio.sleep(60)
    assert full_world.images(web) == ["web:1"] * 3
    status = full_world.services.get(web.id).update_status
    assert status is not None
    assert status.message == (
        "update waits for task web.1: no suitable node (host-mode port already in use on 3 nodes: "
        "8080/tcp by service web)"
    )
    await full_world.update(web, update_config=replace(config, order="stop-first"))
    await full_world.state(web, "completed")
    assert full_world.images(web) == ["web:2"] * 3


async def test_stop_first_ends_the_old_task_at_once_if_the_new_does_not_fit(
    full_world: World,
) -> None:
    """The old task does not wait until the new task is prepared."""
    ports = [PortConfig(target_port=80, published_port=8080, publish_mode="host")]
    web = await full_world.create(replicas=3, ports=ports, update=UpdateConfig(monitor=0))
    await full_world.all_running(web, 3)
    began = full_world.now
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert full_world.images(web) == ["web:2"] * 3
    assert full_world.now - began < 3


async def test_tasks_that_never_got_a_node_are_removed(full_world: World) -> None:
    web = await full_world.create(constraints=["node.labels.none == x"], restart=RestartPolicy())
    await asyncio.sleep(1)
    assert [task.status.state for task in full_world.tasks()] == [TaskState.PENDING]
    await full_world.update(web, image="web:2", task={"placement": None})
    await full_world.all_running(web, 1, "web:2")
    await until(
        full_world.store,
        lambda view: all(task.status.state >= TaskState.RUNNING for task in view.find(Task)),
        "the task without a place is closed",
    )
    await full_world.services.remove(web.id)
    await until(full_world.store, lambda view: not view.find(Task), "all tasks are deleted")


async def test_tasks_that_need_no_address_do_not_wait_for_the_allocator(full_world: World) -> None:
    """Such tasks are created with their nodes and ports, which saves writes."""
    await Networks(full_world.store, IdGenerator(random.Random(3))).create(
        build.network("front").spec
    )
    ports = [PortConfig(target_port=80, published_port=8080)]
    plain = await full_world.create(replicas=1, ports=ports)
    linked = await full_world.create("linked", replicas=1, networks=["front"])
    for service in (plain, linked):
        await full_world.all_running(service, 1)
    with full_world.store.watch() as watcher:
        for service in (plain, linked):
            mode = ServiceMode(replicated=ReplicatedService(replicas=3))
            await full_world.update(service, mode=mode)
            await full_world.all_running(service, 3)
        made = [event.object for event in watcher.take_events() if event.action == "create"]
    states = [(task.service_id, task.status.state) for task in made if isinstance(task, Task)]
    new, assigned = (linked.id, TaskState.NEW), (plain.id, TaskState.ASSIGNED)
    assert sorted(states) == sorted([new, new, assigned, assigned])
    published = {task.ports for task in running(full_world.tasks(plain.id))}
    assert [port.published_port for (port,) in published] == [8080]


@pytest.mark.parametrize(
    ("container", "platforms"),
    [
        ({"mounts": (Mount(type="volume", target="/d", volume_options=ELSEWHERE),)}, ()),
        ({}, (Platform(os="windows"),)),
        ({"mounts": build.with_volumes("missing").mounts}, ()),
        ({"mounts": build.with_volumes("group:empty").mounts}, ()),
    ],
)
async def test_stop_first_keeps_the_old_task_if_all_nodes_lack_something_for_the_new(
    full_world: World, container: dict[str, Any], platforms: tuple[Platform, ...]
) -> None:
    web = await full_world.create(replicas=1)
    await full_world.all_running(web, 1)
    task = {
        "container_spec": ContainerSpec(image="web:2", **container),
        "placement": Placement(constraints=("node.id!=n3",), platforms=platforms),
    }
    await full_world.update(web, task=task)
    await full_world.state(web, "paused")
    assert full_world.images(web) == ["web:1"]


async def test_each_attempt_of_an_update_waits_while_the_old_task_serves(full_world: World) -> None:
    """Only a task that waits is tried by its node. Without a restart delay, too."""
    config = UpdateConfig(failure_action="continue")
    web = await full_world.create(replicas=1, update=config)
    await full_world.all_running(web, 1)
    full_world.agents.fails["web:2"] = TaskState.REJECTED
    full_world.agents.fails_in_preparation = True
    await full_world.update(web, image="web:2", task={"restart_policy": RestartPolicy(delay=0)})
    wanted: dict[str, TaskState] = {}

    def tried(view: View) -> bool:
        for task in view.find(Task):
            if image_of(task) == "web:2":
                wanted.setdefault(task.id, task.desired_state)
        return len(wanted) >= 3

    await until(full_world.store, tried, "three attempts")
    assert set(wanted.values()) == {TaskState.READY}
    assert full_world.images(web) == ["web:1"]


@pytest.mark.parametrize(
    ("node", "memory", "availability"),
    [
        ("mistyped", 6, Availability.ACTIVE),
        ("n1", 60, Availability.ACTIVE),
        ("n1", 6, Availability.PAUSE),
    ],
)
async def test_stop_first_keeps_the_old_task_if_even_empty_nodes_would_refuse_the_new(
    full_world: World, node: str, memory: int, availability: Availability
) -> None:
    web = await full_world.create(constraints=["node.id==n1"], memory=6 * build.GIB)
    await full_world.all_running(web, 1)
    await full_world.node("n1", availability=availability)
    new = build.task_spec(constraints=[f"node.id=={node}"], memory=memory * build.GIB)
    task = {"placement": new.placement, "resources": new.resources}
    await full_world.update(web, image="web:2", task=task)
    await full_world.state(web, "paused")
    assert full_world.images(web) == ["web:1"]


@pytest.mark.parametrize("global_", [False, True])
async def test_stop_first_keeps_the_old_task_while_others_leave_no_room_for_the_new(
    full_world: World, global_: bool
) -> None:
    size: dict[str, Any] = {"constraints": ["node.id==n1"], "memory": 3 * build.GIB}
    web = await full_world.create(global_=global_, **size)
    other = await full_world.create("other", **size)
    await full_world.all_running(web, 1)
    await full_world.all_running(other, 1)
    more = build.task_spec(memory=6 * build.GIB).resources
    await full_world.update(web, image="web:2", task={"resources": more})
    await asyncio.sleep(60)
    assert full_world.images(web) == ["web:1"]
    await full_world.services.remove(other.id)
    await full_world.state(web, "completed")
    await full_world.all_running(web, 1, "web:2")


@pytest.mark.parametrize(("near", "image"), [("db", "web:1"), ("web", "web:2")])
async def test_stop_first_keeps_the_old_task_if_no_node_is_near_another_service(
    full_world: World, near: str, image: str
) -> None:
    await full_world.all_running(await full_world.create("db", constraints=["node.id==n1"]), 1)
    web = await full_world.create("web", labels={"shoal.near": near}, constraints=["node.id==n1"])
    await full_world.all_running(web, 1)
    task = {"placement": Placement(constraints=("node.id==n2",))}
    await full_world.update(web, image="web:2", task=task)
    await full_world.state(web, "paused" if near == "db" else "completed")
    assert full_world.images(web) == [image]


@pytest.mark.parametrize("cause", ["port", "apart", "paused"])
async def test_stop_first_keeps_the_old_task_if_its_node_would_still_refuse_the_new_one(
    full_world: World, cause: str
) -> None:
    port = PortConfig(target_port=80, published_port=8080, publish_mode="host")
    web = await full_world.create()
    await full_world.all_running(web, 1)
    home = full_world.tasks(web.id)[0].node_id
    count = 3
    if cause == "paused":
        await full_world.node(home, availability=Availability.PAUSE)
        count = 2
    other = await full_world.create("other", replicas=count, ports=[port])
    await full_world.all_running(other, count)
    if cause == "apart":
        await full_world.update(web, image="web:2", labels={"shoal.apart": "other"})
    else:
        await full_world.update(web, image="web:2", endpoint_spec=EndpointSpec(ports=(port,)))
    await asyncio.sleep(20)
    assert full_world.images(web) == ["web:1"]
    await full_world.services.remove(other.id)
    await full_world.all_running(web, 1, "web:2")


async def test_stop_first_keeps_the_old_task_while_a_new_leader_waits_for_nodes(
    full_world: World,
) -> None:
    web = await full_world.create()
    await full_world.all_running(web, 1)
    full_world.agents.fails["web:2"] = TaskState.REJECTED
    full_world.agents.fails_in_preparation = True
    await full_world.update(web, image="web:2")
    await full_world.state(web, "paused")
    await full_world.leader.kill()
    for id in ("n1", "n2", "n3"):
        await full_world.node(id, state=NodeState.UNKNOWN)
    await asyncio.sleep(10)
    full_world.leader.start()
    await asyncio.sleep(30)
    assert full_world.images(web) == ["web:1"]


@pytest.mark.parametrize("replicas", [1, 60])
@pytest.mark.parametrize(
    ("change", "grace", "wait_s"),
    [
        ("down", "", 0),
        ("silent", "", 10),
        ("silent", "20s", 20),
        ("silent", "15m", 900),  # longer than a new task may usually take
        ("silent and drained", "15m", 10),
        ("removed", "10m", 0),
        ("labelled", "", 60),
    ],
)
async def test_stop_first_waits_for_the_old_task_only_until_its_node_is_lost(
    full_world: World, replicas: int, change: str, grace: str, wait_s: int
) -> None:
    for id in ("n2", "n3"):
        await full_world.node(id, availability=Availability.PAUSE)
    web = await full_world.create(
        replicas=replicas,
        update=UpdateConfig(parallelism=replicas, order="stop-first"),
        labels={LOSS_GRACE: grace} if grace else {},
    )
    await full_world.all_running(web, replicas)
    await full_world.node("n2", availability=Availability.ACTIVE)
    await full_world.node("n1", state=NodeState.UNKNOWN)
    full_world.agents.stops_s = None
    await full_world.update(web, image="web:2")
    await asyncio.sleep(15)
    assert "web:2" not in full_world.images(web)

    if change == "down":
        await full_world.node("n1", state=NodeState.DOWN)
    elif change.startswith("silent"):
        usual = dt.timedelta(seconds=10)
        await full_world.store.update(lambda tx: set_down(tx, ["n1"], tx.now, grace=usual))
        if change.endswith("drained"):
            await full_world.node("n1", availability=Availability.DRAIN)
    elif change == "removed":
        await full_world.store.update(lambda tx: tx.delete(Node, "n1"))
    else:
        await full_world.node("n1", labels={"rack": "2"})
    await asyncio.sleep(max(wait_s - 1, 0))
    assert "web:2" not in full_world.images(web)
    await asyncio.sleep(3)
    assert full_world.images(web) == ["web:2"] * replicas
    assert full_world.services.get(web.id).update_status.state != "paused"


async def test_a_paused_update_stops_no_old_task_to_make_room(full_world: World) -> None:
    web = await full_world.create(constraints=["node.id!=n3"], memory=6 * build.GIB)
    await full_world.all_running(web, 1)
    full_world.agents.fails["web:2"] = TaskState.REJECTED
    full_world.agents.fails_in_preparation = True
    await full_world.update(web, image="web:2")
    await full_world.state(web, "paused")
    await asyncio.sleep(1)
    [spare] = {"n1", "n2"} - {task.node_id for task in running(full_world.tasks())}
    await full_world.node(spare, state=NodeState.DOWN)
    await asyncio.sleep(30)
    assert full_world.images(web) == ["web:1"]
    full_world.agents.fails.clear()
    await full_world.update(web)
    await full_world.all_running(web, 1, "web:2")


@pytest.mark.parametrize("rival", ["plain", "global", "with data"])
async def test_the_room_of_an_old_task_goes_to_its_successor(full_world: World, rival: str) -> None:
    size: dict[str, Any] = {"constraints": ["node.id==n1"], "memory": 6 * build.GIB}
    web = await full_world.create(**size)
    await full_world.all_running(web, 1)
    task = build.task_spec(**size)
    if rival == "with data":
        mounts = (Mount(type="volume", source="db", target="/db"),)
        task = replace(task, container_spec=ContainerSpec(image="db:1", mounts=mounts))
    await full_world.create("other", task=task, global_=rival == "global")
    await asyncio.sleep(10)
    await full_world.update(web, image="web:2")
    await full_world.all_running(web, 1, "web:2")


@pytest.mark.parametrize("at_once", [1, 2])
@pytest.mark.parametrize("lost", ["n1", "n3"])
@pytest.mark.parametrize(
    "limit",
    [
        {"max_replicas": 1},
        {"memory": 6 * build.GIB},
        {"ports": [PortConfig(target_port=80, published_port=80, publish_mode="host")]},
    ],
)
async def test_updates_and_rollbacks_pass_a_replica_without_a_node(
    full_world: World, limit: dict[str, Any], lost: str, at_once: int
) -> None:
    config = UpdateConfig(failure_action="rollback", parallelism=at_once)
    web = await full_world.create(replicas=3, update=config, **limit)
    await full_world.all_running(web, 3)
    await full_world.node(lost, state=NodeState.DOWN)
    await full_world.all_running(web, 2)

    async def ends(state: str, image: str) -> None:
        def is_over(view: View) -> bool:
            assert len(running(view.find(Task))) >= 2 - at_once
            status = view.find(Service)[0].update_status
            return status is not None and status.state == state

        await until(full_world.store, is_over, state)
        assert full_world.images(web) == [image] * 2

    await full_world.update(web, image="web:2")
    await ends("completed", "web:2")
    web = full_world.services.get(web.id)
    await full_world.services.update(web.id, web.version.index, web.spec, rollback="previous")
    await ends("rollback_completed", "web:1")
    full_world.agents.fails["web:3"] = TaskState.FAILED
    await full_world.update(web, image="web:3")
    await ends("rollback_completed", "web:1")
    await full_world.update(web, image="web:4", task={"placement": NOWHERE})
    await ends("rollback_completed", "web:1")
    await full_world.node(lost, state=NodeState.READY)
    await full_world.all_running(web, 3, "web:1")


async def test_a_global_update_passes_a_node_that_had_no_room(full_world: World) -> None:
    await full_world.all_running(await full_world.create("db", memory=6 * build.GIB), 1)
    web = await full_world.create(global_=True, memory=3 * build.GIB)
    await full_world.all_running(web, 2)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "completed")
    assert full_world.images(web) == ["web:2"] * 2


async def test_an_update_does_not_complete_if_no_task_has_a_node(full_world: World) -> None:
    web = await full_world.create(replicas=2, constraints=NOWHERE.constraints)
    await asyncio.sleep(10)
    await full_world.update(web, image="web:2")
    await full_world.state(web, "paused")


async def crash_while_another_waits(world: World, **settings: Any) -> tuple[Service, Service]:
    size: dict[str, Any] = {"constraints": ["node.id==n1"], "memory": 6 * build.GIB}
    db = await world.create("db", **size, **settings)
    await world.all_running(db, 1)
    other = await world.create("other", **size)
    await asyncio.sleep(10)
    [task] = world.tasks(db.id)
    await world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
    return db, other


@pytest.mark.parametrize("global_", [False, True])
@pytest.mark.parametrize("new_leader", [False, True])
async def test_the_room_of_a_crashed_task_goes_to_its_replacement(
    full_world: World, global_: bool, new_leader: bool
) -> None:
    db, _ = await crash_while_another_waits(full_world, global_=global_)
    if new_leader:
        await full_world.leader.kill()
        full_world.leader.start()
    await full_world.all_running(db, 1)


async def test_a_crashed_task_that_is_not_replaced_keeps_no_room(full_world: World) -> None:
    _, other = await crash_while_another_waits(full_world, restart=RestartPolicy(condition="none"))
    began = full_world.now
    await full_world.all_running(other, 1)
    assert full_world.now - began < 1


async def test_a_global_task_that_never_ran_inherits_no_room(full_world: World) -> None:
    size: dict[str, Any] = {"constraints": ["node.id==n1"], "memory": 6 * build.GIB}
    web = await full_world.create(**size)
    await full_world.all_running(web, 1)
    other = await full_world.create("other", global_=True, **size)
    await asyncio.sleep(10)
    await full_world.update(web, image="web:2")
    await full_world.update(other, image="other:2")
    await full_world.all_running(web, 1, "web:2")
