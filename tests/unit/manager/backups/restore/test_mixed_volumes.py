"""Tests that one `node recover` brings services back, whatever mix of volumes they have."""

import re

import pytest
from msgspec.structs import replace

from common.errors import Conflict
from common.model import project_mounts
from common.model.backups import BackupStatus, DataLoss
from common.model.base import Annotations
from common.model.extension_labels import STACK, VOLUMES
from common.model.mounts import Mount, VolumeOptions
from common.model.node import NodeState
from common.model.service import AnonymousVolume, ReplicatedJob, Service, ServiceMode
from common.model.stack import Stack, StackExpiry
from common.model.task import ContainerSpec
from common.protocol import backups as actions
from common.waiting import at_most
from manager.backups.restore import recovery_groups
from manager.backups.restore.node_recovery import NodeRecovery
from manager.backups.restore.request import RestoreRequest
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.orchestrator import kept_volumes
from manager.volume_operations import expired_volumes
from manager.volume_rules import records
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]


def mount(name):
    """A volume whose name has "cache" needs no backup. A path is a bind mount."""
    if name.startswith("/"):
        return Mount(type="bind", source=name, target=name)
    off = VolumeOptions(labels={"shoal.backup": "off"}) if "cache" in name else None
    return Mount(source=name, target=f"/{name}", volume_options=off)


async def create(disks, name, *volumes, labels=None, **more):
    """Create a service on n1 that may also run elsewhere."""
    container = ContainerSpec(image="app:1", args=(name,), mounts=tuple(map(mount, volumes)))
    labels = {STACK: name.partition("_")[0], **(labels or {})}
    service = await disks.world.create(
        name, container_spec=container, labels=labels, constraints=["node.id==n1"], **more
    )
    await disks.rest()
    await disks.update(service, constraints=[])
    return service


async def add_volume(disks, service, name):
    container = service.spec.task_template.container_spec
    mounts = (*container.mounts, mount(name))
    await disks.update(service, task={"container_spec": replace(container, mounts=mounts)})


async def back_up(nodes):
    await nodes.enable(schedule="@yearly")
    assert await nodes.run() == ""


async def recover(nodes, *may_be_empty, stopped=("n1",)):
    """Return the plan that was carried out, by volume."""

    def recovery():
        return NodeRecovery(nodes.store, nodes.restores, "n1", may_be_empty=may_be_empty)

    plan = {volume.name: volume for volume in (await recovery().plan()).volumes}
    if targets := {name: volume.to for name, volume in plan.items() if volume.to}:
        assert await error_of(await recovery().start(targets, stopped)) == ""
    await nodes.disks.rest()
    return plan


def why(nodes):
    found = run_checks(ClusterSnapshot(nodes.store.view(), LoopClock().now()))
    return "\n".join(f"{one.text} {one.remedy}" for one in found)


def stopped(disks):
    services = disks.world.store.view().find(Service)
    return {one.spec.name for one in services if not {*disks.where(one)} - {"n1"}}


def started_empty(disks):
    return {text.split()[0] for text in disks.stale}


MIXES = {
    "a cache beside uploads": {"a_web": ("uploads", "cache")},
    "only a cache": {"a_web": ("cache",)},
    "a cache that a worker shares": {"a_web": ("uploads", "cache"), "a_worker": ("cache",)},
    "uploads that a worker shares": {"a_web": ("uploads",), "a_worker": ("uploads", "cache")},
    "a cache between two backups": {"a_web": ("uploads", "cache"), "a_db": ("data", "cache")},
    "several stacks": {"a_web": ("uploads", "cache"), "b_db": ("data",), "c_web": ("cache2",)},
}


@pytest.mark.long_matrix
@pytest.mark.parametrize("mix", MIXES)
async def test_one_command_brings_all_services_back_and_names_what_is_empty(disks, nodes, mix):
    for name, volumes in MIXES[mix].items():
        await create(disks, name, *volumes)
    await back_up(nodes)
    nodes.seconds[actions.RESTORE] = 20
    files = dict(disks.on["n1"])
    await disks.node("n1", state=NodeState.DOWN)
    plan = await recover(nodes)
    caches = {name for name in files if "cache" in name}
    assert not stopped(disks)
    assert started_empty(disks) == {name for name in plan if plan[name].is_emptied} == caches
    assert "node recover" not in why(nodes)

    await disks.node("n1", state=NodeState.READY)
    assert not stopped(disks)
    assert disks.on["n1"] == files
    assert "cache" not in why(nodes)


@pytest.mark.parametrize(("source", "name"), [("later", "later"), ("/srv/logs", "a:/srv/logs")])
async def test_files_without_a_backup_are_given_up_only_by_name(disks, nodes, source, name):
    web = await create(disks, "a_web", "uploads", "cache")
    await create(disks, "b_db", "data")
    await back_up(nodes)
    await add_volume(disks, web, source)
    await disks.node("n1", state=NodeState.DOWN)
    plan = await recover(nodes)
    assert (stopped(disks), disks.stale) == ({"a_web"}, [])
    assert [one.name for one in plan.values() if one.is_emptied] == [name]

    [advice] = re.findall(r"without the files of .*?: shoal node recover .*?n1", why(nodes))
    assert advice.endswith(f"of {name}, cache: shoal node recover --allow-empty {name} n1")
    await recover(nodes, name)
    assert not stopped(disks)
    assert "uploads" not in started_empty(disks)


@pytest.mark.parametrize("has_backup", [True, False])
async def test_a_kept_anonymous_volume_is_data_like_any_other(
    disks, nodes, monkeypatch, has_backup
):
    web = await create(disks, "a_web", "uploads")
    await back_up(nodes)
    kept = AnonymousVolume(target="/media", name="a_web-media", slot=1, is_mounted=True)
    service = nodes.store.view().get(Service, web.id)
    await disks.world.put(replace(service, anonymous_volumes=(kept,)))
    monkeypatch.setattr(kept_volumes, "_as_reported", lambda *_: (kept,))  # no node reports here
    await disks.update(web)
    if has_backup:
        assert await nodes.run() == ""
    await disks.node("n1", state=NodeState.DOWN)
    plan = await recover(nodes)
    assert (plan[kept.name].is_emptied, bool(stopped(disks))) == (not has_backup,) * 2
    await recover(nodes, kept.name)
    assert not stopped(disks)
    assert started_empty(disks) == (set() if has_backup else {kept.name})


async def test_a_backup_that_is_in_doubt_is_advised_by_its_version(disks, nodes):
    await create(disks, "a_web", "uploads", "cache")
    await back_up(nodes)
    status = nodes.store.view().get(BackupStatus, "uploads")
    await disks.rest()
    assert await nodes.run() == ""
    newest = nodes.store.view().get(BackupStatus, "uploads")
    await disks.world.put(
        replace(newest, loss=DataLoss(text="it has shrunk", last_good=status.made_at))
    )
    await disks.node("n1", state=NodeState.DOWN)
    assert "shoal backup restore --to NODE a_web" in (await recover(nodes))["uploads"].obstacle
    assert "node recover" not in why(nodes)
    [version] = re.findall(r"backup restore --version (\S+) --to NODE uploads", why(nodes))
    assert await nodes.restore("uploads", version=version, to="n2") == ""
    await disks.rest()
    assert not stopped(disks)


async def test_a_service_that_was_left_waiting_starts_when_its_node_returns(disks, nodes):
    web = await create(disks, "a_web", "uploads", "cache")
    await back_up(nodes)
    await add_volume(disks, web, "later")
    await disks.node("n1", state=NodeState.DOWN)
    await recover(nodes)
    await disks.node("n1", state=NodeState.READY)
    assert (disks.where(web), disks.stale) == (["n1"], [])


async def test_a_failed_restore_keeps_the_cache(disks, nodes):
    web = await create(disks, "a_web", "uploads", "cache")
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    nodes.failures[actions.RESTORE] = "the repository is damaged"
    with pytest.raises(AssertionError, match="damaged"):
        await recover(nodes)
    await disks.node("n1", state=NodeState.READY)
    assert (disks.where(web), disks.stale) == (["n1"], [])


async def test_a_cache_is_not_given_up_beside_a_node_that_may_still_run(disks, nodes):
    await create(disks, "a_web", "cache")
    await disks.node("n1", state=NodeState.DOWN)
    with pytest.raises(Conflict, match="n1 may still run its tasks"):
        await recover(nodes, stopped=())
    assert stopped(disks) == {"a_web"}


async def test_a_cache_stays_if_its_service_can_run_nowhere_else(disks, nodes):
    web = await create(disks, "a_web", "cache")
    await disks.update(web, constraints=["node.id==n1"])
    await disks.node("n1", state=NodeState.DOWN)
    assert "no other node may run a_web" in (await recover(nodes))["cache"].obstacle
    assert "node recover" not in why(nodes)


async def test_the_backup_of_an_empty_volume_is_restored(disks, nodes):
    await create(disks, "a_web", "uploads")
    nodes.sizes["uploads"] = 0
    await nodes.enable(schedule="@yearly")
    assert await nodes.run(empty=("uploads",)) == ""
    await disks.node("n1", state=NodeState.DOWN)
    flags = ("--machine-is-off",)
    again = "shoal backup restore --machine-is-off --to n2 --allow-empty uploads a_web"
    with pytest.raises(Conflict, match=again):
        await nodes.restores.prepare(RestoreRequest(name="a_web", to="n2", old_home_flags=flags))
    assert (await recover(nodes))["uploads"].backup_at
    assert not stopped(disks)


@pytest.mark.parametrize("labels", [{VOLUMES: "per-node"}, {VOLUMES: "anywhere"}])
async def test_nothing_waits_for_the_files_that_each_node_has(disks, nodes, labels):
    await create(disks, "a_web", "pages", labels=labels, replicas=2)
    await create(disks, "a_db", "data")
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    assert [*await recover(nodes)] == ["data"]
    assert not stopped(disks)


async def test_restores_go_where_they_fit_together(disks, nodes):
    for name in "abc":
        await create(disks, f"{name}_db", f"{name}_data")
    nodes.sizes |= {"a_data": 6 * 10**8, "b_data": 1, "c_data": 6 * 10**8}  # a node has 10**9
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    plan = await recover(nodes)
    assert plan["a_data"].to != plan["c_data"].to
    assert not stopped(disks)


@pytest.mark.parametrize("error", ["", "the repository does not answer"])
async def test_a_node_lists_the_repository_once_for_all_volumes(disks, nodes, error):
    names = "abcdef"
    for name in names:
        await create(disks, f"{name}_db", f"{name}_data")
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    nodes.tasks.clear()
    nodes.error = error
    plan = await recover(nodes)
    assert [error in one.obstacle for one in plan.values()] == [True] * len(names)
    assert len(stopped(disks)) == (len(names) if error else 0)
    requests = 1 if error else 2  # the plan, and the restore
    assert len(nodes.done(actions.LIST)) == requests * (len(disks.on) - 1)


@pytest.mark.parametrize(("seconds", "is_reported"), [(-60, False), (60, True)])
async def test_only_files_from_after_the_backup_are_newer(disks, nodes, seconds, is_reported):
    await create(disks, "a_web", "uploads")
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    made_at = (await recover(nodes))["uploads"].backup_at
    assert "n1 may have newer files" in why(nodes)
    await disks.node("n1", state=NodeState.READY)
    record = records.get(nodes.store.view(), "uploads")
    measured = replace(record.find_copy("n1"), size=5, changed_at=made_at.timestamp() + seconds)
    await disks.world.put(records.with_copy(record, measured))
    assert ("volume uploads" in why(nodes)) == is_reported


async def test_one_command_gives_up_the_newer_files_of_a_stack_and_of_no_other(disks, nodes):
    for service, volume in (("a_web", "uploads"), ("a_db", "rows"), ("b_db", "others")):
        await create(disks, service, volume)
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    await recover(nodes)
    advised = set(re.findall(r"volume forget --from n1((?: [a-z]+)+)", why(nodes)))
    of_the_node = " others rows uploads"
    assert advised == {" uploads rows", " rows uploads", " others", of_the_node}


async def create_database(disks, image, *mounts):
    container = ContainerSpec(image=image, mounts=mounts)
    service = await disks.world.create(
        "a_db", container_spec=container, labels={STACK: "a"}, constraints=["node.id==n1"]
    )
    await disks.rest()
    await disks.update(service, constraints=[])
    return service


def without_backups(name, target):
    return replace(mount("cache"), source=name, target=target)


@pytest.mark.parametrize("had_backups", [False, True])
async def test_a_database_without_backups_starts_empty_only_by_name(disks, nodes, had_backups):
    """Its owner may have turned them off because of dumps that Shoal does not know."""
    data = without_backups("data", "/var/lib/postgresql/data")
    first = replace(data, volume_options=None) if had_backups else data
    db = await create_database(disks, "postgres:17", first)
    await back_up(nodes)
    container = ContainerSpec(image="postgres:17", mounts=(data,))
    await disks.update(db, task={"container_spec": container})
    await disks.node("n1", state=NodeState.DOWN)
    assert "database" in (await recover(nodes))["data"].obstacle
    assert (stopped(disks), disks.stale) == ({"a_db"}, [])

    await recover(nodes, "data")
    assert not stopped(disks)
    await disks.node("n1", state=NodeState.READY)
    assert disks.marks["n1"]["data"].is_kept  # so `volume prune` leaves it
    assert "volume data" in why(nodes)


@pytest.mark.parametrize(
    ("image", "target"), [("postgres:17", "/var/lib/postgresql/data"), ("redis:7", "/data")]
)
async def test_the_restore_of_another_volume_does_not_empty_a_database(disks, nodes, image, target):
    await create_database(disks, image, without_backups("data", target), mount("dumps"))
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    assert "data is on n1, dumps is on n2" in await nodes.restore("dumps", to="n2")
    await disks.rest()
    assert "data" not in started_empty(disks)


@pytest.mark.parametrize("others", [(), (mount("dumps"),)])
async def test_redis_starts_empty_with_a_warning_and_a_way_back(disks, nodes, others):
    await create_database(disks, "redis:7", without_backups("data", "/data"), *others)
    await create(disks, "a_web", "uploads")
    await create(disks, "b_web", "pages")
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    named = "without the files of data: shoal node recover n1"
    assert why(nodes).count(named) == 1 + len(others)  # not for the other stack
    assert "queued jobs" in (await recover(nodes))["data"].obstacle
    assert not stopped(disks)

    await disks.node("n1", state=NodeState.READY)
    assert disks.marks["n1"]["data"].is_kept
    assert "go back to them: shoal volume set-home data n1" in why(nodes)


async def test_a_volume_is_restored_if_one_of_its_writers_wants_backups(disks, nodes):
    await create(disks, "a_web", "files")
    await create_database(disks, "worker:1", without_backups("files", "/files"))
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    assert (await recover(nodes))["files"].backup_at
    assert (stopped(disks), disks.stale) == (set(), [])


async def test_a_job_that_mounts_all_volumes_puts_them_into_one_group(disks, nodes):
    await create(disks, "a_web", "cache", "files")
    await create(disks, "a_db", "rows")
    job = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=1, total_completions=1))
    container = ContainerSpec(image="job:1", mounts=tuple(map(mount, ("cache", "files", "rows"))))
    spec = build.service("a_report", container_spec=container).spec
    await disks.world.services.create(replace(spec, mode=job))
    await disks.rest()
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    groups = recovery_groups.find_groups(nodes.store.view(), "n1")
    assert [group.volumes for group in groups] == [("files", "rows", "cache")]
    await recover(nodes)
    assert stopped(disks) <= {"a_report"}


@pytest.mark.parametrize("seconds", [1, 15, 23, 25])
async def test_the_same_command_goes_on_after_a_change_of_leader(disks, nodes, seconds):
    await create(disks, "a_web", "uploads", "cache")
    await create(disks, "a_worker", "cache")
    await create(disks, "b_web", "cache2")
    await back_up(nodes)
    nodes.seconds[actions.RESTORE] = 20
    await disks.node("n1", state=NodeState.DOWN)
    async with at_most(seconds):
        await recover(nodes)
    await disks.change_leader()
    await recover(nodes)
    assert (stopped(disks), started_empty(disks)) == (set(), {"cache", "cache2"})


@pytest.mark.parametrize("has_backup", [True, False])
async def test_a_volume_of_project_files_is_data_like_any_other(disks, nodes, has_backup):
    """The project has only its first files, not what the application has written since."""
    await back_up(nodes)
    entry = project_mounts.ProjectMount(kind="volume", target="/media", source="./media")
    labels = {project_mounts.LABEL: project_mounts.to_label([entry])}
    container = ContainerSpec(image="app:1", labels=labels, mounts=(mount("media"),))
    web = await disks.world.create("a_web", container_spec=container, constraints=["node.id==n1"])
    await disks.rest()
    await disks.update(web, constraints=[])
    if has_backup:
        assert await nodes.run() == ""
    await disks.node("n1", state=NodeState.DOWN)
    await recover(nodes)
    assert (bool(stopped(disks)), disks.stale) == (not has_backup, [])
    await recover(nodes, "media")
    assert not stopped(disks)
    assert started_empty(disks) == (set() if has_backup else {"media"})


async def test_the_recovered_volumes_of_a_preview_still_expire_with_it(disks, nodes):
    names = ("uploads", "cache")
    owned = (replace(mount(name), volume_options=owned_options(name)) for name in names)
    await create_database(disks, "app:1", *owned)
    expiry = StackExpiry(created_at=LoopClock().now(), volumes=names, is_over=True)
    for name in names:  # as a deployment does
        await disks.world.put(replace(records.get(nodes.store.view(), name), owner="a"))
    await back_up(nodes)
    await disks.node("n1", state=NodeState.DOWN)
    await recover(nodes)
    assert (stopped(disks), started_empty(disks)) == (set(), {"cache"})

    await disks.node("n1", state=NodeState.READY)
    [service] = nodes.store.view().find(Service)
    [home] = disks.where(service)
    await disks.remove(service)
    await disks.world.put(Stack(id="a", spec=Annotations(name="a"), expiry=expiry))
    for name in names:
        found = expired_volumes.removable_copies(nodes.store.view(), "a", name)
        assert found == {(name, "n1"), (name, home)}


def owned_options(name):
    return VolumeOptions(labels={STACK: "a", "shoal.backup": "off" if name == "cache" else "on"})
