"""Tests what becomes of restic's errors, also of those that it hides behind exit code 0."""

import json
from unittest.mock import AsyncMock, Mock

import pytest

from common.protocol import backups
from worker.backups import restic_errors
from worker.backups.restic import Restic
from worker.backups.restic_container import ResticOutput
from worker.backups.task_runner import BackupTaskRunner

TRACE = "github.com/spf13/cobra.(*Command).execute\n\tgithub.com/spf13/cobra/command.go:916\n" * 9


def test_a_stack_trace_does_not_hide_the_reason():
    assert restic_errors.parse_failure_cause(f"a new reason\n{TRACE}") == (
        restic_errors.UNKNOWN,
        "a new reason",
    )
    assert (
        "is full"
        in restic_errors.parse_failure_cause(f"Cannot upload, storage cap exceeded.\n{TRACE}")[
            0
        ].text
    )


async def test_a_version_that_stays_was_not_removed():
    listed = {"id": "a" * 64, "time": "2026-03-01T03:00:00Z", "hostname": "shoal"}
    listing = json.dumps([listed | {"paths": ["/cluster"], "tags": ["size=1"]}]).encode()
    host = Mock(run=AsyncMock(return_value=ResticOutput(listing, "")))
    with pytest.raises(restic_errors.ResticFailed, match="has not deleted"):
        await Restic(host, Mock()).forget({"a" * 64}, "plan")


async def test_damage_is_a_failure_in_the_result():
    damage = restic_errors.ResticFailed(restic_errors.DAMAGED, "/repository", "")
    runner = BackupTaskRunner(AsyncMock(run=AsyncMock(side_effect=damage)))
    fields = {"action": backups.LIST, "repository": Mock(), "cluster_id": "c1", "plan_id": "p1"}
    result = await runner.run(backups.BackupTask(**fields), Mock())
    assert result.failure == backups.DAMAGED
