"""Tests what a restore from a recovery kit tells the user."""

import datetime as dt
from unittest.mock import AsyncMock, Mock

import pytest

from common.docker.image_reference import parse
from node.membership import restore_from_kit
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_backup_files import ClusterBackupContents
from tests.unit.node.membership.stored_state import backup


async def test_a_dry_run_names_the_images_that_the_backup_lacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        restore_from_kit, "preview_restore", AsyncMock(return_value=Mock(against=()))
    )
    found, say = (
        ClusterBackupContents(await backup(), Mock(), [], [parse(f"web@sha256:{'a' * 64}")]),
        AsyncMock(),
    )
    restore = restore_from_kit.RecoveryKitRestore(
        swarm=Mock(), restic=Mock(), images=Mock(), say=say
    )
    await restore._continue(found, Mock(), InitRequest(), dry_run=True)
    assert say.call_args.args[0].startswith("warning: the backup lacks 1 built image")


@pytest.mark.parametrize(("hours", "warns"), [(25, False), (27, True)])
def test_a_kit_whose_backups_have_stopped_gets_a_warning(hours: int, warns: bool) -> None:
    last, plan = Mock(made_at=dt.datetime(2026, 3, 1, 3, tzinfo=dt.UTC)), Mock(schedule="0 3 * * *")
    now = last.made_at + dt.timedelta(hours=hours)
    assert bool(restore_from_kit.stale_backup_warning(plan, [last], now)) == warns
