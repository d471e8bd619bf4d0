"""Tests the scheduler with a store: which nodes tasks get, and why they wait."""

import datetime as dt
from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from common import generic_resources as generic
from common.model.base import Version
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Availability, Node, NodeDescription, NodeState, NodeStatus
from common.model.task import (
    ContainerSpec,
    LogDriver,
    NetworkAttachment,
    Platform,
    ResourceRequirements,
    Resources,
    Task,
    TaskState,
)
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.scheduler import Scheduler
from tests.support import build
from tests.unit.manager.scheduler.world import World, nodes

GIB = build.GIB


@pytest.fixture
def world() -> World:
    return World()


async def test_six_replicas_on_three_nodes_are_two_on_each_node(world: World) -> None:
    web = build.service("web", replicas=6)
    await world.put(*nodes(3))
    await world.run(web, range(1, 7))
    assert world.spread(web) == {"n1": 2, "n2": 2, "n3": 2}
    task = world.task("task-web-1")
    assert task.status.state is TaskState.ASSIGNED
    assert task.status.message == "scheduler assigned task to node"


async def test_each_service_is_spread_even_if_other_services_are_not(world: World) -> None:
    """For a new task, the number of its service's tasks on a node counts more than the total."""
    web, other = build.service("web"), build.service("other")
    await world.put(*nodes(2))
    await world.run(web, (1, 2, 3))
    await world.put(build.node("n3"))
    await world.run(other, (1,))
    assert world.where(other) == "n3"
    await world.run(other, (2, 3))
    assert world.spread(other) == {"n1": 1, "n2": 1, "n3": 1}
    await world.run(build.service("third"), (1,))
    assert world.where(build.service("third")) == "n3"


async def test_an_update_of_a_node_keeps_the_count_of_its_tasks(world: World) -> None:
    web = build.service("web")
    await world.put(*nodes(2))
    await world.run(web, (1, 2))
    for node in world.store.view().find(Node):
        await world.put(replace(node, spec=replace(node.spec, labels={"x": "y"})))
    await world.put(build.node("n3"))
    await world.run(web, (3,))
    assert world.where(web, 3) == "n3"


async def test_a_new_task_gets_the_node_of_a_deleted_task(world: World) -> None:
    web = build.service("web")
    await world.put(*nodes(3))
    await world.run(web, (1, 2, 3))
    freed = world.where(web, 2)
    await world.delete(world.task("task-web-2"))
    await world.run(web, (4,))
    assert world.where(web, 4) == freed


async def test_a_deleted_node_is_never_chosen(world: World) -> None:
    web = build.service("web")
    await world.put(*nodes(2))
    await world.delete(build.node("n1"))
    await world.run(web, (1, 2, 3))
    assert world.spread(web) == {"n2": 3}


@pytest.mark.parametrize(
    "obstacle",
    [
        {"state": NodeState.DOWN},
        {"state": NodeState.UNKNOWN},
        {"availability": Availability.PAUSE},
        {"availability": Availability.DRAIN},
    ],
)
async def test_waiting_tasks_are_assigned_as_soon_as_a_node_is_ready(
    world: World, obstacle: dict[str, Any]
) -> None:
    """While no node is ready, the tasks are PENDING, and show the reason."""
    web = build.service("web")
    await world.put(build.node("n1", **obstacle))
    await world.run(web)
    assert world.where(web) == ""
    assert world.why(web) == "no suitable node (1 node not available for new tasks)"
    await world.put(build.node("n1"))
    assert world.where(web) == "n1"
    assert world.why(web) == ""


async def test_a_node_that_went_down_right_after_it_joined_gets_no_tasks(world: World) -> None:
    web = build.service("web")
    await world.store.update(lambda tx: tx.put(build.node("n1")))
    await world.store.update(lambda tx: tx.put(build.node("n1", state=NodeState.DOWN)))
    await world.run(web)
    assert world.where(web) == ""


async def test_a_task_in_a_cluster_without_nodes_shows_that_no_node_is_suitable(
    world: World,
) -> None:
    web = build.service("web")
    await world.run(web)
    assert world.why(web) == "no suitable node"


async def test_a_task_whose_node_is_cleared_is_assigned_again(world: World) -> None:
    web = build.service("web")
    await world.put(*nodes(1))
    await world.run(web)
    task = world.task("task-web-1")
    cleared = replace(task, node_id="", status=replace(task.status, state=TaskState.PENDING))
    await world.put(cleared)
    assert world.where(web) == "n1"


async def test_spreading_over_a_label_balances_its_values_and_not_the_nodes(world: World) -> None:
    """Nodes without the label count as one group."""
    web = build.service("web", preferences=["node.labels.zone"])
    await world.put(
        *(build.node(f"a{i}", labels={"zone": "a"}) for i in range(3)),
        build.node("b0", labels={"zone": "b"}),
        build.node("x0"),
        build.node("x1"),
    )
    await world.run(web, range(1, 10))
    placed = world.spread(web)
    zones = Counter({"a": 0, "b": 0, "x": 0})
    for node, tasks in placed.items():
        zones[node[0]] += tasks
    assert zones == {"a": 3, "b": 3, "x": 3}
    assert placed["a0"] == placed["a1"] == placed["a2"] == 1


async def test_if_a_zone_is_full_the_other_zones_get_the_remaining_tasks(world: World) -> None:
    web = build.service("web", preferences=["node.labels.zone"], memory=GIB)
    await world.put(
        build.node("a", labels={"zone": "a"}, memory=2 * GIB),
        build.node("b", labels={"zone": "b"}, memory=8 * GIB),
    )
    await world.run(web, range(1, 12))
    assert world.spread(web) == {"a": 2, "b": 8}
    reasons = {task.status.err for task in world.store.view().find(Task) if not task.node_id}
    assert reasons == {
        "no suitable node (insufficient resources on 2 nodes: 1 GiB of memory asked, "
        "at most 0 MiB free)"
    }


async def test_nested_spread_preferences_are_balanced_level_by_level(world: World) -> None:
    web = build.service("web", preferences=["node.labels.zone", "engine.labels.rack"])
    racks = [("a", "1"), ("a", "2"), ("b", "1"), ("b", "1"), ("b", "2"), ("b", "3")]
    await world.put(
        *(
            build.node(f"{zone}{rack}-{i}", labels={"zone": zone}, engine_labels={"rack": rack})
            for i, (zone, rack) in enumerate(racks)
        )
    )
    for first, last in ((1, 5), (5, 13)):
        await world.run(web, range(first, last))
    by_rack: Counter[str] = Counter()
    for node, tasks in world.spread(web).items():
        by_rack[node[:2]] += tasks
    assert by_rack == {"a1": 3, "a2": 3, "b1": 2, "b2": 2, "b3": 2}


async def test_a_service_version_avoids_a_node_where_its_tasks_failed(world: World) -> None:
    """Five failures within 5 minutes are needed. Other services and versions use the node."""
    web, other = build.service("web"), build.service("other")
    await world.put(*nodes(2))
    await world.run(build.service("ballast"), range(1, 6), node="n2", state=TaskState.RUNNING)
    for slot in range(1, 6):
        await world.run(web, (slot,))
        assert world.where(web, slot) == "n1"
        await world.end(f"task-web-{slot}")
    await world.run(web, (6, 7))
    assert world.spread(web) == {"n2": 2}
    await world.run(other, (1,))
    assert world.where(other) == "n1"
    again = replace(web, spec_version=Version(index=99))
    await world.run(again, (8,))
    assert world.where(web, 8) == "n1"


async def test_a_new_leader_ignores_old_failures_of_tasks_that_started_later(world: World) -> None:
    """It reads the tasks in the order of their creation, not of their failures."""
    web = build.service("web")
    await world.put(*nodes(2))
    await world.run(build.service("ballast"), range(1, 6), node="n2", state=TaskState.RUNNING)
    for slot in range(1, 6):
        await world.run(web, (slot,), node="n1", state=TaskState.RUNNING)
        await world.pass_time(dt.timedelta(seconds=1))
    for slot in range(2, 6):
        await world.end(f"task-web-{slot}")
    await world.pass_time(dt.timedelta(hours=1))
    await world.end("task-web-1")
    world.new_leader()
    await world.run(web, (6,))
    assert world.where(web, 6) == "n1"


async def test_a_node_where_a_process_uses_the_host_port_is_avoided_at_once(world: World) -> None:
    web = build.service("web")
    await world.put(*nodes(2))
    await world.run(build.service("ballast"), range(1, 6), node="n2", state=TaskState.RUNNING)
    await world.run(web, (1,))
    task = world.task("task-web-1")
    assert task.node_id == "n1"
    err = "failed to bind host port 0.0.0.0:80/tcp: address already in use by a process"
    rejected = replace(task.status, state=TaskState.REJECTED, err=err)
    await world.put(replace(task, status=rejected))
    await world.run(web, (2,))
    assert world.where(web, 2) == "n2"


async def test_failures_of_global_services_do_not_make_a_node_faulty(world: World) -> None:
    """Tasks of global services can run on one node only."""
    web = build.service("web")
    await world.put(*nodes(2))
    await world.run(build.service("ballast"), range(1, 3), node="n2", state=TaskState.RUNNING)
    for number in range(6):
        task = build.task(web, slot=0, id=f"g{number}", node="n1", state=TaskState.RUNNING)
        await world.put(task)
        await world.end(task.id)
    await world.run(web)
    assert world.where(web) == "n1"


async def test_a_task_waits_for_a_node_with_enough_memory(world: World) -> None:
    web = build.service("web", memory=16 * GIB)
    await world.put(*nodes(3))
    await world.run(web)
    assert world.why(web) == (
        "no suitable node (insufficient resources on 3 nodes: 16 GiB of memory asked, "
        "at most 8 GiB free, too little even without other tasks)"
    )
    await world.put(build.node("big", memory=32 * GIB))
    assert world.where(web) == "big"


async def test_a_node_runs_only_as_many_tasks_as_it_has_generic_resources(world: World) -> None:
    """No named resource is given to two tasks."""

    def resources(*generic: dict[str, object]) -> Resources:
        return Resources(generic_resources=generic)

    ssd: dict[str, object] = {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 2}}
    gpus: list[dict[str, object]] = [
        {"NamedResourceSpec": {"Kind": "gpu", "Value": name}} for name in ("one", "two")
    ]
    node = build.node("n1")
    await world.put(
        replace(node, description=replace(node.description, resources=resources(ssd, *gpus)))
    )
    want: dict[str, object] = {"DiscreteResourceSpec": {"Kind": "gpu", "Value": 1}}
    spec = replace(build.task_spec(), resources=ResourceRequirements(reservations=resources(want)))
    web = build.service("web", task=spec)
    await world.run(web, (1, 2, 3))
    assert world.spread(web) == {"n1": 2}
    placed = [slot for slot in (1, 2, 3) if world.where(web, slot)]
    claims = [world.task(f"task-web-{slot}").assigned_generic_resources for slot in placed]
    assert claims == [(gpus[0],), (gpus[1],)]
    await world.end(f"task-web-{placed[0]}")
    waiting = ({1, 2, 3} - set(placed)).pop()
    assert world.task(f"task-web-{waiting}").assigned_generic_resources == (gpus[0],)


async def test_a_new_leader_assigns_no_generic_resource_twice(world: World) -> None:
    gpus = tuple(generic.parse(["gpu=a", "gpu=b", "ssd=2"]))
    node = build.node("n1")
    resources = replace(node.description.resources, generic_resources=gpus)
    await world.put(replace(node, description=replace(node.description, resources=resources)))
    wanted = Resources(
        generic_resources=(generic.discrete_resource("ssd", 1), generic.discrete_resource("gpu", 1))
    )
    spec = replace(build.task_spec(), resources=ResourceRequirements(reservations=wanted))
    web = build.service("web", task=spec)
    await world.run(web)
    world.new_leader()
    await world.run(web, (2,))
    first, second = (world.task(f"task-web-{slot}").assigned_generic_resources for slot in (1, 2))
    assert first == (generic.discrete_resource("ssd", 1), generic.named_resource("gpu", "a"))
    assert second == (generic.discrete_resource("ssd", 1), generic.named_resource("gpu", "b"))


async def test_a_privileged_task_runs_only_on_a_node_that_allows_its_rights(world: World) -> None:
    container = ContainerSpec(image="web:1", devices=("/dev/fuse",), privileged=True)
    web = build.service("web", container_spec=container)
    some, all_ = build.node("some"), build.node("all")
    rights = replace(some.description, service_rights=("devices",))
    await world.put(replace(some, description=rights))
    await world.run(web)
    reason = "no suitable node (service_rights does not allow devices or privileged on 1 node)"
    assert world.why(web) == reason
    rights = replace(all_.description, service_rights=("privileged", "devices"))
    await world.put(replace(all_, description=rights))
    assert world.where(web) == "all"


@pytest.mark.parametrize("leader_change", [False, True])
async def test_the_resources_of_ended_tasks_are_free(world: World, leader_change: bool) -> None:
    web = build.service("web", memory=8 * GIB)
    await world.put(*nodes(1))
    await world.run(web, (1, 2))
    assert world.spread(web) == {"n1": 1}
    winner = 1 if world.where(web, 1) else 2
    await world.put(replace(world.task(f"task-web-{winner}"), desired_state=TaskState.SHUTDOWN))
    assert world.where(web, 3 - winner) == "", "it has not ended yet"
    if leader_change:
        world.new_leader()
    await world.end(f"task-web-{winner}", TaskState.SHUTDOWN)
    assert world.where(web, 3 - winner) == "n1"


async def test_a_task_on_an_encrypted_network_needs_a_node_with_wireguard(world: World) -> None:
    """A node may report later that it supports WireGuard."""
    web, able = build.service("web"), build.node("n2")
    secret = NetworkAttachment(network_id="net", encrypted=True)
    await world.put(build.node("n1"), able)
    await world.run(web, networks_attachments=(secret,))
    assert "no WireGuard in the kernel, for encrypted networks, on 2 nodes" in world.why(web)
    await world.put(replace(able, description=replace(able.description, tunnel_key="k")))
    assert world.where(web) == "n2"


@pytest.mark.parametrize(
    ("wanted", "os", "arch", "fits"),
    [
        pytest.param(Platform(os="linux"), "linux", "x86_64", True, id="system only"),
        pytest.param(
            Platform(os="linux", architecture="amd64"), "linux", "x86_64", True, id="alias"
        ),
        pytest.param(
            Platform(os="linux", architecture="aarch64"), "linux", "arm64", True, id="arm"
        ),
        pytest.param(
            Platform(os="linux", architecture="arm64"), "linux", "x86_64", False, id="other"
        ),
        pytest.param(Platform(architecture="amd64"), "", "", False, id="unknown node"),
        pytest.param(Platform(), "linux", "x86_64", True, id="any"),
        pytest.param(None, "", "", True, id="no platform given"),
    ],
)
async def test_an_image_runs_only_on_nodes_with_a_matching_platform(
    world: World, wanted: Platform | None, os: str, arch: str, fits: bool
) -> None:
    web = build.service("web", platforms=[wanted] if wanted is not None else [])
    await world.put(build.node("n1", os=os, arch=arch))
    await world.run(web)
    assert bool(world.where(web)) == fits
    if not fits:
        assert world.why(web) == "no suitable node (unsupported platform on 1 node)"


async def test_waiting_tasks_of_a_removed_service_use_no_resources_later(world: World) -> None:
    web, other = build.service("web"), build.service("other")
    await world.put(web, other)
    await world.run(web, range(1, 4))
    await world.run(other)
    (scheduler,) = world.loops.loops
    assert isinstance(scheduler, Scheduler)
    assert scheduler.pending_count == 4
    tasks = world.store.view().find(Task, service_id=web.id)
    await world.delete(web, *tasks)
    assert scheduler.pending_count == 1
    await world.put(build.node("n1"))
    assert scheduler.pending_count == 0
    assert world.where(other) == "n1"
    assert world.spread(web) == {}


async def test_tasks_of_global_services_are_assigned_before_other_tasks(world: World) -> None:
    """If a task of a global service does not fit, other tasks do not wait."""
    web = build.service("web", memory=5 * GIB)
    bound = build.service("bound", memory=5 * GIB, global_=True)
    huge = build.service("huge", memory=99 * GIB, global_=True)
    await world.put(
        build.task(web, state=TaskState.PENDING),
        build.task(huge, slot=0, node="n1", state=TaskState.PENDING),
        build.task(bound, slot=0, node="n1", state=TaskState.PENDING),
    )
    await world.put(build.node("n1"))
    assert world.task("task-bound-0").status.state is TaskState.ASSIGNED
    assert world.why(huge, 0).startswith("no suitable node (insufficient resources on 1 node: 99 G")
    assert world.where(web) == ""
    await world.delete(world.task("task-bound-0"))
    assert world.where(web) == "n1"


async def test_waiting_tasks_that_should_stop_end_without_a_node(world: World) -> None:
    web = build.service("web", memory=99 * GIB)
    await world.put(*nodes(1))
    await world.run(web, (1,), desired=TaskState.REMOVE)
    assert world.task("task-web-1").status.state is TaskState.PENDING
    await world.run(web, (2,))
    await world.put(replace(world.task("task-web-2"), desired_state=TaskState.SHUTDOWN))
    assert world.task("task-web-2").status.state is TaskState.SHUTDOWN
    assert world.task("task-web-2").status.err == ""


def with_volume(driver: str) -> ContainerSpec:
    options = VolumeOptions(driver_config=DriverConfig(name=driver))
    return ContainerSpec(
        image="web",
        mounts=(
            Mount(type="volume", source="data", target="/data", volume_options=options),
            Mount(type="bind", source="/etc", target="/host"),
        ),
    )


@pytest.mark.parametrize(
    ("driver", "plugins", "fits"),
    [
        ("nfs", [("Volume", "nfs:latest")], True),
        ("nfs:latest", [("Volume", "nfs")], True),
        ("nfs", [("Volume", "other")], False),
        ("nfs", [], False),
        ("local", [], True),
        ("", [], True),
    ],
)
async def test_a_task_runs_only_on_nodes_with_its_volume_plugin(
    world: World, driver: str, plugins: list[tuple[str, str]], fits: bool
) -> None:
    """The names of plugins are the same with or without ":latest"."""
    web = build.service("web", container_spec=with_volume(driver))
    await world.put(build.node("n1", plugins=plugins))
    await world.run(web)
    assert bool(world.where(web)) == fits
    if not fits:
        assert world.why(web) == "no suitable node (missing plugin on 1 node)"


@pytest.mark.parametrize(
    ("plugins", "fits"),
    [([], True), ([("Log", "json-file")], False), ([("Log", "syslog")], True)],
)
async def test_a_task_runs_only_on_nodes_with_its_log_plugin(
    world: World, plugins: list[tuple[str, str]], fits: bool
) -> None:
    """If a node does not report its log plugins, any task may run on the node."""
    web = build.service("web", log_driver=LogDriver(name="syslog"))
    await world.put(build.node("n1", plugins=plugins))
    await world.run(web)
    assert bool(world.where(web)) == fits


async def test_tasks_with_the_same_host_port_run_on_different_nodes(world: World) -> None:
    """The same port of TCP and UDP can be used on one node."""
    ports = (build.port(80, 8080, publish_mode="host"),)
    udp = (build.port(80, 8080, publish_mode="host", protocol="udp"),)
    web, other = build.service("web"), build.service("other")
    await world.put(*nodes(2))
    await world.run(web, (1, 2, 3), ports=ports)
    assert world.spread(web) == {"n1": 1, "n2": 1}
    reasons = {task.status.err for task in world.store.view().find(Task) if not task.node_id}
    assert reasons == {
        "no suitable node (host-mode port already in use on 2 nodes: 8080/tcp by service "
        "service-web)"
    }
    await world.run(other, (1,), ports=udp)
    assert world.where(other)
    await world.put(build.node("n3"))
    assert world.spread(web) == {"n1": 1, "n2": 1, "n3": 1}


async def test_a_service_has_at_most_max_replicas_tasks_on_each_node(world: World) -> None:
    web = build.service("web", max_replicas=2)
    await world.put(*nodes(2))
    await world.run(web, range(1, 6))
    assert world.spread(web) == {"n1": 2, "n2": 2}
    reasons = {task.status.err for task in world.store.view().find(Task) if not task.node_id}
    assert reasons == {"no suitable node (max replicas per node limit exceeded on 2 nodes)"}
    await world.end(next(t.id for t in world.store.view().find(Task) if t.node_id))
    assert sum(world.spread(web).values()) == 4


async def test_a_node_must_meet_all_constraints_of_a_service(
    world: World,
) -> None:
    """No node meets an invalid constraint."""
    await world.put(
        build.node("n1", labels={"disk": "ssd"}),
        build.node("n2", labels={"disk": "ssd", "zone": "b"}),
    )
    both = build.service("both", constraints=["node.labels.disk==SSD", "node.labels.zone != a"])
    await world.run(both, (1, 2))
    assert world.spread(both) == {"n1": 1, "n2": 1}
    wrong = build.service("wrong", constraints=["node.labels.disk ~ ssd"])
    await world.run(wrong)
    assert world.why(wrong) == "no suitable node (scheduling constraints not satisfied on 2 nodes)"


async def test_the_reason_for_waiting_says_how_many_nodes_each_filter_excludes(
    world: World,
) -> None:
    web = build.service("web", memory=9 * GIB, constraints=["node.labels.disk==ssd"])
    await world.put(
        build.node("other", memory=99 * GIB),
        build.node("drained", availability=Availability.DRAIN),
        *(build.node(f"n{number}", labels={"disk": "ssd"}) for number in range(3)),
    )
    await world.run(web)
    assert world.why(web) == (
        "no suitable node (insufficient resources on 3 nodes: 9 GiB of memory asked, at most "
        "8 GiB free, too little even without other tasks; 1 node not available for new tasks; "
        "scheduling constraints not satisfied on 1 node: node.labels.disk==ssd)"
    )


async def test_the_reason_for_waiting_is_stored_only_after_a_change(world: World) -> None:
    web = build.service("web", memory=99 * GIB)
    await world.put(*nodes(2))
    await world.run(web)
    version = world.task("task-web-1").version
    node = world.store.view().find(Node)[0]
    await world.put(replace(node, status=NodeStatus(state=NodeState.READY, message="x")))
    assert world.task("task-web-1").version == version
    await world.put(build.node("n9", memory=1))
    assert "3 nodes" in world.why(web)


async def test_tasks_without_a_service_are_assigned_independently(world: World) -> None:
    await world.put(*nodes(1))
    small, big = build.task_spec(), build.task_spec(memory=99 * GIB)
    await world.put(
        build.task(id="big", spec=big, state=TaskState.PENDING),
        build.task(id="small", spec=small, state=TaskState.PENDING),
    )
    assert world.task("small").node_id == "n1"
    assert world.task("big").node_id == ""


async def test_a_new_leader_assigns_the_tasks_that_wait(world: World) -> None:
    web = build.service("web", memory=4 * GIB)
    await world.put(*nodes(2))
    await world.run(web, (1, 2, 3))
    await world.store.update(lambda tx: tx.put(build.task(web, slot=4, state=TaskState.PENDING)))
    await world.store.update(lambda tx: tx.put(build.task(web, slot=5, state=TaskState.PENDING)))
    world.new_leader()
    await world.loops.settle()
    assert world.spread(web) == {"n1": 2, "n2": 2}
    assert world.why(web, 5) or world.why(web, 4)


async def test_a_node_of_unknown_size_gets_only_tasks_without_reservations(world: World) -> None:
    node = replace(build.node("n1"), description=NodeDescription())
    web, hungry = build.service("web"), build.service("hungry", cpus=0.1)
    await world.put(node)
    await world.run(web)
    await world.run(hungry)
    assert world.where(web) == "n1"
    assert world.where(hungry) == ""


def test_task_failures_on_a_node_are_forgotten_after_five_minutes() -> None:
    info, start = NodeInfo("n1"), dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
    for minute in range(5):
        info.record_failure(("s", 1), start + dt.timedelta(minutes=minute))
    assert info.recent_failure_count(("s", 1), start + dt.timedelta(minutes=4)) == 5
    assert info.recent_failure_count(("s", 1), start + dt.timedelta(minutes=5, seconds=1)) == 0
    assert (
        info.recent_failure_count(("s", 1), start - dt.timedelta(days=1)) == 0
    )  # the clock was set back
    assert info.recent_failure_count(("s", 2), start + dt.timedelta(minutes=4)) == 0


async def test_a_task_on_a_node_local_network_needs_a_node_with_its_config(world: World) -> None:
    service = build.service()
    on = (NetworkAttachment(network_id="n1", network_name="lan", config="ranges"),)
    await world.put(build.node("a"))
    await world.run(service, networks_attachments=on)
    assert "missing network configuration on 1 node" in world.task("task-web-1").status.err
    node = build.node("b")
    described = replace(node.description, network_configs=("ranges",))
    await world.put(replace(node, description=described))
    assert world.where(service) == "b"
