"""What a second person, checkout or command may do to a stack's variables and options."""

import json
import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from cli.client.errors import ApiError
from common.model.base import to_builtins
from common.model.deployment import Deployment
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack
from manager.deployments import contents
from manager.deployments.variable_origins import without_origins
from manager.queries.stacks import stack_objects
from tests.support.team import running_team

COMPOSE = """
name: s
services:
  web:
    image: web:1
    env_file: .env
    environment: ["URL=db://${PASSWORD}", "LEVEL=${LEVEL:-info}"]
  tool: {image: tool, profiles: [tools]}
  mail: {image: mail, profiles: [mail]}
"""
PLAIN = "name: s\nservices: {web: {image: 'web:1', environment: ['KEY=${KEY:-none}']}}"
LIVE = "PASSWORD=live-password\nMASTER=real\n"
ENV = {"PASSWORD": "live-password", "MASTER": "real", "URL": "db://live-password", "LEVEL": "info"}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.enter("ann", {"compose.yaml": COMPOSE, ".env": LIVE})
        yield made


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setattr("cli.deploy.consent.has_terminal", lambda: True)


def names(team):
    return sorted(service.spec.name for service in stack_objects(team.store.view(), "s", Service))


def as_release_5(team):
    """Leave the stack as release 0.5.0 has stored it."""

    def strip(deployment):
        packed = contents.unpack(deployment)
        stack = replace(packed.stack, inputs=without_origins(packed.stack.inputs))
        return replace(deployment, packed=contents.pack(replace(packed, stack=stack)))

    team.change(Stack, lambda stack: replace(stack, inputs=without_origins(stack.inputs)))
    team.change(Deployment, strip)


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize(("caller", "checkout"), [("root", "bob"), ("bob", "ann")])
@pytest.mark.parametrize(
    ("text", "loss"),
    [
        ("PASSWORD=dev\nMASTER=real", "PASSWORD gets the value from"),
        ("PASSWORD=live-password", "MASTER is removed"),
        (LIVE + "LEVEL=debug", "LEVEL is added"),
    ],
)
def test_another_env_file_needs_a_yes(team, is_old, caller, checkout, text, loss):
    team.run("stack deploy")
    if is_old:
        as_release_5(team)
    team.caller = caller
    team.enter(checkout, {"compose.yaml": COMPOSE, ".env": text})
    assert loss in team.run("stack plan")
    said = team.run("stack deploy", fails=True)
    assert loss in said
    assert "live-password" not in said
    assert "Nothing differs" in team.run("stack deploy --keep-env")
    assert team.env == ENV
    team.run("stack deploy --accept-losses")
    assert team.env != ENV
    assert "Nothing differs" in team.run("stack deploy")


@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("role", ["admin", "deploy"])
@pytest.mark.parametrize("file", [".env", "../secrets/prod.env"])
def test_a_file_changes_what_it_has_stored(team, is_old, role, file):
    team.role = role
    team.enter("ci", {"compose.yaml": PLAIN, file: "KEY=1\nOLD=1"})
    team.run(f"stack deploy --env-file {file}")
    if is_old:
        as_release_5(team)
    team.enter("ci", {file: "KEY=2\nOLD=1\nNEW=1"})
    team.run(f"stack deploy --env-file {file}")
    team.enter("ci", {file: "KEY=2\nNEW=1"})
    assert "(removed: OLD)" in team.run(f"stack deploy --env-file {file}")
    assert team.env == {"KEY": "2"}


@pytest.mark.parametrize("is_old", [False, True])
def test_a_role_changes_its_values_from_each_job_but_not_those_of_others(team, is_old):
    team.role, team.caller = "deploy", "ci"
    for job in "12":
        team.enter(f"job{job}", {"compose.yaml": PLAIN, ".env": f"KEY={job}"})
        team.run("stack deploy")
        assert team.env == {"KEY": job}
        if is_old:
            as_release_5(team)
    team.caller = "other-ci"
    team.enter("job3", {"compose.yaml": PLAIN, ".env": "KEY=3"})
    assert "KEY gets the value" in team.run("stack deploy", fails=True)


@pytest.mark.parametrize("place", ["", "../"])
def test_another_env_file_that_is_named_changes_the_own_values(team, place):
    for number in "12":
        team.enter("ann", {"compose.yaml": PLAIN, f"{place}{number}.env": f"KEY={number}"})
        team.run(f"stack deploy --env-file {place}{number}.env")
        assert team.env == {"KEY": number}
    team.enter("bob", {"compose.yaml": PLAIN, "2.env": "KEY=stale"})
    team.run("stack deploy --env-file 2.env", fails=True)


def commit(team, checkout, text):
    team.enter(checkout, {"compose.yaml": COMPOSE, ".env": text})
    git = "git -c user.name=test -c user.email=test@example.com"
    subprocess.run(f"git init -q && git add -f . && {git} commit -qm c", shell=True, check=True)


def clone(team, caller):
    subprocess.run(["git", "clone", "-q", ".", f"../{caller}"], check=True)
    team.enter(caller, {})
    team.caller = caller


@pytest.mark.parametrize("is_old", [False, True])
def test_a_committed_env_file_counts_in_each_clone(team, is_old):
    commit(team, "ann", LIVE)
    team.run("stack deploy")
    if is_old:
        as_release_5(team)
    clone(team, "bob")
    team.enter("bob", {".env": "PASSWORD=second\nLEVEL=debug"})
    team.run("stack deploy", fails=True)
    commit(team, "bob", "PASSWORD=second\nLEVEL=debug")
    team.run("stack deploy")
    assert team.env == {"PASSWORD": "second", "URL": "db://second", "LEVEL": "debug"}


@pytest.mark.parametrize("file", [".env", "prod.env"])
def test_a_committed_env_file_does_not_replace_values_that_git_never_had(team, file):
    commit(team, "ann", "KEY=dev")
    team.enter("ann", {"compose.yaml": PLAIN, file: "KEY=live"})
    team.run(f"stack deploy --env-file {file}")
    clone(team, "bob")
    team.enter("bob", {"compose.yaml": PLAIN})
    assert "KEY gets the value" in team.run("stack deploy --env-file .env", fails=True)


def test_a_command_without_variables_changes_a_value_of_a_file(team):
    team.run("stack deploy")
    web = json.loads(json.dumps(to_builtins(team.web)).replace("MASTER=real", "MASTER=next"))
    stack = {"Name": "s", "Services": [web]}
    team.call("POST", "/shoal/stacks/s/deployments", {"Stack": stack, "Prune": False})
    assert team.env["MASTER"] == "next"


def test_an_equal_value_does_not_change_its_owner(team):
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": LIVE})
    assert "Nothing differs" in team.run("stack deploy")
    team.enter("bob", {".env": LIVE.replace("real", "test")})
    team.run("stack deploy", fails=True)
    team.enter("ann", {".env": LIVE.replace("real", "rotated")})
    team.run("stack deploy")
    assert team.env["MASTER"] == "rotated"


def test_a_new_commit_brings_its_variable_from_any_checkout(team):
    team.run("stack deploy")
    compose = COMPOSE.replace("${LEVEL:-info}", "${MAILER}")
    team.enter("bob", {"compose.yaml": compose, ".env": LIVE + "MAILER=smtp"})
    team.run("stack deploy")
    assert team.env["LEVEL"] == "smtp"


def test_values_that_no_service_needs_stay_unless_their_file_drops_them(team):
    team.enter("ann", {"app.env": "ONLY=copy", ".env": "KEY=1\nSPARE=x"})
    team.enter("ann", {"compose.yaml": PLAIN.replace("environment", "env_file: app.env, labels")})
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": PLAIN, ".env": "KEY=1"})
    team.run("stack deploy")
    assert team.run("stack env ls -q s").split() == ["KEY", "ONLY", "SPARE"]
    team.enter("ann", {"compose.yaml": PLAIN, ".env": "KEY=1"})
    team.run("stack deploy")
    assert team.run("stack env ls -q s").split() == ["KEY"]


def test_a_renamed_env_file_of_another_checkout_needs_a_yes(team):
    compose = "name: s\nservices: {web: {image: web, env_file: a.env}}"
    team.enter("ann", {"compose.yaml": compose, "a.env": "KEY=live"})
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": compose.replace("a.env", "b.env"), "b.env": "KEY=test"})
    assert "KEY gets the value" in team.run("stack deploy", fails=True)


def test_a_terminal_asks_once_for_all_losses(team, terminal):
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": "PASSWORD=dev"})
    assert team.run("stack deploy", input="n\n", fails=True).count("Go on?") == 1
    assert team.env == ENV
    team.run("stack deploy", input="y\n")
    assert "MASTER" not in team.env


def test_a_value_from_the_shell_is_named(team):
    team.run("stack deploy")
    assert "PASSWORD is from your shell" in team.run("stack deploy", env={"PASSWORD": "dev"})
    assert team.env["URL"] == "db://dev"
    team.run("stack deploy")
    assert team.env == ENV


def test_a_terminal_asks_before_the_shell_overrides_a_value(team, terminal):
    team.run("stack deploy")
    team.run("stack deploy", env={"PASSWORD": "dev"}, input="n\n", fails=True)
    assert "Go on?" not in team.run("stack deploy", env={"PASSWORD": "live-password"})
    assert team.env == ENV


def test_a_value_that_only_the_shell_had_is_not_emptied_unasked(team):
    team.enter("ci", {"compose.yaml": PLAIN.replace(":-none", "")})
    team.run("stack deploy", env={"KEY": "live"})
    assert "value of KEY is lost" in team.run("stack deploy", fails=True)


def test_staging_does_not_get_the_values_of_env_file_unasked(team):
    team.enter("ann", {"staging.env": "PASSWORD=staging"})
    said = team.run("stack deploy --env-file staging.env", fails=True)
    assert "PASSWORD reaches the services from .env, not from staging.env" in said
    compose = COMPOSE.replace("env_file: .env", "env_file: ${ENV_FILE:-.env}")
    team.enter("ann", {"compose.yaml": compose, "staging.env": "PASSWORD=s\nENV_FILE=staging.env"})
    team.run("stack deploy --env-file staging.env")
    assert "MASTER" not in team.env


OPTIONS = {
    "compose.yaml": PLAIN.removesuffix("}") + ", tool: {image: tool, profiles: [tools]}}",
    "prod.yaml": "services: {web: {user: nobody}}",
    ".env": "KEY=dev\nCOMPOSE_FILE=compose.yaml",
    "sub/empty": "",
}
ALL_FLAGS = "-f compose.yaml -f prod.yaml --env-file prod.env --profile tools --build --no-prune"


@pytest.mark.parametrize("checkout", ["ann", "bob", "bob/sub"])
def test_options_that_are_left_out_come_from_the_stack(team, checkout):
    team.enter("ann", OPTIONS | {"prod.env": "KEY=live"})
    team.run(f"stack deploy {ALL_FLAGS}")
    team.enter("bob", OPTIONS)
    team.enter(checkout, {})
    for is_new in (True, False):
        said = team.run("stack deploy s")
        assert (f"using {ALL_FLAGS}, as" in said) is is_new
        assert "Nothing differs" in said
    assert team.env == {"KEY": "live"}


def test_named_files_and_profiles_win_with_a_warning(team):
    team.enter("ann", {"prod.yaml": OPTIONS["prod.yaml"]})
    team.run("stack deploy -f compose.yaml -f prod.yaml --profile tools --profile mail")
    assert "settings of prod.yaml go" in team.run("stack deploy -f compose.yaml")
    assert "s_mail is removed, as its profile" in team.run("stack deploy --profile tools")
    team.run("stack deploy --profile", "")
    assert names(team) == ["s_web"]
    assert "Nothing differs" in team.run("stack deploy")
    assert not team.web.task_template.container_spec.user


def test_a_terminal_asks_before_a_profile_of_release_5_is_dropped(team, terminal):
    team.run("stack deploy --profile tools")
    as_release_5(team)
    assert "add: --profile tools" in team.run("stack deploy", input="n\n", fails=True)


@pytest.mark.parametrize("flags", ["-f -", "-f compose.yaml", "-f compose.yaml -f -"])
def test_neither_standard_input_nor_the_usual_file_is_in_the_way_later(team, flags):
    team.enter("ci", {"compose.yaml": PLAIN})
    team.role = "deploy"
    team.run(f"stack deploy {flags}", input=PLAIN.replace("web:1", "web:2"))
    team.role = "admin"
    team.run("stack deploy")
    assert team.web.task_template.container_spec.image == "web:1"


def test_a_setting_that_is_no_key_gets_only_a_warning(team):
    compose = COMPOSE.replace(":-info", "")
    team.enter("ann", {"compose.yaml": compose, ".env": LIVE + "TAG=1", "ci.env": LIVE + "TAG=2"})
    team.run("stack deploy", env={"LEVEL": "debug"})
    assert "value of LEVEL is lost" in team.run("stack deploy")
    team.enter("ann", {".env": LIVE + "TAG=3"})
    assert "TAG reaches the services from .env" in team.run("stack deploy --env-file ci.env")


def test_a_stored_label_that_covers_no_route_locks_nothing(team, monkeypatch):
    def compose(**more):
        labels = {"shoal.route": "a.test:80"} | {f"shoal.publish.{k}": v for k, v in more.items()}
        web = {"image": "web", "env_file": ".env", "deploy": {"labels": labels}}
        team.enter("ann", {"compose.yaml": json.dumps({"name": "s", "services": {"web": web}})})

    compose(at="10.0.0.0/8")
    with monkeypatch.context() as patch:
        patch.setattr("manager.routes.validation.check_publish_label", lambda *_: None)
        team.run("stack deploy")
    team.run("service scale s_web=2")
    team.run("stack env set s A=1")
    assert "does not cover its routes" in json.dumps(team.call("GET", "/shoal/problems"))
    compose(at="10.1.0.0/16")
    assert "does not cover routes" in team.run("stack deploy", fails=True)
    compose()
    team.run("stack deploy")
    team.run("stack env set s A=2")
    team.run("stack rollback --to 1 s")
    assert team.web.labels["shoal.publish.at"] == "10.0.0.0/8"


def test_env_set_fills_only_the_templates_of_shoal(team):
    team.run("stack deploy")
    team.run("stack env set s SLOT={{.Task.Slot}} MASTER=a{{1}}b OTHER={{.Node.Address}}")
    assert team.env["SLOT"] == "{{.Task.Slot}}"
    assert team.env["MASTER"] == 'a{{"{{"}}1}}b'
    assert team.env["OTHER"] == '{{"{{"}}.Node.Address}}'


def test_a_checkout_without_the_remembered_file_stops(team):
    team.enter("ann", {"prod.yaml": PLAIN})
    team.run("stack deploy -f prod.yaml")
    team.enter("bob", {"compose.yaml": PLAIN})
    assert "deployed with -f prod.yaml" in team.run("stack deploy", fails=True)


def test_an_env_file_outside_of_the_project_is_not_read_unasked(team):
    team.enter("ann", {"compose.yaml": PLAIN, ".env": "", "../keys.env": "KEY=live"})
    team.run("stack deploy --env-file ../keys.env")
    team.enter("ann", {"../keys.env": "KEY=other"})
    assert "Nothing differs" in team.run("stack deploy")
    team.enter("ann", {".env": "KEY=dev"})
    team.run("stack deploy", fails=True)


def test_ci_does_not_choose_the_files_of_an_admin(team):
    team.enter("ann", {"compose.yaml": PLAIN, "other.yaml": PLAIN})
    team.run("stack deploy --profile tools")
    team.role = "deploy"
    team.run("stack deploy")
    team.role = "admin"
    team.run("stack deploy")
    team.role = "deploy"
    team.run("stack deploy -f other.yaml")
    team.run("stack deploy")
    team.role = "admin"
    assert "-f other.yaml --profile tools, which needs" in team.run("stack deploy", fails=True)
    team.run("stack deploy --trust-env")
    team.run("stack deploy")


@pytest.mark.parametrize("route", ["", "/deployments"])
def test_a_command_without_variables_does_not_bring_an_old_password_back(team, route):
    team.run("stack deploy")
    old = {"Name": "s", "Services": [to_builtins(team.web)]}
    team.run("stack env set s PASSWORD=rotated")
    current = {"Name": "s", "Services": [to_builtins(team.web)]}

    def send(stack):
        body = {"Stack": stack, "Prune": False} if route else stack
        team.call("POST", f"/shoal/stacks/s{route}", body, {"prune": False})

    with pytest.raises(ApiError, match="stored value of PASSWORD"):
        send(old)
    send(current)
    assert team.env["URL"] == "db://rotated"


RELEASE = """
name: s
services:
  web:
    image: web:NUMBER
    environment: ["KEY=${KEY}", "FLAG_NUMBER=on"]
    secrets: [key, cert]
secrets: {key: {environment: KEY}, cert: {file: cert}}
"""


def release(team, number):
    files = {"compose.yaml": RELEASE.replace("NUMBER", number), "cert": number, ".env": "KEY=old"}
    team.enter("ann", files)
    team.run("stack deploy")


@pytest.mark.parametrize("role", ["admin", "deploy"])
def test_a_rollback_can_keep_what_env_set_has_changed(team, role):
    team.role = role
    for number in "123":
        release(team, number)
    team.run("stack env set s KEY=new")
    team.run("stack env set s KEY=newer")
    assert "add: --keep-env" in team.run("stack rollback s", fails=True)
    assert "add: --keep-env" in team.run("stack rollback --dry-run s")
    for number in "21":
        team.run("stack rollback --keep-env s")
        assert team.web.task_template.container_spec.image == f"web:{number}"
        assert team.env == {"KEY": "newer", f"FLAG_{number}": "on"}
        view = team.store.view()
        data = [view.find(Secret, name=f"s_{name}")[0].spec.data for name in ("key", "cert")]
        assert data == [b"newer", number.encode()]
    assert team.run("stack env get s KEY") == "newer\n"


def test_a_rollback_within_the_same_variables_needs_no_yes(team):
    release(team, "1")
    team.run("stack env set s KEY=new")
    release(team, "2")
    team.run("stack rollback s")
    assert team.env == {"KEY": "new", "FLAG_1": "on"}


def test_env_set_leaves_what_others_have_changed(team):
    team.enter("ann", {"compose.yaml": COMPOSE.replace("env_file", "scale: 2\n    env_file")})
    team.run("stack deploy --profile tools")
    changes = "--image web:7 --env-add HOTFIX=1 --env-add LEVEL=x --limit-memory 1g --replicas 5"
    team.run(f"service update -d --no-resolve-image {changes} s_web")
    team.update(lambda tx: tx.delete(Service, tx.find(Service, name="s_tool")[0].id))
    changed = team.web
    for value in ("1", "2"):
        said = team.run(f"stack env set s MASTER={value}")
        assert "s_web (environment: MASTER)" in said
        assert team.env == ENV | {"MASTER": value, "HOTFIX": "1", "LEVEL": "x"}
        assert (team.web.mode, team.web.labels) == (changed.mode, changed.labels)
        assert team.web.task_template.resources == changed.task_template.resources
    assert names(team) == ["s_web"]
    team.run("stack env set s LEVEL=info")
    assert team.env["LEVEL"] == "info"


BUILD = """
name: s
x-unused: ${TOKEN:?}
x-args: &args {NPM: "${TOKEN}", WRITTEN: in-the-file}
services:
  web: {image: "registry.test/web", build: {context: ., args: *args}, environment: ["A=${A:-1}"]}
  job: {image: "registry.test/job", build: {context: ., args: ["NPM=${TOKEN}"]}}
"""


def test_build_arguments_are_not_stored_and_view_reads_none(team):
    team.enter("ci", {"compose.yaml": BUILD})
    team.run("stack deploy", env={"TOKEN": "private"})
    assert "private" not in json.dumps(team.call("GET", "/shoal/stacks/s", query={"inputs": 1}))
    team.run("stack env set s A=2")
    # As release 0.5.0 has stored it
    filled = BUILD.replace("${TOKEN}", "private").replace("${TOKEN:?}", "private")
    team.change(Stack, lambda stack: replace(stack, source=filled, inputs=None))
    team.role = "view"
    for said in (team.run("stack config s"), team.run("stack ls --format json")):
        assert "registry.test/web" in said
        assert "private" not in said
        assert "in-the-file" not in said


def test_keep_env_ignores_an_optional_file_that_only_this_checkout_has(team):
    compose = COMPOSE.replace(": .env", ": [.env, {path: local.env, required: false}]")
    team.enter("ann", {"compose.yaml": compose})
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": compose, "local.env": "MASTER=dev\nDEBUG=1"})
    assert "add: --keep-env" in team.run("stack deploy", fails=True)
    assert "Nothing differs" in team.run("stack deploy --keep-env")


def test_keep_env_ignores_the_unstored_env_file_of_an_included_project(team):
    files = {"compose.yaml": "name: s\ninclude: [app/compose.yaml]", "app/compose.yaml": PLAIN}
    team.enter("ann", files)
    team.run("stack deploy")
    team.enter("bob", files | {"app/.env": "KEY=dev"})
    assert "add: --keep-env" in team.run("stack deploy", fails=True)
    assert "Nothing differs" in team.run("stack deploy --keep-env")


def test_a_rollback_to_release_5_does_not_forget_the_options(team):
    team.enter("ann", {"prod.yaml": OPTIONS["prod.yaml"]})
    team.run("stack deploy -f compose.yaml -f prod.yaml")
    as_release_5(team)
    team.enter("ann", {"compose.yaml": COMPOSE.replace("web:1", "web:2")})
    team.run("stack deploy -f compose.yaml -f prod.yaml")
    team.run("stack rollback s")
    team.run("stack deploy")
    assert team.web.task_template.container_spec.user == "nobody"


@pytest.mark.parametrize("command", ["stack env set s OTHER=1", "stack rollback s"])
def test_ci_keeps_its_values_of_release_5_when_an_admin_has_sent_no_file(team, command):
    team.caller = "ci"
    for number in range(12):  # more than the history keeps
        compose = PLAIN.replace("web:1", f"web:{number}")
        team.enter("ci", {"compose.yaml": compose, ".env": "KEY=1"})
        team.run("stack deploy")
    team.caller = "root"
    team.run(command)
    as_release_5(team)
    team.caller = "ci"
    team.enter("ci", {".env": "KEY=2"})
    team.run("stack deploy")
    assert team.env == {"KEY": "2"}


def test_overwrite_env_hands_all_values_over(team):
    team.run("stack deploy")
    team.caller = "ci"
    team.enter("ci", {"compose.yaml": COMPOSE, ".env": LIVE})
    team.run("stack deploy --overwrite-env")
    team.enter("ci", {".env": "PASSWORD=second\nMASTER=second"})
    team.run("stack deploy")
    assert team.env["MASTER"] == "second"


@pytest.mark.parametrize("flags", ["", "--env-file .env"])
@pytest.mark.parametrize("file", ["../secrets/prod.env", "../secrets/.env"])
def test_a_role_does_not_fall_back_to_the_env_file_of_its_checkout(team, file, flags):
    team.role = "deploy"
    team.enter("ci", {"compose.yaml": PLAIN, ".env": "KEY=dev", file: "KEY=live"})
    team.run(f"stack deploy --env-file {file}")
    assert "KEY gets the value" in team.run(f"stack deploy {flags}", fails=True)
    assert team.env == {"KEY": "live"}
    team.run(f"stack deploy {flags} --accept-losses")
    team.enter("next-job", {"compose.yaml": PLAIN, ".env": "KEY=next"})
    team.run(f"stack deploy {flags}")


@pytest.mark.parametrize("file", ["{}.env", "../secrets{}/.env"])
def test_a_role_names_another_env_file_in_each_job(team, file):
    team.role = "deploy"
    for job in "12":
        team.enter(f"job{job}", {"compose.yaml": PLAIN, file.format(job): f"KEY={job}"})
        team.run(f"stack deploy --env-file {file.format(job)}")
        assert team.env == {"KEY": job}


UNCHOSEN = pytest.mark.parametrize(
    ("name", "value", "stops"),
    [
        ("DB_HOST", "live", True),
        ("DB_PW", "1", True),
        ("STRIPE_SK", "live", True),
        ("PEPPER", "live", True),
        ("RELEASE_TOKEN", "live", True),
        ("SIGNING", "hunter2", True),
        ("MAILER", "smtp.example.test", True),
        ("S3_BUCKET", "photos", True),
        ("APP_ENV", "production", True),
        ("BUILD_HOOK", "https://ci.test/a1b2", True),
        ("GREETING", "hi", False),
        ("TITLE", "Hello, world!", False),
        ("PAGE_SIZE", "50", False),
        ("FEEDBACK", "on", False),
        ("RELEASE", "1.2.3-rc1", False),
        ("LOG_LEVEL", "debug", False),
        ("NEW_MENU", "true", False),
    ],
)


@UNCHOSEN
def test_only_a_plain_setting_comes_from_the_env_file_that_is_not_named(team, name, value, stops):
    team.enter("ann", {".env": f"{LIVE}{name}=0", "prod.env": f"{LIVE}{name}={value}"})
    said = team.run("stack deploy --env-file prod.env", fails=stops)
    assert f"{name} reaches the services from .env" in said


@UNCHOSEN
def test_only_a_plain_setting_of_the_shell_is_emptied_unasked(team, name, value, stops):
    team.enter("ann", {"compose.yaml": PLAIN.replace("KEY:-none", name)})
    team.run("stack deploy", env={name: value})
    assert f"value of {name} is lost" in team.run("stack deploy", fails=stops)


@pytest.mark.parametrize(
    ("name", "use", "stops"),
    [
        ("TAG", "image: 'web:1${TAG}'", True),
        ("FLAVOR", "image: 'web:1${FLAVOR}'", True),
        ("RELEASE", "image: web, command: '/releases/${RELEASE}/run'", True),
        ("VERSION", "image: web, working_dir: '/app/${VERSION}'", True),
        ("DEBUG", "image: web, command: 'run --debug=${DEBUG}'", False),
        ("VERSION", "image: web, labels: {version: '${VERSION}'}", False),
    ],
)
def test_a_variable_that_chooses_code_is_not_emptied_unasked(team, name, use, stops):
    team.enter("ann", {"compose.yaml": f"name: s\nservices: {{web: {{{use}}}}}"})
    team.run("stack deploy", env={name: "2"})
    assert f"value of {name} is lost" in team.run("stack deploy", fails=stops)


def test_overwrite_env_names_the_key_that_it_empties(team):
    team.enter("ci", {"compose.yaml": PLAIN.replace(":-none", "")})
    team.run("stack deploy", env={"KEY": "live"})
    assert "value of KEY is lost" in team.run("stack deploy --overwrite-env")


def test_a_leader_of_release_5_is_not_told_about_committed_env_files(team, monkeypatch):
    commit(team, "ann", LIVE)
    team.run("stack deploy")
    commit(team, "ann", LIVE + "MORE=1")
    call = team.call
    sent = []

    def as_old_leader(method, path, body=None, *more, **named):
        sent.extend(body["Stack"] if body else ())
        answer = call(method, path, body, *more, **named)
        if isinstance(answer, dict):
            answer.pop("ChecksLosses", None)
        return answer

    monkeypatch.setattr(team, "call", as_old_leader)
    team.run("stack deploy")
    assert "Services" in sent
    assert "Checkout" not in sent


def test_a_checkout_remembers_keep_env_until_its_env_file_changes(team):
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": COMPOSE, ".env": "PASSWORD=dev"})
    team.run("stack plan --keep-env")
    team.run("stack deploy", fails=True)
    team.run("stack deploy --keep-env")
    team.enter("bob", {"compose.yaml": COMPOSE.replace("web:1", "web:2")})
    assert "needs confirmation" not in team.run("stack plan")
    assert "to keep the stored MASTER, PASSWORD" in team.run("stack deploy")
    assert (team.web.task_template.container_spec.image, team.env) == ("web:2", ENV)
    team.run("stack deploy --env-file .env", fails=True)
    team.enter("carl", {"compose.yaml": COMPOSE, ".env": "PASSWORD=dev"})
    team.run("stack deploy", fails=True)
    team.enter("bob", {".env": "PASSWORD=for-production"})
    team.run("stack deploy", fails=True)


def test_keep_env_is_not_repeated_for_a_file_that_may_change_its_values(team):
    team.run("stack deploy")
    team.enter("ann", {".env": LIVE.replace("real", "next")})
    team.run("stack deploy --keep-env")
    assert team.env == ENV
    team.run("stack deploy")
    assert team.env["MASTER"] == "next"


def test_a_remembered_keep_env_hides_nothing_that_accept_losses_would_cover(team):
    compose = PLAIN.replace("environment", "volumes: ['./d:/d:ro'], environment")
    team.enter("ann", {"compose.yaml": compose, ".env": "KEY=live", "d/a": "a", "d/tls.key": "k"})
    team.run("stack deploy")
    team.enter("bob", {"compose.yaml": compose, ".env": "KEY=dev", "d/a": "a"})
    team.run("stack deploy --keep-env --keep-files")
    said = team.run("stack deploy", fails=True)
    assert "tls.key is missing" in said
    assert "KEY gets the value" in said


@pytest.mark.parametrize("role", ["admin", "deploy"])
@pytest.mark.parametrize("change", ["set s MASTER=by-hand", "unset s MASTER"])
def test_reset_env_gives_one_variable_back_to_its_file(team, role, change):
    team.role = role
    team.run("stack deploy")
    team.run("stack env set s PASSWORD=rotated NEW=1")
    team.run(f"stack env {change}")
    kept = ENV | {"PASSWORD": "rotated", "URL": "db://rotated", "NEW": "1"}
    for value, flags in (("edited", "--reset-env MASTER"), ("again", "")):
        team.enter("ann", {".env": LIVE.replace("real", value)})
        assert "add: --reset-env PASSWORD" in team.run(f"stack deploy {flags}")
        assert team.env == kept | {"MASTER": value}


@pytest.mark.parametrize("name", ["NEW", "MISTYPED"])
def test_reset_env_needs_a_value_in_the_checkout(team, name):
    team.run("stack deploy")
    team.run("stack env set s NEW=1")
    assert "has no value for it" in team.run(f"stack deploy --reset-env {name}", fails=True)
    assert team.env["NEW"] == "1"


def test_keep_env_is_remembered_beside_a_file_that_stays_deployed(team):
    compose = PLAIN.replace("environment", "volumes: ['./d:/d:ro'], environment")
    team.enter("ann", {"d/a": "a"})
    commit(team, "ann", "KEY=dev")
    team.enter("ann", {"compose.yaml": compose, ".env": "KEY=live", "d/local": "only here"})
    team.run("stack deploy --path ./d=copy")
    clone(team, "bob")
    team.enter("bob", {"compose.yaml": compose})
    team.run("stack deploy --keep-env")
    said = team.run("stack deploy")
    assert "using --keep-env" in said
    assert "d/local" in said
    team.run("stack deploy --accept-losses", *advised_flags(said))
    assert team.env["KEY"] == "live"


def advised_flags(said):
    return said.rpartition("add: --accept-losses")[2].partition("\n")[0].split()


def test_the_advice_beside_a_remembered_keep_env_keeps_the_variables(team):
    compose = PLAIN.replace("web:1", "web:1${TAG}")
    team.enter("ann", {"compose.yaml": compose, ".env": "KEY=live"})
    team.run("stack deploy", env={"TAG": "1"})
    team.enter("bob", {"compose.yaml": compose, ".env": "KEY=dev"})
    team.run("stack deploy --keep-env", env={"TAG": "1"})
    team.run("stack deploy --accept-losses", *advised_flags(team.run("stack deploy", fails=True)))
    assert team.env["KEY"] == "live"


def test_a_remembered_keep_env_reads_a_pipe_only_once(team):
    def deploy(flags):
        reading, writing = os.pipe()
        with open(reading), open(writing, "w") as pipe:
            pipe.write(PLAIN)
            pipe.close()
            team.run(f"stack deploy -f /dev/fd/{reading} {flags}")

    for flags in ("", "--keep-env", ""):
        deploy(flags)


def test_reset_env_empties_no_variable_of_the_compose_file(team):
    compose = COMPOSE.replace("env_file: .env", "env_file: app.env")
    team.enter("ann", {"compose.yaml": compose, "app.env": LIVE})
    team.run("stack deploy")
    team.run("stack env set s PASSWORD=rotated")
    Path(".env").unlink()
    said = team.run("stack deploy --reset-env PASSWORD", fails=True)
    assert "has no value for it" in said
    assert team.env["URL"] == "db://rotated"
