"""Tests backups and restores of a stack's kept anonymous volumes."""

import contextlib

import pytest

from common.errors import Conflict
from common.model.backups import BackupPlanCreate, backup_version
from manager.backups.restore.request import RestoreRequest
from tests.support.cluster.backup_repository import BackupRepository
from tests.unit.manager.backups.repository import KIT, error_of
from tests.unit.manager.volume_operations.image_volumes import running_stacks

pytestmark = pytest.mark.slow

RANDOM = "5e" * 32


class Repository(BackupRepository):
    """Each method returns the error, or ""."""

    def __init__(self, cluster, patch):
        super().__init__(patch)
        self._leader = cluster.manager.leader_components

    async def enable(self):
        plan = BackupPlanCreate(kit=KIT, schedule="@yearly")
        return await error_of(self._leader.plans.enable(plan))

    async def run(self):
        return await error_of(self._leader.backups.back_up((), ()))

    async def restore(self, name, **wishes):
        request = RestoreRequest(name=name, **wishes)
        return await error_of(await self._leader.restores.restore(request, background=False))


@contextlib.asynccontextmanager
async def saved_shop(*, random_name="", expires=False):
    """Yield the stacks and the repository, whose backup of `shop` lacks the second row."""
    async with running_stacks() as stacks:
        with pytest.MonkeyPatch.context() as patch:
            repository = Repository(stacks.cluster, patch)
            await stacks.deploy("shop", random_name=random_name, expires=expires)
            stacks.add_row("shop", 1)
            assert await repository.enable() == ""
            assert await repository.run() == ""
            stacks.add_row("shop", 2)
            yield stacks, repository


@pytest.mark.long_matrix
@pytest.mark.parametrize("random_name", ["", RANDOM])
@pytest.mark.parametrize("name", ["shop", "shop_db"])
async def test_a_restore_brings_the_files_back_for_all_later_tasks(name, random_name):
    async with saved_shop(random_name=random_name) as (stacks, repository):
        assert await repository.restore(name) == ""
        await stacks.run("service update --force shop_db")
        assert stacks.rows("shop") == {1}
        await stacks.run("stack rm --volumes shop")
        assert stacks.volumes() == []


async def test_an_expiry_also_takes_the_files_from_before_a_restore():
    async with saved_shop(expires=True) as (stacks, repository):
        assert await repository.restore("shop") == ""
        assert len(stacks.volumes()) == 2
        await stacks.outlast_expiry()
        assert stacks.volumes() == []


@pytest.mark.long_matrix
@pytest.mark.parametrize("random_name", ["", RANDOM])
@pytest.mark.parametrize("is_second", [False, True])
async def test_staging_gets_the_files_whatever_the_volumes_are_named(random_name, is_second):
    async with saved_shop(random_name=random_name) as (stacks, repository):
        await stacks.deploy("staging")
        if is_second:
            await stacks.run("stack rm staging")
            await stacks.deploy("staging")
        assert await repository.restore("staging", source="shop") == ""
        await stacks.cluster.settle()
        assert (stacks.rows("shop"), stacks.rows("staging")) == ({1, 2}, {1})


async def test_a_version_chooses_between_the_volumes_before_and_after_a_removal():
    async with saved_shop() as (stacks, repository):
        first = backup_version(repository.snapshots[0].made_at)
        await stacks.run("stack rm shop")
        await stacks.deploy("shop")
        stacks.add_row("shop", 3)
        assert await repository.run() == ""
        second = backup_version(repository.snapshots[-1].made_at)
        for version, rows in ((first, {1}), (second, {3})):
            assert await repository.restore("shop", version=version) == ""
            await stacks.cluster.settle()
            assert stacks.rows("shop") == rows


@pytest.mark.parametrize("flags", ["", "--volumes"])
async def test_the_backup_of_a_database_that_was_just_set_up_again_is_not_taken_unasked(flags):
    async with saved_shop() as (stacks, repository):
        first = backup_version(repository.snapshots[0].made_at)
        await stacks.run(f"stack rm {flags} shop")
        await stacks.deploy("shop")
        stacks.add_row("shop", 3)
        assert await repository.run() == ""
        await stacks.deploy("staging")
        for name, source in (("shop", ""), ("staging", "shop")):
            with pytest.raises(Conflict, match=f"for its earlier files, add --version {first}"):
                await repository.restore(name, source=source)


@pytest.mark.long_matrix
@pytest.mark.parametrize("flags", ["", "--volumes"])
async def test_a_stack_that_was_removed_gets_its_backup(flags):
    async with saved_shop() as (stacks, repository):
        await stacks.run(f"stack rm {flags} shop")
        await stacks.deploy("shop")
        assert stacks.rows("shop") == set()
        assert await repository.restore("shop") == ""
        await stacks.cluster.settle()
        assert stacks.rows("shop") == {1}
