"""Checks that a daemon which is too old for a command is named, with the way to upgrade."""

import io
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from cli.client.client import Client
from cli.client.errors import ApiError
from common import reason_codes
from common.release_versions import engine_version
from tests.unit.cli.fake_daemon import SHOAL, run


class Daemon:
    """Has only `GET /version` and the routes in `answers`."""

    def __init__(self, release: str, answers: dict[str, object] | None = None) -> None:
        version = SHOAL | {"Version": engine_version(release)}
        self._answers = {"/version": version} | (answers or {})
        self.headers = {"server": "Shoal", "content-type": "application/json"}
        self.asked: list[tuple[str, str]] = []

    def request(self, method: str, url: str, *_: object) -> SimpleNamespace:
        path = url.partition("?")[0]
        self.asked.append((method, path))
        body = self._answers.get(path, {"message": "page not found"})
        status = 200 if path in self._answers else 404
        read = io.BytesIO(json.dumps(body).encode()).read
        return SimpleNamespace(status=status, headers=self.headers, read=read)

    def error_of(self, line: str, patch: pytest.MonkeyPatch) -> str:
        patch.setattr(Client, "connection", lambda *_: self)
        result = run(line, SHOAL_HOST="", DOCKER_HOST="")
        return f"{result.stderr}{result.exception}"


@pytest.fixture(autouse=True)
def compose_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "compose.yaml").write_text("name: s\nservices: {web: {image: web}}")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    "line",
    [
        "stack deploy",
        "stack plan",
        "stack history s",
        "stack rollback s",
        "stack rm --force --volumes s",
        "volume ls --all-nodes",
        "backup ls",
        "incidents",
        "console --no-open",
    ],
)
def test_the_upgrade_is_advised_and_nothing_is_changed(
    line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    daemon = Daemon("0.3.0")
    error = daemon.error_of(line, monkeypatch)
    assert "has Shoal 0.3.0, but this command needs 0.5.0 or later" in error
    assert "shoal node upgrade" in error
    assert {method for method, _ in daemon.asked} == {"GET"}


@pytest.mark.parametrize(
    ("release", "advice"),
    [("0.4.0", "shoal node upgrade"), ("0.5.0", "swarm update --upgrade finish")],
)
def test_nothing_is_deployed_to_a_cluster_that_takes_no_project_files(
    release: str, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    history = {"Enabled": True, "Deployments": [], "Changes": []}
    daemon = Daemon(release, {"/shoal/stacks/s/deployments": history})
    assert advice in daemon.error_of("stack deploy", monkeypatch)
    assert {method for method, _ in daemon.asked} == {"GET"}


def test_a_daemon_that_sends_codes_is_not_asked_for_its_release(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    daemon = Daemon("0.5.0")
    daemon.headers[reason_codes.HEADER.lower()] = reason_codes.Reason.UNKNOWN_ROUTE
    monkeypatch.setattr(Client, "connection", lambda *_: daemon)
    with pytest.raises(ApiError, match=r"page not found; if .* release before .*, upgrade it"):
        Client("unix:///none").get("/shoal/later")
    assert daemon.asked == [("GET", "/shoal/later")]


@pytest.mark.parametrize("daemons", ["0.4.0", "0.7.0"])
def test_why_gives_one_advice_under_an_old_leader(
    daemons: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    remedy = "install release 0.7.0 on them, one after the other"
    problem = {"Kind": "cluster", "Name": "releases", "Severity": "warning", "Text": "mixed"}
    problem |= {"Reasons": [], "Tried": "", "Remedy": remedy, "RemedyParts": [{"Text": remedy}]}
    daemon = Daemon(daemons, {"/shoal/problems": [problem]})
    monkeypatch.setattr(Client, "connection", lambda *_: daemon)
    result = run("why", SHOAL_HOST="", DOCKER_HOST="")
    assert result.exit_code == 0, result.exception
    assert "shoal node upgrade" in result.output
    assert "install" not in result.output
