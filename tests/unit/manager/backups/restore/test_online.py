"""Tests when the restore of a path stops the services of its volume."""

import asyncio

import pytest
from msgspec.structs import replace

from common.errors import Unavailable
from common.model.extension_labels import STATEFUL
from common.model.node import Node
from common.model.service import Service
from common.model.task import TaskState
from common.protocol.backups import RESTORE
from common.protocol.local_volumes import REPLACE_PATH
from common.release_versions import FLOOR
from common.version import VERSION
from manager.backups.restore.request import RestoreRequest
from tests.unit.manager.backups.repository import error_of, nodes
from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world", "nodes"]


def running(disks):
    return {task.id for task in disks.world.tasks() if task.status.state is TaskState.RUNNING}


async def prepare(disks, nodes, release=VERSION, labels=None):
    def install(tx):
        for node in tx.find(Node):
            engine = replace(node.description.engine, engine_version=release)
            tx.change(node, description=replace(node.description, engine=engine))

    await disks.create("web", "files", labels=labels or {})
    await nodes.enable()
    assert await nodes.run() == ""
    await nodes.store.update(install)
    return await nodes.restores.restore(RestoreRequest(name="files", path="a"))


@pytest.mark.parametrize(
    ("setup", "found", "reason"),
    [
        ({}, "", ""),
        ({}, "a is an SQLite database", "because a is an SQLite database"),
        ({"labels": {STATEFUL: "on"}}, "", "because web is stateful"),
        ({"release": FLOOR}, "", "has an older release"),
    ],
)
async def test_services_stop_only_for_a_reason(disks, nodes, setup, found, reason):
    reports = await prepare(disks, nodes, **setup)
    nodes.stop_reason = found
    before = running(disks)
    during = {}
    disks.refuses = lambda request: during.update({request.action: running(disks)})
    steps = [report async for report in reports]
    assert steps[-1].is_done
    stops = [report.step for report in steps if report.step.startswith("stopping")]
    assert len(running(disks)) == 1
    if reason:
        assert [reason in line for line in stops] == [True]
        assert not during[REPLACE_PATH]
    else:
        assert not stops
        assert before == during[REPLACE_PATH] == running(disks)


async def test_a_slow_download_holds_no_new_task_back_and_fails_without_a_stop(disks, nodes):
    reports = await prepare(disks, nodes)
    nodes.seconds[RESTORE] = 60
    while not (await anext(reports)).has_begun:
        pass
    [old] = disks.world.tasks()
    failed = replace(old.status, state=TaskState.FAILED)
    await nodes.store.update(lambda tx: tx.change(old, status=failed))
    await asyncio.sleep(30)
    [new] = running(disks)
    nodes.error = "the repository is away"
    assert "away. Nothing was restored" in await error_of(reports)
    assert running(disks) == {new}
    assert nodes.store.view().find(Service)[0].volume_move is None


async def test_the_damaged_files_do_not_become_the_newest_backup_meanwhile(disks, nodes):
    reports = await prepare(disks, nodes)
    nodes.seconds[RESTORE] = 600
    while not (await anext(reports)).has_begun:
        pass
    assert "restore of volume files" in await nodes.run("files")
    assert await error_of(reports) == ""


@pytest.mark.parametrize("is_fetched", [False, True])
async def test_a_new_leader_ends_the_restore_without_a_stop(disks, nodes, is_fetched):
    def stay_silent(request):
        if request.action == REPLACE_PATH:
            raise Unavailable("no answer")

    reports = await prepare(disks, nodes)
    before = running(disks)
    nodes.seconds[RESTORE] = 0 if is_fetched else 600
    disks.refuses = stay_silent
    await anext(reports)
    await disks.rest()
    await disks.change_leader()
    actions = []
    disks.refuses = lambda request: actions.append(request.action)
    await asyncio.sleep(60)
    assert "the leader has changed" in await error_of(reports)
    assert (REPLACE_PATH in actions) == is_fetched
    assert nodes.store.view().find(Service)[0].volume_move is None
    assert running(disks) == before
