"""Tests which data the backups cover."""

from common.model.mounts import Mount
from common.model.task import ContainerSpec
from manager.backups import coverage
from manager.store.view import View
from tests.support import build
from tests.support.memory_proposer import memory_store


async def with_database(kind: str, source: str, **more) -> View:
    container = ContainerSpec(image="db:1", mounts=(Mount(type=kind, source=source, target="/d"),))
    store = memory_store()
    await store.update(lambda tx: tx.put(build.service("db", container_spec=container, **more)))
    view = store.view()
    await store.close()
    return view


async def test_a_stopped_service_means_the_volumes_of_all_its_slots() -> None:
    view = await with_database("volume", "data-{{.Task.Slot}}", replicas=0)
    assert coverage.named(view, "db", ["data-1", "data-2", "logs-2"]) == ["data-1", "data-2"]


async def test_a_cluster_volume_is_listed_as_without_a_backup() -> None:
    view = await with_database("cluster", "disk")
    assert [(one.name, one.is_wanted) for one in coverage.uncovered(view)] == [("disk", False)]
