"""Tests the requests and the output of `swarm unlock`, `unlock-key` and `update`."""

from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.client.errors import CliError
from cli.main import shoal

KEY = "SWMKEY-1-" + "A" * 43


class Daemon:
    """Records the requests of the commands, and answers them."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.state = "active"
        self.key = ""
        self.locked = False
        self.posted: list[tuple[str, Any, dict[str, object]]] = []
        patch.setattr(Client, "get", lambda _, path, **query: self.get(path))
        patch.setattr(
            Client, "post", lambda _, path, body=None, **query: self.post(path, body, query)
        )

    def get(self, path: str) -> Any:
        spec = {
            "EncryptionConfig": {"AutoLockManagers": self.locked},
            "Dispatcher": {"HeartbeatPeriod": 1},
            "CAConfig": {"NodeCertExpiry": 1},
            "Orchestration": {"TaskHistoryRetentionLimit": 5},
        }
        return {
            "/info": {
                "Swarm": {"LocalNodeState": self.state},
                "DockerRootDir": "/var/lib/shoal",
            },
            "/swarm": {"Spec": spec, "Version": {"Index": 7}},
            "/swarm/unlockkey": {"UnlockKey": self.key},
        }[path]

    def post(self, path: str, body: Any, query: dict[str, object]) -> Any:
        self.posted.append((path, body, query))
        if path == "/shoal/swarm/backup-key":
            return {"BackupKey": "BACKUPKEY-1-abc", "ID": "1"}
        if path == "/swarm/update":
            self.locked = body["EncryptionConfig"]["AutoLockManagers"]
            self.key = KEY if self.locked else ""


@pytest.fixture
def daemon(monkeypatch: pytest.MonkeyPatch) -> Daemon:
    return Daemon(monkeypatch)


def run(*words: str, typed: str = "") -> str:
    result = CliRunner().invoke(shoal, ["-H", "unix:///none", "swarm", *words], input=typed)
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result.output


def test_unlock_reads_the_key_from_standard_input(daemon: Daemon) -> None:
    daemon.state = "locked"
    run("unlock", typed=f"{KEY}\n")
    assert daemon.posted == [("/swarm/unlock", {"UnlockKey": KEY}, {})]


@pytest.mark.parametrize(
    ("state", "message"), [("active", "swarm is not locked"), ("inactive", "not part of a swarm")]
)
def test_unlock_is_refused_if_the_swarm_is_not_locked(
    daemon: Daemon, state: str, message: str
) -> None:
    daemon.state = state
    with pytest.raises(CliError, match=message):
        run("unlock", typed=f"{KEY}\n")
    assert daemon.posted == []


@pytest.mark.parametrize("flag", ["--autolock", "--autolock=true"])
def test_enabling_autolock_shows_the_unlock_key_once(daemon: Daemon, flag: str) -> None:
    out = run("update", flag)
    assert KEY in out
    [(path, spec, query)] = daemon.posted
    assert (path, query) == ("/swarm/update", {"version": 7})
    assert spec["EncryptionConfig"]["AutoLockManagers"] is True
    assert KEY not in run("update", "--autolock=true", "--task-history-limit", "9")
    assert daemon.posted[-1][1]["Orchestration"]["TaskHistoryRetentionLimit"] == 9
    assert KEY not in run("update", "--autolock=false")
    assert not daemon.locked


def test_swarm_update_without_options_is_refused(daemon: Daemon) -> None:
    assert "no setting is given" in run("update")
    assert daemon.posted == []


def test_unlock_key_can_be_shown_and_rotated_if_there_is_a_key(daemon: Daemon) -> None:
    with pytest.raises(CliError, match="no unlock key is set"):
        run("unlock-key")
    run("update", "--autolock")
    assert run("unlock-key", "-q") == f"{KEY}\n"
    assert "Successfully rotated manager unlock key." in run("unlock-key", "--rotate")
    assert daemon.posted[-1][2] == {"version": 7, "rotateManagerUnlockKey": True}


def test_swarm_update_keeps_the_other_settings(daemon: Daemon, tmp_path: Path) -> None:
    root = tmp_path / "root.pem"
    root.write_text("PEM")
    flags = ["--snapshot-interval", "500", "--external-ca", f"url=https://ca/sign,cacert={root}"]
    run("update", *flags, "--rebalance", "3")
    authority = {"Protocol": "cfssl", "URL": "https://ca/sign", "CACert": "PEM"}
    sent = daemon.posted[-1][1]
    assert sent["Raft"] == {"SnapshotInterval": 500}
    assert sent["CAConfig"] == {"NodeCertExpiry": 1, "ExternalCAs": [authority]}
    assert sent["Labels"] == {"shoal.rebalance": "3"}


def test_enabling_backups_does_not_print_the_backup_key(daemon: Daemon) -> None:
    out = run("update", "--backup", "24h")
    assert "Each manager keeps its newest 7 backups in /var/lib/shoal/backups" in out
    assert "BACKUPKEY-1-" not in out
    paths = [path for path, _, _ in daemon.posted]
    assert paths[:2] == ["/shoal/swarm/backup-key", "/swarm/update"]
    assert daemon.posted[1][1]["Labels"] == {"shoal.backup": "24h"}
    assert run("update", "--backup", "0") == "Swarm updated.\n"
    assert "is not a duration" in run("update", "--backup", "daily")


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ((), "Swarm initialized: current node (n1)"),
        (("--force-new-cluster",), "continues as the only"),
    ],
)
def test_init_says_whether_the_cluster_is_new_or_continued(
    flags: tuple[str, ...], says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers: dict[str, Any] = {
        "/info": {"Swarm": {"NodeID": "n1"}},
        "/swarm": {"JoinTokens": {"Worker": "SWMTKN-1"}},
        "/nodes/n1": {"ManagerStatus": {"Addr": "192.0.2.1:2377"}},
    }
    monkeypatch.setattr(Client, "get", lambda _, path, **query: answers[path])
    monkeypatch.setattr(Client, "post", lambda _, path, body=None, **query: "n1")
    assert says in run("init", *flags)
