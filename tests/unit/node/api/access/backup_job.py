"""Gives a service a backup job."""

import datetime as dt
import random

from common.ids import IdGenerator
from common.model.service import Service
from manager.backups.jobs.backup_jobs import BackupJobs

JOB = "shop_web-backup"
IDS = IdGenerator(random.Random(1))


async def back_up_by(api, template):
    """Name `template` in the label of shop_web, and return the job that the cluster then has."""
    labels = {"shoal.backup": "0 3 * * *", "shoal.backup.by": template}
    await api.update("admin", "shop_web", lambda spec: spec["Labels"].update(labels))
    loop = BackupJobs(IDS)
    list(loop.load_state(api.store.view()))
    await api.store.update(lambda tx: loop.reconcile(tx, dt.datetime.now(dt.UTC)))
    [job] = [one for one in api.store.view().find(Service, name=JOB) if not one.pending_delete]
    return job
