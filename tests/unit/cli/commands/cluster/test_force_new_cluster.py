"""Tests the warning before a new cluster is forced."""

from typing import Any

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.main import shoal
from cli.output.views import force_new_cluster
from common.model.base import to_builtins
from manager.force_new_cluster import NewClusterPreview

FOUND: dict[str, Any] = {
    "NodeID": "n1",
    "RaftID": "r1",
    "Term": 4,
    "LastIndex": 120,
    "LastTerm": 3,
    "CommittedIndex": 117,
    "UncommittedEntries": 3,
    "UncommittedChanges": {"task written": 2, "service deleted": 1},
    "DroppedManagers": [
        {"NodeID": "n2", "Hostname": "m2", "Addr": "192.0.2.2:2377"},
        {"NodeID": "n3", "Addr": "192.0.2.3:2377"},
    ],
    "Objects": {"service": 1, "task": 12},
    "LastChange": "2026-01-02T03:04:05+00:00",
    "LeaderSilentSeconds": 34.4,
}


def test_warning_names_objects_log_entries_and_dropped_managers() -> None:
    text = force_new_cluster.describe_dry_run(FOUND)
    for words in (
        "1 service, 12 tasks",
        "entry 120 of term 3, of which all up to 117",
        "3 log records after that (1 service deleted, 2 tasks written)",
        "m2 (192.0.2.2:2377), n3 (192.0.2.3:2377)",
        "contact with a leader 34 s ago",
        "2026-01-02T03:04:05+00:00",
    ):
        assert words in text, words


def test_warning_says_that_the_only_manager_drops_nobody() -> None:
    found = NewClusterPreview(
        node_id="n1",
        raft_id="r1",
        term=1,
        last_index=1,
        last_term=1,
        committed_index=1,
        uncommitted_entries=0,
        uncommitted_changes={},
        dropped_managers=(),
        objects={},
    )
    assert "as managers: nobody" in force_new_cluster.describe_dry_run(to_builtins(found))


def test_warning_without_uncommitted_entries_and_without_a_leader() -> None:
    text = force_new_cluster.describe_dry_run(
        FOUND | {"UncommittedEntries": 0, "LeaderSilentSeconds": None}
    )
    assert "after that" not in text
    assert "no contact with a leader since this daemon started" in text


@pytest.mark.parametrize(("status", "asked"), [(409, [True, None]), (503, [True])])
def test_a_damaged_log_does_not_prevent_a_forced_new_cluster(
    monkeypatch: pytest.MonkeyPatch, status: int, asked: list[bool | None]
) -> None:
    """A dry run for the warning fails with 409 if the log is damaged.

    It fails with 503 if there is no cluster. Then the command stops.
    """
    seen: list[object] = []

    def post(_: Client, path: str, body: object, **query: object) -> str:
        seen.append(query.get("dryRun"))
        if query:
            raise ApiError(status, "refused")
        return "n1"

    monkeypatch.setattr(Client, "post", post)
    result = CliRunner().invoke(shoal, ["swarm", "init", "--force-new-cluster"])
    assert seen == asked
    assert ("continues as the only manager" in result.output) == (len(asked) == 2)
