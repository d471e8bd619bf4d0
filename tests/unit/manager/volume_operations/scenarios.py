"""Starts services with local volumes, also as an earlier release, and reads their warnings."""

import contextlib
from collections.abc import AsyncIterator, Iterator

import pytest
from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.task import ContainerSpec, Task
from common.model.volume import VolumeHome
from manager.cluster_upgrade import is_below_floor, raise_to_floor
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.queries.nodes import is_placed
from manager.store.view import View
from manager.volume_rules import records
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.jobs.job_cluster import HOURLY, backup_template
from tests.unit.manager.volume_operations.disks import Disks

SHOP = {STACK: "shop"}
DIRECTORY = Mount(type="bind", source="/srv/db", target="/data")
CERTS = Mount(type="bind", source="/srv/certs", target="/certs")


@contextlib.asynccontextmanager
async def data_of_release(disks: Disks, release: str = "0.3.0") -> AsyncIterator[None]:
    """Store the services of this context as `release` did, and then open them with a new leader."""
    has_homes = release == "0.3.0"
    await disks.world.put(build.cluster(waits_for_homes=has_homes, release=release))
    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr("manager.volume_rules.records.put", lambda *_: None)
        # These releases hold no second writer back.
        earlier.setattr("manager.volume_rules.homes.writer_conflicts", lambda *_: {})
        yield
    store = disks.world.store
    for node in store.view().find(Node):
        inventory = VolumeInventory(plain=tuple(sorted(disks.on[node.id])))
        await disks.world.put(replace(node, volumes=inventory if has_homes else None))
    if has_homes:
        await disks.world.put(*_homes(store.view()))
    while is_below_floor(store.view()):
        await store.update(raise_to_floor)
    await disks.start_again()


def _homes(view: View) -> Iterator[VolumeHome]:
    """Yield the homes that release 0.3.0 stores: those of services with one task."""
    for service in view.find(Service):
        tasks = [task for task in view.find(Task, service_id=service.id) if is_placed(task)]
        for record in records.list_for_service(view, service):
            if len(tasks) == 1 and not record.is_bind_mount:
                yield VolumeHome(
                    id=f"{service.spec.name}/{record.id}",
                    volume=record.id,
                    service=service.spec.name,
                    service_id=service.id,
                    node_id=tasks[0].node_id,
                    hostname=tasks[0].node_id,
                )


async def with_backups(disks: Disks, *volumes: str, **more) -> Service:
    await disks.world.services.create(backup_template(**{"shoal.backup.restore": "restore"}))
    return await disks.create("db", *volumes, labels=HOURLY, **more)


async def start(disks: Disks, name: str, mount=None, image="postgres:16", **more) -> Service:
    mounts = (mount or Mount(source="data", target="/data"),)
    made = await disks.world.create(
        name, container_spec=ContainerSpec(image=image, mounts=mounts), **more
    )
    await disks.rest()
    return made


def warnings(disks: Disks, service: Service) -> str:
    return "\n".join(disks.world.services.warnings(service.id))


def reasons(disks: Disks, service: Service) -> list[str]:
    found = run_checks(ClusterSnapshot(disks.world.store.view(), LoopClock().now()))
    return [reason for problem in found if problem.id == service.id for reason in problem.reasons]


async def start_with(disks: Disks, name: str, *mounts: Mount, **more) -> Service:
    container = ContainerSpec(image="search:1", mounts=mounts)
    made = await disks.world.create(name, container_spec=container, labels=SHOP, **more)
    await disks.rest()
    return made
