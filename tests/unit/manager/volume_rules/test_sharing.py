"""Tests two services that write to the same files: one waits, or both are warned, or neither."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import STACK, VOLUMES
from common.model.mounts import Mount, VolumeOptions
from common.model.node import Availability, NodeState
from common.model.service import Service
from common.model.task import ContainerSpec
from tests.unit.manager.api.stack_specs import ON_A_SERVER
from tests.unit.manager.volume_operations.disks import Disks
from tests.unit.manager.volume_operations.scenarios import data_of_release, warnings

PG = "/var/lib/postgresql/data"
SAME, TWO, NONE = ("shop", "shop"), ("shop", "blog"), ("", "")


def spec(*mounts: str, image: str = "postgres:16", **more) -> ContainerSpec:
    """Return a container with mounts like SOURCE:TARGET or SOURCE:TARGET:SUBPATH."""
    found = []
    for source, target, *subpath in (mount.split(":") for mount in mounts):
        options = VolumeOptions(subpath=subpath[0]) if subpath else None
        kind = "bind" if source.startswith("/") else "volume"
        found.append(Mount(type=kind, source=source, target=target, volume_options=options))
    return ContainerSpec(image=image, mounts=tuple(found), **more)


def app(*mounts: str) -> ContainerSpec:
    return spec(*mounts, image="app:1")


DIRECTORY, VOLUME = spec(f"/srv/db:{PG}"), spec(f"data:{PG}")
WAITING = {
    "own logs": (SAME, spec(f"/srv/db:{PG}", "a:/logs"), spec(f"/srv/db:{PG}", "b:/logs")),
    "two stacks": (TWO, DIRECTORY, spec(f"/srv/db/:{PG}/")),
    "volume of Docker": (SAME, *[spec(f"/var/lib/docker/volumes/db/_data:{PG}")] * 2),
    "no stack": (NONE, DIRECTORY, DIRECTORY),
    "variable": (SAME, VOLUME, spec("data:/pg", env=("PGDATA=/pg",))),
    "option": (SAME, VOLUME, spec("data:/pg", args=("postgres", "-D", "/pg"))),
    "subpath": (SAME, spec(f"data:{PG}:16"), spec("data:/pg", env=("PGDATA=/pg/16",))),
    "other image": (SAME, VOLUME, spec(f"data:{PG}", image="postgis/postgis:16")),
    "mariadb": (
        TWO,
        spec("/srv/db:/var/lib/mysql", image="mysql:8"),
        spec("/srv/db:/db", image="mariadb:11", args=("--datadir=/db",)),
    ),
}
WARNED = {
    "no stack, unknown data directory": (NONE, spec("/srv/db:/pg"), spec("/srv/db:/pg")),
    "own logs": (SAME, app("/srv/db:/data", "a:/logs"), app("/srv/db:/data", "b:/logs")),
    "two stacks": (TWO, app("/srv/db:/data"), app("/srv/db:/data")),
    "other subpath": (SAME, spec(f"data:{PG}:a"), spec(f"data:{PG}:b")),
    "other target": (SAME, app("data:/a"), app("data:/b")),
    "unknown data directory": (SAME, VOLUME, spec("data:/pg")),
    "parent directory": (SAME, VOLUME, spec("data:/var/lib/postgresql", image="postgres:18")),
    "tool of another stack": (TWO, DIRECTORY, app("/srv/db:/files")),
}
HARMLESS = {
    "archive": (SAME, spec(f"a:{PG}", "wal:/wal"), spec(f"b:{PG}", "wal:/wal")),
    "dumps": (TWO, spec(f"a:{PG}", "/srv/dumps:/data"), spec(f"b:{PG}", "/srv/dumps:/data")),
    "standby": (SAME, VOLUME, spec(f"b:{PG}", "data:/primary")),
    "client": (SAME, VOLUME, spec("data:/pg", args=("pg_dump",))),
    "certificates": (TWO, app("a:/data", "/srv/tls:/tls"), app("b:/data", "/srv/tls:/tls")),
    "other programs": (TWO, app("/srv/films:/data"), spec("/srv/films:/data", image="player:1")),
    "other databases": (SAME, spec("d:/data", image="redis"), spec("d:/data", image="mongo")),
}


def each(cases: dict) -> pytest.MarkDecorator:
    return pytest.mark.parametrize("case", cases.values(), ids=list(cases))


async def start(disks: Disks, case, nodes=("n2", "n2")) -> tuple[Service, Service, str]:
    """Start both services. Also return the warnings that the second one's creation prints."""
    made = []
    for name, stack, container, node in zip(("old", "new"), case[0], case[1:], nodes, strict=True):
        more = {"labels": {STACK: stack} if stack else {}, "constraints": [f"node.id=={node}"]}
        made.append(await disks.world.create(name, container_spec=container, **more))
        said = warnings(disks, made[-1])
        await disks.rest()
    return made[0], made[1], said


@each(WAITING)
async def test_a_second_server_on_a_data_directory_waits(disks: Disks, case) -> None:
    old, new, said = await start(disks, case)
    assert (disks.where(old), disks.where(new)) == (["n2"], [])
    for text in (said, disks.why(new)):
        assert "waits for service old to stop" in text
    await disks.update(old, image=f"{case[1].image}.1")
    await disks.node("n2", availability=Availability.DRAIN)
    await disks.node("n2", availability=Availability.ACTIVE)
    assert (disks.where(old), disks.where(new)) == (["n2"], [])
    await disks.remove(old)
    assert (disks.where(new), disks.why(new)) == (["n2"], "")


@each(WARNED)
async def test_services_that_may_be_two_servers_are_warned(disks: Disks, case) -> None:
    old, new, said = await start(disks, case)
    assert disks.where(old) == disks.where(new) == ["n2"]
    for text in (said, disks.why(new)):
        assert "and so does service old" in text
    await disks.update(new, labels=new.spec.labels | {VOLUMES: "shared"})
    assert disks.why(old) + disks.why(new) == ""


@each(HARMLESS)
async def test_services_with_their_own_data_get_no_alarm(disks: Disks, case) -> None:
    old, new, said = await start(disks, case)
    assert disks.where(old) == disks.where(new) == ["n2"]
    assert disks.why(old) + disks.why(new) == ""
    assert "waits" not in said
    assert "so does" not in said


@pytest.mark.parametrize("case", [WAITING["two stacks"], WARNED["two stacks"]])
async def test_one_path_on_two_nodes_is_two_directories(disks: Disks, case) -> None:
    old, new, said = await start(disks, case, ("n1", "n2"))
    assert (disks.where(old), disks.where(new)) == (["n1"], ["n2"])
    assert disks.why(old) + disks.why(new) == ""
    assert "waits for service" not in said


@each(WAITING)
@pytest.mark.parametrize("release", ["0.2.0", "0.3.0"])
async def test_servers_that_ran_side_by_side_go_on_with_a_warning(disks, case, release) -> None:
    async with data_of_release(disks, release):
        old, new, _ = await start(disks, case)
    await disks.node("n2", availability=Availability.DRAIN)
    await disks.node("n2", availability=Availability.ACTIVE)
    assert disks.where(old) == disks.where(new) == ["n2"]
    assert "and so does service old" in disks.why(new)


async def test_a_waiting_global_task_reserves_nothing(disks: Disks) -> None:
    here = {"constraints": ["node.id==n2"]}
    await disks.world.create("old", container_spec=VOLUME, **here)
    await disks.rest()
    new = await disks.world.create("new", container_spec=VOLUME, global_=True, cpus=3, **here)
    await disks.rest()
    web = await disks.world.create("web", cpus=3, **here)
    await disks.rest()
    assert (disks.where(new), disks.where(web)) == ([], ["n2"])


async def test_a_second_server_on_nfs_waits_on_any_node(disks: Disks) -> None:
    nfs = replace(VOLUME, mounts=(replace(VOLUME.mounts[0], volume_options=ON_A_SERVER),))
    old, _, _ = await start(disks, (SAME, nfs, app()))
    new = await disks.world.create("second", container_spec=nfs)
    await disks.rest()
    await disks.update(old, image="postgres:16.1")
    assert (disks.where(old), disks.where(new)) == (["n2"], [])
    assert "waits for service old to stop" in disks.why(new)
    await disks.remove(old)
    assert len(disks.where(new)) == 1


@pytest.mark.parametrize("is_global", [False, True])
@pytest.mark.parametrize("end", ["stops", "node is down"])
async def test_a_renamed_server_on_nfs_starts_after_the_old_one(disks, is_global, end) -> None:
    nfs = replace(VOLUME, mounts=(replace(VOLUME.mounts[0], volume_options=ON_A_SERVER),))
    old, _, _ = await start(disks, (SAME, nfs, app()))
    disks.world.agents.stops_s = 80 if end == "stops" else None
    await disks.world.services.remove(old.id)
    more = {"global_": is_global, "constraints": ["node.id==n1"]}
    new = await disks.world.create("renamed", container_spec=nfs, **more)
    await disks.rest()
    assert disks.where(new) == []
    assert "until service old has stopped" in disks.world.tasks(new.id)[0].status.err
    await (disks.rest() if end == "stops" else disks.node("n2", state=NodeState.DOWN))
    await disks.rest()
    assert disks.where(new) == ["n1"]
