"""Tests commands for stacks: their requests, output, waiting, and exit codes."""

import io
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.main import shoal
from cli.waiting.stack_progress import DeployTimeout, wait_deployed
from common.model.access_control import ImageAccessUnverified

PARTS = [
    {"Kind": "service", "Action": "update", "Name": "s_web", "ID": "w", "Changed": ["Image"]},
    {"Kind": "service", "Action": "keep", "Name": "s_db", "ID": "d"},
    {"Kind": "secret", "Action": "remove", "Name": "s_key", "ID": "k"},
]


def service(id: str) -> dict[str, Any]:
    spec = {"Name": f"s_{id}", "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": {}}
    return {"ID": id, "Spec": spec}


def deployment(state: str, error: str = "") -> dict[str, Any]:
    web = {"Name": "s_web", "Status": error or "converged", "IsReady": state == "succeeded"}
    web |= {"IsChanged": True, "IsHeld": False, "IsOneTime": False, "Before": 0}
    outcome = {"State": state, "Error": error, "FailedTask": "", "RolledBackBy": 0}
    return outcome | {"Number": 1, "RollbackTo": 0, "Services": [web]}


class Cluster:
    """Plays a daemon that has `services`, and answers each request for a stream with `report`."""

    def __init__(self, services: list[dict[str, Any]], report: object = None) -> None:
        self._services = services
        self._report = report
        self.sent: list[tuple[str, str, Any, Any]] = []

    def call(self, method: str, path: str, **given: Any) -> Any:
        self.sent.append((method, path, given.get("body"), given.get("query")))
        if method == "POST":
            plan = {"Steps": [], "Counts": {"create": 0}}
            started = {"Deployment": deployment("running"), "Warnings": ["too many"]}
            return started | {"Parts": PARTS, "Plan": plan}
        if path.endswith("/deployments"):
            return {"TakesProjectFiles": True, "Deployments": [], "Changes": []}
        return self._services if path == "/services" else []

    def open(self, *_: Any, **__: Any) -> Any:
        assert self._report is not None, "the command waits"
        return io.BytesIO(json.dumps(self._report).encode())


def invoke(cluster: Cluster, patch: pytest.MonkeyPatch, *words: str, text: str = "") -> Result:
    patch.setattr(
        Client, "call", lambda _, method, path, **given: cluster.call(method, path, **given)
    )
    patch.setattr(Client, "open", cluster.open)
    if words[0] in ("deploy", "plan"):
        # test_resolve_image.py tests the resolution of images
        words = (*words, "--resolve-image", "never")
    return CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", *words], input=text)


@pytest.fixture(autouse=True)
def compose_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "compose.yaml").write_text("name: s\nservices: {web: {image: 'web:${V}'}}")
    monkeypatch.chdir(tmp_path)


def test_deploy_shows_the_changes_and_waits_for_the_services(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster([], deployment("succeeded"))
    said = invoke(cluster, monkeypatch, "deploy")
    assert said.exit_code == 0
    assert said.stdout.splitlines() == [
        "- remove secret s_key",
        "~ update service s_web (Image): converged",
        "Deployment 1 of s runs.",
    ]
    assert said.stderr.startswith("Note: variable V is not set")
    assert said.stderr.endswith("Warning: too many\n")
    _, path, body, _ = [request for request in cluster.sent if request[0] == "POST"][-1]
    assert path == "/shoal/stacks/s/deployments"
    assert body["Stack"]["Services"][0]["Name"] == "s_web"
    assert body["Stack"]["Source"].startswith("name: s\nservices:")


def test_deploy_fails_if_an_update_is_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([], deployment("failed", "rollback completed"))
    said = invoke(cluster, monkeypatch, "deploy", "--json", "other")
    assert isinstance(said.exception, CliError)
    assert str(said.exception).startswith("deployment 1 of other failed: rollback completed\n")
    answer = json.loads(said.stdout)
    assert (answer["Name"], answer["Error"]) == ("other", str(said.exception))


def test_detached_deploy_and_plan_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([])
    assert invoke(cluster, monkeypatch, "deploy", "-d").exit_code == 0
    planned = invoke(cluster, monkeypatch, "plan")
    assert planned.stdout.endswith("Plan, nothing is changed: no task would change\n")
    assert [query for method, *_, query in cluster.sent if method == "POST"] == [
        {"dryRun": True, "checkOnly": True},
        {},
        {"dryRun": True},
    ]


def test_stack_config_works_without_a_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([])
    said = invoke(cluster, monkeypatch, "config", "-f", "-", text="services: {a: {image: b}}")
    assert said.stdout == "services:\n  a:\n    image: b\n"
    assert cluster.sent == []


def test_compose_files_can_be_named_in_a_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    Path("more.yaml").write_text("services: {web: {command: serve}}")
    monkeypatch.setenv("COMPOSE_FILE", "compose.yaml:more.yaml")
    assert "command: serve" in invoke(Cluster([]), monkeypatch, "config").stdout


def test_deploy_stops_waiting_after_the_timeout() -> None:
    waiting = {"Name": "s_w", "Verdict": "waiting", "Status": "1 of 2 tasks running"}
    with pytest.raises(
        DeployTimeout,
        match=r"after 1e-09 s: s_w \(1 of 2 tasks running\); the deployment continues",
    ):
        wait_deployed(
            Cluster([], {"Verdict": "waiting", "Services": [waiting]}),  # type: ignore[arg-type]
            ["w"],
            timeout_s=1e-9,
            quiet=True,
        )


def test_a_stack_without_services_has_no_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([])
    assert invoke(cluster, monkeypatch, "ps", "-q", "s").exit_code == 0
    assert "/tasks" not in [path for _, path, _, _ in cluster.sent]


def test_plan_sends_the_login_that_a_role_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    class Strict(Cluster):
        def call(self, method: str, path: str, **given: Any) -> Any:
            if method == "POST" and not given["body"]["Stack"].get("Credentials"):
                raise ApiError(403, str(ImageAccessUnverified(caller, [claim])))
            return super().call(method, path, **given)

    caller, claim = SimpleNamespace(name="ci"), SimpleNamespace(image="web")
    monkeypatch.setattr("cli.client.registry_auth.stored_login", lambda _: {"username": "u"})
    assert invoke(Strict([]), monkeypatch, "plan").exit_code == 0


def test_the_option_profile_replaces_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    text = "services: {a: {image: a, profiles: [dev]}, b: {image: b, profiles: [prod]}}"
    monkeypatch.setenv("COMPOSE_PROFILES", "dev")
    said = invoke(Cluster([]), monkeypatch, "config", "-f", "-", "--profile", "prod", text=text)
    assert said.stdout == "services:\n  b:\n    image: b\n"


@pytest.mark.parametrize(
    ("top", "chosen", "printed"),
    [("name: shop", "staging", "name: staging\n"), ("include: [other.yaml]", "", "")],
)
def test_stack_config_does_not_name_another_stack(
    monkeypatch: pytest.MonkeyPatch, top: str, chosen: str, printed: str
) -> None:
    Path("other.yaml").write_text("name: other")
    monkeypatch.setenv("COMPOSE_PROJECT_NAME", chosen)
    text = top + "\nservices: {a: {image: b}}"
    said = invoke(Cluster([]), monkeypatch, "config", "-f", "-", text=text)
    assert said.stdout == printed + "services:\n  a:\n    image: b\n"


def test_logs_leave_out_services_without_a_log(monkeypatch: pytest.MonkeyPatch) -> None:
    silent, shown = service("run"), []
    silent["Spec"]["TaskTemplate"]["LogDriver"] = {"Name": "none"}
    monkeypatch.setattr(
        "cli.commands.stacks.stack.show_logs", lambda *given, **_: shown.append(given[1])
    )
    for named in ((), ("run",)):
        invoke(Cluster([service("web"), silent]), monkeypatch, "logs", "s", *named)
    assert shown == [("s_web",), ("s_run",)]


def test_an_empty_name_does_not_mean_the_stack_in_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, text = Cluster([]), "name: s\nservices: {web: {image: web}}"
    said = invoke(cluster, monkeypatch, "deploy", "-d", "-f", "-", "", text=text)
    assert "STACK is empty" in said.stderr
    assert not cluster.sent


@pytest.mark.parametrize("flags", [(), ("--volumes",)])
@pytest.mark.parametrize(("text", "code"), [("stack s not found", 0), ("page not found", 1)])
def test_a_forced_removal_accepts_only_a_missing_stack(
    monkeypatch: pytest.MonkeyPatch, flags: tuple[str, ...], text: str, code: int
) -> None:
    class Empty(Cluster):
        def call(self, method: str, path: str, **given: Any) -> Any:
            if method == "DELETE":
                raise ApiError(404, text)
            if path == "/shoal/volumes":
                return {"Volumes": []}
            return super().call(method, path, **given)

    monkeypatch.setattr(Client, "require_shoal_daemon", lambda _: None)
    said = invoke(Empty([]), monkeypatch, "rm", "--force", *flags, "s")
    assert said.exit_code == code
    assert text in said.stderr + str(said.exception)
