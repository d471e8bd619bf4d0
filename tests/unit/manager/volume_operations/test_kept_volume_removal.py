"""Tests when a stack's kept anonymous volumes go, and when they stay."""

import asyncio

import pytest

from common.model.stack import Stack
from tests.unit.manager.volume_operations.image_volumes import running_stacks

HOUR = 3600
SHOP, PREVIEW = (f"{stack}_db-var-lib-postgresql-data" for stack in ("shop", "pr"))
RANDOM = "5e" * 32


@pytest.mark.parametrize("random_name", ["", RANDOM])
@pytest.mark.parametrize(
    "before", ["", "service scale pr_db=0", "service rm pr_db", "volume move {} {}"]
)
async def test_an_expiry_takes_the_stacks_own_volume_along(random_name, before):
    async with running_stacks() as stacks:
        await stacks.deploy("shop")
        await stacks.deploy("pr", expires="1h", random_name=random_name)
        volume = random_name or PREVIEW
        [other] = (machine.name for machine in stacks.machines if volume not in machine.volumes)
        if before:
            await stacks.run(before.format(volume, other))
        assert volume in stacks.volumes()
        await asyncio.sleep(2 * HOUR)
        assert stacks.volumes() == [SHOP]
        assert not stacks.cluster.store.view().find(Stack, name="pr")


async def test_an_expiry_leaves_the_volume_of_an_earlier_stack_with_that_name():
    async with running_stacks() as stacks:
        await stacks.deploy("pr")
        await stacks.run("stack rm pr")
        await stacks.deploy("pr", expires="1h")
        assert len(stacks.volumes()) == 2
        await asyncio.sleep(2 * HOUR)
        assert stacks.volumes() == [PREVIEW]


@pytest.mark.parametrize("random_name", ["", RANDOM])
async def test_the_volume_stays_until_the_stack_is_removed_with_its_volumes(random_name):
    async with running_stacks() as stacks:
        await stacks.deploy("shop")
        await stacks.deploy("pr", random_name=random_name)
        stacks.rows("pr").add(1)
        await stacks.run("stack rm pr")
        await asyncio.sleep(2 * HOUR)
        await stacks.deploy("pr")
        assert stacks.rows("pr") == set()
        old = random_name or PREVIEW
        assert [m.volumes[old].writes for m in stacks.machines if old in m.volumes] == [{1}]
        await stacks.run("stack rm --volumes pr")
        assert stacks.volumes() == [SHOP]
