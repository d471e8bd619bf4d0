"""Tests what ordinary compose files have: bind mounts, file servers, and similar services."""

import pytest

from common.model.extension_labels import VOLUMES
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Availability, NodeState
from common.model.service import Service, UpdateConfig
from common.model.task import ContainerSpec, Placement
from manager.backups.restore.request import RestoreRequest
from tests.unit.manager.backups.jobs.job_cluster import HOURLY, backup_template
from tests.unit.manager.volume_operations.disks import NODES, Disks, other
from tests.unit.manager.volume_operations.scenarios import (
    CERTS,
    DIRECTORY,
    SHOP,
    data_of_release,
    reasons,
    start,
    start_with,
    warnings,
    with_backups,
)


async def test_a_renamed_global_database_waits_until_the_old_one_has_stopped(disks: Disks) -> None:
    on_n2 = {"global_": True, "constraints": ["node.hostname==n2"], "labels": SHOP}
    db, pg = await start(disks, "db", **on_n2), await start(disks, "pg", **on_n2)
    assert (disks.where(db), disks.where(pg)) == (["n2"], [])
    assert "waits for service db to stop" in disks.why(pg)
    await disks.remove(db)
    assert disks.where(pg) == ["n2"]


@pytest.mark.parametrize("kind", ["volume", "bind"])
async def test_servers_with_their_own_files_may_share_a_directory(disks: Disks, kind) -> None:
    servers = []
    for name in ("es1", "es2", "es3", "es4"):
        own = Mount(type=kind, source=f"/srv/{name}" if kind == "bind" else name, target="/data")
        servers.append(await start_with(disks, name, own, CERTS))
    for server in servers:
        await disks.update(server, image="search:2")
        assert (len(disks.where(server)), disks.why(server)) == (1, "")
        said = disks.world.services.warnings(server.id)
        assert ["add :ro" in text for text in said] == [True] * (kind == "volume")


@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
@pytest.mark.parametrize("more", [{"mount": CERTS}, {"global_": True}], ids=["bind", "global"])
async def test_twins_of_an_earlier_release_go_on(disks: Disks, more, release) -> None:
    more = more | {"labels": SHOP, "constraints": ["node.hostname==n2"]}
    async with data_of_release(disks, release):
        both = [await start(disks, name, **more) for name in ("mails", "reports")]
    for service in both:
        await disks.update(service, image="postgres:16.1")
        assert disks.world.images(service) == ["postgres:16.1"]
    await disks.node("n2", availability=Availability.DRAIN)
    await disks.node("n2", availability=Availability.ACTIVE)
    assert list(map(disks.where, both)) == [["n2"], ["n2"]]


async def test_a_volume_on_a_file_server_is_shared_by_replicas(disks: Disks) -> None:
    for node in NODES:
        await disks.mount(node)
    disks._start = lambda _: None  # the files are not on the nodes
    web = await disks.create("web", replicas=3, labels=SHOP)
    agent = await disks.create("agent", global_=True, labels=SHOP)
    for service in (web, agent):
        assert (disks.why(service), warnings(disks, service)) == ("", "")
    await disks.remove(agent)
    assert disks.why(web) == ""


async def test_replicas_with_their_own_files_keep_their_backups(disks: Disks) -> None:
    db = await with_backups(disks)
    await disks.update(db, replicas=3)
    await disks.update(db, labels=db.spec.labels | {VOLUMES: "per-node"})
    lost = disks.where(db)[1]
    await disks.node(lost, availability=Availability.DRAIN)
    await disks.delete(lost)
    assert disks.world.store.view().find(Service, name="db-backup")


async def test_a_database_in_a_directory_stays_there_when_it_gets_a_volume(disks: Disks) -> None:
    db = await start_with(disks, "db", DIRECTORY)
    [home] = disks.where(db)
    await disks.remove(db)
    await disks.world.create("busy", replicas=5, constraints=[f"node.id=={home}"])
    db = await start_with(disks, "db", DIRECTORY, Mount(source="logs", target="/logs"))
    assert disks.where(db) == [home]


async def test_a_database_in_a_directory_stays_there_beside_a_file_server(disks: Disks) -> None:
    for node in NODES:
        await disks.mount(node, "dumps")
    disks._start = lambda _: None
    db = await start_with(disks, "db", DIRECTORY, Mount(source="dumps", target="/dumps"))
    [home] = disks.where(db)
    await disks.node(home, state=NodeState.DOWN)
    assert disks.where(db) == []


async def test_replicas_that_set_home_puts_into_one_directory_are_reported(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    await disks.update(db, replicas=2)
    assert any("scale a database to 1" in reason for reason in reasons(disks, db))
    await disks.homes.set("data", home)
    await disks.rest()
    assert disks.where(db) == [home, home]
    assert "has several replicas that all write to the files of volume data" in disks.why(db)
    await disks.update(db, labels={VOLUMES: "home"})
    assert (disks.where(db), disks.why(db)) == ([home, home], "")


async def test_servers_on_different_nodes_are_not_said_to_wait_for_each_other(disks: Disks) -> None:
    container = ContainerSpec(image="store:1", mounts=(Mount(source="data", target="/data"),))
    for node in ("n1", "n2"):
        more = {"labels": SHOP, "constraints": [f"node.id=={node}"]}
        server = await disks.world.create(f"on-{node}", container_spec=container, **more)
        said = warnings(disks, server)
        await disks.rest()
        assert (disks.where(server), "waits" in said) == ([node], False)


async def test_a_global_database_is_told_that_a_new_constraint_leaves_its_files(
    disks: Disks,
) -> None:
    db = await disks.create(global_=True, constraints=["node.id==n3"])
    assert warnings(disks, db) == ""
    await disks.world.update(db, task={"placement": Placement(constraints=("node.id==n2",))})
    assert "without the files of volume data, because its constraints exclude n3" in warnings(
        disks, db
    )


async def test_a_first_replica_whose_home_has_another_one_is_told_how_to_start(
    disks: Disks,
) -> None:
    web = await disks.create("web", replicas=2, max_replicas=1)
    first, second = disks.where(web)
    await disks.node(first, state=NodeState.DOWN)
    await disks.homes.set("data", second)
    await disks.rest()
    assert disks.where(web) == [second]
    assert disks.why(web).startswith(f"waits for {second}, which has its volume data and runs")
    assert "raise the limit" not in disks.why(web), "both would write to one directory"
    await disks.update(web, labels={VOLUMES: "per-node"})
    assert (disks.where(web), disks.why(web)) == ([other(first, second), second], "")


@pytest.mark.parametrize(
    ("more", "mounts", "is_warned"),
    [
        ({}, (), False),
        ({"replicas": 3}, (), True),
        ({}, (Mount(source="cache", target="/cache"),), True),
        ({"replicas": 3, "constraints": ["node.id==n1"]}, (), False),
    ],
)
async def test_services_that_may_not_share_a_directory_are_warned(disks, more, mounts, is_warned):
    worker = await start(disks, "worker", CERTS, "worker:1", labels=SHOP, **more | {"replicas": 1})
    web = await start_with(disks, "web", CERTS, *mounts, **more)
    assert ("may not share the files with worker" in warnings(disks, web)) == is_warned
    assert is_warned or set(disks.where(web)) == set(disks.where(worker))


@pytest.mark.parametrize("labels", [{}, {"shoal.volumes": "per-node"}])
async def test_an_update_takes_no_replica_to_a_spare_node(disks: Disks, labels) -> None:
    db = await disks.create(replicas=2, labels=labels)
    places = disks.where(db)
    await disks.update(db, task={"placement": Placement(max_replicas=1)})
    await disks.update(db)
    assert disks.where(db) == places
    await disks.node(places[1], state=NodeState.DOWN)
    assert disks.where(db) == [places[0], other(*places)]


async def test_a_stopped_service_has_all_its_slots_in_backups(disks: Disks) -> None:
    await disks.world.services.create(backup_template(**{"shoal.backup.restore": "true"}))
    db = await disks.create(
        "db", "d-{{.Task.Slot}}", replicas=2, labels=HOURLY, constraints=["node.id==n1"]
    )
    before = disks.world.services.get("db-backup").spec
    await disks.update(db, replicas=0)
    await disks.update(db)
    assert disks.world.services.get("db-backup").spec == before
    assert [*(await disks.restores.prepare(RestoreRequest(name="db")))[0].change.volume_names] == [
        "d-1",
        "d-2",
    ]


async def test_a_move_names_the_read_only_bind_mounts_that_the_new_node_needs(disks: Disks) -> None:
    paths = ("/srv/db.conf", "/var/run/docker.sock")
    binds = (Mount(type="bind", source=path, target=path, read_only=True) for path in paths)
    container = ContainerSpec(image="db:1", mounts=(Mount(source="data", target="/d"), *binds))
    db = await disks.world.create("db", container_spec=container)
    await disks.rest()
    [note] = [s for s in await disks.move("data", other(*disks.where(db))) if "bind mounts" in s]
    assert note.startswith("db needs /srv/db.conf on ")


@pytest.mark.parametrize("labels", [{VOLUMES: "per-node"}, {VOLUMES: "anywhere"}])
async def test_start_first_takes_a_replica_from_its_files_only_if_allowed(disks: Disks, labels):
    first = UpdateConfig(order="start-first")
    db = await disks.create(replicas=2, max_replicas=1, labels=labels, update=first)
    places = disks.where(db)
    await disks.update(db, image="db:next")
    if labels[VOLUMES] == "per-node":
        assert "--update-order stop-first db" in disks.why(db)
        await disks.update(db, update_config=UpdateConfig(order="stop-first"))
        assert disks.where(db) == places
    assert disks.world.images(db) == ["db:next"] * 2


async def test_options_for_a_volume_that_exists_without_them_are_reported(disks: Disks) -> None:
    db = await disks.create()
    [home] = disks.where(db)
    nfs = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs", "device": ":/data"}))
    mount = Mount(source="data", target="/0", read_only=True, volume_options=nfs)
    await disks.update(db, task={"container_spec": ContainerSpec(image="db:1", mounts=(mount,))})
    for said in (warnings(disks, db), disks.why(db)):
        assert f"volume data, but it exists without them on {home}" in said
    await disks.delete(home)
    await disks.mount(home)
    assert disks.why(db) == ""
