"""Starts services with local volumes, also as an earlier release, and reads their warnings."""

from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.service import Service
from common.model.task import ContainerSpec
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.backups.jobs.job_cluster import HOURLY, backup_template
from tests.unit.manager.volume_operations.disks import NODES, Disks

SHOP = {STACK: "shop"}
DIRECTORY = Mount(type="bind", source="/srv/db", target="/data")
CERTS = Mount(type="bind", source="/srv/certs", target="/certs")


async def work_as(disks: Disks, **release: str) -> None:
    await disks.world.put(build.cluster(waits_for_homes=True, **release))
    await disks.rest()


async def as_earlier_release(disks: Disks) -> None:
    await work_as(disks, release="0.3.0")
    for node in NODES:
        await disks.connect(node)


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
