"""Tests where the replicas of a stack's service run, and which files they find there."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model.extension_labels import AUTOSCALE, AUTOSCALE_CPU, STATEFUL, VOLUMES
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Node, NodeState
from common.model.service import ReplicatedService, ServiceMode
from common.model.task import ContainerSpec, Placement
from tests.support import build
from tests.unit.manager.volume_operations.disks import NODES, Disks
from tests.unit.manager.volume_operations.scenarios import DIRECTORY, SHOP, start, warnings

UPLOADS = Mount(source="uploads", target="/uploads")
ROWS = Mount(source="rows", target="/var/lib/postgresql/data")
NFS = VolumeOptions(driver_config=DriverConfig(options={"type": "nfs", "device": ":/rows"}))
AUTOSCALED = SHOP | {AUTOSCALE: "1-3", AUTOSCALE_CPU: "0.5"}
AT_HOME = SHOP | {VOLUMES: "home"}
TOGETHER = (
    "web has all replicas on the node of its volume uploads, so they fail together; if each node "
    "may have its own files: write shoal.volumes: per-node under deploy: labels:"
)


async def start_web(disks: Disks, mount: Mount = UPLOADS, **more):
    return await start(disks, "web", mount, "web:1", **{"labels": SHOP} | more)


async def start_spread(disks: Disks):
    """Start two replicas with files on two nodes, and nothing in their spec that asks for that."""
    web = await start_web(disks, replicas=2, labels={})
    await disks.update(web, labels=SHOP)
    assert len(set(disks.where(web))) == 2
    return web


@pytest.mark.parametrize("waits_for_homes", [True, False])
@pytest.mark.parametrize(
    "mount", [UPLOADS, replace(UPLOADS, read_only=True), DIRECTORY], ids=["volume", "ro", "bind"]
)
async def test_more_replicas_share_the_directory(disks: Disks, mount, waits_for_homes) -> None:
    await disks.world.put(build.cluster(waits_for_homes=waits_for_homes))
    await disks.put_files("n2", "uploads")
    web = await start_web(disks, mount)
    home = disks.where(web)
    for replicas in (2, 0, 3):
        await disks.update(web, replicas=replicas)
        assert disks.where(web) == home * replicas
    assert disks.stale == []
    assert not waits_for_homes or disks.why(web) == ""
    expected = "" if mount.read_only else TOGETHER
    assert not waits_for_homes or mount is DIRECTORY or warnings(disks, web) == expected


async def test_readers_are_spread_if_each_node_has_the_files(disks: Disks) -> None:
    await disks.put_files("n2", "uploads")
    web = await start_web(disks, replace(UPLOADS, read_only=True))
    for node in ("n1", "n3"):
        await disks.put_files(node, "uploads")
    await disks.update(web, replicas=3)
    assert sorted(disks.where(web)) == list(NODES)


@pytest.mark.parametrize("target", ["/etc/nginx/conf.d", "/app/certs"])
async def test_bound_settings_that_lack_ro_keep_no_replicas_together(disks: Disks, target) -> None:
    web = await start_web(disks, replace(DIRECTORY, target=target))
    await disks.update(web, replicas=3)
    assert sorted(disks.where(web)) == list(NODES)


async def test_replicas_with_a_bound_directory_are_told_how_to_spread(disks: Disks) -> None:
    web = await start_web(disks, DIRECTORY)
    await disks.update(web, replicas=3)
    assert "shoal.volumes: per-node" in warnings(disks, web).replace("=", ": ")
    await disks.update(web)
    assert warnings(disks, web) == ""


async def test_the_first_replicas_share_it_too(disks: Disks) -> None:
    web = await start_web(disks, replicas=3)
    assert (len(set(disks.where(web))), warnings(disks, web), disks.stale) == (1, TOGETHER, [])


async def test_replicas_that_the_autoscaler_adds_share_it(disks: Disks) -> None:
    web = await start_web(disks, labels=AUTOSCALED, cpus=1)
    home, web = disks.where(web), disks.world.services.get(web.id)
    mode = ServiceMode(replicated=ReplicatedService(replicas=3))
    await disks.world.put(replace(web, spec=replace(web.spec, mode=mode)))
    await disks.rest()
    assert (disks.where(web), disks.stale) == (home * 3, [])


@pytest.mark.parametrize("waits_for_homes", [True, False])
async def test_a_replica_without_room_at_the_home_waits(disks: Disks, waits_for_homes) -> None:
    await disks.world.put(build.cluster(waits_for_homes=waits_for_homes))
    web = await start_web(disks, cpus=3)
    home = disks.where(web)
    await disks.update(web, replicas=2)
    assert (disks.where(web), disks.stale) == (home, [])


@pytest.mark.parametrize(
    "change",
    [{"labels": SHOP | {VOLUMES: "per-node"}}, {"task": {"placement": Placement(max_replicas=1)}}],
)
async def test_the_file_can_spread_them(disks: Disks, change) -> None:
    web = await start_web(disks)
    await disks.update(web, replicas=3, **change)
    assert sorted(disks.where(web)) == list(NODES)


async def test_replicas_on_a_file_server_are_spread(disks: Disks) -> None:
    for node in NODES:
        await disks.mount(node, "uploads")
    disks._start = lambda _: None
    web = await start_web(disks)
    await disks.update(web, replicas=3)
    await disks.node(disks.where(web)[0], state=NodeState.DOWN)
    assert len(disks.where(web)) == 3


async def test_replicas_from_another_cluster_keep_their_copies(disks: Disks) -> None:
    for node in NODES:
        await disks.put_files(node, "uploads")
    assert sorted(disks.where(await start_web(disks, replicas=3))) == list(NODES)


async def test_spread_replicas_stay_and_a_new_one_starts_with_files(disks: Disks) -> None:
    web = await start_spread(disks)
    places = disks.where(web)
    await disks.start_again()
    await disks.update(web)
    assert disks.where(web) == places
    await disks.update(web, replicas=3)
    assert (disks.where(web)[:2], set(disks.where(web))) == (places, set(places))


@pytest.mark.parametrize("before", ["unsaid", "per-node"])
@pytest.mark.parametrize("more", [{}, {"image": "web:2"}], ids=["alone", "with a release"])
async def test_the_label_home_brings_them_together(disks: Disks, before, more) -> None:
    if before == "unsaid":
        web = await start_spread(disks)
    else:
        web = await start_web(disks, replicas=2, labels=SHOP | {VOLUMES: before})
    home, away = disks.where(web)
    await disks.update(web, labels=AT_HOME, **more)
    assert disks.where(web) == [home, home]
    for said in (warnings(disks, web), disks.why(web)):
        assert f"its volume uploads are on {away}" in said
    assert disks.marks[away]["uploads"].is_kept
    await disks.homes.set("uploads", home)
    assert disks.why(web) == ""


async def test_the_label_stops_no_replica_while_the_home_is_down(disks: Disks) -> None:
    web = await start_spread(disks)
    home, away = disks.where(web)
    await disks.node(home, state=NodeState.DOWN)
    await disks.update(web, labels=AT_HOME)
    assert disks.where(web) == [away]
    await disks.node(home, state=NodeState.READY)
    await disks.update(web, labels=AT_HOME)
    assert disks.where(web) == [home, home]


async def test_the_label_stops_no_replica_while_none_runs_at_the_home(disks: Disks) -> None:
    web = await start_web(disks, replicas=2, labels={}, cpus=3)
    home, away = disks.where(web)
    await disks.node(home, state=NodeState.DOWN)
    node = disks.world.store.view().get(Node, home)
    smaller = replace(node.description.resources, nano_cpus=10**9)
    await disks.world.put(replace(node, description=replace(node.description, resources=smaller)))
    await disks.node(home, state=NodeState.READY)
    await disks.update(web, labels=AT_HOME)
    assert disks.where(web) == [away]


async def test_the_label_puts_no_second_server_on_a_database(disks: Disks) -> None:
    db = await start(disks, "db", ROWS, replicas=2)
    places = disks.where(db)
    await disks.update(db, labels=AT_HOME)
    assert disks.where(db) == places


@pytest.mark.parametrize("labels", [SHOP, AT_HOME])
@pytest.mark.parametrize(
    "mount",
    [ROWS, replace(DIRECTORY, target=ROWS.target), replace(ROWS, volume_options=NFS)],
    ids=["volume", "bind", "nfs"],
)
async def test_a_new_database_gets_no_second_server(disks: Disks, mount, labels) -> None:
    with pytest.raises(Conflict, match="db cannot have several replicas"):
        await start(disks, "db", mount, labels=labels, replicas=2)


@pytest.mark.parametrize(
    ("mount", "image", "labels"),
    [
        (replace(ROWS, source="rows-{{.Task.Slot}}"), "postgres:17", SHOP),
        (replace(DIRECTORY, target="/docker-entrypoint-initdb.d"), "postgres:17", SHOP),
        (ROWS, "postgres:17", SHOP | {VOLUMES: "per-node"}),
        (UPLOADS, "nats:2", SHOP | {STATEFUL: "on"}),
    ],
)
async def test_other_new_servers_start(disks: Disks, mount, image, labels) -> None:
    db = await start(disks, "db", mount, image, labels=labels, replicas=2)
    assert len(set(disks.where(db))) == 2


@pytest.mark.parametrize(
    ("image", "target", "command", "env", "is_refused"),
    [
        ("redis:7", "/data", "", "", False),
        ("redis:7", "/data", "redis-server /etc/redis.conf", "", False),
        ("redis:7", "/data", "redis-server --save 60 1", "", True),
        ("redis:7", "/data", "redis-server --appendonly yes", "", True),
        ("redis:7", "/data", "redis-server --appendonly yes --replicaof main 6379", "", False),
        ("mongo:8", "/data/db", "mongod", "", True),
        ("mongo:8", "/data/db", "mongod --replSet rs0", "", False),
        ("mariadb:11", "/var/lib/mysql", "--wsrep-on=ON", "", False),
        ("postgres:17", ROWS.target, "-c wal_level=replica", "", True),
        ("postgres:17", ROWS.target, "", "POSTGRESQL_REPLICATION_MODE=slave", False),
        ("postgres:17", ROWS.target, "", "REDIS_CLUSTER_ENABLED=true REDIS_MASTER_HOST=a", True),
        ("postgres:17", ROWS.target, "", "POSTGRES_USER=repmgr PATRONI_ENABLED=false", True),
        ("postgres:17", ROWS.target, "", "POSTGRES_MASTER_HOST=db", True),
        ("postgres:17", ROWS.target, "", "POSTGRES_MASTER_HOST=main", False),
        ("mariadb:11", "/var/lib/mysql", "--wsrep-on=OFF", "", True),
        ("mongo:8", "/data/db", "", "MONGODB_EXTRA_FLAGS=--replSet=rs0", False),
        ("mongo:8", "/data/db", "mongod $EXTRA", "EXTRA=--replSet=rs0", False),
        ("mongo:8", "/data/db", "mongod $EXTRAS", "EXTRA=--replSet=rs0", True),
    ],
)
async def test_caches_and_servers_that_copy_their_data_are_scaled(
    disks: Disks, image, target, command, env, is_refused
) -> None:
    mounts = (replace(ROWS, target=target),)
    args, variables = tuple(command.split()), tuple(env.split())
    container = ContainerSpec(image=image, args=args, env=variables, mounts=mounts)
    db = await disks.world.create("db", container_spec=container, labels=SHOP)
    await disks.rest()
    with pytest.raises(Conflict) if is_refused else nullcontext():
        await disks.update(db, replicas=3)
    assert len(set(disks.where(db))) == (1 if is_refused else 3)


@pytest.mark.parametrize("change", [{"replicas": 2}, {"labels": AUTOSCALED}])
async def test_a_database_gets_no_second_server(disks: Disks, change) -> None:
    db = await start(disks, "db", ROWS, labels=SHOP, cpus=1)
    with pytest.raises(Conflict, match="its data is in volume rows on n"):
        await disks.update(db, **change)
    await disks.update(db, replicas=2, task={"placement": Placement(max_replicas=1)})
    assert len(set(disks.where(db))) == 2


async def test_servers_that_form_a_cluster_get_a_directory_each(disks: Disks) -> None:
    data = Mount(source="queues", target="/var/lib/rabbitmq")
    broker = await start(disks, "broker", data, "rabbitmq:4", labels=SHOP)
    await disks.update(broker, replicas=3)
    assert sorted(disks.where(broker)) == list(NODES)
