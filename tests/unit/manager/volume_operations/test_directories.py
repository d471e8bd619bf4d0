"""Tests what users are told when a service and the directory of its bind mount are parted."""

from msgspec.structs import replace

from common.model.mounts import Mount
from common.model.node import Node, Role
from manager.backups.coverage import find_uncovered_data
from tests.unit.manager.volume_operations.disks import NODES, Disks, other
from tests.unit.manager.volume_operations.scenarios import CERTS, start_with


async def test_a_move_says_first_that_a_directory_stays(disks: Disks) -> None:
    db = await start_with(disks, "db", CERTS, Mount(source="data", target="/data"))
    [old] = disks.where(db)
    said = await disks.move("data", other(old))
    assert f"db starts without the files of /srv/certs, which stay on {old}" in said[1]
    assert said[2].startswith("copying")
    assert f"the earlier files of its volume shop:/srv/certs are on {old}" in disks.why(db)


async def test_servers_that_share_settings_are_still_spread(disks: Disks) -> None:
    mounts = {name: Mount(source=name, target="/data") for name in ("es1", "es2", "es3")}
    servers = [await start_with(disks, name, own, CERTS) for name, own in mounts.items()]
    assert len({node for server in servers for node in disks.where(server)}) == 3


async def test_a_directory_for_each_slot_is_named_as_without_a_backup(disks: Disks) -> None:
    mount = Mount(type="bind", source="/srv/db-{{.Task.Slot}}", target="/data")
    await start_with(disks, "db", mount)
    assert [gap.name for gap in find_uncovered_data(disks.world.store.view())] == [mount.source]


async def set_role(disks: Disks, role: Role, *ids: str) -> None:
    for node in disks.world.store.view().find(Node):
        if node.id in ids:
            await disks.world.put(replace(node, role=role, spec=replace(node.spec, role=role)))
    await disks.rest()


async def test_a_service_waits_for_its_directory_on_a_demoted_node(disks: Disks) -> None:
    await set_role(disks, Role.MANAGER, *NODES)
    db = await start_with(disks, "db", CERTS, constraints=["node.role==manager"])
    [home] = disks.where(db)
    await set_role(disks, Role.WORKER, home)
    assert disks.where(db) == []
    assert f"waits for {home}, which does not meet" in disks.why(db)
    await disks.update(db)
    assert disks.where(db) == []
    await disks.update(db, constraints=[f"node.id=={other(home)}"])
    assert disks.where(db) == [other(home)]


async def test_a_new_constraint_for_a_role_leads_away_from_a_directory(disks: Disks) -> None:
    await set_role(disks, Role.WORKER, *NODES)
    db = await start_with(disks, "db", CERTS)
    [home] = disks.where(db)
    await set_role(disks, Role.MANAGER, other(home))
    await disks.update(db, constraints=["node.role==manager"])
    assert disks.where(db) == [other(home)]


async def test_a_demoted_node_holds_a_service_without_its_earlier_tasks(disks: Disks) -> None:
    await set_role(disks, Role.MANAGER, *NODES)
    db = await start_with(disks, "db", CERTS, constraints=["node.role==manager"])
    [home] = disks.where(db)
    await set_role(disks, Role.WORKER, home)
    await disks.update(db, replicas=0)
    await disks.update(db, replicas=1)
    assert disks.where(db) == []
    assert f"waits for {home}, which does not meet" in disks.why(db)


async def test_a_service_that_follows_a_label_is_told_where_its_files_are(disks: Disks) -> None:
    home = other()
    await disks.node(home, labels={"db": "yes"})
    db = await start_with(disks, "db", CERTS, constraints=["node.labels.db==yes"])
    await disks.node(home, labels={})
    await disks.node(other(home), labels={"db": "yes"})
    assert disks.where(db) == [other(home)]
    assert f"the earlier files of its volume shop:/srv/certs are on {home}" in disks.why(db)
