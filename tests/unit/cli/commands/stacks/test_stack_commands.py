"""Tests commands for stacks: their requests, output, waiting, and exit codes."""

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


def service(id: str, running: int, **update: str) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Return a service with two replicas, and its tasks."""
    spec = {"Name": f"s_{id}", "Mode": {"Replicated": {"Replicas": 2}}, "TaskTemplate": {}}
    task = {
        "ID": "t",
        "ServiceID": id,
        "NodeID": "n",
        "DesiredState": "running",
        "Status": {"State": "running"},
    }
    return {
        "ID": id,
        "Spec": spec,
        "ServiceStatus": {"DesiredTasks": 2},
        "UpdateStatus": update or None,
    }, [task] * running


class Cluster:
    """Plays a daemon of 0.3.0 that returns the next state of its services at each request."""

    def __init__(self, *states: list[tuple[dict[str, Any], list[dict[str, Any]]]]) -> None:
        self._states = list(states)
        self.sent: list[tuple[str, str, Any, Any]] = []

    def call(self, method: str, path: str, **given: Any) -> Any:
        if path.endswith("/deployments"):
            raise ApiError(404, "page not found")
        self.sent.append((method, path, given.get("body"), given.get("query")))
        filters = (given.get("query") or {}).get("filters") or {}
        ids = filters.get("id") or filters.get("service")
        now = [one for one in self._states[0] if not ids or one[0]["ID"] in ids]
        if path == "/services":
            return [service for service, _ in now]
        if path == "/tasks":
            if len(self._states) > 1:
                del self._states[0]
            return [task for _, tasks in now for task in tasks]
        if path == "/nodes":
            return [{"ID": "n", "Status": {"State": "ready"}}]
        plan = {"Steps": [], "Counts": {"create": 0}}
        return {"Parts": PARTS, "Plan": plan, "Warnings": ["too many"]}

    def open(self, *_: Any, **__: Any) -> Any:
        raise ApiError(404, "page not found")

    def get(self, path: str, **query: Any) -> Any:
        return self.call("GET", path, query=query)


def invoke(cluster: Cluster, patch: pytest.MonkeyPatch, *words: str, text: str = "") -> Result:
    patch.setattr(
        Client, "call", lambda _, method, path, **given: cluster.call(method, path, **given)
    )
    patch.setattr("cli.waiting.legacy_polling.POLL_S", 0)
    patch.setattr(Client, "open", cluster.open)
    if words[0] in ("deploy", "plan"):
        # test_resolve_image.py tests the resolution of images
        words = (*words, "--resolve-image", "never")
    return CliRunner().invoke(shoal, ["-H", "unix:///none", "stack", *words], input=text)


@pytest.fixture(autouse=True)
def compose_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("cli.waiting.legacy_polling.STABLE_S", 0)
    (tmp_path / "compose.yaml").write_text("name: s\nservices: {web: {image: 'web:${V}'}}")
    monkeypatch.chdir(tmp_path)


def test_deploy_shows_the_changes_and_waits_for_the_services(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cluster = Cluster([service("w", 1), service("d", 2)], [service("w", 2), service("d", 2)])
    said = invoke(cluster, monkeypatch, "deploy")
    assert said.exit_code == 0
    assert said.stdout.splitlines() == [
        "~ update service s_web (Image)",
        "- remove secret s_key",
        "s_w: 1 of 2 tasks running",
        "s_w: 2 of 2 tasks running: converged",
        "s_d: 2 of 2 tasks running: converged",
    ]
    assert said.stderr.startswith("Note: variable V is not set")
    assert said.stderr.endswith("Warning: too many\n")
    _, path, body, _ = next(one for one in cluster.sent if one[0] == "POST")
    assert path == "/shoal/stacks/s"
    assert body["Services"][0]["Name"] == "s_web"
    assert body["Source"].startswith("name: s\nservices:")


def test_deploy_fails_if_an_update_is_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = service("w", 2, State="rollback_completed", Message="rollback completed")
    cluster = Cluster([failed, service("d", 1)])
    said = invoke(cluster, monkeypatch, "deploy", "--json", "other")
    assert isinstance(said.exception, CliError)
    assert str(said.exception) == ("s_w: rollback completed\nFor what to do, run: shoal why")
    answer = json.loads(said.stdout)
    assert (answer["Name"], answer["Error"]) == ("other", str(said.exception))


def test_detached_deploy_and_plan_do_not_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([])
    assert invoke(cluster, monkeypatch, "deploy", "-d").exit_code == 0
    planned = invoke(cluster, monkeypatch, "plan")
    assert planned.stdout.endswith("Plan, nothing is changed: no task would change\n")
    assert [query for method, *_, query in cluster.sent if method == "POST"] == [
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
    with pytest.raises(
        DeployTimeout,
        match=r"after 1e-09 s: s_w \(1 of 2 tasks running\); the deployment continues",
    ):
        wait_deployed(
            Cluster([service("w", 1)]),  # type: ignore[arg-type]
            ["w"],
            timeout_s=1e-9,
            quiet=True,
        )


def test_deploy_fails_if_a_service_is_removed_meanwhile() -> None:
    with pytest.raises(CliError, match="was removed before"):
        wait_deployed(Cluster([]), ["w"], timeout_s=0, quiet=True)  # type: ignore[arg-type]


def test_a_stack_without_services_has_no_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster([])
    assert invoke(cluster, monkeypatch, "ps", "-q", "s").exit_code == 0
    assert "/tasks" not in [path for _, path, _, _ in cluster.sent]


def test_plan_sends_the_login_that_a_role_needs(monkeypatch: pytest.MonkeyPatch) -> None:
    class Strict(Cluster):
        def call(self, method: str, path: str, **given: Any) -> Any:
            if method == "POST" and not given["body"].get("Credentials"):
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
    silent, shown = service("run", 1), []
    silent[0]["Spec"]["TaskTemplate"]["LogDriver"] = {"Name": "none"}
    monkeypatch.setattr(
        "cli.commands.stacks.stack.show_logs", lambda *given: shown.append(given[1])
    )
    for named in ((), ("run",)):
        invoke(Cluster([service("web", 1), silent]), monkeypatch, "logs", "s", *named)
    assert shown == [("s_web",), ("s_run",)]


def test_an_empty_name_does_not_mean_the_stack_in_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, text = Cluster([]), "name: s\nservices: {web: {image: web}}"
    said = invoke(cluster, monkeypatch, "deploy", "-d", "-f", "-", "", text=text)
    assert "STACK is empty" in said.stderr
    assert not cluster.sent
