"""Tests moves of volumes to other nodes.

After any failure, services run where the complete volume is.
"""

import asyncio
import contextlib
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Conflict, NotFound, ShoalError
from common.model.extension_labels import DEPENDS_ON
from common.model.mounts import Mount
from common.model.node import Availability, EngineDescription, Node
from common.model.service import ReplicatedJob, Service, ServiceMode, UpdateStatus
from common.model.task import ContainerSpec, NetworkAttachment, PortConfig, TaskState
from common.protocol.local_volumes import (
    DISCARD,
    FETCH,
    LIST,
    PLACE,
    PULL,
    SET_ASIDE,
)
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.diagnosis.volume_change_problems import volume_change_problems
from manager.specs.outdated_tasks import constraints
from manager.store.store import View
from manager.volume_operations import change_state
from manager.volume_operations.prepared_change import PreparedChange
from manager.volume_rules import records
from tests.support import build
from tests.support.fakes.fake_agents import image_of, running, until
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.volume_operations.disks import Disks, other
from tests.unit.manager.volume_operations.move_cluster import Moving, moving, said_by

__all__ = ["moving"]


async def test_a_service_moves_to_the_new_node_of_its_volume(moving: Moving) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    said = await moving.move()
    await moving.runs(service, "n3")
    changed = moving.world.services.get("db")
    assert constraints(changed.spec.task_template) == ("node.hostname==n3",)
    assert moving.volumes.asked == [
        ("n1", "offer"),
        ("n3", FETCH),
        ("n3", PLACE),
        ("n1", SET_ASIDE),
    ]
    assert moving.volumes.ran[:3] == [[], [], []]  # no task runs before the copy is complete
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]
    assert said[0] == "stopping service db"
    assert said[-2].endswith("shoal volume rm --node n1 data.moved-to-n3")


@pytest.mark.parametrize(("networks", "awaited"), [({"net"}, "n2"), ({"other"}, None)])
async def test_a_move_waits_for_a_silent_node_that_may_send_requests(moving, networks, awaited):
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    prepared = await moving.moves.prepare("data", "n3")
    [task] = moving.world.tasks(service.id)
    attachment = NetworkAttachment(network_id="net")
    await moving.world.put(replace(task, networks_attachments=(attachment,)))
    node = change_state.find_awaited_node(
        moving.world.store.view(), prepared.affected_services, prepared.change, {"n2": networks}
    )
    assert (node and node.id) == awaited


async def test_all_replicas_and_services_with_the_volume_move(moving: Moving) -> None:
    at = ["node.hostname==n1"]
    services = [await moving.service("db", replicas=3, constraints=at)]
    services.append(await moving.service("web", constraints=at, labels={"shoal.volumes": "shared"}))
    moving.volumes.add("n1")
    await moving.move()
    for service in services:
        await moving.runs(service, "n3")
    await moving.move("n2")
    assert set(moving.volumes.world_runs()) <= {"n2"}
    assert sorted(moving.volumes.on["n3"]) == ["data.moved-to-n2"]


async def test_after_a_move_the_previous_spec_also_uses_the_new_node(moving: Moving) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    await moving.world.update(service, image="db:2")
    await moving.world.state(service, "completed")
    moving.volumes.add("n1")
    await moving.move()
    before = moving.world.services.get("db").previous_spec
    assert before is not None
    assert before.task_template.container_spec is not None
    assert before.task_template.container_spec.image == "db:1"
    assert constraints(before.task_template) == ("node.hostname==n3",)


async def test_after_a_move_each_rollback_stays_on_the_new_node(moving: Moving) -> None:
    at_n1 = build.task_spec(constraints=["node.hostname==n1"]).placement
    service = await moving.service(constraints=["node.hostname==n1"])
    await moving.world.update(service, image="db:2", task={"placement": None})
    await moving.world.state(service, "completed")
    await moving.world.update(service, image="db:3", task={"placement": at_n1})
    await moving.world.state(service, "completed")
    await moving.runs(service, "n1")
    await moving.world.update(service)  # changes nothing, but sets `previous_spec`
    moving.volumes.add("n1")
    await moving.move()
    await moving.runs(service, "n3")
    services = moving.world.services
    specs = [spec.task_template for _, spec in services.history("db")]
    assert [constraints(spec) for spec in specs] == [
        ("node.hostname==n3",),
        ("node.hostname==n3",),
        (),
        ("node.hostname==n3",),
    ]
    for back, image in ({"rollback": "previous"}, "db:2"), ({"rollback_to": 1}, "db:1"):
        now = services.get("db")
        await services.update("db", now.version.index, now.spec, **back)
        await moving.world.state(service, "rollback_completed")
        await moving.runs(service, "n3")
        assert moving.world.images(service) == [image]


async def start_copying(
    moving: Moving, service: Service, background: bool = False
) -> tuple[Any, PreparedChange]:
    """Start to move the volume of `service`, and return while the files are copied.

    The service must have no constraints.
    """
    node = next(t.node_id for t in moving.world.tasks(service.id))
    moving.volumes.add(node)
    moving.volumes.may_end.clear()
    moving.volumes.copying.clear()
    to = next(id for id in ("n1", "n2", "n3") if id != node)
    prepared = await moving.moves.prepare("data", to)
    steps = moving.moves.execute(prepared, background=background)
    await anext(steps)
    await moving.volumes.copying.wait()
    assert moving.volumes.world_runs() == []
    return steps, prepared


async def test_a_move_is_undone_if_a_client_of_an_earlier_release_disconnects(
    moving: Moving,
) -> None:
    service = await moving.service()
    steps, prepared = await start_copying(moving, service)
    await steps.aclose()
    await moving.runs(service, prepared.source.id)
    assert moving.volumes.on[prepared.destination.id] == {}
    assert constraints(moving.world.services.get("db").spec.task_template) == ()


async def test_a_move_is_undone_if_the_leader_is_lost_during_the_copy(moving: Moving) -> None:
    service = await moving.service()
    steps, prepared = await start_copying(moving, service)
    await moving.lead()
    await moving.runs(service, prepared.source.id)
    assert "shoal volume wait data" in [item.error async for item in steps][-1]
    assert (await said_by(moving.moves.runner.follow_progress("data")))[-1].startswith(
        "the leader was lost"
    )
    await asyncio.sleep(1)
    assert (prepared.destination.id, DISCARD) in moving.volumes.asked


async def test_a_service_starts_on_its_old_node_again_if_the_copy_fails(moving: Moving) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.volumes.fails[FETCH] = "the disk is full"
    said = await moving.move()
    assert said[-1].startswith("the disk is full. Service db starts again on n1")
    await moving.runs(service, "n1")
    moving.volumes.fails = {}
    await moving.move()
    await moving.runs(service, "n3")


@pytest.mark.parametrize("action", [PLACE, SET_ASIDE])
async def test_the_next_leader_finishes_a_move_whose_copy_is_complete(
    moving: Moving, action: str
) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.volumes.fails[action] = "the node is lost"
    prepared = await moving.moves.prepare("data", "n3")
    steps = moving.moves.execute(prepared)
    client = asyncio.get_running_loop().create_task(_read_all(steps))

    def waits(view: View) -> bool:
        found = view.get(Service, service.id)
        return found is not None and bool(found.volume_move and found.volume_move.error)

    await until(moving.world.store, waits, "the move waits for the node")
    await moving.lead()
    if action == PLACE:
        assert moving.volumes.world_runs() == []
        words = "which is being moved to another node: the node is lost"
        told = lambda _: any(words in t.status.err for t in moving.world.tasks())  # noqa: E731
        await until(moving.world.store, told, "users are told why the service waits")
    moving.volumes.fails = {}
    await moving.runs(service, "n3")
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]
    await client


async def _read_all(steps: Any) -> None:
    async for _ in steps:
        pass


async def test_a_volume_that_no_service_uses_can_be_moved(moving: Moving) -> None:
    moving.volumes.add("n1")
    assert await moving.move()
    assert sorted(moving.volumes.on["n3"]) == ["data"]


async def wait_for_end_of_move(moving: Moving) -> None:
    """Wait until nothing about moves is stored any more, and the last requests are answered."""
    await until(moving.world.store, lambda view: not view.find(Service), "the move has ended")
    await asyncio.sleep(1)


async def test_renaming_the_old_copy_of_an_unused_volume_is_tried_again(moving: Moving) -> None:
    moving.volumes.add("n1")
    moving.volumes.fails[SET_ASIDE] = "the disk is full"
    said = await moving.move()
    assert said[-2] == "n1 still has to rename its copy to data.moved-to-n3: the disk is full"
    assert not moving.world.services.list({})  # users do not see where the state is stored
    moving.volumes.fails = {}
    await wait_for_end_of_move(moving)
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]


@pytest.mark.parametrize("action", [PLACE, SET_ASIDE])
async def test_the_next_leader_finishes_the_move_of_an_unused_volume(
    moving: Moving, action: str
) -> None:
    """Otherwise, both nodes would keep a volume of this name."""
    moving.volumes.add("n1")
    moving.volumes.away.add(action)
    steps = moving.moves.execute(await moving.moves.prepare("data", "n3"))
    client = asyncio.get_running_loop().create_task(_read_all(steps))
    asked = lambda _: action in [each for _, each in moving.volumes.asked]  # noqa: E731
    await until(moving.world.store, asked, "the node is asked")
    await moving.lead()
    moving.volumes.away.clear()
    await wait_for_end_of_move(moving)
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]
    assert sorted(moving.volumes.on["n3"]) == ["data"]
    assert ("n3", DISCARD) not in moving.volumes.asked
    await client


async def test_an_unused_volume_stays_if_the_leader_is_lost_during_the_copy(moving: Moving) -> None:
    moving.volumes.add("n1")
    moving.volumes.may_end.clear()
    steps = moving.moves.execute(await moving.moves.prepare("data", "n3"))
    await anext(steps)
    await moving.volumes.copying.wait()
    await moving.lead()
    await wait_for_end_of_move(moving)
    assert ("n3", DISCARD) in moving.volumes.asked
    assert sorted(moving.volumes.on["n1"]) == ["data"]
    assert "Nothing was moved" in (await said_by(moving.moves.runner.follow_progress("data")))[-1]


async def test_an_unused_volume_stays_if_the_new_node_refuses_the_copy(moving: Moving) -> None:
    moving.volumes.add("n1")
    moving.volumes.fails[PLACE] = "a volume data was created here during the move; remove it"
    said = await moving.move()
    assert said[-1].startswith(moving.volumes.fails[PLACE])
    assert "Nothing was moved" in said[-1]
    await wait_for_end_of_move(moving)
    assert sorted(moving.volumes.on["n1"]) == ["data"]
    assert ("n3", DISCARD) in moving.volumes.asked


async def test_the_client_does_not_wait_for_a_lost_node_to_place_an_unused_volume(
    moving: Moving,
) -> None:
    moving.volumes.add("n1")
    moving.volumes.away.add(PLACE)
    async with asyncio.timeout(600):
        said = await moving.move()
    assert said[-1].startswith("the connection to the node is lost. The files are complete")
    moving.volumes.away.clear()
    await wait_for_end_of_move(moving)
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]


async def test_the_move_of_an_unused_volume_fails_if_the_new_node_is_removed(
    moving: Moving, monkeypatch: pytest.MonkeyPatch
) -> None:
    moving.volumes.add("n1")
    commit = change_state.commit_move

    def commit_and_remove(tx: Any, *arguments: Any) -> None:
        commit(tx, *arguments)
        tx.delete(Node, "n3")

    monkeypatch.setattr(change_state, "commit_move", commit_and_remove)
    assert (await moving.move())[-1].startswith("node n3 was removed. Nothing was moved")
    await wait_for_end_of_move(moving)
    assert sorted(moving.volumes.on["n1"]) == ["data"]


async def test_an_old_copy_that_the_user_has_removed_is_not_renamed(moving: Moving) -> None:
    moving.volumes.add("n1")
    moving.volumes.when[PLACE] = moving.volumes.on["n1"].clear
    await moving.move()
    await wait_for_end_of_move(moving)
    assert SET_ASIDE not in [action for _, action in moving.volumes.asked]


async def test_a_volume_that_is_being_moved_cannot_be_moved_again(moving: Moving) -> None:
    moving.volumes.add("n1")
    first, second = [await moving.moves.prepare("data", to) for to in ("n2", "n3")]
    moving.volumes.may_end.clear()
    steps = moving.moves.execute(first)
    await anext(steps)
    await moving.volumes.copying.wait()
    said = [item.error async for item in moving.moves.execute(second)]
    assert said[-1].startswith("volume data is being moved already; wait until that is done")
    await steps.aclose()


async def test_a_move_with_a_complete_copy_continues_without_its_client(moving: Moving) -> None:
    moving.volumes.add("n1")
    prepared = await moving.moves.prepare("data", "n3")
    client = asyncio.get_running_loop().create_task(_read_all(moving.moves.execute(prepared)))
    moving.volumes.when[PLACE] = client.cancel
    await asyncio.wait([client])
    await asyncio.sleep(1)
    assert client.cancelled()
    assert sorted(moving.volumes.on["n3"]) == ["data"]
    assert sorted(moving.volumes.on["n1"]) == ["data.moved-to-n3"]


async def test_a_move_whose_new_node_is_stored_continues_without_its_client(
    moving: Moving, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The copy on the new node is not removed, because the service needs it."""
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    prepared = await moving.moves.prepare("data", "n3")
    client = asyncio.get_running_loop().create_task(_read_all(moving.moves.execute(prepared)))
    commit = change_state.commit_move

    def commit_and_cancel(*arguments: Any) -> None:
        commit(*arguments)
        client.cancel()

    monkeypatch.setattr(change_state, "commit_move", commit_and_cancel)
    await moving.runs(service, "n3")
    assert client.cancelled()
    assert ("n3", DISCARD) not in moving.volumes.asked


async def refusal(moving: Moving, to: str = "n3", source: str = "") -> str:
    with pytest.raises(ShoalError) as caught:
        await moving.moves.prepare("data", to, source)
    assert [each for each in moving.volumes.asked if each[1] != LIST] == []
    return str(caught.value)


async def test_a_move_is_refused_if_the_volume_cannot_be_moved(moving: Moving) -> None:
    volumes = moving.volumes
    assert "no ready node has a local volume data" in await refusal(moving)
    await moving.world.put(build.volume("data"))
    assert "data is a cluster volume" in await refusal(moving)
    volumes.add("n1", obstacle="plugin x keeps its files")
    assert "cannot be moved: plugin x keeps its files" in await refusal(moving)
    volumes.add("n1", containers=("shell",))
    assert "container shell on n1 has volume data too" in await refusal(moving)
    for volumes.is_slow in (True, False):
        for field in ("size", "allocated"):
            volumes.add("n1", **{field: 10**10})
            assert "has 10000 MB, and n3 has only 1000 MB free" in await refusal(moving)
    volumes.add("n1")
    assert "from n1 to the same node" in await refusal(moving, "n1", "n1")
    assert "data is on n1 already" in await refusal(moving, "n1")
    volumes.add("n2")
    assert "on n1 and n2; choose one with --from" in await refusal(moving)
    assert "node n2 has a volume data already" in await refusal(moving, "n2", "n1")


async def test_a_move_to_a_drained_or_outdated_node_is_refused(moving: Moving) -> None:
    moving.volumes.add("n1")
    await moving.world.node("n3", availability=Availability.DRAIN)
    assert "shoal node update --availability active n3" in await refusal(moving)


async def test_a_refused_move_names_the_nodes_that_could_not_be_searched(moving: Moving) -> None:
    moving.volumes.fails[LIST] = "the disk is broken"
    assert await refusal(moving) == (
        "no ready node has a local volume data; these nodes could not be searched: "
        "n1: the disk is broken; n2: the disk is broken; n3: the disk is broken"
    )


async def test_a_move_is_refused_if_a_service_cannot_move_with_the_volume(moving: Moving) -> None:
    moving.volumes.add("n1")
    everywhere = await moving.service("agent", global_=True)
    assert "service agent is global" in await refusal(moving)
    await moving.world.services.remove(everywhere.id)
    spread = await moving.service("web", replicas=3)
    assert "--constraint-add node.hostname==n1 web" in await refusal(moving)
    await moving.world.services.remove(spread.id)
    large = await moving.service(constraints=["node.hostname==n1"], cpus=3)
    busy = await moving.world.create("other", constraints=["node.hostname==n3"], cpus=2)
    await moving.runs(busy, "n3")
    assert "service db cannot run on n3: no suitable node" in await refusal(moving)
    paused = moving.world.services.get(large.id)
    await moving.world.put(replace(paused, update_status=UpdateStatus(state="paused")))
    assert "the update of service db is paused" in await refusal(moving, "n2")


async def test_a_service_can_return_to_the_old_copy_if_the_new_node_is_gone(moving: Moving) -> None:
    service = await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.volumes.fails[PLACE] = "the node is lost"
    steps = moving.moves.execute(await moving.moves.prepare("data", "n3"))
    client = asyncio.get_running_loop().create_task(_read_all(steps))
    await until(moving.world.store, lambda _: bool(moving.volumes.asked[2:]), "it is asked")
    await moving.world.store.update(lambda tx: tx.delete(Node, "n3"))
    await client
    assert sorted(moving.volumes.on["n1"]) == ["data"]
    back = build.task_spec(constraints=["node.hostname==n1"]).placement
    await moving.world.update(service, task={"placement": back})
    await moving.runs(service, "n1")


async def test_a_move_in_the_background_goes_on_and_the_same_command_follows_it(
    moving: Moving,
) -> None:
    service = await moving.service()
    steps, prepared = await start_copying(moving, service, background=True)
    await steps.aclose()
    to = prepared.destination.id
    second = await moving.moves.move("data", to, background=False)
    assert (await anext(second)).id == prepared.change.id
    await second.aclose()  # only follows, so this cancels nothing
    await asyncio.sleep(3600)
    moving.volumes.may_end.set()
    await moving.runs(service, to)
    assert (await said_by(moving.moves.runner.follow_progress("db")))[-1].endswith(
        f"data.moved-to-{to}"
    )
    with pytest.raises(Conflict, match="is done"):
        await moving.moves.runner.cancel("data")


async def test_a_move_can_be_cancelled_until_its_copy_is_complete(moving: Moving) -> None:
    service = await moving.service()
    _, prepared = await start_copying(moving, service, background=True)
    with pytest.raises(NotFound):
        await moving.moves.runner.cancel("data", "another-id")
    assert (await moving.moves.runner.cancel("data")).endswith("Nothing was moved")
    await moving.runs(service, prepared.source.id)
    assert not [
        *volume_change_problems(ClusterSnapshot(moving.world.store.view(), LoopClock().now()))
    ]
    moving.volumes.away.add(PLACE)
    steps, _ = await start_copying(moving, service, background=True)
    moving.volumes.may_end.set()
    await asyncio.sleep(10)
    with pytest.raises(Conflict, match="too late"):
        await moving.moves.runner.cancel("data")
    moving.volumes.away.clear()
    assert "data.moved-to-" in (await said_by(steps))[-1]


async def test_why_shows_the_move_of_an_unused_volume_and_its_failure(moving: Moving) -> None:
    def why() -> list[str]:
        return [
            problem.text
            for problem in volume_change_problems(
                ClusterSnapshot(moving.world.store.view(), LoopClock().now())
            )
        ]

    moving.volumes.add("n1")
    moving.volumes.may_end.clear()
    await anext(await moving.moves.move("data", "n3", background=True))
    await moving.volumes.copying.wait()
    assert why() == ["the move of volume data has not ended"]
    await moving.lead()
    await wait_for_end_of_move(moving)
    assert why() == ["the move of volume data to n3 has failed"]
    await moving.moves.runner.cancel("data")
    assert why() == []


async def test_the_move_of_one_replica_names_the_shared_volume_that_stays(disks: Disks) -> None:
    queue = await disks.create("queue", "part-{{.Task.Slot}}", "logs", replicas=2)
    old = disks.where(queue)[1]
    said = await disks.move("part-2", other(*disks.where(queue)))
    assert any(line.startswith(f"volume logs stays on {old} for the other") for line in said)


async def test_a_move_is_refused_if_a_dependent_service_would_not_fit(disks: Disks) -> None:
    to = other(*disks.where(await disks.create()))
    await disks.create("app", labels={DEPENDS_ON: "db"}, memory=5 * build.GIB)
    await disks.create("large", "own", memory=5 * build.GIB, constraints=[f"node.id=={to}"])
    with pytest.raises(Conflict, match=f"service app cannot run on {to}"):
        await disks.move("data", to)


async def test_an_unused_volume_keeps_its_home_if_its_copy_is_refused(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.remove(db)
    disks.refuses = lambda request: request.action == PLACE
    assert "Nothing was moved" in (await disks.move("data", other(home)))[-1]
    record = records.get(disks.world.store.view(), "data")
    assert disks.where(await disks.create()) == [home]
    assert not disks.stale
    assert [copy.node_id for copy in records.existing_copies(record)] == [home]


async def test_the_next_leader_finishes_a_move_whose_service_was_removed(moving: Moving) -> None:
    moving.volumes.add("n1")
    db, store = await moving.service(constraints=["node.id==n1"]), moving.world.store
    moving.volumes.fails[PLACE] = "the disk is busy"
    async with contextlib.aclosing(await moving.moves.move("data", "n3", background=True)) as steps:
        while "the disk is busy" not in (await anext(steps)).step:
            pass
    await moving.world.services.remove(db.id)
    await until(store, lambda view: view.get(Service, db.id) is None, "db is deleted")
    await moving.end()
    moving.volumes.fails.clear()
    await moving.lead()
    await until(store, lambda view: not view.count(Service), "the move has ended")
    assert list(moving.volumes.on["n3"]) == ["data"]
    assert list(moving.volumes.on["n1"]) == ["data.moved-to-n3"]


async def test_a_move_says_what_keeps_a_job_from_following(disks: Disks) -> None:
    [home] = disks.where(await disks.create())
    mounts = tuple(Mount(source=name, target=f"/{name}") for name in ("data", "dumps"))
    container = ContainerSpec(image="dump", mounts=mounts)
    spec = build.service("dump", container_spec=container, constraints=[f"node.id=={home}"]).spec
    mode = ServiceMode(replicated_job=ReplicatedJob())
    job = await disks.world.services.create(replace(spec, mode=mode))
    await disks.rest()
    [task] = disks.world.tasks(job.id)
    await disks.world.put(replace(task, status=replace(task.status, state=TaskState.COMPLETE)))
    said = "\n".join(await disks.move("data", other(home)))
    assert f"job dump cannot follow to {other(home)}: change its constraint node.id==" in said
    assert f"shoal volume move dumps {other(home)}" in said
    await disks.move("dumps", other(home))
    await disks.update(job, constraints=[])
    assert not disks.why(job)
    assert not disks.stale


@pytest.mark.parametrize("condition", ["started", "healthy"])
async def test_a_move_is_refused_if_a_dependency_would_keep_the_service_stopped(
    disks: Disks, condition: str
) -> None:
    cache = await disks.create("cache", "own")
    db = await disks.create(labels={DEPENDS_ON: f"cache:{condition}"})
    app = await disks.create("app", labels={DEPENDS_ON: f"db:{condition}"})
    home = other(*disks.where(db))
    await disks.move("data", home)
    await disks.remove(cache)
    with pytest.raises(Conflict, match="would not start again"):
        await disks.move("data", other(home))
    assert disks.where(db) == disks.where(app) == [home]


async def test_a_move_does_not_begin_if_its_service_has_got_another_volume(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    prepared = await disks.moves.prepare("data", other(home))
    mounts = tuple(Mount(source=name, target=f"/{name}") for name in ("data", "wal"))
    await disks.update(db, task={"container_spec": ContainerSpec(image="db:1", mounts=mounts)})
    assert "has changed meanwhile" in (await said_by(disks.moves.execute(prepared)))[-1]
    assert disks.where(db) == [home]


@pytest.mark.parametrize("error", ["", "no such image"])
async def test_the_image_is_pulled_while_the_service_runs(moving: Moving, error: str) -> None:
    await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.volumes.fails[PULL] = error
    moving.world.agents.starts_s = 40
    node = moving.world.store.view().get(Node, "n3")
    description = replace(node.description, engine=EngineDescription(engine_version="0.5.0"))
    await moving.world.put(replace(node, description=description))
    said = [one async for one in await moving.moves.move("data", "n3", background=True)]
    assert (moving.volumes.asked[0], moving.volumes.ran[0]) == (("n3", PULL), ["n1"])
    assert said[-1].error == (error and f"{error}. Nothing was moved")
    assert [task.node_id for task in running(moving.world.tasks())] == ["n1" if error else "n3"]


async def test_a_move_fails_if_the_service_does_not_start_again(moving: Moving) -> None:
    await moving.service(constraints=["node.hostname==n1"])
    moving.volumes.add("n1")
    moving.world.agents.fails[image_of(moving.world.tasks()[0])] = TaskState.FAILED
    assert "is done, but db: a task failed" in (await moving.move())[-1]


async def test_a_server_runs_until_its_sidecar_has_stopped(moving: Moving) -> None:
    at = ["node.hostname==n1"]
    db = await moving.service(constraints=at)
    labels = {"shoal.volumes": "shared", "shoal.depends_on": "db"}
    await moving.service("cron", constraints=at, labels=labels)
    moving.volumes.add("n1")
    moving.world.agents.stops_s = 10
    steps = moving.moves.execute(await moving.moves.prepare("data", "n3"))
    await anext(steps)
    await asyncio.sleep(9)
    assert [task.service_id for task in running(moving.world.tasks())] == [db.id]
    assert [one async for one in steps][-1].is_done
    assert moving.volumes.ran[:3] == [[], [], []]


@pytest.mark.parametrize("volumes", [["data"], ["data", "own-{{.Task.Slot}}"]])
@pytest.mark.parametrize(
    "limit",
    [
        {"max_replicas": 1},
        {"ports": [PortConfig(target_port=80, published_port=80, publish_mode="host")]},
    ],
    ids=["max_replicas", "host port"],
)
async def test_a_replica_beyond_the_limit_per_node_does_not_hold_back_a_move(
    disks: Disks, volumes, limit
) -> None:
    db = await disks.create("db", *volumes, replicas=2, labels={"shoal.volumes": "home"}, **limit)
    (old,) = filter(None, disks.where(db))
    await disks.move("data", other(old))
    await disks.rest()
    assert list(filter(None, disks.where(db))) == [other(old)]


@pytest.mark.parametrize("limit", [0, 2])
async def test_a_waiting_replica_within_the_limit_per_node_needs_room(disks: Disks, limit) -> None:
    labels = {"shoal.volumes": "home"}
    db = await disks.create(replicas=2, max_replicas=limit, cpus=3, labels=labels)
    (old,) = filter(None, disks.where(db))
    with pytest.raises(Conflict, match=r"cannot run on .*insufficient resources"):
        await disks.move("data", other(old))
