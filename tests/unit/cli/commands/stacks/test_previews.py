"""Previews: a role for a pattern, copied and exported variables, and the flag --expires."""

import datetime as dt
import json
import random
import re

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from common.compose import env_files
from common.model.access_control import AccessRole, Caller
from common.model.deployment import RUNNING, Deployment
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from common.model.stack import Stack
from manager.deployments.expiry import is_due, stored_expiry
from tests.support.team import running_team

COMPOSE = """
services:
  web:
    image: web:1
    env_file: .env
    volumes: [data:/data]
    deploy: {labels: {shoal.route: "${HOST_NAME}:80"}}
volumes: {data: {}}
"""
PREVIEW = "stack deploy --env-from staging --expires 7d pr-1"
SHELL = {"HOST_NAME": "pr-1.test"}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        variables = "HOST_NAME=staging.test\nKEY='a $b'\nURL=https://${HOST_NAME}"
        made.enter("ann", {"compose.yaml": COMPOSE, ".env": variables})
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        made.run("stack deploy staging")
        made.enter("ci", {"compose.yaml": COMPOSE})
        made.role = "deploy"
        made.stacks = ["pr-*"]
        made.env_from = ["staging"]
        yield made


def env(team, stack="pr-1"):
    [web] = team.store.view().find(Service, name=f"{stack}_web")
    return dict(line.split("=", 1) for line in web.spec.task_template.container_spec.env)


def as_admin(team, line, *more, **given):
    team.role = "admin"
    said = team.run(line, *more, **given)
    team.role = "deploy"
    return said


def test_a_preview_gets_the_variables_once_and_its_own_win(team):
    team.run(PREVIEW, env=SHELL)
    first = {"HOST_NAME": "pr-1.test", "KEY": "a $b", "URL": "https://pr-1.test"}
    assert env(team) == first
    assert stored_expiry(team.store.view(), "pr-1").volumes == ("pr-1_data",)
    assert "EXPIRES" in team.run("stack ls")
    assert env_files.parse(team.run("stack env export pr-1"), {}).values == first
    as_admin(team, "stack env set staging KEY=changed NEW=1")
    team.enter("ci", {".env": "KEY=of-production"})
    team.run(PREVIEW, env=SHELL)
    assert env(team) == first | {"NEW": "1"}
    team.run(PREVIEW, "--overwrite-env", env=SHELL)
    assert env(team)["KEY"] == "changed"
    team.run("stack deploy --keep-env --expires never pr-1", env=SHELL)
    assert stored_expiry(team.store.view(), "pr-1") is None


def test_a_preview_keeps_the_options_of_a_named_route(team):
    labels = 'shoal.route: "${HOST_NAME}:80,admin=${HOST_NAME}/admin:80", shoal.route.admin.allow: '
    compose = COMPOSE.replace('shoal.route: "${HOST_NAME}:80"', labels + "ADDRESS")
    team.enter("ci", {"compose.yaml": compose})
    assert "admin.allow = 'ADDRESS'" in team.run(PREVIEW, env=SHELL, fails=True)
    team.enter("ci", {"compose.yaml": compose.replace("ADDRESS", "192.0.2.1")})
    team.run(PREVIEW, env=SHELL)
    listed = {one["Name"]: one.get("Options") for one in team.call("GET", "/shoal/routes")}
    assert listed == {"pr-1.test": None, "pr-1.test/admin": {"allow": "192.0.2.1"}}


def test_refusals(team):
    team.stacks = ["staging", "pr-*"]
    team.env_from = []
    assert "not created with" in team.run("stack deploy --expires 7d staging", fails=True)
    assert "1m to 365d" in team.run(PREVIEW.replace("7d", "7"), env=SHELL, fails=True)
    assert "pr-*, not pr-1_x" in team.run(f"{PREVIEW}_x", env=SHELL, fails=True)
    team.stacks = ["pr-*"]
    assert "a role needs --env-from staging" in team.run(PREVIEW, env=SHELL, fails=True)


def test_the_right_to_copy_shows_only_the_variables_and_changes_nothing(team):
    team.enter("ann", {"compose.yaml": COMPOSE.replace("web:1", "web:${TAG}")})
    as_admin(team, "stack deploy staging", env={"TAG": "of-a-shell"})
    before = team.store.view().find(Service), team.store.view().find(Stack)
    answer = team.call("GET", "/shoal/stacks/staging", query={"inputs": 1})
    assert answer["Inputs"].keys() == {"Files", "ProjectFiles"}
    assert not re.search("of-a-shell|/ann/|root|volumes", json.dumps(answer))
    assert team.run("stack env get staging KEY") == "a $b\n"
    assert "staging" not in team.run("stack ls") + team.run("service ls")
    for line in (
        "stack deploy staging",
        "stack env set staging KEY=1",
        "stack rollback staging",
        "stack history staging",
        "stack rm staging",
        "service inspect staging_web",
        "service scale staging_web=0",
    ):
        team.run(line, fails=True, env={"TAG": "1"})
    with pytest.raises(ApiError, match="not found"):
        team.call("GET", "/shoal/stacks/staging", query={"inputs": 1, "deployment": 1})
    mounts = COMPOSE.replace("{data: {}}", "{data: {name: staging_data, external: true}}")
    team.enter("ci", {"compose.yaml": mounts})
    assert "staging_data" in team.run(PREVIEW, env=SHELL, fails=True)
    assert (team.store.view().find(Service), team.store.view().find(Stack)) == before


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("author", "host"),
    [
        ("admin", 'labels: {a: "${HOST_NAME}"}'),
        ("admin", "x-a: ${HOST_NAME}"),
        ("deploy", 'labels: {a: "${HOST_NAME}"}'),
        ("deploy", "environment: [HOST_NAME]"),
    ],
)
def test_others_repeat_the_command_of_a_preview(team, host, author):
    compose = f"services:\n web:\n  image: web\n  env_file: ${{ENV_FILE:-.env}}\n  {host}"
    variables = "ENV_FILE=.env.staging\nHOST_NAME=staging.test\nURL=https://${HOST_NAME}"
    team.enter("first", {"compose.yaml": compose, ".env.staging": variables})
    team.role, team.stacks, team.env_from = author, ["staging", "shop"], []
    team.run("stack deploy --overwrite-env --accept-losses --env-file .env.staging staging")
    team.role, team.stacks, team.env_from = "deploy", ["pr-*"], ["staging"]
    team.enter("ci", {"compose.yaml": compose})
    for _ in range(2):
        team.run(PREVIEW, env=SHELL)
        team.enter("first", {})
        assert "Nothing differs" in as_admin(team, "stack plan --env-from staging pr-1", env=SHELL)
        as_admin(team, PREVIEW, env=SHELL)
    assert env(team)["URL"] == "https://pr-1.test"


@pytest.mark.parametrize("line", ["KEY", "NOTE=${KEY}", "KEY=${KEY}"])
def test_a_copy_does_not_approve_what_a_preview_has_added(team, line):
    team.run(PREVIEW, env=SHELL)
    team.enter("ci", {".env": f"HOST_NAME=pr-1.test\n{line}"})
    team.run("stack deploy --overwrite-env --accept-losses pr-1")
    said = as_admin(team, PREVIEW, env=SHELL | {"KEY": "live"}, fails=True)
    assert "reads $KEY of your shell" in said


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "value",
    [
        "a{{1}}b",
        'p{{"a"}}',
        "{{name}}",
        "{{.Node.Address}}",
        "{{.Service.Name}} is down",
        '{{"{{"}}',
    ],
)
def test_a_copied_or_exported_value_means_what_it_means_in_its_stack(team, value):
    as_admin(team, "stack env set staging", f"SUBJECT={value}")
    expected = env(team, "staging")["SUBJECT"]
    team.run(PREVIEW, env=SHELL)
    assert env(team)["SUBJECT"] == expected
    if value != '{{"{{"}}':  # in a file, this is the escape
        team.enter("ci", {".env": team.run("stack env export staging")})
        team.run("stack deploy pr-2", env={"HOST_NAME": "pr-2.test"})
        assert env(team, "pr-2")["SUBJECT"] == expected


@pytest.mark.parametrize("value", ['{{"{{"}}1}}', "{{ `{{` }}a}}", "n-{{.Task.Slot}}"])
def test_an_env_file_keeps_its_escapes_and_fields(team, value):
    team.enter("ci", {".env": f"A='{value}'"})
    team.run("stack deploy pr-1", env=SHELL)
    assert env(team)["A"] == value


def test_a_pattern_means_no_other_stack():
    caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("pr-*",))
    assert caller.can_access_stack("pr-17-b")
    for stack in ("", "*", "pr", "pr-", "pr-*", "pr-1_x", "PR-1", "production", "pr-1\n"):
        assert not caller.can_access_stack(stack)
    assert caller.can_access_all(["pr-*", "pr-a-*", "pr-1"])
    assert not caller.can_access_all(["*"])
    assert not replace(caller, stacks=("pr-a-*", "pr-1")).can_access_all(["pr-*"])


def test_an_exported_value_is_read_back_exactly():
    rng = random.Random(1)
    for _ in range(3000):
        value = "".join(
            rng.choices("a07n $'\"\\#={}\n\r\t\x1b\x85\u2028\u00a0é", k=rng.randrange(8))
        )
        text = f"{env_files.format_line('A', value)}\nB=1\n"
        assert env_files.parse(text, {}).values == {"A": value, "B": "1"}


def test_a_preview_does_not_read_the_checkouts_copy_of_the_other_stacks_file(team):
    compose = COMPOSE.replace("env_file: .env", "env_file: ${ENV_FILE:-.env}")
    variables = "ENV_FILE=.env.pr\nHOST_NAME=pr-0.test\nKEY=leaked"
    team.enter("laptop", {"compose.yaml": compose, ".env.pr": variables})
    team.run("stack deploy --env-file .env.pr pr-0")
    team.run("stack env set pr-0 KEY=fresh")
    team.run("stack deploy --env-from pr-0 pr-1", env=SHELL)
    assert env(team) == {"ENV_FILE": ".env.pr", "HOST_NAME": "pr-1.test", "KEY": "fresh"}


def test_closing_a_preview_that_is_gone_is_no_error_with_force(team):
    assert "not found" in team.run("stack rm --volumes pr-1", fails=True)
    team.run("stack rm --volumes --force pr-1")
    team.stacks = ["pr-*"]
    team.run("stack rm --volumes --force staging", fails=True)
    assert team.store.view().find(Service, name="staging_web")


def test_a_deployment_delays_the_expiry_but_not_for_ever(team):
    team.run(PREVIEW.replace("7d", "1m"), env=SHELL)
    team.change(Deployment, lambda deployment: replace(deployment, state=RUNNING))
    view = team.store.view()
    [stack] = view.find(Stack, name="pr-1")
    counted = replace(stack, expiry=replace(stack.expiry, left_s=0))
    assert not is_due(view, counted, stack.expiry.at + dt.timedelta(hours=20))
    assert is_due(view, counted, stack.expiry.at + dt.timedelta(days=1))


def test_the_stacks_of_a_pattern_share_their_limits(team):
    team.enter("many", {"compose.yaml": "services: {web: {image: w, deploy: {replicas: 1200}}}"})
    team.run("stack deploy pr-1")
    assert "pr-* 2,400 tasks" in team.run("stack deploy pr-2", fails=True)


def test_a_label_grants_no_more_of_a_pattern_than_the_role_has(team):
    def deploy(stacks, *, fails):
        labels = f"{{shoal.api: view, shoal.api.stacks: '{stacks}'}}"
        compose = f"services: {{web: {{image: w, deploy: {{labels: {labels}}}}}}}"
        team.enter("api", {"compose.yaml": compose})
        return team.run("stack deploy pr-a-1", fails=fails)

    team.stacks = ["pr-a-*", "pr-b"]
    deploy("pr-a-*", fails=False)
    for wider in ("pr-*", "pr-b-*", "pr-a-1_x"):
        assert f"a role for stack {wider}" in deploy(wider, fails=True)
