"""What a stack keeps between deployments, with the real commands and the real API."""

import asyncio
import datetime as dt
import io
import json
import random
import re

import pytest
from msgspec.structs import replace

from cli.client.client import Client
from cli.console import compose_deploy
from cli.deploy.stack_images import ImageReport
from common.model.base import to_builtins
from common.model.deployment import Deployment
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack
from common.state_backups.backup_key import new_backup_key
from manager.state_backups.online_backup import live_backup
from manager.state_backups.restore import _finished, read_backup
from manager.state_backups.restored_state import build_restored_state
from manager.store.view import View
from tests.support import build
from tests.support.team import running_team

COMPOSE = """
name: s
services:
  web:
    image: web:${TAG:-1}
    env_file: app.env
    environment: ["URL=${URL}", PASSED, "PRICE=$$5"]
    labels: {token: "${PASSWORD}"}
    secrets: [key]
    volumes: ["./web.conf:/web.conf:ro"]
secrets:
  key: {environment: PASSWORD}
"""
FILES = {"compose.yaml": COMPOSE, "web.conf": "a"}
ENV_FILES = {".env": "PASSWORD=hunter1\nURL=db://${PASSWORD}\nPASSED=p", "app.env": "KEY='k$1'"}
ENV = {"KEY": "k$1", "PASSED": "p", "PRICE": "$5", "URL": "db://hunter1"}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.enter("ann", FILES | ENV_FILES)
        yield made


def test_a_checkout_without_env_files_uses_the_stored_values(team):
    assert "stored" not in team.run("stack deploy")
    team.enter("bob", FILES)
    team.role = "deploy"
    said = team.run("stack deploy")
    assert "stored values of KEY, PASSED, PASSWORD, URL" in said
    assert "update" not in said
    assert team.env == ENV
    assert team.run("stack env ls -q s").split() == ["KEY", "PASSED", "PASSWORD", "URL"]


@pytest.mark.parametrize("value", ["hunter2", "hunter $x ${y} '\"#\n: é"])
def test_a_set_value_reaches_all_its_uses_and_outlives_an_old_file(team, value):
    team.run("stack deploy")
    team.enter("nowhere", {})
    said = team.run("stack env set s PASSWORD", input=f"{value}\n")
    assert "update variables s (PASSWORD)" in said
    assert "(environment: URL; label token; secrets)" in said
    team.enter("ann", {})
    assert "ignored for PASSWORD" in team.run("stack deploy")
    assert team.env == ENV | {"URL": f"db://{value}"}
    assert team.store.view().find(Secret, name="s_key")[0].spec.data == value.encode()
    assert team.run("stack env get s PASSWORD") == f"{value}\n"
    for line in ("stack history s --format json", "stack env ls s", "audit --format json"):
        assert "hunter" not in said + team.run(line)
    team.run("stack rollback --accept-losses s")
    assert (team.env, team.run("stack env get s URL")) == (ENV, "db://hunter1\n")


def test_a_restored_backup_has_the_variables_and_their_history(team):
    team.run("stack deploy")
    team.run("stack env set s PASSWORD=hunter2")
    key, now = new_backup_key(random.Random(1)), dt.datetime.now(dt.UTC)
    data = b"".join(live_backup(team.store, "m1", 1, now, is_current=True, key=key))
    assert b"hunter" not in data
    tables = read_backup(io.BytesIO(data), "backup", key).tables
    state = View(_finished(build_restored_state(tables, build.node("m9"), 10**6)), 10**6)
    kinds = Stack, Deployment
    team.update(lambda tx: [tx.delete(kind, one.id) for kind in kinds for one in tx.find(kind)])
    team.update(lambda tx: [tx.put(one) for kind in kinds for one in state.find(kind)])
    team.enter("bob", FILES)
    team.run("stack deploy")
    assert team.env == ENV | {"URL": "db://hunter2"}
    team.run("stack rollback --accept-losses s")
    assert team.run("stack env get s PASSWORD") == "hunter1\n"


def test_empty_env_files_count_as_missing(team):
    team.run("stack deploy")
    team.enter("ci", FILES | {".env": "", "app.env": "\n"})
    assert "stored values of KEY" in team.run("stack deploy")
    assert team.env == ENV
    team.enter("ann", {"app.env": ""})
    team.run("stack deploy --overwrite-env")
    assert "KEY" not in team.env


def test_files_change_all_but_what_stack_env_has_changed(team):
    team.run("stack deploy")
    team.run("stack env unset s KEY")
    team.run("stack env set s NEW=1")
    team.enter("ann", {".env": "PASSWORD=other"})
    team.run("stack deploy")
    assert team.env == {"NEW": "1", "PASSED": "p", "PRICE": "$5", "URL": "db://other"}
    team.enter("ann", ENV_FILES)
    team.run("stack deploy --overwrite-env")
    assert team.env == ENV


def test_the_shell_counts_for_one_deployment_which_a_set_does_not_undo(team):
    team.run("stack deploy", env={"TAG": "2", "PASSWORD": "shell", "OTHER": "private"})
    assert "private" not in json.dumps(team.call("GET", "/shoal/stacks/s", query={"inputs": 1}))
    assert "s_web (environment: KEY)" in team.run("stack env set s KEY=2")
    team.enter("bob", FILES)
    assert "image: web:2 → web:1" in team.run("stack deploy")
    assert team.env == ENV | {"KEY": "2"}


def test_only_an_env_file_option_that_was_stored_may_be_missing(team):
    more = {"more.yaml": "services: {web: {user: nobody}}"}
    text = ENV_FILES[".env"] + "\nCOMPOSE_FILE=compose.yaml:more.yaml"
    team.enter("ann", more | {"prod.env": text})
    team.run("stack deploy --env-file prod.env")
    team.enter("bob", FILES | more | {".env": "PASSWORD=development"})
    assert "update" not in team.run("stack deploy --env-file prod.env")
    assert "does not exist" in team.run("stack deploy --env-file typo.env", fails=True)


def test_the_editor_of_the_console_keeps_the_references(team, monkeypatch):
    monkeypatch.setattr(compose_deploy, "pin_stack_images", lambda *_: ImageReport([], []))
    team.run("stack deploy")
    text = team.call("GET", "/shoal/stacks/s")["Template"]
    assert "hunter" not in text
    edited = text.replace("PRICE: $$5", "PRICE: ${PASSWORD}")
    asyncio.run(compose_deploy.deploy(Client("unix:///none"), "s", edited, "", 1))
    assert team.env == ENV | {"PRICE": "hunter1"}
    team.run("stack env set s PASSWORD=2")
    assert team.env == ENV | {"PRICE": "2", "URL": "db://2"}


def test_a_stack_without_stored_variables_does_not_lose_them_unasked(team, monkeypatch):
    team.run("stack deploy")
    team.change(Stack, lambda stack: replace(stack, inputs=None))
    assert "shoal stack deploy s" in team.run("stack env set s A=1", fails=True)
    team.enter("bob", FILES | {"app.env": "KEY="})
    shell = {"PASSWORD": "hunter1"}
    assert re.findall(r"value of (\w+) is lost", team.run("stack plan", env=shell)) == [
        "KEY",
        "PASSED",
        "URL",
    ]
    assert "--accept-losses" in team.run("stack deploy", env=shell, fails=True)
    monkeypatch.setattr("cli.deploy.consent.has_terminal", lambda: True)
    assert "not changed" in team.run("stack deploy", env=shell, input="n\n", fails=True)
    assert team.env == ENV


@pytest.mark.parametrize("role", ["view", "discover"])
def test_only_those_who_deploy_read_the_variables(team, role):
    team.enter("ann", {".env": ENV_FILES[".env"] + "\nUNUSED=private"})
    team.run("stack deploy")
    team.role = role
    assert "needs the role deploy" in team.run("stack env get s UNUSED", fails=True)
    paths = ["stacks", "stacks/s"]
    if role == "view":
        paths += ["stacks/s/deployments", "stacks/s/deployments/1", "audit"]
        assert "Variables: KEY, PASSED, PASSWORD, UNUSED" in team.run("audit --format json")
    for path in paths:
        assert "private" not in json.dumps(team.call("GET", f"/shoal/{path}"))


def store_as_ci(team, text, name="A"):
    """Store a variable through the API, without the specs that would follow from it."""
    team.role = "deploy"
    inputs = team.call("GET", "/shoal/stacks/s", query={"inputs": 1})["Inputs"]
    inputs["Files"] = [{"Path": "", "Variables": [{"Name": name, "Text": text, "IsPinned": True}]}]
    stack = {"Name": "s", "Inputs": inputs, "Services": [to_builtins(team.web)]}
    team.call("POST", "/shoal/stacks/s", stack, {"prune": False})
    team.role = "admin"


@pytest.mark.parametrize(
    ("keys", "text", "refusal"),
    [
        ("volumes: ['/${A}:/data']", "etc", "A is part of services.web.volumes"),
        ("env_file: '${DERIVED}'", "other", "A is part of services.web.env_file"),
        ("environment: [A]", "${TOKEN}", "A reads $TOKEN of your shell"),
        ("environment: [A], cap_add: [SYS_ADMIN]", "x", "has stored A, so its limits apply"),
        ("ports: ['${A}:80']", "2375", "the published port 2375"),
    ],
)
def test_an_admin_has_to_approve_a_value_that_gives_ci_more_rights(team, keys, text, refusal):
    files = {".env": "A=81\nDERIVED=${A}.env", "81.env": "", "other.env": "OTHER=1"}
    team.enter("ann", files | {"compose.yaml": f"services: {{web: {{image: web, {keys}}}}}"})
    team.run("stack deploy s")
    store_as_ci(team, text)
    before, shell = team.web, {"TOKEN": "personal"}
    assert refusal in team.run("stack deploy s", env=shell, fails=True)
    assert team.web == before
    team.run("stack deploy --trust-env s", env=shell)
    assert team.web != before
    team.run("stack deploy s", env=shell)


def test_ci_does_not_choose_the_compose_file_of_an_admin(team):
    team.enter("ann", {"compose.yaml": "services: {web: {image: web}}", "other.yaml": COMPOSE})
    team.run("stack deploy s")
    store_as_ci(team, "other.yaml", "COMPOSE_FILE")
    assert "COMPOSE_FILE is part of" in team.run("stack deploy s", fails=True)


def test_ordinary_values_of_ci_need_no_approval_and_do_not_get_one(team):
    team.role = "deploy"
    team.run("stack deploy")
    team.run("stack env set s TAG=2 PASSWORD=new")
    team.role = "admin"
    team.enter("bob", FILES | {"web.conf": "b"})
    team.run("stack deploy")
    assert team.env == ENV | {"URL": "db://new"}
    team.enter("bob", {"compose.yaml": COMPOSE.replace("web:${TAG:-1}", "${TAG:-1}:1")})
    assert "TAG is part of services.web.image" in team.run("stack deploy", fails=True)


@pytest.mark.parametrize("how", ["variable", "removal"])
def test_a_set_by_an_admin_gives_no_privileges_to_what_ci_has_prepared(team, how):
    web = "{image: web, cap_add: [SYS_ADMIN], environment: {A: '${A:-}', B: '${B:-}'}}"
    team.enter("ann", {"compose.yaml": f"services: {{web: {web}, db: {{image: db}}}}"})
    team.run("stack deploy s")
    team.run("stack env set s B=1")
    if how == "variable":
        store_as_ci(team, "x")
        assert "its limits apply" in team.run("stack env set s B=2", fails=True)
    else:
        id = team.store.view().find(Service, name="s_web")[0].id
        team.update(lambda tx: tx.delete(Service, id))
        team.run("stack env set s B=2")
        assert not team.store.view().find(Service, name="s_web")


def test_the_file_of_a_role_gets_no_more_rights_from_an_admin_who_sets_a_variable(team):
    text = "services: {web: {image: web, cap_add: ['${CAP:-CHOWN}'], environment: [A]}}"
    team.enter("ann", {"compose.yaml": text})
    team.run("stack deploy s")
    team.role = "deploy"
    team.enter("ci", {"compose.yaml": text.replace("CAP:", "B:")})
    team.run("stack deploy s")
    team.role = "admin"
    team.run("stack env set s A=1")
    assert "its limits apply" in team.run("stack env set s B=SYS_ADMIN", fails=True)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("set s PASSWORD hunter2", "is not NAME=VALUE"),
        ("set s PASSWORD", "standard input is empty"),
        ("set s A=1 --file other.env", "env files are: app.env"),
        ("unset s TYPO", "no variable TYPO"),
        ("unset s PASSWORD", "PASSWORD is not set"),
        ("get other A", "not found"),
    ],
)
def test_a_mistake_changes_nothing(team, words, text):
    team.run("stack deploy")
    assert text in team.run(f"stack env {words}", fails=True)
    assert team.store.view().count(Deployment) == 1


def test_a_set_of_an_unused_variable_adds_it_to_the_only_env_file(team):
    team.enter("ann", {".env": ENV_FILES[".env"] + "\nUNUSED=1"})
    team.run("stack deploy")
    team.run("stack env set s UNUSED=2")
    assert team.env == ENV | {"UNUSED": "2"}


def test_a_set_of_an_unused_variable_does_not_choose_among_env_files(team):
    text = COMPOSE.replace("app.env", "[app.env, more.env]")
    team.enter("ann", {"compose.yaml": text, "more.env": "PASSED=p"})
    team.enter("ann", {".env": ENV_FILES[".env"] + "\nUNUSED=1"})
    team.run("stack deploy")
    assert "add --file app.env or --file more.env" in team.run("stack env set s UNUSED=2")
    assert (team.env, team.run("stack env get s UNUSED")) == (ENV, "2\n")
    team.run("stack env set s UNUSED=3 --file app.env")
    assert team.env["UNUSED"] == "3"


def test_the_variable_of_a_secret_stays_out_of_an_env_file_that_it_has_left(team):
    files = {
        "compose.yaml": COMPOSE.replace("app.env", ".env").replace('token: "${PASSWORD}', 'a: "')
    }
    team.enter("ann", files | {".env": "PASSWORD=hunter1\nURL=db"})
    team.run("stack deploy")
    team.run("stack env unset s PASSWORD --file .env")
    for line, data in [("deploy", b"hunter1"), ("env set s PASSWORD=2", b"2"), ("deploy", b"2")]:
        team.run(f"stack {line}")
        assert "PASSWORD" not in team.env
        assert team.store.view().find(Secret, name="s_key")[0].spec.data == data


def test_a_placeholder_is_passed_on_or_refused_with_its_variable(team):
    team.enter("ann", {"app.env": "FILTER=(uid={{username}})"})
    team.run("stack deploy")
    said = team.run("service update -d --no-resolve-image --env-add F={{user}} s_web", fails=True)
    assert "variable F:" in said
    assert '{{"{{"}}' in said


def test_a_scale_stays_while_the_file_names_no_number(team):
    def deploy(tag, more=""):
        team.enter("ann", {"compose.yaml": f"services: {{web: {{image: 'web:{tag}'{more}}}}}"})
        team.run("stack deploy s")
        return team.web.mode.replicated.replicas

    assert deploy(1) == 1
    team.run("service scale s_web=3")
    assert "Nothing differs" in team.run("stack plan s")
    assert deploy(2) == 3
    team.run("service scale s_web=4")
    team.run("stack rollback s")
    assert team.web.mode.replicated.replicas == 4
    assert [deploy(3, ", scale: 2"), deploy(4)] == [2, 1]


def test_the_history_has_the_words_of_the_user(team):
    git = {"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "user.name", "GIT_CONFIG_VALUE_0": "Ann"}
    team.run("stack deploy")
    more = "    ports: ['81:80']\n    healthcheck: {test: x}\n    secrets:"
    team.enter("ann", {"web.conf": "b", "compose.yaml": COMPOSE.replace("    secrets:", more)})
    said = team.run("stack deploy", env=git)
    assert "files ./web.conf\n~ update service s_web (ports; ./web.conf; healthcheck" in said
    row = team.run("stack history s").splitlines()[1]
    assert "root (Ann)" in row
    assert "web, ./web.conf" in row
