"""Tests that a service is scaled although its last change was stored by a clock that was ahead."""

import asyncio
import datetime as dt

from msgspec.structs import replace

from common.model.service import AutoscaleStatus
from tests.unit.manager.orchestrator.fake_load import (
    Load,
    autoscale_labels,
    load,
    replicas,
)

__all__ = ["load"]


async def test_replicas_are_added_after_the_clock_is_set_back(load: Load) -> None:
    web = await load.world.create(replicas=2, labels=autoscale_labels(cpu="0.5"))
    future = load.world.leader.clock.now() + dt.timedelta(days=365)
    status = AutoscaleStatus(at=future, replicas_before=1, replicas=2, message="")
    await load.world.put(replace(load.world.services.get(web.id), autoscale=status))
    load.cpus = 2.9
    await asyncio.sleep(60)
    assert replicas(load.world, web) == 6
