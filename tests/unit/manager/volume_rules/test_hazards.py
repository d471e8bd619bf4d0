"""Tests ordinary commands after which a task could have empty, older or doubly written files."""

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.extension_labels import SCHEDULE, STACK, VOLUMES
from common.model.mounts import Mount
from common.model.node import Availability, Node, NodeState
from common.model.service import ReplicatedJob, ReplicatedService, ServiceMode
from common.model.task import ContainerSpec, RestartPolicy, TaskState
from common.model.volume import VolumeRecord
from manager.api import service_warnings
from manager.dry_run.planner import Planner
from manager.volume_operations import removal
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.volume_operations.disks import NODES, Disks, other
from tests.unit.manager.volume_operations.scenarios import (
    DIRECTORY,
    SHOP,
    reasons,
    start,
    warnings,
    with_backups,
)
from worker.volumes.per_copy_metadata_file import UNREADABLE

DOWN, READY = NodeState.DOWN, NodeState.READY


@pytest.mark.parametrize("image", ["postgres:16", "postgres:17", "docker.io/library/postgres"])
async def test_a_renamed_database_waits_until_the_old_one_has_stopped(disks: Disks, image) -> None:
    db = await start(disks, "shop_db", labels=SHOP)
    home = disks.where(db)
    pg = await start(disks, "shop_pg", image=image, labels=SHOP)
    assert (disks.where(db), disks.where(pg)) == (home, [])
    for said in (warnings(disks, pg), disks.why(pg)):
        assert "waits for service shop_db to stop" in said
        assert "shoal service rm shop_db" in said
    await disks.update(db, image="postgres:16.1")  # the gap between two tasks is no opening
    assert (disks.where(db), disks.where(pg)) == (home, [])
    await disks.remove(db)
    assert (disks.where(pg), disks.why(pg), disks.stale) == (home, "", [])


@pytest.mark.parametrize(
    ("image", "first", "second", "waits"),
    [
        ("postgres:16", (), ("-c", "max_connections=200"), True),
        ("team/db:1", (), ("postgres", "-c", "fsync=on"), True),
        ("redis:7", ("redis-server", "--save", "60"), ("redis-server", "--save", "1"), True),
        ("postgres:16", (), ("pg_dump", "-h", "db"), False),
        ("app:1", (), ("--worker",), False),
        ("app:1", ("celery", "-A", "a", "worker"), ("celery", "-A", "a", "beat"), False),
    ],
)
async def test_other_options_do_not_hide_a_second_server(disks, image, first, second, waits):
    for name, args in (("old", first), ("new", second)):
        spec = ContainerSpec(image=image, args=args, mounts=(Mount(source="data", target="/d"),))
        made = await disks.world.create(name, container_spec=spec, labels=SHOP)
        await disks.rest()
    assert (disks.where(made) == [], "waits for service old" in disks.why(made)) == (waits, waits)


@pytest.mark.parametrize(
    ("own", "shared", "waits"),
    [("/var/lib/postgresql/data", "/wal", False), ("/logs", "/var/lib/postgresql/data", True)],
)
async def test_servers_with_their_own_data_may_share_an_archive(disks, own, shared, waits):
    for name, args in (("primary", ("-c", "archive_mode=on")), ("standby", ())):
        mounts = Mount(source=name, target=own), Mount(source="both", target=shared)
        spec = ContainerSpec(image="postgres:16", args=args, mounts=mounts)
        made = await disks.world.create(name, container_spec=spec, labels=SHOP)
        await disks.rest()
    assert (disks.where(made) == []) == waits


async def test_a_label_allows_a_second_writer(disks: Disks) -> None:
    one = await start(disks, "one")
    two = await start(disks, "two", labels={VOLUMES: "shared"})
    assert disks.where(two) == disks.where(one) != []
    assert disks.why(one) + disks.why(two) == ""


async def test_another_program_that_writes_to_a_database_is_named(disks: Disks) -> None:
    db, tool = await start(disks, "db"), await start(disks, "tool", image="tool:1")
    assert disks.where(tool) == disks.where(db)
    for said in (warnings(disks, tool), disks.why(tool)):
        assert "writes to volume data, and so does service db" in said


async def test_a_second_replica_is_warned_of_in_the_plan_and_afterwards(disks: Disks) -> None:
    db = await disks.create()
    [home], db = disks.where(db), disks.world.services.get(db.id)
    spec = replace(db.spec, mode=ServiceMode(replicated=ReplicatedService(replicas=2)))
    change = await disks.world.services.prepare_update(db.id, db.version.index, spec)
    plan = await Planner(disks.world.store, LoopClock(), service_warnings.collect_warnings).plan(
        change
    )
    await disks.world.store.update(change)
    assert list(plan.warnings) == disks.world.services.warnings(db.id)
    assert "shoal.volumes=home" in plan.warnings[0]
    await disks.rest()
    assert f"has different files in its volume data on {min(disks.where(db))}" in disks.why(db)
    await disks.update(db, replicas=1)
    assert disks.where(db) == [home]
    assert "has different files" in disks.why(db), "the second replica may have taken orders"
    await disks.homes.set("data", home)
    await disks.rest()
    assert (disks.where(db), disks.why(db)) == ([home], "")


async def test_the_first_replica_stays_at_the_home(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.update(db, replicas=0)
    await disks.world.create("busy", replicas=5, constraints=[f"node.id=={home}"])
    await disks.update(db, replicas=2)
    first, second = disks.where(db)
    assert first == home != second
    await disks.node(home, state=DOWN)
    assert disks.where(db) == [second]
    await disks.node(home, state=READY)
    assert disks.where(db) == [home, second]


async def test_backups_of_replicas_come_from_the_home(disks: Disks) -> None:
    db = await with_backups(disks)
    [home] = disks.where(db)
    await disks.update(db, replicas=2)
    job = disks.world.services.get("db-backup")
    assert f"node.id in ({home})" in job.spec.task_template.placement.constraints
    assert f"its backups have only the files on {home}" in reasons(disks, db)


async def test_a_move_is_remembered_after_the_old_copy_is_removed(disks: Disks) -> None:
    web = await disks.create("web", replicas=2, constraints=["node.hostname==n2"])
    await disks.move("data", "n3")
    await disks.delete("n2", "data.moved-to-n3")
    with pytest.raises(Conflict, match="its volume data is on n3"):
        await disks.update(web, constraints=["node.hostname==n2"])
    await disks.update(web, constraints=[], replicas=0)
    await disks.update(web, replicas=2)
    assert (disks.where(web), disks.stale) == (["n3", "n3"], [])


@pytest.mark.parametrize("how", ["restore", "set-home", "forget"])
async def test_a_restored_cluster_does_not_go_back_to_older_files(disks: Disks, how) -> None:
    db = await with_backups(disks)
    [home], backup = disks.where(db), disks.world.store.view().get(VolumeRecord, "data")
    new = other(home)
    if how == "restore":
        await disks.restore(new)
    elif how == "set-home":
        await disks.put_files(new)
        await disks.homes.set("data", new)
    else:
        await disks.node(home, state=DOWN)
        await disks.homes.forget("data")
        await disks.rest()
        await disks.node(home, state=READY)
    await disks.rest()
    [new] = disks.where(db)
    await disks.update(db, replicas=0)
    await disks.world.put(backup)
    for node in NODES:
        await disks.connect(node)
    await disks.update(db, replicas=1)
    assert disks.where(db) == []
    assert f"has newer files on {new}" in disks.why(db)
    await disks.homes.set("data", new)
    await disks.rest()
    assert (disks.where(db), disks.why(db)) == ([new], "")


@pytest.mark.parametrize("first", ["web", "worker"])
async def test_replicas_and_a_worker_of_a_stack_share_one_directory(disks: Disks, first) -> None:
    def made(name: str):
        return build.service(name, replicas=3 if name == "web" else 1, labels=SHOP, task=task(name))

    def task(name: str):
        mounts = (Mount(source="uploads", target="/uploads"),)
        return build.task_spec(container_spec=ContainerSpec(image=name, mounts=mounts))

    names = sorted(("web", "worker"), key=lambda name: name != first)
    services = [await disks.world.services.create(made(name).spec) for name in names]
    await disks.rest()
    places = [node for service in services for node in disks.where(service)]
    assert (len(places), len(set(places)), disks.stale) == (4, 1, [])
    assert "".join(map(disks.why, services)) == ""


async def test_services_that_the_file_spreads_are_told_that_they_do_not_share(disks: Disks) -> None:
    await disks.create("worker", "uploads", labels=SHOP)
    web = await disks.create("web", "uploads", labels=SHOP, replicas=3, max_replicas=1)
    assert sorted(disks.where(web)) == list(NODES)
    for said in (warnings(disks, web), disks.why(web)):
        assert "has different files in its volume uploads" in said
        assert "shoal.volumes: per-node" in said


async def test_a_machine_that_returns_after_a_restore_is_reported(disks: Disks) -> None:
    db = await with_backups(disks)
    [home] = disks.where(db)
    await disks.node(home, state=DOWN)
    await disks.restore(other(home))
    assert disks.where(db) == [other(home)]
    await disks.node(home, state=READY)
    assert f"its volume data, and {home} has newer files" in disks.why(db)
    assert disks.marks[home]["data"].is_kept
    await disks.homes.set("data", other(home))
    await disks.rest()
    assert (disks.where(db), disks.why(db)) == ([other(home)], "")


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_node_that_joins_again_gets_its_database_back(disks: Disks, is_removed) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    old = disks.world.store.view().get(Node, home)
    await disks.node(home, state=DOWN)
    if is_removed:
        await disks.world.store.update(lambda tx: tx.delete(Node, home))
    for held in (disks.on, disks.marks, disks.mounted):
        held["again"] = held[home]
    await disks.world.put(replace(build.node(home, id="again"), description=old.description))
    await disks.connect("again")
    await disks.rest()
    assert (disks.where(db), disks.why(db), disks.stale) == (["again"], "", [])


async def test_a_database_in_a_bind_mount_waits_for_its_node(disks: Disks) -> None:
    db = await start(disks, "db", DIRECTORY)
    [home] = disks.where(db)
    await disks.node(home, state=DOWN)
    assert disks.where(db) == []
    assert f"waits for {home}, which is down" in disks.why(db)
    await disks.node(home, state=READY)
    assert (disks.where(db), disks.why(db)) == ([home], "")


@pytest.mark.parametrize(
    "mount",
    [replace(DIRECTORY, read_only=True), replace(DIRECTORY, source="/var/run/docker.sock")],
    ids=["read-only", "socket"],
)
async def test_other_bind_mounts_hold_no_task(disks: Disks, mount) -> None:
    proxy = await start(disks, "proxy", mount)
    [first] = disks.where(proxy)
    await disks.node(first, availability=Availability.DRAIN)
    assert disks.where(proxy) not in ([], [first])
    assert disks.why(proxy) == ""


async def test_a_volume_that_is_removed_while_its_service_waits_is_reported(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.node(home, availability=Availability.DRAIN)
    await disks.delete(home)
    await disks.node(home, availability=Availability.ACTIVE)
    assert disks.where(db) == []
    assert f"its volume data is gone from {home}" in disks.why(db)


@pytest.mark.parametrize("mark", [UNREADABLE, None], ids=["damaged", "created again"])
async def test_only_a_volume_without_its_mark_counts_as_replaced(disks: Disks, mark) -> None:
    db = await disks.create()
    [home], good = disks.where(db), dict(disks.marks[disks.where(db)[0]])
    disks.marks[home] = {"data": mark} if mark else {}
    await disks.connect(home)
    await disks.rest()
    if mark is None:
        assert (disks.where(db), f"is gone from {home}" in disks.why(db)) == ([], True)
    else:
        assert (disks.where(db), disks.why(db), disks.marks[home]) == ([home], "", good)
        assert len(disks.world.tasks(db.id)) == 1


@pytest.mark.parametrize("first", ["removed", "runs", "is down"])
async def test_a_renamed_stack_finds_its_directory_or_is_warned(disks: Disks, first) -> None:
    old = await start(disks, "old_db", DIRECTORY, labels={STACK: "old"})
    [home] = disks.where(old)
    await disks.world.create("busy", replicas=5, constraints=[f"node.id=={home}"])
    if first != "runs":
        await disks.remove(old)
    if first == "is down":
        await disks.node(home, state=DOWN)
    container = ContainerSpec(image="postgres:16", mounts=(DIRECTORY,))
    new = await disks.world.create("new_db", container_spec=container, labels={STACK: "new"})
    is_warned = f"mounts /srv/db, where old has files on {home}" in warnings(disks, new)
    await disks.rest()
    assert (disks.where(new) == [home], is_warned) == (first == "removed", first != "removed")
    assert warnings(disks, new) == ""


async def test_a_backup_by_hand_gets_no_warning(disks: Disks) -> None:
    await with_backups(disks)
    assert warnings(disks, disks.world.services.get("db-backup")) == ""


async def test_replicas_start_on_machines_from_an_earlier_cluster(disks: Disks) -> None:
    await disks.remove(await disks.create("web", replicas=3))
    await disks.world.store.update(lambda tx: tx.delete(VolumeRecord, "data"))
    for node in NODES:
        await disks.connect(node)
    container = ContainerSpec(image="web:1", mounts=(Mount(source="data", target="/data"),))
    web = await disks.world.create("web", container_spec=container, replicas=3)
    assert "starts without the files of volume data on n2 and n3" in warnings(disks, web)
    await disks.rest()
    assert sorted(disks.where(web)) == list(NODES)
    assert "has different files" in disks.why(web)


async def test_the_deleted_volume_of_a_scheduled_job_counts_as_lost(disks: Disks) -> None:
    job = await disks.create("report")
    [home] = disks.where(job)
    await disks.remove(job)
    mode = ServiceMode(replicated_job=ReplicatedJob())
    spec = replace(job.spec, mode=mode, labels={SCHEDULE: "0 3 * * *"})
    job = await disks.world.services.create(spec)
    await disks.delete(home)
    assert "has lost the files of its volume data" in disks.why(job)


async def test_the_volume_of_a_slot_that_was_scaled_away_may_go(disks: Disks) -> None:
    def chosen(name):
        return removal.select_copies_to_remove(
            disks.world.store.view(), name, node="", stack="", caller=None
        )

    db = await disks.create("db", "data-{{.Task.Slot}}", replicas=3)
    await disks.update(db, replicas=2)
    with pytest.raises(Conflict, match="needs volume data-2"):
        chosen("data-2")
    [copy] = chosen("data-3")
    await disks.delete(copy.node_id, "data-3")
    await disks.update(db, replicas=3)
    assert (len(disks.where(db)), disks.why(db), disks.stale) == (3, "", [])


@pytest.mark.parametrize("end", [TaskState.COMPLETE, TaskState.FAILED])
async def test_a_move_does_not_repeat_a_pinned_command_that_has_ended(disks: Disks, end) -> None:
    await disks.put_files("n1")
    disks.world.agents.fails["db:1"] = end
    once = RestartPolicy(condition="none")
    seed = await disks.create("seed", constraints=["node.hostname==n1"], restart=once)
    await disks.move("data", "n2")
    assert [task.node_id for task in disks.world.tasks(seed.id)] == ["n1"]
    await disks.update(seed, image="db:next")
    assert disks.where(seed) == ["n2"]
