"""Tests backups of volumes: the jobs that the cluster creates, their times, and restores."""

import asyncio
import contextlib
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.extension_labels import DEPENDS_ON, NEAR, STACK
from common.model.mounts import DriverConfig, Mount, VolumeOptions
from common.model.node import Node
from common.model.service import (
    GlobalJob,
    Service,
    ServiceMode,
)
from common.model.task import ContainerSpec, TaskState
from manager.backups.jobs.job_specs import restore_job_spec
from manager.backups.jobs.pre_backup_hooks import PreBackupHooks
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.specs import extensions
from manager.specs.outdated_tasks import constraints
from manager.store.store import View
from manager.volume_rules import record_updates
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.support.fakes.memory_proposer import LoopClock, memory_store
from tests.unit.manager.backups.jobs.job_cluster import (
    HOURLY,
    Containers,
    backup_template,
    database_settings,
    task_states,
    wait_for_job,
    world,
)
from tests.unit.manager.orchestrator.conftest import World

__all__ = ["world"]


async def test_a_backup_job_is_created_from_its_template(world: World) -> None:
    await world.services.create(backup_template(team="ops"))
    await world.create("db", **database_settings())
    made = (await wait_for_job(world)).spec
    container = made.task_template.container_spec
    assert container is not None
    assert (container.image, container.args) == ("restic:1", ("backup", "/volumes"))
    assert container.env == ("RESTIC_REPOSITORY=s3:x", "SHOAL_BACKUP_SERVICE=db")
    assert [(m.type, m.source, m.target, m.read_only) for m in container.mounts] == [
        ("bind", "/keys", "/keys", False),
        ("volume", "data", "/volumes/data", True),
    ]
    assert made.labels == {"team": "ops", "shoal.schedule": "@hourly", "shoal.backup.of": "db"}
    [node] = {task.node_id for task in world.tasks() if task.service_annotations.name == "db"}
    assert constraints(made.task_template) == (f"node.id in ({node})",)
    assert made.mode == ServiceMode(global_job=GlobalJob())


async def test_a_backup_runs_on_schedule_on_each_node_of_the_service(world: World) -> None:
    await world.services.create(backup_template())
    await world.create("db", replicas=2, **database_settings(**{"shoal.volumes": "per-node"}))
    made = await wait_for_job(world)
    assert task_states(world, made) == []
    await asyncio.sleep(3700)
    assert task_states(world, made) == [TaskState.COMPLETE] * 2  # one task on each node


async def test_a_forced_update_of_the_backup_job_makes_a_backup_at_once(world: World) -> None:
    await world.services.create(backup_template())
    await world.create("db", **database_settings())
    made = await wait_for_job(world)
    await world.update(made, task={"force_update": 1})
    await asyncio.sleep(60)
    assert task_states(world, made) == [TaskState.COMPLETE]


async def test_a_backup_job_follows_its_service_and_ends_with_the_label(world: World) -> None:
    await world.services.create(backup_template())
    service = await world.create("db", **database_settings())
    before = constraints((await wait_for_job(world)).spec.task_template)
    [node] = {task.node_id for task in world.tasks(service.id)}
    to = "n1" if node != "n1" else "n2"
    await world.update(
        service, task={"placement": build.task_spec(constraints=[f"node.id=={to}"]).placement}
    )

    def follows(view: View) -> bool:
        found = view.find(Service, name="db-backup")[0]
        return constraints(found.spec.task_template) == (f"node.id in ({to})",) != before

    await until(world.store, follows, "the backup is made on the new node")
    await world.update(service, labels={})
    await until(world.store, lambda view: not view.find(Service, name="db-backup"), "the job goes")


async def test_a_forgotten_volume_gets_no_backups(world: World) -> None:
    await world.services.create(backup_template())
    service = await world.create("db", **database_settings())
    await wait_for_job(world)
    await world.update(service, mode=build.service(replicas=0).spec.mode)
    await asyncio.sleep(60)
    await world.store.update(lambda tx: record_updates.forget(tx, "data"))
    await asyncio.sleep(10)
    assert not world.store.view().find(Service, name="db-backup")


async def test_backups_end_on_a_node_that_a_global_service_has_left(world: World) -> None:
    await world.services.create(backup_template())
    await world.create(
        "db", global_=True, constraints=["node.labels.db!=no"], **database_settings()
    )
    await asyncio.sleep(10)
    node = world.store.view().get(Node, "n1")
    assert node is not None
    excluded = replace(node, spec=replace(node.spec, labels={"db": "no"}))
    await world.store.update(lambda tx: tx.put(excluded))
    await asyncio.sleep(3700)
    made = await wait_for_job(world)
    assert {task.node_id for task in world.tasks(made.id)} == {"n2", "n3"}


async def test_a_service_has_no_backup_job_until_the_template_exists(world: World) -> None:
    await world.create("db", **database_settings())
    await asyncio.sleep(10)
    assert not world.store.view().find(Service, name="db-backup")
    await world.services.create(backup_template())
    assert await wait_for_job(world)


async def test_a_backup_starts_only_after_its_command_has_succeeded(world: World) -> None:
    containers: Any = Containers(1, 0, 0)
    commands = PreBackupHooks(world.store, containers)
    running = asyncio.get_running_loop().create_task(commands.run())
    await world.services.create(backup_template())
    service = await world.create(
        "db", **database_settings(**{"shoal.backup.before": "dump >/data/x"})
    )
    made = await wait_for_job(world)
    await asyncio.sleep(3605)
    [waiting] = world.tasks(made.id)
    assert waiting.status.err.endswith("in service db: the command ended with code 1: no such user")
    assert containers.asked == [(world.tasks(service.id)[0].id, ("sh", "-c", "dump >/data/x"))]
    await asyncio.sleep(30)
    assert task_states(world, made) == [TaskState.COMPLETE]
    await asyncio.sleep(3600)
    assert len(containers.asked) == 3
    assert task_states(world, made) == [TaskState.COMPLETE] * 2
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


@pytest.mark.parametrize(
    ("code", "reason"),
    [
        (None, "the result of the command is not known: the connection to node n1 is lost"),
        (5, "the command ended with code 5"),
    ],
)
async def test_a_backup_waits_if_its_command_fails_without_output(
    world: World, code: int | None, reason: str
) -> None:
    containers: Any = Containers(code, 0, output=b"")
    commands = PreBackupHooks(world.store, containers)
    running = asyncio.get_running_loop().create_task(commands.run())
    await world.services.create(backup_template())
    await world.create("db", **database_settings(**{"shoal.backup.before": "dump"}))
    made = await wait_for_job(world)
    await asyncio.sleep(3605)
    [waiting] = world.tasks(made.id)
    assert waiting.status.err.endswith(reason)
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running


@pytest.mark.parametrize(
    ("labels", "is_job", "words"),
    [
        ({"shoal.backup": "@daily"}, False, "shoal.backup.by is missing"),
        ({"shoal.backup.by": "restic"}, False, "shoal.backup is missing; set it to the time"),
        (HOURLY, True, "for services that run all the time"),
        ({"shoal.backup.restore": "restic restore"}, False, "is for the job that makes backups"),
        ({"shoal.backup.restore": ""}, True, "shoal.backup.restore is empty"),
    ],
)
def test_invalid_backup_labels_are_refused(
    labels: dict[str, str], is_job: bool, words: str
) -> None:
    spec = backup_template(**labels) if is_job else build.service("db", labels=labels).spec
    with pytest.raises(Invalid, match=words):
        extensions.validate_labels(spec)


@pytest.mark.parametrize("label", [DEPENDS_ON, NEAR])
async def test_a_backup_runs_if_its_template_names_a_service_of_its_stack(
    world: World, label: str
) -> None:
    template = backup_template(**{STACK: "shop", label: "db"})
    await world.create("shop_db", **database_settings(**{STACK: "shop"}))
    await world.services.create(replace(template, name="shop_restic"))
    made = await wait_for_job(world, "shop_db-backup")
    await asyncio.sleep(3700)
    assert task_states(world, made) == [TaskState.COMPLETE]


def test_a_restore_does_not_wait_for_the_service_that_it_has_stopped() -> None:
    template = backup_template(**{DEPENDS_ON: "db", NEAR: "db", "shoal.backup.restore": "get"})
    job = restore_job_spec(build.service("db").spec, template, "n1", {"data": "new"}, "latest")
    assert job.labels == {"shoal.backup.of": "db"}


async def test_the_command_before_a_backup_is_not_left_out_while_a_task_starts() -> None:
    store, db = memory_store(), build.service("db")
    containers: Any = Containers()
    commands = PreBackupHooks(store, containers)
    task = build.task(db, node="n1", state=TaskState.STARTING)
    await store.update(lambda tx: tx.put(task))
    with pytest.raises(Conflict, match="still starting"):
        await commands.run_in_service(db, "dump")
    # A task on a lost node keeps its last state.
    await store.update(lambda tx: tx.put(replace(task, desired_state=TaskState.SHUTDOWN)))
    await commands.run_in_service(db, "dump")


async def why(world: World) -> str:
    await asyncio.sleep(30)
    return "".join(
        f"{p.text}: {p.reasons[0]}"
        for p in run_checks(ClusterSnapshot(world.store.view(), LoopClock().now()))
    )


async def test_a_backup_job_that_cannot_be_created_is_a_problem(world: World) -> None:
    namesake = await world.create("db-backup")
    await world.create("db", **database_settings())
    assert await why(world) == "has no backup job: the job restic does not exist"
    await world.services.create(backup_template())
    assert await why(world) == "has no backup job: another service has the name db-backup"
    await world.services.remove(namesake.id)
    assert await why(world) == ""


async def test_a_backup_job_that_cannot_follow_its_service_is_a_problem(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise Invalid("refused")

    await world.services.create(backup_template())
    db = await world.create("db", **database_settings())
    assert await why(world) == ""
    monkeypatch.setattr("manager.backups.jobs.backup_jobs.store_service_update", refuse)
    await world.update(db, labels=HOURLY | {"shoal.backup": "@daily"})
    assert (await why(world)).startswith("has an outdated backup job")


async def test_a_backup_job_that_comes_first_creates_a_volume_with_its_options(
    world: World,
) -> None:
    nfs = DriverConfig(options={"type": "nfs", "device": ":/wal"})
    options = VolumeOptions(driver_config=nfs, subpath="db")
    mounts = (Mount(source="wal", target="/wal", volume_options=options),)
    await world.services.create(backup_template())
    await world.create("db", labels=HOURLY, container_spec=ContainerSpec(image="a", mounts=mounts))
    mount = (await wait_for_job(world)).spec.task_template.container_spec.mounts[-1]
    assert mount.volume_options == VolumeOptions(driver_config=nfs, no_copy=True)


async def test_backups_of_a_service_without_a_named_volume_are_a_problem(world: World) -> None:
    await world.services.create(backup_template())
    mounts = (Mount(type="bind", source="/srv/db", target="/var/lib/db"),)
    await world.create("db", labels=HOURLY, container_spec=ContainerSpec(image="a", mounts=mounts))
    await asyncio.sleep(60)
    assert [
        one.text for one in run_checks(ClusterSnapshot(world.store.view(), LoopClock().now()))
    ] == ["gets no backups"]
