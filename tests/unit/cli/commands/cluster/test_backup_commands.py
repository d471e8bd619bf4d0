"""Tests what `shoal backup` asks of the daemon, what it prints, and what happens to the kit."""

import datetime as dt
import io
import json
import random
import subprocess
from pathlib import Path

import msgspec
import pytest
from click.testing import CliRunner

from cli import main as entry
from cli.backups.recovery_kit import read_kit
from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from common.model.backups import (
    BackedUpVolume,
    BackupOverview,
    BackupPlanCreate,
    BackupStatus,
    MountWithoutBackup,
    Snapshot,
)
from common.model.base import to_json

S3 = "s3:https://s3.example.com/backups"
DONE = {"IsDone": True}


class Answer(io.BytesIO):
    status = 200
    headers = {"content-type": "application/json"}  # noqa: RUF012

    def disable_timeout(self): ...


class Daemon:
    """A leader whose repository gets its password from the first request that reaches it."""

    def __init__(self):
        self.asked = []
        self.answers = {"/silent-homes": [[]]}
        self.kit = self.password = self.refusal = None
        self.secret, self.is_cut = "right", False

    def open(self, method, path, query=None, body=None, **_):
        path = path.removeprefix("/shoal/backups")
        self.asked.append((method, path, query))
        if self.refusal:
            raise self.refusal
        if path == "/kit":
            if self.kit is None:
                raise ApiError(404, "backups are not enabled")
            return Answer(to_json(self.kit))
        if (method, path) == ("POST", ""):
            reports = self._enable(msgspec.json.decode(body, type=BackupPlanCreate).kit)
        else:
            reports = self.answers.get(path, [DONE])
        return Answer(b"\n".join(map(to_json, reports)))

    def _enable(self, kit):
        repository = kit.repository
        assert read_kit("kit").repository.password == repository.password
        if repository.address == S3 and repository.secret_access_key != self.secret:
            return [{"Error": "access denied"}]
        assert self.password in (None, repository.password)
        self.password = repository.password
        if self.is_cut:
            return [{"Step": "creating"}]
        self.kit = kit
        return [DONE]


@pytest.fixture
def daemon(monkeypatch, tmp_path):
    made = Daemon()
    monkeypatch.setattr(Client, "open", made.open)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in ("AWS_SESSION_TOKEN", "SHOAL_HOST", "DOCKER_HOST"):
        monkeypatch.delenv(name, raising=False)
    return made


def shoal(*words, secret=None):
    """Return the output of `shoal backup`, with the error if it fails."""
    env = {"AWS_ACCESS_KEY_ID": secret and "id", "AWS_SECRET_ACCESS_KEY": secret, "COLUMNS": "80"}
    result = CliRunner().invoke(entry.shoal, ["backup", *words], env=env)
    if result.exit_code:
        assert isinstance(result.exception, CliError), result.exception
        return f"{result.output}Error: {result.exception}"
    return result.output


def enable(address=S3, *flags, secret=None):
    return shoal("enable", address, "--kit", "kit", *flags, secret=secret)


def test_enable_makes_the_first_backup_and_says_what_to_keep(daemon):
    daemon.answers["/run"] = [{"Step": "backing up data"}, DONE]
    shown = enable(secret="right")
    assert "backing up data\n\nKeep kit away from the cluster" in shown
    assert shown.endswith("shoal node add --new-cluster --restore kit root@HOST...\n")
    assert read_kit("kit") == daemon.kit
    assert daemon.password not in shown


def test_a_failed_first_backup_is_an_error_and_backups_stay_enabled(daemon):
    daemon.answers["/run"] = [{"Error": "the repository is full"}]
    shown = enable(secret="right")
    assert "Keep kit away" in shown
    assert "Error: the repository is full\nBackups are enabled, but" in shown


@pytest.mark.parametrize("seed", range(20))
def test_whatever_happens_the_kit_opens_the_repository(daemon, seed):
    rng = random.Random(seed)
    for number in range(12):
        daemon.is_cut = rng.random() < 0.3
        if rng.random() < 0.2:
            daemon.secret = f"rotated-{number}"
        if daemon.kit and rng.random() < 0.3:
            Path("kit").unlink()
        secret = rng.choice((daemon.secret, "wrong", None))
        has_failed = "Error: " in enable(secret=secret)
        assert not has_failed or daemon.is_cut or secret != daemon.secret
        if daemon.kit:
            assert read_kit("kit") == daemon.kit
        elif daemon.password:
            assert read_kit("kit").repository.password == daemon.password


def test_a_refusal_does_not_advise_to_remove_the_kit_of_a_lost_cluster(daemon):
    enable(secret="right")
    daemon.kit = None
    shown = enable(secret="wrong")
    assert "remove" not in shown
    assert "give --kit another file" in shown


def test_another_kit_is_never_overwritten(daemon):
    enable("/mnt/a")
    first = Path("kit").rename("first")
    daemon.kit = daemon.password = None
    enable("/mnt/a")
    before = first.replace("kit").read_bytes()
    assert "kit has different keys than this cluster's backups" in enable("/mnt/a")
    assert "kit is the kit of another address" in enable("/mnt/b")
    assert Path("kit").read_bytes() == before


@pytest.mark.parametrize(
    "address",
    [
        "s3:https://id:hunter2@host/bucket",
        "s3:https://id:hunter2/x@host/bucket",
        "s3:https://host/bucket?secret=hunter2",
        "sftp://me:hunter2@host/path",
        "sftp:me:hunter2@host:path",
        "rest:https://me:hunter2@host/",
        "hunter2",
        "s3:https://hunter2",
        "sftp:hunter2:path",
    ],
)
def test_a_bad_address_is_not_repeated_or_sent(daemon, address):
    shown = enable(address, secret="right")
    assert shown.startswith("Error: the address must")
    assert "hunter2" not in shown
    assert not daemon.asked
    assert not Path("kit").exists()


def make_key(name, *flags):
    subprocess.run(["ssh-keygen", "-q", "-t", "ecdsa", "-a", "1", "-f", name, *flags], check=True)
    return " ".join(Path(f"{name}.pub").read_text().split()[:2])


def test_sftp_gets_only_the_host_key_of_its_server(daemon):
    public, address = make_key("key", "-N", ""), "sftp://me@store:2222//srv"
    assert "SFTP needs --ssh-key" in enable(address)
    assert "no host key of [store]:2222" in enable(address, "--ssh-key", "key")
    Path(".ssh").mkdir()
    Path(".ssh/known_hosts").write_text(f"store {public}\n[store]:2222 {public}\n")
    assert "Error" not in enable(address, "--ssh-key", "key")
    assert daemon.kit.repository.known_hosts == f"[store]:2222 {public}\n"
    assert daemon.kit.repository.ssh_key == Path("key").read_text()
    assert "Error" not in enable(address, "--keep", "3d")


@pytest.mark.parametrize("form", ["RFC4716", "PEM", "PKCS8"])
def test_a_key_that_nodes_cannot_use_is_refused(daemon, form):
    make_key("key", "-N", "passphrase", "-m", form)
    assert "has a passphrase" in enable("sftp:me@store:/srv", "--ssh-key", "key")
    assert "without .pub" in enable("sftp:me@store:/srv", "--ssh-key", "key.pub")
    assert "only for an address that begins with sftp:" in enable("/srv", "--ssh-key", "key")
    assert not Path("kit").exists()


@pytest.mark.parametrize("command", ["run", "check", "restore"])
def test_a_stream_without_its_end_is_an_error(daemon, command):
    daemon.answers[f"/{command}"] = [{"Step": "reading"}]
    assert "Error: the connection to the leader" in shoal(command, "db")
    assert "Error: a name is empty" in shoal(command, "")


@pytest.mark.parametrize(
    "words", ["ls", "ls db", "run", "check", "restore db", "disable", "enable /srv --kit kit"]
)
def test_a_route_that_the_daemon_lacks_is_an_error(daemon, words):
    daemon.refusal = ApiError(404, "page not found")
    assert shoal(*words.split()) == "Error: page not found"
    assert not Path("kit").exists()


def test_restore_sends_its_flags(daemon):
    shoal("restore", "db", "--version=2026-03", "--to=m2", "--from=shop", "--allow-empty=tmp")
    query = {"name": ["db"], "version": "2026-03", "to": "m2", "from": "shop"}
    query |= {"allowEmpty": ["tmp"], "stopped": [], "background": True}
    assert daemon.asked[-1] == ("POST", "/restore", query)


@pytest.mark.parametrize("value", ["", " "])
@pytest.mark.parametrize(
    ("group", "flag"), [("backup", "--version"), ("backup", "--from"), ("volume", "--version")]
)
def test_an_unset_variable_does_not_choose_the_backup(daemon, group, flag, value):
    result = CliRunner().invoke(entry.shoal, [group, "restore", flag, value, "db"])
    assert not daemon.asked
    assert result.exit_code == 2
    assert "is empty" in result.output


def test_ls_says_if_a_check_has_only_read_the_files(daemon):
    result = "checked version 2026-03-01T03:00:00Z; warning: all files were only read"
    status = BackupStatus(id="data", checked_at=dt.datetime.now(dt.UTC), check_result=result)
    covered = (BackedUpVolume(name="data", status=status),)
    daemon.answers[""] = [BackupOverview(address=S3, schedule="@daily", keep="7d", covered=covered)]
    assert shoal("ls").endswith("last check: all files were only read\n")


def test_ls_shows_last_backups_errors_and_what_is_not_covered(daemon):
    made_at = dt.datetime.now(dt.UTC) - dt.timedelta(hours=5, minutes=30)
    status = BackupStatus(id="data", made_at=made_at, size=2000, error="full")
    daemon.answers[""] = [
        BackupOverview(
            address=S3,
            schedule="0 3 * * *",
            keep="7d",
            covered=(
                BackedUpVolume(name="/cluster"),
                BackedUpVolume(name="data", node="m1", status=status),
            ),
            uncovered=(MountWithoutBackup(name="/srv", services=("web",), reason="a bind mount"),),
        )
    ]
    assert shoal("ls").splitlines()[4:] == [
        "NAME       NODE   LAST BACKUP   SIZE   LAST CHECK   ERROR",
        "/cluster   -      never         -      never",
        "data       m1     5 hours ago   2kB    never        backup failed: full",
        "",
        "Not covered:",
        "  /srv (of web): a bind mount",
    ]
    objects = map(json.loads, shoal("ls", "--format", "json").splitlines())
    assert [one["IsCovered"] for one in objects] == [True, True, False]


def test_ls_shows_versions_as_restore_takes_them(daemon):
    made_at = dt.datetime(2026, 3, 1, 3, tzinfo=dt.UTC)
    one = Snapshot(id="ab" * 32, name="data", made_at=made_at, size=5, cluster_id="c", plan_id="p")
    daemon.answers["/versions"] = [[one]]
    template = "{{.Name}} {{.Version}} {{.Size}} {{.Snapshot}}"
    assert shoal("ls", "db", "--format", template) == "data 2026-03-01T03:00:00Z 5B abababab\n"


def test_the_key_of_a_shell_does_not_replace_that_of_the_backups(daemon):
    enable(secret="right")
    before, words = daemon.kit, ["backup", "enable", S3, "--kit=kit", "--keep=14d"]
    region = {"AWS_DEFAULT_REGION": "elsewhere"}
    assert "changed" not in CliRunner().invoke(entry.shoal, words, env=region).output
    env = {"AWS_ACCESS_KEY_ID": "personal", "AWS_SECRET_ACCESS_KEY": "right"}
    assert "add --replace-key" in str(CliRunner().invoke(entry.shoal, words, env=env).exception)
    assert daemon.kit == read_kit("kit") == before
    shown = CliRunner().invoke(entry.shoal, [*words, "--replace-key"], env=env).output
    assert "the kit kit has changed" in shown
    assert daemon.kit.repository.access_key_id == "personal"
