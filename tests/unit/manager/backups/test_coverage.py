"""Tests which data the backups cover."""

import pytest
from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.service import ReplicatedJob, ServiceMode
from common.model.task import ContainerSpec, ContainerStatus, TaskState, TaskStatus
from manager.backups import coverage
from manager.queries import ephemeral_data
from manager.store.view import View
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store


async def with_database(kind: str, source: str, **more) -> View:
    container = ContainerSpec(image="db:1", mounts=(Mount(type=kind, source=source, target="/d"),))
    store = memory_store()
    await store.update(lambda tx: tx.put(build.service("db", container_spec=container, **more)))
    view = store.view()
    await store.close()
    return view


async def test_a_stopped_service_means_the_volumes_of_all_its_slots() -> None:
    view = await with_database("volume", "data-{{.Task.Slot}}", replicas=0)
    assert coverage.select_volumes(view, "db", ["data-1", "data-2", "logs-2"]) == [
        "data-1",
        "data-2",
    ]


async def test_a_cluster_volume_is_listed_as_without_a_backup() -> None:
    view = await with_database("cluster", "disk")
    assert [(one.name, one.is_wanted) for one in coverage.find_uncovered_data(view)] == [
        ("disk", False)
    ]


@pytest.mark.parametrize("labels", [{}, {STACK: "s"}])
@pytest.mark.parametrize(
    ("image", "args", "target", "declared", "lost"),
    [
        (
            "postgres:17",
            (),
            "/var/lib/postgresql",
            ("/var/lib/postgresql/data",),
            ["/var/lib/postgresql/data"],
        ),
        ("postgres:18", (), "/var/lib/postgresql", ("/var/lib/postgresql",), []),
        ("redis:8", ("redis-server", "--appendonly", "yes"), "", (), ["/data"]),
        ("redis:8", ("redis-server", "--save", ""), "", (), []),
        ("redis:8", (), "/data", (), []),
        ("redis:8", ("--dir", "/srv"), "/data", (), ["/srv"]),
        ("mongo", (), "/data/db", ("/data/db", "/data/configdb"), []),
        ("mongo", ("--configsvr",), "/data/db", ("/data/configdb",), ["/data/configdb"]),
    ],
)
async def test_data_outside_of_named_volumes_is_listed(labels, image, args, target, declared, lost):
    mounts = (Mount(source="data", target=target),) if target else ()
    container = ContainerSpec(image=image, args=args, mounts=mounts)
    service, store = build.service("db", container_spec=container, labels=labels), memory_store()
    status = TaskStatus(
        state=TaskState.RUNNING, container_status=ContainerStatus(), image_volumes=declared
    )
    task = replace(build.task(service), status=status)
    await store.update(lambda tx: [tx.put(service), tx.put(task)])
    assert [one.name for one in coverage.find_uncovered_data(store.view())] == [
        f"db:{at}" for at in lost
    ]
    assert len(ephemeral_data.warnings(store.view(), service)) == len(lost) * len(labels)
    await store.close()


async def test_the_mounts_of_a_job_are_listed_but_not_the_volumes_of_its_image() -> None:
    mounts = (Mount(type="bind", source="/srv/out", target="/out"), Mount(target="/work"))
    job = build.service("dump", container_spec=ContainerSpec(image="postgres", mounts=mounts))
    job = replace(job, spec=replace(job.spec, mode=ServiceMode(replicated_job=ReplicatedJob())))
    status = TaskStatus(
        state=TaskState.COMPLETE, container_status=ContainerStatus(), image_volumes=("/data",)
    )
    store = memory_store()
    await store.update(lambda tx: [tx.put(job), tx.put(build.task(job, status=status))])
    found = {one.name: one.is_wanted for one in coverage.find_uncovered_data(store.view())}
    assert found == {"/srv/out": False, "dump:/work": True}
    await store.close()
