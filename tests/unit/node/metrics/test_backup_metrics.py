"""The metrics have the last good backup of each volume, while backups are enabled."""

import datetime as dt

from common.model.backups import BackupPlan, BackupStatus, RecoveryKit, Repository
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from node.metrics.backup_metrics import backup_metrics
from node.metrics.prometheus_text import render
from tests.support.api_daemon import api_daemon


async def test_a_failure_leaves_the_time_of_the_last_good_backup(tmp_path, monkeypatch):
    status = BackupStatus(id="data", made_at=dt.datetime.fromtimestamp(99, dt.UTC), error="full")
    kit = RecoveryKit(repository=Repository(address="/srv", password="p"), state_key="k")
    plan = BackupPlan(id="plan", kit=kit, schedule="@daily", keep="7d")
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        store = daemon.manager.store
        await store.update(lambda tx: tx.put(status))
        assert render(backup_metrics(store.view())) == b""
        await store.update(lambda tx: tx.put(plan))
        assert render(backup_metrics(store.view())) == b"", "a removed volume raises no alert"
        copy = VolumeCopy(node_id="n1", state=CopyState.USED)
        await store.update(lambda tx: tx.put(VolumeRecord(id="data", copies=(copy,), home="n1")))
        lines = render(backup_metrics(store.view())).decode().splitlines()
    assert [line for line in lines if not line.startswith("#")] == [
        'shoal_backup_last_success_timestamp_seconds{name="data"} 99.0',
        'shoal_backup_check_last_success_timestamp_seconds{name="data"} 0',
        'shoal_backup_failing{name="data"} 1',
        'shoal_backup_check_failing{name="data"} 0',
    ]
