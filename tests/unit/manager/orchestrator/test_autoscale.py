"""Tests services whose number of replicas follows the resource use of their tasks."""

import asyncio
import datetime as dt
from typing import Any

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model import extension_labels
from common.model.service import ReplicatedService, ServiceMode
from common.model.task import ResourceRequirements, Resources
from common.protocol.task_usage import MeasuredUsage
from manager.orchestrator.autoscale import recommend_replicas
from manager.specs.extensions import AutoscalePolicy, AutoscaleTarget
from tests.support import build
from tests.support.fakes.fake_agents import running
from tests.unit.manager.orchestrator.conftest import World
from tests.unit.manager.orchestrator.fake_load import Load, autoscale_labels, load, replicas

__all__ = ["load"]

MIB = 1 << 20


async def test_a_service_scales_up_at_once_and_down_after_the_cooldown(load: Load) -> None:
    world = load.world
    load.cpus = 1.0
    web = await world.create(replicas=2, labels=autoscale_labels(cpu="0.5"))
    await asyncio.sleep(400)
    assert replicas(world, web) == 2  # this number fits the load
    load.cpus = 2.9
    await asyncio.sleep(25)
    assert replicas(world, web) == 6
    status = world.services.get(web.id).autoscale
    assert status is not None
    assert (status.replicas_before, status.replicas) == (2, 6)
    assert status.message == "cpu 1.45 for each replica, target 0.50"
    load.cpus = 100.0
    await asyncio.sleep(120)
    assert replicas(world, web) == 10  # the maximum that the spec allows
    load.cpus = 1.6
    await asyncio.sleep(170)
    assert replicas(world, web) == 10
    await asyncio.sleep(40)
    assert replicas(world, web) == 4
    load.cpus = 0.0
    await asyncio.sleep(400)
    assert replicas(world, web) == 2
    assert world.services.get(web.id).revisions == ()  # there is no earlier spec for a rollback


async def test_a_short_drop_in_load_removes_no_replicas(load: Load) -> None:
    world = load.world
    load.cpus = 3.0
    web = await world.create(replicas=6, labels=autoscale_labels(cpu="0.5", cooldown="1m"))
    await asyncio.sleep(120)
    for _ in range(5):
        load.cpus = 0.1
        await asyncio.sleep(40)
        load.cpus = 3.0
        await asyncio.sleep(20)
    assert replicas(world, web) == 6


async def test_the_first_load_report_after_a_gap_removes_no_replicas(load: Load) -> None:
    world = load.world
    load.cpus = 3.0
    web = await world.create(replicas=6, labels=autoscale_labels(cpu="0.5"))
    await asyncio.sleep(300)
    load.silent = True
    await asyncio.sleep(300)
    load.silent, load.cpus = False, 0.1
    await asyncio.sleep(170)
    assert replicas(world, web) == 6
    await asyncio.sleep(40)
    assert replicas(world, web) == 2


async def test_autoscaling_changes_nothing_without_load_reports(load: Load) -> None:
    """A new leader also waits for a whole cool-down time before it removes replicas."""
    world = load.world
    load.silent = True
    web = await world.create(replicas=6, labels=autoscale_labels(cpu="0.5"))
    await asyncio.sleep(1000)
    assert replicas(world, web) == 6
    load.silent = False
    await world.leader.kill()
    world.leader.start()
    await asyncio.sleep(170)
    assert replicas(world, web) == 6
    await asyncio.sleep(40)
    assert replicas(world, web) == 2


async def test_replica_limits_apply_even_without_load_reports(load: Load) -> None:
    """With reports, a service can also be scaled by its memory use."""
    world = load.world
    load.silent = True
    web = await world.create(replicas=1, labels=autoscale_labels("3-4", memory="100m"))
    await asyncio.sleep(15)
    assert replicas(world, web) == 3
    load.silent, load.memory = False, 150 * MIB
    await asyncio.sleep(60)
    assert replicas(world, web) == 4
    assert load.asked.keys() == {task.id for task in running(world.tasks())}
    await world.services.remove(web.id)
    await asyncio.sleep(60)
    version = world.store.version
    await asyncio.sleep(600)
    assert world.store.version == version


async def test_an_update_without_a_replica_number_keeps_the_autoscaled_number(load: Load) -> None:
    world = load.world
    load.cpus = 3.0
    web = await world.create(replicas=2, labels=autoscale_labels(cpu="0.5"))
    await asyncio.sleep(100)
    assert replicas(world, web) == 6
    nothing = ServiceMode(replicated=ReplicatedService())
    await world.update(web, image="web:2", mode=nothing)
    assert replicas(world, web) == 6
    await world.update(web, mode=nothing, labels={})
    assert replicas(world, web) == 1


USED = MeasuredUsage(1.0, 100 * MIB, dt.datetime(2024, 1, 1, tzinfo=dt.UTC))


def test_replicas_without_load_reports_count_as_idle_or_as_busy() -> None:
    """For scaling up, such replicas count as idle, and for scaling down as busy."""
    rule = AutoscalePolicy(1, 100, cpu=AutoscaleTarget(0.5))
    spec = build.task_spec()
    up = recommend_replicas(rule, spec, 4, [USED, None, None, None])
    assert up is not None
    assert (up.up, up.down) == (4, 4)
    down = recommend_replicas(rule, spec, 8, [USED, *[None] * 3])
    assert down is not None
    assert (down.up, down.down) == (8, 5)
    assert recommend_replicas(rule, spec, 4, [None] * 4) is None


def test_autoscaling_follows_the_target_that_needs_the_most_replicas() -> None:
    rule = AutoscalePolicy(1, 100, cpu=AutoscaleTarget(0.5), memory=AutoscaleTarget(10 * MIB))
    found = recommend_replicas(rule, build.task_spec(), 1, [USED])
    assert found is not None
    assert (found.up, found.why) == (10, "memory 100 MiB for each replica, target 10 MiB")


def test_percentage_targets_are_of_the_limit_or_else_the_reservation() -> None:
    rule = AutoscalePolicy(1, 100, cpu=AutoscaleTarget(50, percent=True))
    for limit, reserved, expected in ((2, 4, 1), (0, 4, 1), (1, 0, 2), (0, 0, None)):
        resources = ResourceRequirements(
            limits=Resources(nano_cpus=limit * 10**9),
            reservations=Resources(nano_cpus=reserved * 10**9),
        )
        spec = replace(build.task_spec(), resources=resources)
        found = recommend_replicas(rule, spec, 1, [USED])
        assert (found.up if found is not None else None) == expected


@pytest.mark.parametrize(
    ("labels", "why"),
    [
        (autoscale_labels("0-4", cpu="1"), "MIN is at least 1"),
        (autoscale_labels("5-4", cpu="1"), "write MIN-MAX"),
        (autoscale_labels("2", cpu="1"), "write MIN-MAX"),
        (autoscale_labels(), "has no target"),
        (autoscale_labels(cooldown="1m"), "has no target"),
        ({extension_labels.AUTOSCALE_CPU: "1"}, "shoal.autoscale is missing"),
        (autoscale_labels(cpu="0"), "write 0.5 or 60%"),
        (autoscale_labels(cpu="1m"), "write 0.5 or 60%"),
        (autoscale_labels(cpu="nan"), "write 0.5 or 60%"),
        (autoscale_labels(memory="1x"), "write 200m or 60%"),
        (autoscale_labels(cpu="60%"), "the service has none"),
    ],
)
async def test_invalid_autoscale_labels_are_refused(
    world: World, labels: dict[str, str], why: str
) -> None:
    with pytest.raises(Invalid, match=why):
        await world.create(labels=labels)


async def test_only_replicated_services_can_be_autoscaled(world: World) -> None:
    settings: dict[str, Any] = {"global_": True, "labels": autoscale_labels(cpu="1")}
    with pytest.raises(Invalid, match="for replicated services only"):
        await world.create(**settings)
    await world.create(cpus=0.5, labels=autoscale_labels(cpu="60%"))


async def test_replicas_for_a_short_peak_stay_for_the_whole_cooldown(load: Load) -> None:
    world = load.world
    load.cpus = 1.0
    web = await world.create(replicas=2, labels=autoscale_labels(cpu="0.5"))
    await asyncio.sleep(400)
    load.cpus = 3.0
    await world.store.wait_until(lambda _: replicas(world, web) == 6)
    load.cpus = 1.0
    await asyncio.sleep(170)
    assert replicas(world, web) == 6
    await asyncio.sleep(40)
    assert replicas(world, web) == 2


async def test_an_overloaded_service_keeps_the_replicas_that_do_not_run_yet(load: Load) -> None:
    world = load.world
    load.cpus = 2.0  # all that two tasks can use
    web = await world.create(replicas=2, labels=autoscale_labels(cpu="0.8"))
    await world.all_running(web, 2)
    world.agents.full = True
    await world.update(web, mode=ServiceMode(replicated=ReplicatedService(replicas=10)))
    await asyncio.sleep(600)
    assert replicas(world, web) == 10
