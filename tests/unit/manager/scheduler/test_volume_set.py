"""Tests cluster volumes: which tasks can use them, on which nodes, and where they are published."""

import pytest
from msgspec.structs import replace

from common.model.node import Availability, Node
from common.model.task import Task, TaskState
from common.model.volume import ClusterVolume, PublishState
from manager.scheduler.scheduler import CROWDED_OUT
from manager.scheduler.volume_set import (
    LINGER,
    TasksUsingVolume,
    TaskVolumeClaim,
    VolumeSet,
    can_use_volume,
)
from tests.support import build
from tests.unit.manager.scheduler.cluster_volumes import set_publish_state, volume
from tests.unit.manager.scheduler.world import World


@pytest.fixture
def world() -> World:
    return World()


def published(world: World, name: str = "data") -> dict[str, str]:
    return {each.node_id: each.state.value for each in volume(world, name).publish_status}


def users(*uses: tuple[str, bool]) -> TasksUsingVolume:
    """Return the users of a volume: (node, whether it writes)."""
    found = TasksUsingVolume()
    for number, use in enumerate(uses):
        found.put(f"task-{number}", TaskVolumeClaim(*use))
    return found


@pytest.mark.parametrize(
    ("scope", "sharing", "others", "writes", "fits"),
    [
        ("single", "all", [("n2", True)], True, False),
        ("single", "all", [("n1", True)], True, True),
        ("multi", "all", [("n2", True)], True, True),
        ("multi", "readonly", [], True, False),
        ("multi", "readonly", [("n2", False)], False, True),
        ("multi", "onewriter", [("n2", True)], False, True),
        ("multi", "onewriter", [("n2", False)], True, True),
        ("multi", "onewriter", [("n2", True), ("n1", False)], True, False),
        ("multi", "none", [("n2", False)], False, False),
        ("single", "none", [], True, True),
    ],
)
def test_scope_and_sharing_mode_decide_which_tasks_may_use_a_volume(
    scope: str, sharing: str, others: list[tuple[str, bool]], writes: bool, fits: bool
) -> None:
    node, made = build.node("n1", zone="a"), build.volume("data", scope, sharing)
    assert can_use_volume(made, users(*others), node, writes=writes) is fits


@pytest.mark.parametrize(
    ("made", "fits"),
    [
        (build.volume(zone="a"), True),
        (build.volume(zone="b"), False),
        (build.volume(made=False), False),
        (build.volume(availability=Availability.PAUSE), False),
        (build.volume(pending_delete=True), False),
        (replace(build.volume(), driver="other"), False),
    ],
)
def test_only_a_ready_volume_in_reach_of_the_node_can_be_used(
    made: ClusterVolume, fits: bool
) -> None:
    """The node must have the plugin of the volume, too."""
    assert can_use_volume(made, TasksUsingVolume(), build.node("n1", zone="a"), writes=True) is fits


async def test_a_task_is_assigned_to_a_node_in_reach_of_its_volume(world: World) -> None:
    """At the same time, the volume is requested for this node."""
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.node("n2", zone="b"), build.volume(zone="b"))
    await world.run(db, (1, 2))
    assert sorted((world.where(db, 1), world.where(db, 2))) == ["", "n2"]
    placed = world.task("task-db-1" if world.where(db, 1) else "task-db-2")
    assert [(each.id, each.target) for each in placed.volumes] == [("volume-data", "/1")]
    assert published(world) == {"n2": "pending-publish"}
    assert volume(world).publish_status[0].plugin_node_id == "fake-n2"
    waiting = 1 if not world.where(db, 1) else 2
    assert "out of reach or above the limit of its plugin on 2 nodes" in world.why(db, waiting)
    await world.end(placed.id)
    assert world.where(db, waiting) == "n2"
    assert published(world) == {"n2": "pending-publish"}


async def test_tasks_that_wait_for_the_same_volume_are_checked_together(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    checked = []
    find = VolumeSet.find_attachments

    def counted(volume_set: VolumeSet, task: Task, node: Node) -> object:
        checked.append(node.id)
        return find(volume_set, task, node)

    monkeypatch.setattr(VolumeSet, "find_attachments", counted)
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.volume(), *(build.node(f"n{number}", zone="a") for number in range(9)))
    await world.run(db, range(100))
    waiting = [slot for slot in range(100) if not world.where(db, slot)]
    assert len(waiting) == 99
    assert all("volume data in use" in world.why(db, slot) for slot in waiting)
    assert len(checked) < 9


async def test_each_mount_of_a_volume_group_gets_a_free_volume(world: World) -> None:
    db = build.service("db", container_spec=build.with_volumes("group:g:ro", "group:g"))
    await world.put(
        build.node("n1", zone="a"),
        build.volume("a", "multi", "readonly", group="g"),
        build.volume("b", "multi", "none", group="g"),
        build.volume("c", "multi", "none", group="other"),
    )
    await world.run(db, (1, 2))
    assert {each.target: each.id for each in world.task("task-db-1").volumes} == {
        "/1": "volume-a",
        "/2": "volume-b",
    }
    assert world.where(db, 2) == ""


async def test_two_mounts_of_a_volume_group_get_different_volumes(world: World) -> None:
    """This is so even if one volume could be shared."""
    db = build.service("db", container_spec=build.with_volumes("group:g", "group:g"))
    await world.put(build.node("n1", zone="a"), build.volume("a", "multi", "all", group="g"))
    await world.run(db)
    assert world.where(db) == ""
    await world.put(build.volume("b", "multi", "all", group="g"))
    assert len({each.id for each in world.task("task-db-1").volumes}) == 2


async def test_a_task_reserves_no_volume_if_another_volume_is_missing(world: World) -> None:
    both = build.service("both", container_spec=build.with_volumes("data", "logs"))
    one = build.service("one", container_spec=build.with_volumes("data"))
    await world.put(
        build.node("n1", zone="a"), build.volume("data"), build.volume("logs", made=False)
    )
    await world.run(both)
    task = world.task("task-both-1")
    assert (task.node_id, task.volumes, task.status.state) == ("", (), TaskState.PENDING)
    assert "volume logs is not created yet on 1 node" in task.status.err
    await world.run(one)
    assert world.where(one) == "n1"


async def test_a_task_that_waits_for_a_missing_volume_shows_the_reason(world: World) -> None:
    """The volume may also have been removed by force, and be created again later."""
    db = build.service("db", container_spec=build.with_volumes("data"))
    web = build.service("web", container_spec=build.with_volumes("group:g"))
    await world.put(build.node("n1", zone="a"), build.volume("data", made=False))
    await world.run(db)
    assert "volume data is not created yet" in world.task("task-db-1").status.err
    await world.delete(build.volume("data"))
    assert "volume data does not exist" in world.task("task-db-1").status.err
    await world.run(web)
    assert "volume group:g has no member" in world.task("task-web-1").status.err
    await world.put(replace(build.volume("data", group="g"), id="another"))
    # the volume is for one task, so the other service still waits
    assert sorted((world.where(db), world.where(web))) == ["", "n1"]


async def test_a_volume_leaves_a_node_a_few_seconds_after_its_last_task(world: World) -> None:
    """So the next task on the node can use the volume without a delay."""
    web = build.service("web", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume("data", "multi", "all"))
    await world.run(web, (1, 2))
    await set_publish_state(world, PublishState.PUBLISHED)
    await world.end("task-web-1")
    assert published(world) == {"n1": "published"}
    assert world.loops.loops[0].wake_at is None
    await world.end("task-web-2")
    assert published(world) == {"n1": "published"}
    assert world.loops.loops[0].wake_at == world.loops.now + LINGER
    await world.run(web, (3,))
    assert world.loops.loops[0].wake_at is None
    await world.end("task-web-3")
    await world.pass_time(LINGER)
    assert published(world) == {"n1": "pending-node-unpublish"}


async def test_a_new_task_runs_on_the_node_that_already_has_its_volume(world: World) -> None:
    """This is so even if other nodes have fewer tasks, unless the task keeps failing there."""
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume())
    await world.run(db)
    await set_publish_state(world, PublishState.PUBLISHED)
    await world.run(build.service("web"), range(1, 4))
    await world.put(build.node("n2", zone="a"))
    for slot in range(2, 7):
        await world.end(f"task-db-{slot - 1}")
        await world.run(db, (slot,))
    assert [world.where(db, slot) for slot in range(1, 7)] == ["n1"] * 5 + ["n2"]


async def test_a_volume_is_unpublished_even_if_its_publishing_is_unconfirmed(world: World) -> None:
    """The plugin may have published the volume, although its answer has not arrived."""
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume())
    await world.run(db)
    await world.end("task-db-1")
    assert published(world) == {"n1": "pending-controller-unpublish"}


async def test_a_volume_returns_to_a_node_only_after_its_unmount(world: World) -> None:
    """The node may already be unmounting the volume, which cannot be reversed."""
    web = build.service("web", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume())
    await world.run(web)
    await set_publish_state(world, PublishState.PUBLISHED)
    await world.end("task-web-1")
    await world.pass_time(LINGER)
    await world.run(web, (2,))
    assert world.where(web, 2) == "n1"
    assert published(world) == {"n1": "pending-node-unpublish"}
    await world.put(replace(volume(world), publish_status=()))
    assert published(world) == {"n1": "pending-publish"}


async def test_tasks_of_global_services_get_volumes_too(world: World) -> None:
    agent = build.service("agent", global_=True, container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.node("n2", zone="a"), build.volume())
    bound = [
        build.task(agent, slot=0, id=f"on-{name}", node=name, state=TaskState.PENDING)
        for name in ("n1", "n2")
    ]
    await world.put(*bound)
    states = [world.task(task.id).status.state for task in bound]
    assert states == [TaskState.ASSIGNED, TaskState.PENDING]
    assert world.task("on-n1").volumes
    assert published(world) == {"n1": "pending-publish"}


async def test_a_new_leader_knows_which_tasks_use_which_volumes(world: World) -> None:
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), build.volume())
    await world.run(db)
    before = volume(world)
    world.new_leader()
    await world.run(db, (2,))
    assert world.where(db, 2) == ""
    assert volume(world) == before
    await world.end("task-db-1")
    assert world.where(db, 2) == "n1"


async def test_a_node_gets_no_more_volumes_than_its_plugin_allows(world: World) -> None:
    first, second = (
        build.service(name, container_spec=build.with_volumes(name)) for name in ("a", "b")
    )
    await world.put(build.node("n1", zone="a", volumes_max=1), build.volume("a"), build.volume("b"))
    await world.run(first)
    await world.run(second)
    assert (world.where(first), world.where(second)) == ("n1", "")


async def test_at_the_limit_of_a_plugin_tasks_share_a_volume_of_their_group(world: World) -> None:
    """Another volume of the group has fewer users, but the plugin allows no more on the node."""
    web = build.service("web", container_spec=build.with_volumes("group:g"))
    members = (build.volume(name, "multi", "all", group="g") for name in ("a", "b"))
    await world.put(build.node("n1", zone="a", volumes_max=1), *members)
    await world.run(web)
    await world.run(web, (2,))
    assert world.where(web, 2) == "n1"
    assert world.task("task-web-1").volumes == world.task("task-web-2").volumes


async def test_a_removed_node_is_not_asked_to_unmount_its_volume(world: World) -> None:
    db = build.service("db", container_spec=build.with_volumes("data"))
    node = build.node("n1", zone="a")
    await world.put(node, build.volume())
    await world.run(db)
    await set_publish_state(world, PublishState.PUBLISHED)
    await world.delete(node)
    await world.end("task-db-1", TaskState.ORPHANED)
    await world.pass_time(LINGER)
    assert published(world) == {"n1": "pending-controller-unpublish"}


@pytest.mark.parametrize(("added", "is_futile"), [("taken", True), ("free", False)])
async def test_stopping_the_old_task_frees_only_its_own_volumes(
    world: World, added: str, is_futile: bool
) -> None:
    db = build.service("db", container_spec=build.with_volumes("data"))
    await world.put(build.node("n1", zone="a"), *map(build.volume, ("data", "taken", "free")))
    await world.run(build.service("other", container_spec=build.with_volumes("taken")))
    await world.run(db)
    old = world.task("task-db-1")
    spec = replace(old.spec, container_spec=build.with_volumes("data", added))
    status = replace(old.status, state=TaskState.PENDING)
    await world.put(replace(old, id="new", node_id="", volumes=(), spec=spec, status=status))
    assert "in use" in world.task("new").status.err
    assert world.task("new").status.err.endswith(CROWDED_OUT) is is_futile
