"""Tests the API operations on cluster volumes."""

from collections.abc import Awaitable

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.model.node import Availability
from common.model.secret import Driver, Secret, SecretSpec
from common.model.task import TaskState, VolumeAttachment
from common.model.volume import (
    AccessMode,
    AccessScope,
    BlockVolume,
    CapacityRange,
    ClusterVolume,
    ClusterVolumeSpec,
    MountVolume,
    PublishState,
    PublishStatus,
    TopologyRequirement,
    VolumeSecret,
)
from tests.support import build
from tests.unit.manager.api.conftest import World, world

__all__ = ["world"]

ACCESS = AccessMode(mount_volume=MountVolume())


def new_volume(name: str = "data", driver: str = "fake", **spec: object) -> ClusterVolume:
    given = ClusterVolumeSpec(**{"access_mode": ACCESS, **spec})  # type: ignore[arg-type]
    return ClusterVolume(id="", name=name, driver=driver, spec=given)


async def expect_error(work: Awaitable[object], kind: type[ShoalError], words: str) -> None:
    with pytest.raises(kind, match=words):
        await work


async def test_a_new_volume_can_be_found_by_its_name_id_and_driver(world: World) -> None:
    """Empty settings are not stored. Secrets are stored by name."""
    secret = Secret(id="s1", spec=SecretSpec(name="Key", data=b"x"))
    await world.put(build.node("n1", zone="a"), secret)
    made = await world.api.volumes.create(
        new_volume(
            secrets=(VolumeSecret(key="k", secret="s1"),),
            capacity_range=CapacityRange(),
            accessibility_requirements=TopologyRequirement(),
        )
    )
    assert made.spec == ClusterVolumeSpec(
        access_mode=ACCESS, secrets=(VolumeSecret(key="k", secret="Key"),)
    )
    assert world.api.volumes.get("DATA") == world.api.volumes.get(made.id[:8]) == made
    await expect_error(world.api.volumes.create(new_volume("data")), Conflict, "already exists")
    assert [v.name for v in world.api.volumes.list({"driver": ["fake"], "name": ["at"]})] == [
        "data"
    ]
    assert world.api.volumes.list({"dangling": ["false"]}) == []


@pytest.mark.parametrize(
    ("volume", "kind", "words"),
    [
        (new_volume("a b"), Invalid, "volume name 'a b' is not valid"),
        (new_volume(driver="local"), Invalid, "storage plugin"),
        (new_volume(access_mode=None), Invalid, "AccessMode"),
        (new_volume(access_mode=replace(ACCESS, block_volume=BlockVolume())), Invalid, "either"),
        (
            new_volume(capacity_range=CapacityRange(required_bytes=2, limit_bytes=1)),
            Invalid,
            "not a range",
        ),
        (new_volume(group="g" * 200_000), Invalid, "shorten its labels"),
        (new_volume(driver="fakee"), NotFound, "'fakee' does not run on any node"),
        (
            new_volume(secrets=(VolumeSecret(key="k", secret="no"),)),
            NotFound,
            "secret no not found",
        ),
        (
            new_volume(secrets=(VolumeSecret(key="k", secret="far"),)),
            Invalid,
            "far comes from driver v",
        ),
    ],
)
async def test_invalid_volumes_are_refused(
    world: World, volume: ClusterVolume, kind: type[ShoalError], words: str
) -> None:
    far = Secret(id="s1", spec=SecretSpec(name="far", driver=Driver(name="v")))
    await world.put(build.node("n1", zone="a"), far)
    await expect_error(world.api.volumes.create(volume), kind, words)


async def test_an_update_can_change_only_the_availability_of_a_volume(world: World) -> None:
    """Clients send the whole spec of a volume, or only the field that they change."""
    await world.put(build.volume(group="g"))
    volumes, old = world.api.volumes, world.api.volumes.get("data")
    version = old.version.index
    for change in (
        {"group": "other"},
        {"access_mode": replace(ACCESS, scope=AccessScope.MULTI)},
        {"capacity_range": CapacityRange(limit_bytes=1)},
        {"secrets": (VolumeSecret(key="k", secret="s"),)},
    ):
        spec = replace(old.spec, **change)  # type: ignore[arg-type]
        await expect_error(volumes.update("data", version, spec), Invalid, "cannot be changed")
    drained = replace(old.spec, availability=Availability.DRAIN, capacity_range=CapacityRange())
    await volumes.update("data", version, drained)
    assert volumes.get("data").spec == replace(old.spec, availability=Availability.DRAIN)
    await expect_error(volumes.update("data", version, old.spec), Conflict, "out of sequence")
    now = volumes.get("data").version.index
    await volumes.update("data", now, ClusterVolumeSpec())
    assert volumes.get("data").spec == old.spec


async def test_a_volume_in_use_can_only_be_removed_by_force(world: World) -> None:
    db = build.service("db", container_spec=build.with_volumes("data"))
    status = PublishStatus(node_id="n1", state=PublishState.PUBLISHED)
    other = build.service("other", container_spec=build.with_volumes("group:g"))
    has = (VolumeAttachment(id="volume-logs", source="group:g", target="/1"),)
    task = build.task(other, node="n1", state=TaskState.RUNNING, volumes=has)
    await world.put(db, build.volume(), build.volume("logs", publish_status=(status,)), task)
    await expect_error(world.api.volumes.remove("data"), Conflict, "in use by service db")
    await expect_error(world.api.volumes.remove("logs"), Conflict, f"in use by task {task.name}")
    await world.api.volumes.remove("logs", force=True)
    await expect_error(world.api.volumes.remove("logs"), NotFound, "logs not found")
    await world.api.services.remove("db")
    await world.api.volumes.remove("data")
    assert world.api.volumes.get("data").pending_delete


async def test_volumes_of_services_without_tasks_are_not_dangling(world: World) -> None:
    await world.put(
        build.service("db", container_spec=build.with_volumes("DATA", "group:g")),
        build.volume("data"),
        replace(build.volume("rows"), spec=ClusterVolumeSpec(group="g")),
        build.volume("junk"),
    )
    assert [one.name for one in world.api.volumes.list({"dangling": ["true"]})] == ["junk"]
    assert len(world.api.volumes.list({"dangling": ["false"]})) == 2
