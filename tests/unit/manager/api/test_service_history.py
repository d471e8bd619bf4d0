"""Tests the earlier specs of a service, and the return to each of them."""

import random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound
from common.model.base import to_builtins
from common.model.service import ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.task import ContainerSpec
from manager.specs import revisions
from tests.support import build
from tests.unit.manager.api.conftest import World


def spec(image: str = "web:1", **more: Any) -> ServiceSpec:
    return build.service("web", image=image, **more).spec


async def updated(world: World, new: ServiceSpec, **more: Any) -> Service:
    version = world.api.services.get("web").version.index
    return await world.api.services.update("web", version, new, **more)


def listed(world: World) -> list[tuple[int, str, str]]:
    return [
        (revision.number, revision.cause, image(found))
        for revision, found in world.api.services.history("web")
    ]


def image(found: ServiceSpec) -> str:
    container = found.task_template.container_spec
    return "" if container is None else container.image


async def test_each_change_of_the_spec_creates_a_revision(world: World) -> None:
    made = await world.api.services.create(spec())
    assert listed(world) == [(1, "create", "web:1")]
    ((first, _),) = world.api.services.history("web")
    assert first.at == made.created_at
    await updated(world, spec("web:2"))
    await updated(world, spec("web:2"))  # an update without a change
    await updated(world, spec("web:3"))
    await updated(world, spec(), rollback="previous")
    assert listed(world) == [
        (4, "rollback", "web:2"),
        (3, "update", "web:3"),
        (2, "update", "web:2"),
        (1, "create", "web:1"),
    ]


async def test_scaling_changes_the_present_revision_and_creates_none(world: World) -> None:
    await world.api.services.create(spec(replicas=2))
    await updated(world, spec(replicas=5))
    assert listed(world) == [(1, "create", "web:1")]
    await updated(world, spec("web:2", replicas=7))
    back = await updated(world, spec(), rollback_to=1)
    assert back.spec.mode == spec(replicas=5).mode


async def test_a_rollback_keeps_the_replicas_of_an_autoscaled_service(
    world: World,
) -> None:
    by_use = {"shoal.autoscale": "1-9", "shoal.autoscale.cpu": "0.5"}
    await world.api.services.create(spec(replicas=2, labels=by_use))
    busy = await updated(world, spec("web:2", replicas=7, labels=by_use))
    back = await updated(world, spec(), rollback="previous")
    assert (image(back.spec), back.spec.mode) == ("web:1", busy.spec.mode)


async def test_a_service_can_return_to_an_earlier_revision(world: World) -> None:
    """The rollback settings of the service apply. The return can be reversed."""
    for number in (1, 2, 3):
        new = spec(f"web:{number}")
        await (world.api.services.create(new) if number == 1 else updated(world, new))
    back = await updated(world, spec(), rollback_to=1)
    assert back.previous_spec is not None
    assert (image(back.spec), image(back.previous_spec)) == ("web:1", "web:3")
    assert back.update_status is not None
    assert back.update_status.state == "rollback_started"
    assert listed(world)[0] == (4, "rollback to 1", "web:1")
    assert image((await updated(world, spec(), rollback="previous")).spec) == "web:3"


@pytest.mark.parametrize(
    ("choice", "says"),
    [
        ({"rollback_to": 3}, "in revision 3 already"),
        ({"rollback_to": 9}, "no earlier revision 9; kept: 1, 2"),
        ({"rollback_to": 0}, "no earlier revision 0"),
        ({"rollback_to": 1, "rollback": "previous"}, "cannot be combined"),
    ],
)
async def test_a_return_to_an_invalid_revision_is_refused(
    world: World, choice: dict[str, Any], says: str
) -> None:
    await world.api.services.create(spec())
    await updated(world, spec("web:2"))
    before = await updated(world, spec("web:3"))
    with pytest.raises(Invalid, match=says):
        await updated(world, spec(), **choice)
    assert world.api.services.get("web") == before


async def test_a_rollback_is_refused_if_its_network_or_port_is_not_available(world: World) -> None:
    await world.put(build.network("front"))
    await world.api.services.create(spec(networks=["front"]))
    await updated(world, spec("web:2", ports=[build.port(80, 8080)]))
    await updated(world, spec("web:3"))
    await world.api.networks.remove("front")
    other = build.service("other", ports=[build.port(80, 8080)]).spec
    await world.api.services.create(other)
    with pytest.raises(NotFound, match="network"):
        await updated(world, spec(), rollback_to=1)
    with pytest.raises(Conflict, match="'8080' is already in use"):
        await updated(world, spec(), rollback_to=2)
    with pytest.raises(Conflict, match="'8080' is already in use"):
        await updated(world, spec(), rollback="previous")


async def test_a_job_runs_again_after_its_return_to_a_revision(world: World) -> None:
    job = ServiceMode(replicated_job=ReplicatedJob())
    await world.api.services.create(replace(spec(), mode=job))
    await updated(world, replace(spec("web:2"), mode=job))
    back = await updated(world, spec(), rollback_to=1)
    assert back.update_status is None
    assert back.job_status is not None
    assert back.job_status.job_iteration.index == 2


async def test_ten_earlier_revisions_are_kept_in_a_small_form(world: World) -> None:
    await world.api.services.create(spec())
    for number in range(2, 31):
        await updated(world, spec(f"web:{number}"))
    assert [number for number, _, _ in listed(world)] == list(range(30, 19, -1))
    stored = world.api.services.get("web")
    with_history = len(msgspec.msgpack.encode(stored))
    without = len(msgspec.msgpack.encode(replace(stored, revisions=())))
    assert with_history - without < 5000
    assert "Revisions" not in to_builtins(await world.api.services.create(build.service("b").spec))


async def test_fewer_revisions_of_large_specs_are_kept(world: World) -> None:
    rng = random.Random(1)
    await world.api.services.create(spec())
    for _ in range(10):
        large = ContainerSpec(image="web:1", env=(f"A={rng.randbytes(7000).hex()}",))
        await updated(world, spec(container_spec=large))
    packed = [one.packed for one in world.api.services.get("web").revisions]
    assert 2 <= len(packed) < 10
    assert sum(map(len, packed)) <= revisions.KEPT_BYTES


async def test_a_rollback_across_a_forced_run_does_not_start_a_scheduled_job(world: World) -> None:
    mode = ServiceMode(replicated_job=ReplicatedJob())
    job = replace(spec(labels={"shoal.schedule": "0 3 1 * *"}), mode=mode)
    await world.api.services.create(job)
    tried = replace(job, task_template=build.task_spec("web:2", force_update=1))
    forced = await updated(world, tried)
    back = await updated(world, job, rollback="previous")
    assert (image(back.spec), back.job_status) == ("web:1", forced.job_status)
