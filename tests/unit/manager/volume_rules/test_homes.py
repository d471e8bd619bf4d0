"""Tests that a task never starts with empty or older files, unless somebody asked for that."""

import asyncio
import contextlib
import datetime as dt
import random

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Availability, Node, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import (
    ContainerSpec,
    Placement,
    PlacementPreference,
    Platform,
    SpreadOver,
    TaskState,
)
from common.model.volume import VolumeRecord
from common.protocol.local_volumes import SWAP
from common.release_versions import FLOOR
from manager.api.rebalance import RebalanceApi
from manager.dry_run.planner import Planner
from manager.history.timeline import Timeline
from manager.specs.outdated_tasks import constraints
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.progress import evaluate_service
from manager.volume_operations.node_volumes import services_using_volume
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock, MemoryProposer
from tests.unit.manager.backups.jobs.job_cluster import HOURLY
from tests.unit.manager.volume_operations.disks import NODES, Disks, other
from tests.unit.manager.volume_operations.scenarios import with_backups

DOWN, READY = NodeState.DOWN, NodeState.READY
BY_SLOT = "d-{{.Task.Slot}}"


async def upgraded(disks: Disks) -> None:
    """Give the cluster the policy `anywhere`, which those from before 0.3.0 have."""
    services = map(without_marks, disks.world.store.view().all(Service))
    await disks.world.put(*services, build.cluster(release=FLOOR))
    await disks.rest()


def without_marks(service: Service) -> Service:
    """A cluster of an earlier release knows no proven revisions."""
    earlier = tuple(replace(one, proven_at=None) for one in service.revisions)
    current = service.revision and replace(service.revision, proven_at=None)
    return replace(service, revision=current, revisions=earlier)


async def label(disks: Disks, node_id: str, **labels: str) -> None:
    node = disks.world.store.view().get(Node, node_id)
    await disks.world.put(replace(node, spec=replace(node.spec, labels=labels)))
    await disks.rest()


def ends_a_deployment(disks: Disks, service: Service) -> bool:
    """Whether a command that waits for `service` gives up after a minute."""
    view, start = disks.world.store.view(), service.created_at
    setbacks = FailureTracker(start)
    found = [evaluate_service(view, view.get(Service, service.id), start)]
    looks = (setbacks.observe(found, start + dt.timedelta(seconds=s)) for s in (0, 60))
    return [failure is not None for failure in looks] == [False, True]


@pytest.mark.parametrize("cluster", ["new", "upgraded"])
@pytest.mark.parametrize("more", [{}, {"cpus": 3}], ids=["small", "fills its node"])
async def test_updates_and_a_new_deployment_keep_the_node(disks: Disks, cluster, more) -> None:
    if cluster != "new":
        await upgraded(disks)
    db = await disks.create(**more)
    home = disks.where(db)
    for _ in range(3):
        await disks.update(db)
        assert disks.where(db) == home
    await disks.remove(db)
    await disks.world.create("busy", replicas=3, constraints=[f"node.id=={home[0]}"])
    assert disks.where(await disks.create("renamed", **more)) == home
    assert disks.stale == []


@pytest.mark.parametrize(
    ("away", "back", "words"),
    [
        ({"state": DOWN}, {"state": READY}, "is down and has its volume data | start"),
        (
            {"availability": Availability.DRAIN},
            {"availability": Availability.ACTIVE},
            "is drained and has its volume data | shoal node activate",
        ),
    ],
)
async def test_a_task_waits_for_its_home_and_says_why(disks: Disks, away, back, words) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.node(home, **away)
    assert disks.where(db) == []
    assert disks.why(db).startswith(f"waits for {home}, which {words} {home}; or ")
    assert "\n" not in disks.why(db)
    assert ends_a_deployment(disks, db)
    await disks.node(home, **back)
    assert (disks.where(db), disks.why(db), disks.stale) == ([home], "", [])


async def test_an_update_leaves_the_old_task_running_on_a_paused_home(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.node(home, availability=Availability.PAUSE)
    await disks.update(db, image="db:new")
    assert disks.world.images(db) == ["db:1"]
    assert f"waits for {home}, which is paused" in disks.why(db)
    await disks.node(home, availability=Availability.ACTIVE)
    assert (disks.world.images(db), disks.where(db)) == (["db:new"], [home])


@pytest.mark.parametrize("how", ["label", "upgrade"])
async def test_a_task_that_may_leave_its_home_says_where_the_files_are(disks: Disks, how) -> None:
    if how == "upgrade":
        await upgraded(disks)
    labels = {"shoal.volumes": "anywhere"} if how == "label" else {}
    db = await disks.create("db", "data", "wal", labels=labels)
    [home], timeline = disks.where(db), Timeline()
    with disks.world.store.watch() as watcher:
        await disks.node(home, state=DOWN)
        for event in watcher.take_events():
            timeline.record_event(event)
    [now] = disks.where(db)
    said = [entry.text for entry in timeline if entry.id == db.id]
    assert f"starts without volume data on {now}; its files stay on {home}" in said
    await disks.node(home, state=READY)
    await disks.update(db)
    assert disks.where(db) == [now]  # it does not change between two sets of files
    assert f"runs on {now}, but the earlier files of its volume data are on {home}" in disks.why(db)
    await disks.homes.set("data", home)
    await disks.rest()
    assert (disks.where(db), disks.why(db)) == ([home], "")


async def test_a_first_task_goes_to_the_node_that_has_its_volume(disks: Disks) -> None:
    await disks.put_files("n3")
    assert disks.where(await disks.create()) == ["n3"]


async def test_the_user_chooses_among_several_copies(disks: Disks) -> None:
    await disks.put_files("n2")
    await disks.put_files("n3")
    db = await disks.create()
    assert disks.why(db).startswith("waits for a choice: its volume data is on n2 and n3 | ")
    assert ends_a_deployment(disks, db)
    with pytest.raises(Conflict, match="node n1 has no volume data, only n2 and n3"):
        await disks.homes.set("data", "n1")
    with pytest.raises(NotFound, match="volume date has no home"):
        await disks.homes.set("date", "n3")
    await disks.homes.set("data", "n3")
    await disks.rest()
    assert (disks.where(db), disks.stale) == (["n3"], [])


async def test_a_constraint_that_excludes_the_home_is_refused(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    away = [f"node.id=={other(home)}"]
    words = f"its volume data is on {home}, which does not meet .* shoal volume move data NODE"
    with pytest.raises(Conflict, match=words):
        await disks.update(db, constraints=away)
    with pytest.raises(Conflict, match=words):
        await disks.create("reader", constraints=away)
    await disks.remove(db)
    with pytest.raises(Conflict, match=words):
        await disks.create(constraints=away)
    await disks.delete(home)  # the user wants to begin again
    assert not disks.world.store.view().count(VolumeRecord)
    assert disks.where(await disks.create(constraints=away)) == [other(home)]


async def test_services_that_are_constrained_apart_have_a_volume_each(disks: Disks) -> None:
    await disks.create("one", constraints=["node.id==n1"])
    two = await disks.create("two", constraints=["node.id==n2"])
    await disks.update(two)
    assert disks.where(two) == ["n2"]
    with pytest.raises(Conflict, match=r"one on n1, two on n2\); choose one with --from"):
        await disks.homes.forget("data")


async def test_services_that_share_volumes_share_the_node(disks: Disks) -> None:
    def spec(name, *sources, **more):
        mounts = tuple(Mount(source=source, target=f"/{source}") for source in sources)
        return build.service(name, container_spec=ContainerSpec(image=name, mounts=mounts), **more)

    all = spec("a", "x"), spec("b", "y"), spec("c", "x", "y", constraints=["node.id==n3"])
    await disks.world.put(*all)
    await disks.rest()
    assert [disks.where(service) for service in all] == [["n3"]] * 3


async def test_each_slot_has_its_own_home(disks: Disks) -> None:
    db = await disks.create("db", BY_SLOT, replicas=3)
    places = disks.where(db)
    await disks.update(db)
    await disks.update(db, replicas=1)
    assert disks.where(db) == places[:1]
    await disks.remove(db)
    await disks.world.create("busy", replicas=5, constraints=[f"node.id=={places[0]}"])
    db = await disks.create("db", BY_SLOT, replicas=3)
    assert (disks.where(db), disks.stale) == (places, [])
    view = disks.world.store.view()
    assert services_using_volume(view, view.get(Node, places[1]), "d-2") == ("db",)


async def test_scaling_down_keeps_the_lowest_slots_of_a_service_with_homes(disks: Disks) -> None:
    db = await disks.create("db", BY_SLOT, replicas=3)
    places = disks.where(db)
    await disks.node(places[0], state=DOWN)
    await disks.update(db, replicas=2)
    await disks.node(places[0], state=READY)
    assert disks.where(db) == places[:2]


async def test_replicas_with_one_name_prefer_their_last_nodes(disks: Disks) -> None:
    web = await disks.create("web", replicas=2, labels={"shoal.volumes": "per-node"})
    places = disks.where(web)
    await disks.update(web)
    assert (disks.where(web), disks.homes.list()) == (places, [])
    await disks.node(places[0], state=DOWN)
    assert len(disks.where(web)) == 2


async def test_the_replica_that_is_left_has_the_files(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.update(db, replicas=2)
    await disks.node(home, availability=Availability.DRAIN)
    await disks.node(home, availability=Availability.ACTIVE)
    await disks.update(db, replicas=1)
    assert disks.where(db) == [home]


async def test_the_label_home_keeps_all_replicas_with_one_volume(disks: Disks) -> None:
    web = await disks.create("web", replicas=3, labels={"shoal.volumes": "home"})
    assert len(set(disks.where(web))) == 1
    with pytest.raises(Conflict, match="shoal volume move VOLUME NODE"):
        await RebalanceApi(disks.world.store).rebalance_service("web", force=True)
    with pytest.raises(Invalid, match="use home, anywhere, per-node or shared"):
        await disks.update(web, labels={"shoal.volumes": "here"})


@pytest.mark.parametrize("how", ["in the spec", "on the nodes"])
async def test_a_volume_on_a_file_server_has_no_home(disks: Disks, how) -> None:
    nfs = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs", "device": ":/data"}))
    mount = Mount(source="data", target="/d", read_only=True)
    if how == "in the spec":
        mount = replace(mount, volume_options=nfs)
    for node in NODES if how == "on the nodes" else ():
        await disks.mount(node)
    db = await disks.world.create("db", container_spec=ContainerSpec(image="a", mounts=(mount,)))
    await disks.rest()
    [first] = disks.where(db)
    await disks.node(first, state=DOWN)
    assert (len(disks.where(db)), disks.why(db), disks.homes.list()) == (1, "", [])


async def test_a_node_that_rejected_the_first_task_is_no_home(disks: Disks) -> None:
    disks.world.agents.fails = {"db:1": TaskState.REJECTED}
    db = await disks.create(constraints=["node.id==n1"])
    await disks.update(db, replicas=0)
    disks.world.agents.fails = {}
    await disks.update(db, constraints=["node.id==n2"], replicas=1)
    assert disks.where(db) == ["n2"]


async def test_a_deleted_volume_is_created_again_but_a_lost_one_is_not(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.update(db, replicas=0)
    await disks.delete(home)
    await disks.update(db, replicas=1)
    [home] = disks.where(db)
    await lose_disk(disks, home)
    assert disks.where(db) == []
    assert disks.why(db).endswith(f"is gone from {home} | start empty: shoal volume forget data")
    await disks.remove(db)
    await disks.put_files(home)  # some container mounts the name
    db = await disks.create()
    assert f"is gone from {home}" in disks.why(db)
    await disks.homes.forget("data")
    await disks.rest()
    assert len(disks.where(db)) == 1


async def lose_disk(disks: Disks, node_id: str) -> None:
    """Let a node go down, and return without its volumes or its containers."""
    await disks.node(node_id, state=DOWN)
    disks.on[node_id].clear()
    await disks.node(node_id, state=READY)


async def test_a_lost_volume_gets_no_backups_until_it_is_restored(disks: Disks) -> None:
    db = await with_backups(disks, constraints=["node.hostname==n1"])
    await lose_disk(disks, "n1")
    assert "shoal volume restore db --to NODE" in disks.why(db)
    assert not disks.world.store.view().find(Service, name="db-backup")
    await disks.restore("n2")
    assert disks.where(db) == ["n2"]
    assert disks.world.services.get("db-backup")


async def test_services_that_share_a_volume_leave_its_home_together(disks: Disks) -> None:
    await upgraded(disks)
    db, dump = await disks.create(), await disks.create("dump")
    [home] = disks.where(db)
    await disks.update(dump, replicas=0)
    await disks.node(home, state=DOWN)
    await disks.node(home, state=READY)
    await disks.update(dump, replicas=1)
    assert disks.where(dump) == disks.where(db) != [home]
    await disks.homes.set("data", home)
    await disks.rest()
    assert disks.where(dump) == disks.where(db) == [home]


async def test_scaling_down_does_not_give_the_home_away(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.update(db, replicas=2)
    await disks.node(home, state=DOWN)
    await disks.update(db, replicas=1)
    assert disks.why(db).startswith(f"waits for {home}, which is down")
    await disks.node(home, state=READY)
    assert disks.where(db) == [home]


async def test_a_forgotten_volume_does_not_move_with_another_one(disks: Disks) -> None:
    db = await disks.create("db", "data", "cache")
    [home] = disks.where(db)
    await disks.update(db, replicas=0)
    await disks.homes.forget("cache")
    await disks.update(db, replicas=1)
    assert disks.why(db).endswith("delete them: shoal volume rm --node n1 cache")
    await disks.move("data", other(home))
    assert (disks.where(db), "cache" in disks.on[home]) == ([other(home)], True)


async def test_backups_go_on_without_the_volumes_that_they_cannot_find(disks: Disks) -> None:
    db = await with_backups(disks, "data", "tmp-{{.Task.ID}}", BY_SLOT, replicas=2)
    mounts = disks.world.services.get("db-backup").spec.task_template.container_spec.mounts
    assert [mount.source for mount in mounts] == ["/keys", "data"]
    assert sum("backups of db leave" in text for text in disks.world.services.warnings(db.id)) == 2
    assert "gets no backups of d-1 |" in disks.why(db)


async def test_an_update_that_its_own_task_blocks_has_a_remedy(disks: Disks) -> None:
    db = await disks.create(cpus=3, update=UpdateConfig(order="start-first"))
    await disks.update(db)
    assert "shoal service update --update-order stop-first db" in disks.why(db)
    await disks.update(db, update_config=UpdateConfig(order="stop-first"))
    assert (disks.why(db), disks.world.images(db) != ["db:1"]) == ("", True)


async def test_forgotten_files_are_not_used_when_their_node_returns(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    with pytest.raises(Conflict, match="stop it first: shoal service scale db=0"):
        await disks.homes.forget("data")
    await disks.node(home, state=DOWN)
    await disks.update(db, replicas=0)
    await disks.homes.forget("data")
    await disks.node(home, state=READY)
    await disks.update(db, replicas=1)
    [now] = disks.where(db)
    assert (now != home, "data" in disks.on[home]) == (True, True)
    assert f"earlier files of its volume data are on {home} | keep the present" in disks.why(db)
    await disks.homes.set("data", now)
    assert disks.why(db) == ""
    # Deleting the new files does not bring the old ones back either.
    await disks.remove(db)
    await disks.delete(now)
    assert f"is gone from {now}, and may be older on {home}" in disks.why(await disks.create())


@pytest.mark.long_matrix
@pytest.mark.parametrize("report_s", [0.01, 8])
@pytest.mark.parametrize("is_upgraded", [False, True])
async def test_all_volumes_move_together(disks: Disks, report_s, is_upgraded) -> None:
    db = await disks.create("db", "data", "wal")
    archive = await disks.create("archive", "wal", "old")
    [home] = disks.where(db)
    disks.report_s, to = report_s, other(home)
    await disks.node(home, availability=Availability.DRAIN)
    await disks.update(db)  # cannot finish before the move
    said = await disks.move("data", to)
    assert said[-1].endswith(f" data.moved-to-{to} wal.moved-to-{to} old.moved-to-{to}")
    assert (disks.where(db), disks.where(archive)) == ([to], [to])
    assert not constraints(disks.world.services.get("db").spec.task_template)
    await disks.node(home, availability=Availability.ACTIVE)
    if is_upgraded:  # a late report must not let the tasks leave either
        await upgraded(disks)
    await disks.move("old", home)
    assert (disks.where(db), disks.stale) == ([home], [])


@pytest.mark.parametrize("cluster", ["new", "upgraded"])
async def test_the_constraint_from_before_a_move_never_starts_it_empty(
    disks: Disks, cluster
) -> None:
    if cluster != "new":
        await upgraded(disks)
    db = await disks.create(constraints=["node.hostname==n1"])
    await disks.move("data", "n2")
    with pytest.raises(Conflict, match="its volume data is on n2"):
        await disks.update(db, constraints=["node.hostname==n1"])
    await disks.remove(db)
    with pytest.raises(Conflict, match="its volume data is on n2"):
        await disks.create(constraints=["node.hostname==n1"])


async def test_replicas_do_not_return_to_the_node_from_which_their_volume_was_moved(
    disks: Disks,
) -> None:
    web = await disks.create("web", replicas=2, constraints=["node.hostname==n1"])
    await disks.move("data", "n2")
    with pytest.raises(Conflict, match="its volume data is on n2, which does not meet"):
        await disks.update(web, constraints=["node.hostname==n1"])
    await label(disks, "n2", web="yes")
    await disks.update(web, constraints=["node.labels.web==yes"])
    await label(disks, "n1", web="yes")
    await label(disks, "n2")
    assert "n1" not in disks.where(web)
    assert "waits for n2, which does not meet the constraint" in disks.why(web)
    await disks.update(web, constraints=["node.hostname==n2"])
    assert (disks.where(web), disks.stale) == (["n2", "n2"], [])


async def test_a_task_that_starts_on_a_lost_disk_says_so(disks: Disks) -> None:
    await upgraded(disks)
    db = await disks.create(constraints=["node.hostname==n1"])
    await lose_disk(disks, "n1")
    await disks.update(db)
    assert disks.where(db) == ["n1"]
    assert disks.why(db).startswith("has lost the files of its volume data")
    await disks.homes.set("data", "n1")
    await disks.rest()
    assert (disks.where(db), disks.why(db)) == (["n1"], "")


async def test_copies_that_other_replicas_made_do_not_hide_the_one_with_the_files(
    disks: Disks,
) -> None:
    await disks.put_files("n3")
    await disks.create("scanner", replicas=3)
    db = await disks.create()
    assert disks.where(db) == ["n3"]
    assert "different files in its volume data on n1, n2 and n3" in disks.why(db)


async def test_a_file_server_on_one_node_does_not_hide_the_files_on_another(disks: Disks) -> None:
    await disks.mount("n1")
    await disks.put_files("n3")
    db = await disks.create()
    assert "is on n3, and has options or a driver on n1" in disks.why(db)
    await disks.homes.set("data", "n3")
    await disks.rest()
    assert (disks.where(db), disks.stale) == (["n3"], [])


async def test_a_home_from_before_a_move_is_not_trusted(disks: Disks) -> None:
    """The restore of the cluster from a backup brings such a home back."""
    db = await disks.create()
    [before] = disks.world.store.view().find(VolumeRecord)
    await disks.move("data", other(before.home))
    await disks.update(db, replicas=0)
    await disks.world.put(before)
    await disks.update(db, replicas=1)
    assert f"has newer files on {other(before.home)}" in disks.why(db)
    assert f"set-home data {other(before.home)}" in disks.why(db)


@pytest.mark.parametrize("replicas", [3, 0])
async def test_one_slot_moves_while_the_others_run(disks: Disks, replicas) -> None:
    db = await disks.create("db", BY_SLOT, "w-{{.Task.Slot}}", replicas=3)
    first, second, third = disks.where(db)
    await disks.update(db, replicas=replicas)
    others = {task.id for task in disks.world.tasks(db.id) if task.slot != 2}
    await disks.move("d-2", first)
    assert {
        t.id for t in disks.world.tasks(db.id) if t.slot != 2 and t.desired_state.to_run
    } == others
    await disks.update(db, replicas=3)
    assert (disks.where(db), disks.stale) == ([first, first, third], [])
    assert sorted(disks.on[second]) == [f"d-2.moved-to-{first}", f"w-2.moved-to-{first}"]


async def test_a_constrained_service_takes_the_volumes_of_all_slots_along(disks: Disks) -> None:
    db = await disks.create("db", BY_SLOT, replicas=3, constraints=["node.hostname==n1"])
    await disks.update(db, replicas=0)
    await disks.move("d-1", "n2")
    await disks.update(db, replicas=3)
    assert (disks.where(db), disks.stale) == (["n2"] * 3, [])


async def test_a_new_service_waits_for_a_volume_that_is_being_moved(disks: Disks) -> None:
    await disks.put_files("n1")
    moving = asyncio.get_running_loop().create_task(disks.move("data", "n2"))
    await until(disks.world.store, lambda view: view.has(Service, moved_volume="data"))
    db = await disks.create()
    await moving
    assert (disks.where(db), disks.stale) == (["n2"], [])


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize("is_pinned", [False, True])
async def test_a_restore_replaces_a_lost_home(disks: Disks, is_removed, is_pinned) -> None:
    db = await with_backups(disks, "data", "wal", constraints=["node.hostname==n1"] * is_pinned)
    [home] = disks.where(db)
    await disks.node(home, state=DOWN)
    if is_removed:
        await disks.world.store.update(lambda tx: tx.delete(Node, home))
        await disks.rest()
    assert f"without later writes: shoal node recover {home}" in disks.why(db)
    with pytest.raises(Conflict, match="shoal volume restore --to NODE db"):
        await disks.restore()
    to = other(home)
    assert f"{to} is the home of data, wal now" in await disks.restore(to)
    if not is_removed:
        await disks.node(home, state=READY)
    await disks.update(db)
    assert (disks.where(db), disks.stale) == ([to], [])
    has = "may have" if is_removed else "has"
    assert f"backup of its volume data, and {home} {has} newer files" in disks.why(db)
    job = disks.world.services.get("db-backup")
    assert constraints(job.spec.task_template) == (f"node.id in ({to})",)


async def test_backups_use_the_names_that_the_tasks_have(disks: Disks) -> None:
    db = await with_backups(disks, BY_SLOT, "{{.Service.Name}}-{{.Node.Hostname}}")
    mounts = disks.world.services.get("db-backup").spec.task_template.container_spec.mounts
    assert [mount.source for mount in mounts] == ["/keys", "d-1", "db-{{.Node.Hostname}}"]
    [home] = disks.where(db)
    assert (await disks.restore())[-1].endswith(f" d-1.before-restore db-{home}.before-restore")
    assert disks.where(db) == [home]
    with pytest.raises(Conflict, match="cannot be backed up: each replica has its own volume"):
        await disks.create("ring", "r-{{.Task.Slot}}", replicas=2, labels=HOURLY)


async def test_a_restore_that_cannot_swap_gives_the_old_volumes_back(disks: Disks) -> None:
    db = await with_backups(disks, "data", "wal")
    [home] = disks.where(db)
    disks.refuses = lambda request: (request.action, request.name) == (SWAP, "wal")
    before = disks.on[home]["data"]
    found = []
    start = disks._start
    disks._start = lambda task: (found.append(disks.on[home]["data"]), start(task))
    assert "the disk is broken. Service db starts again" in (await disks.restore())[-1]
    assert (disks.where(db), found[-1]) == ([home], before)


async def test_plans_say_when_a_task_leaves_or_shares_its_files(disks: Disks) -> None:
    await upgraded(disks)
    db = await disks.create(update=UpdateConfig(order="start-first"))
    [home] = disks.where(db)
    assert "both write to volume data" in disks.world.services.warnings(db.id)[0]
    planner, view = Planner(disks.world.store, LoopClock()), disks.world.store.view()
    node = view.get(Node, home)
    drained = replace(node, spec=replace(node.spec, availability=Availability.DRAIN))
    [step] = (await planner.plan(lambda tx: tx.put(drained))).steps
    assert step.reason == f"starts without its files: volume data stays on {home}"
    await disks.world.put(build.cluster(waits_for_homes=True))
    [step] = (await planner.plan(lambda tx: tx.put(drained))).steps
    assert step.reason == f"waits for {home}, which is drained and has its volume data"


async def test_no_remedy_removes_the_constraint_that_keeps_replicas_at_their_files(
    disks: Disks,
) -> None:
    web = await disks.create("web", replicas=2, constraints=["node.hostname==n1"])
    await disks.node("n1", availability=Availability.DRAIN)
    assert "| shoal node activate n1; or move the files: shoal volume move" in disks.why(web)
    assert "remove the constraint" not in disks.why(web)


@pytest.mark.long_matrix
@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(12))
async def test_no_sequence_of_commands_and_faults_loses_files(disks: Disks, seed: int) -> None:
    rng = random.Random(seed)
    shapes = {"db": (("data", "wal"), 1), "tool": (("wal",), 1), "ring": ((BY_SLOT,), 3)}
    services: dict[str, Service] = {}
    disks.report_s = rng.choice([0.01, 0.3])

    async def rest() -> None:
        await asyncio.sleep(rng.choice([0, 0.05, 0.5, 8]))

    disks.rest = rest
    for _ in range(40):
        name, node = rng.choice(sorted(shapes)), rng.choice(NODES)
        sources, replicas = shapes[name]
        with contextlib.suppress(ShoalError):
            match rng.randrange(9) if name in services else -1:
                case -1:
                    services[name] = await disks.create(name, *sources, replicas=replicas)
                case 0:
                    await disks.remove(services.pop(name))
                case 1:
                    await disks.update(services[name])
                case 2:
                    await disks.update(services[name], replicas=rng.randint(0, replicas))
                case 3:
                    await disks.update(services[name], constraints=[f"node.id!={node}"])
                case 4:
                    await disks.node(node, state=rng.choice([DOWN, READY, READY]))
                case 5:
                    await disks.node(node, availability=rng.choice(list(Availability)))
                case _:
                    await disks.node(node, state=READY, availability=Availability.ACTIVE)
                    await disks.move(rng.choice(["data", "wal", "d-1", "d-2"]), node)
    assert disks.stale == []
    assert disks.newest


@pytest.mark.parametrize("policy", ["home", "anywhere"])
async def test_the_old_task_stays_if_its_home_lacks_the_platform(disks: Disks, policy) -> None:
    db = await disks.create(labels={"shoal.volumes": policy})
    [home] = disks.where(db)
    await disks.update(
        db, image="db:2", task={"placement": Placement(platforms=(Platform(os="windows"),))}
    )
    assert disks.where(db) == [home]
    node = disks.world.store.view().get(Node, other(home))
    description = replace(node.description, platform=Platform(os="windows"))
    await disks.world.put(replace(node, description=description))
    await disks.rest()
    assert disks.where(db) == [home if policy == "home" else node.id]


async def test_a_replica_that_waited_for_slot_1_follows_it(disks: Disks) -> None:
    for id in NODES[1:]:
        await disks.node(id, availability=Availability.DRAIN)
    web = await disks.create("web", replicas=2)
    zones = PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone"))
    await disks.update(web, task={"placement": Placement(preferences=(zones,))})
    await disks.node(NODES[0], availability=Availability.PAUSE)
    for slot in (2, 1):
        [task] = [t for t in disks.world.tasks(web.id) if t.slot == slot and t.desired_state.to_run]
        await disks.world.put(replace(task, status=replace(task.status, state=TaskState.FAILED)))
        await disks.rest()
    await disks.node(NODES[0], availability=Availability.ACTIVE)
    assert disks.where(web) == [NODES[0]] * 2


async def test_rebalancing_leaves_slot_1_at_the_home(disks: Disks) -> None:
    for id in NODES[1:]:
        await disks.node(id, availability=Availability.DRAIN)
    web = await disks.create("web", replicas=2)
    [first] = [task for task in disks.world.tasks(web.id) if task.slot == 1]
    await disks.world.put(replace(first, status=replace(first.status, state=TaskState.FAILED)))
    await disks.node(NODES[1], availability=Availability.ACTIVE)
    await RebalanceApi(disks.world.store).rebalance_service("web", force=True)
    await disks.rest()
    assert disks.where(web) == [NODES[0], NODES[1]]


async def test_no_mark_hides_a_loss_that_is_being_stored(disks: Disks) -> None:
    db, store = await disks.create(), disks.world.store
    (home,) = disks.where(db)
    store.become_leader(MemoryProposer(store, delay_s=1))
    async with asyncio.TaskGroup() as group:
        group.create_task(disks.update(db, labels={"team": "a"}))
        await asyncio.sleep(0.5)
        del disks.marks[home]["data"]  # an empty volume has taken its place
        disks.reports.on_report(home, disks.report(home))
    assert store.view().get(VolumeRecord, "data").find_copy(home).is_lost


async def test_why_offers_no_other_files_while_a_node_reaches_the_home(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.node(home, state=DOWN)
    assert "start empty" in disks.why(db)
    node = disks.world.store.view().get(Node, home)
    await disks.world.put(replace(node, status=replace(node.status, reached_by=other(home))))
    assert "repair the network" in disks.why(db)
    assert "shoal volume" not in disks.why(db)
