"""Tests what a new leader does with the backup job of a service that no longer exists."""

import random

from common.ids import IdGenerator
from common.model.service import Service
from manager.backups.jobs.backup_jobs import BackupJobs
from tests.support import build
from tests.support.fakes.memory_proposer import memory_store
from tests.support.simulation.loops import Loops


async def test_a_new_leader_removes_the_backup_job_of_a_deleted_service() -> None:
    store = memory_store()
    job = build.service("db-backup", labels={"shoal.backup.of": "db"})
    await store.update(lambda tx: tx.put(job))
    await Loops(store, BackupJobs(IdGenerator(random.Random(1)))).settle()
    (found,) = store.view().find(Service)
    assert found.pending_delete
