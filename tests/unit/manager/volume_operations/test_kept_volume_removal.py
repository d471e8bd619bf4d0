"""Tests when a stack's kept anonymous volumes go, and when they stay."""

import pytest

from common.model.stack import Stack
from tests.unit.manager.volume_operations.image_volumes import running_stacks

pytestmark = pytest.mark.slow

SHOP, PREVIEW = (f"{stack}_db-var-lib-postgresql-data" for stack in ("shop", "pr"))
RANDOM = "5e" * 32


@pytest.mark.long_matrix
@pytest.mark.parametrize("random_name", ["", RANDOM])
@pytest.mark.parametrize(
    "before", ["", "service scale pr_db=0", "service rm pr_db", "volume move {} {}"]
)
async def test_an_expiry_takes_the_stacks_own_volume_along(random_name, before):
    async with running_stacks(workers=1) as stacks:
        await stacks.deploy("shop")
        await stacks.deploy("pr", expires=True, random_name=random_name)
        volume = random_name or PREVIEW
        [database] = stacks.cluster.running("pr_db")
        [other] = {"m1", "w1"} - {database.machine.name}
        if before:
            await stacks.run(before.format(volume, other))
        assert volume in stacks.volumes()
        await stacks.outlast_expiry()
        assert stacks.volumes() == [SHOP]
        assert not stacks.cluster.view().find(Stack, name="pr")


async def test_an_expiry_leaves_the_volume_of_an_earlier_stack_with_that_name():
    async with running_stacks() as stacks:
        await stacks.deploy("pr")
        await stacks.run("stack rm pr")
        await stacks.deploy("pr", expires=True)
        assert len(stacks.volumes()) == 2
        await stacks.outlast_expiry()
        assert stacks.volumes() == [PREVIEW]


@pytest.mark.long_matrix
@pytest.mark.parametrize("random_name", ["", RANDOM])
async def test_the_volume_stays_until_the_stack_is_removed_with_its_volumes(random_name):
    async with running_stacks() as stacks:
        await stacks.deploy("shop")
        await stacks.deploy("pr", random_name=random_name)
        stacks.add_row("pr", 1)
        await stacks.run("stack rm pr")
        await stacks.outlast_expiry()
        await stacks.deploy("pr")
        assert stacks.rows("pr") == set()
        old = stacks.cluster["m1"].daemon.engine.volumes.path(random_name or PREVIEW)
        assert [file.name for file in old.iterdir()] == ["1"]
        await stacks.run("stack rm --volumes pr")
        assert stacks.volumes() == [SHOP]
