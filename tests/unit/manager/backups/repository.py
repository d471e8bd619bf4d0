"""Plays the nodes' side of backups, with a repository in memory."""

import asyncio
import contextlib
import itertools
import random

import pytest

from common.errors import Conflict
from common.ids import IdGenerator
from common.model.backups import CLUSTER, BackupPlanCreate, RecoveryKit, Repository, Snapshot
from common.protocol import backups as actions
from common.protocol.backups import BackupResult
from common.protocol.local_volumes import VolumeReply
from common.state_backups.backup_key import new_backup_key
from manager.backups.plans import BackupPlans
from manager.backups.restore.coordinator import RestoreCoordinator
from manager.backups.restore.request import RestoreRequest
from manager.backups.runner import BackupRunner
from manager.diagnosis.backup_problems import backup_problems
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.specs.backup_labels import AnotherMemberPreferred
from tests.support.fakes.memory_proposer import LoopClock

KIT = RecoveryKit(
    repository=Repository(address="/backups", password="hunter2"),
    state_key=new_backup_key(random.Random(1)),
)


class Nodes:
    """A volume has 100 bytes, unless `sizes` says otherwise."""

    def __init__(self, disks, leader="n1"):
        self.disks, self.store, self.clock = disks, disks.world.store, LoopClock()
        self.snapshots, self.contents, self.sizes = [], {}, {}
        self.ages, self.failures = {}, {}  # by volume, and by action
        self.seconds = {}  # that an action takes
        self.layer_data = ()  # of each task
        self.tasks, self.commands = [], []
        self.error, self.hangs, self.writing = "", set(), 0
        self.checking = 0
        self.stop_reason = ""  # for the restore of a path
        self._numbers = itertools.count(1)
        self.plans = BackupPlans(
            store=self.store, asks=self, ids=IdGenerator(random.Random(3)), own_id=leader
        )
        self.backups = BackupRunner(
            store=self.store, asks=self, clock=self.clock, own_id=leader, before=self._before
        )
        self.restores = RestoreCoordinator(
            store=self.store,
            moves=disks.moves,
            repository=self.backups.repository,
            clock=self.clock,
            ids=IdGenerator(random.Random(4)),
        )

    async def _before(self, service, command, slot):
        self.commands.append(command)
        if command == "hang":
            await asyncio.Event().wait()
        if command in ("false", f"fail in slot {slot}"):
            raise Conflict("the command ended with code 1")
        codes = command.split()[1:] if command.startswith("codes ") else ()  # one for each slot
        if codes and (code := codes[(slot or 1) - 1]) != "0":
            kind = AnotherMemberPreferred if code == "75" else Conflict
            raise kind(f"the command ended with code {code}")

    async def request(self, node_id, request, progress=None):
        task = request.backup
        if task.action == actions.FIND_DATA:  # does not use the repository
            if self.layer_data is None:
                raise Conflict("no answer")
            found = BackupResult(layer_data=dict.fromkeys(task.task_ids, self.layer_data))
            return VolumeReply(request_id="", is_done=True, backup=found)
        self.tasks.append(task)
        writes = task.action not in (actions.LIST, actions.MEASURE, actions.RESTORE, actions.CHECK)
        checks = task.action == actions.CHECK
        self.checking += checks
        self.writing += writes
        try:
            assert self.writing <= 1
            assert self.checking <= 1
            assert not (self.checking and task.action in (actions.FORGET, actions.PRUNE))
            seconds = self.seconds.get(task.action, 1)
            await asyncio.sleep(10**7 if task.action in self.hangs else seconds)
        finally:
            self.writing -= writes
            self.checking -= checks
        if self.error:
            raise Conflict(self.error)
        return VolumeReply(request_id="", is_done=True, backup=self._do(node_id, task))

    def _do(self, node_id, task):
        if failure := self.failures.get(task.action):
            return BackupResult(failure=failure, error=failure)
        disk, new, refused = self.disks.on[node_id], [], {}
        if task.action == actions.SAVE:
            for volume in task.volumes:
                if self.sizes.get(volume.name) == 0 and not volume.may_be_empty:
                    refused[volume.name] = "it is empty"
                else:
                    new.append(self._add(task, volume, disk[volume.name]))
        elif task.action == actions.SAVE_CLUSTER:
            new.append(self._add(task, actions.BackupVolume(name=CLUSTER), 0))
        elif task.action == actions.MEASURE:
            return BackupResult(needed_bytes=sum(one.snapshot.size for one in task.volumes))
        elif task.action == actions.RESTORE:
            disk |= {volume.name: self.contents[volume.snapshot.id] for volume in task.volumes}
            return BackupResult(stop_reason=self.stop_reason if task.volumes[0].replaces else "")
        elif task.action == actions.FORGET:
            self.snapshots = [one for one in self.snapshots if one.id not in task.snapshot_ids]
        found = self.snapshots if task.action == actions.LIST else new
        return BackupResult(
            snapshots=tuple(found),
            refused=refused,
            repository_id="r",
            ages=self.ages,
            needed_bytes=sum(one.size for one in new),
        )

    def _add(self, task, volume, content):
        snapshot = Snapshot(
            id=f"{next(self._numbers):08x}",
            name=volume.saved_as or volume.name,
            key=volume.key,
            made_at=task.made_at,
            size=self.sizes.get(volume.name, 100),
            stack=volume.stack,
            cluster_id=task.cluster_id,
            plan_id=task.plan_id,
            is_interim=task.is_interim,
        )
        self.snapshots.append(snapshot)
        self.contents[snapshot.id] = content
        return snapshot

    async def enable(self, **settings):
        return await error_of(self.plans.enable(BackupPlanCreate(kit=KIT, **settings)))

    async def run(self, *names, empty=()):
        return await error_of(self.backups.back_up(names, empty))

    async def restore(self, name, **wishes):
        wishes.setdefault("stopped_nodes", tuple(self.disks.on))
        steps = await self.restores.restore(RestoreRequest(name=name, **wishes), background=False)
        return await error_of(steps)

    def of(self, name):
        return [one for one in self.snapshots if one.name == name]

    def done(self, action):
        return [task for task in self.tasks if task.action == action]

    def why(self):
        found = backup_problems(ClusterSnapshot(self.store.view(), self.clock.now()))
        return {(one.name, one.severity, one.text) for one in found}


async def error_of(steps):
    *_, last = [step async for step in steps]
    assert last.is_done != bool(last.error)
    return last.error


@pytest.fixture
async def nodes(disks):
    nodes = Nodes(disks)
    running = asyncio.get_running_loop().create_task(nodes.backups.run())
    yield nodes
    running.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await running
