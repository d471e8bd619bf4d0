"""Follows each override that `stack inspect` prints, as it is printed, and checks its effect."""

import datetime as dt
import re

import pytest
from msgspec.structs import replace

from cli.client import registry_auth
from common.health import health_rules
from common.model.deployment import RUNNING, Deployment
from common.model.network import Network
from common.model.service import AnonymousVolume, RouteMaintenance, ServiceBaseline
from common.model.stack import Stack
from common.model.task import Task
from manager.deployments.compose_rules import ComposeRules
from manager.deployments.health_rule import choose_health_rule
from manager.orchestrator.kept_volumes import with_anonymous_volumes
from manager.orchestrator.lasting_hostname import name_task
from manager.routes import baselines, maintenance
from manager.specs import update_order
from tests.unit.manager.inspection.project import POSTGRES, decision_calls

WEB = {"image": "web:1"}
ROUTED = WEB | {"deploy": {"labels": {"shoal.route": "shop.test:80"}}}
SOCKET = WEB | {"volumes": ["/var/run/docker.sock:/var/run/docker.sock"]}
FILES = {
    "site/index.html": "hello",
    "app.conf": "on",
    "other.env": "A=1",
    ".env": "KEY=first",
    "more.yaml": "services: {app: {user: more}}",
}
AWAITING = WEB | {"depends_on": {"app": {"condition": "service_completed_successfully"}}}
ON_FAILURE = {"restart_policy": {"condition": "on-failure"}}
AUTOSCALED = WEB | {"deploy": {"labels": {"shoal.autoscale": "2-4", "shoal.autoscale.cpu": "1"}}}
SCALE = "shoal service scale s_app=3"

# The kind, the service `app`, the flags or the command that lead to the decision, its value and
# source, the words for the capitals in its override, and its value afterwards.
CASES = [
    ("stateful", WEB, "", "no; no sign of a database", "", "yes, a database server"),
    ("stateful", POSTGRES, "", "yes, a database server; its image", "", "no"),
    ("restart", WEB, "", "on failure; guessed: it may be a setup step", "", "always"),
    ("restart", POSTGRES, "", "always; it is a database server", "", "on failure"),
    ("restart", ROUTED, "", "always; the default", "", "on failure"),
    ("restart", WEB | {"restart": "no"}, "", "never; the file", "", "on failure"),
    ("restart", WEB | {"deploy": ON_FAILURE}, "", "on failure; the file", "", "always"),
    ("restart", WEB | {"deploy": ON_FAILURE | {"mode": "replicated-job"}}, "",
     "on failure; the file", "", "never"),
    ("restart", WEB | {"deploy": {"mode": "replicated-job"}}, "",
     "never; it is a one-time service", "", "on failure"),
    ("restart", ROUTED, "shoal service update --detach --restart-condition none s_app",
     "never; differs from the last deployment", "", "on failure"),
    ("replicas", WEB, SCALE, "3; scaled; deployments keep it", "2", None),
    ("replicas", WEB | {"scale": 2}, SCALE, "3; scaled, until the next deployment", "2", None),
    ("replicas", AUTOSCALED, "", "2; autoscaling within 2-4", "5-6", "5"),
    ("update order", ROUTED, "", "start-first; its route", "", None),
    ("update order", ROUTED | {"volumes": ["data:/files"]}, "",
     "stop-first; two tasks would share files, a port or a place", "", None),
    ("path", WEB | {"volumes": ["./site:/site:ro"]}, "",
     "a copy for each task; guessed: no service writes to it", "", "volume s_site"),
    ("path", WEB | {"volumes": ["./app.conf:/app.conf"]}, "",
     "a copy for each task; guessed: it is a file", "", "volume s_app-conf-80c487b8/app.conf"),
    ("path", WEB | {"volumes": ["./site:/site"]}, "", "volume s_site; guessed: it may hold data",
     "/srv/site", "bind mount of /srv/site"),
    ("option", WEB, "-f compose.yaml -f more.yaml", "compose.yaml more.yaml; the last deployment",
     "compose.yaml", "compose.yaml"),
    ("option", WEB, "--env-file other.env", "other.env; the last deployment", ".env", ".env"),
    ("option", WEB, "--profile tools", "tools; the last deployment", "", None),
    ("option", WEB, "--build", "on; the last deployment", "", None),
    ("option", WEB, "--no-prune", "on; the last deployment", "", None),
    ("expiry", WEB, "--expires 7d", "UTC; --expires", "", None),
    ("Docker's socket", SOCKET, "--docker-socket m1",
     "runs at node.hostname == m1; --docker-socket", "m2",
     "given to s_app; the stack runs at node.hostname == m2"),
]  # fmt: skip
# These have a test of their own below. tests/integration/stacks/test_stack_inspect.py has the
# overrides that need nodes: of a home, of awaited ports, and of a built image.
# tests/sim/cluster/test_left_out_services.py has that of held variables.
OTHERS = {
    "image", "variables", "not approved", "rename", "networks", "notes", "data version",
    "health check", "must answer", "anonymous volume", "host name", "registry login", "home",
    "maintenance", "awaited ports", "stopped", "held variables",
}  # fmt: skip


def filled(row, *words):
    """Return the override of `row` with `words` in place of its capitals."""
    left = list(words)
    pattern = r"/PATH|\b(FILE|NAME|VALUE|NODE|OLD|NUMBER|VERSION|DURATION|MIN-MAX)\b"
    override = re.sub(pattern, lambda _: left.pop(0), row["Override"])
    assert not left
    return override


def deployed(project, app, *flags, **others):
    project.write({"app": app} | others, FILES)
    project.deploy(*flags)
    return project


def test_each_kind_of_override_is_tested():
    kinds = {kind for kind, has_override in decision_calls() if has_override}
    assert kinds == {case[0] for case in CASES} | OTHERS


@pytest.mark.parametrize(("kind", "app", "before", "shown", "words", "after"), CASES)
def test_an_override_changes_its_decision(project, kind, app, before, shown, words, after):
    is_command = before.startswith("shoal ")
    deployed(project, app, *([] if is_command else before.split()))
    if is_command:
        project.follow(before)
    row = project.row(kind)
    assert f"{row['Value']}; {row['Source']}".endswith(shown)
    project.follow(filled(row, *words.split()), "--accept-losses")
    assert (project.row(kind) or {}).get("Value") == after
    spec = project.service().spec
    if kind == "replicas" and after is None:
        assert spec.mode.replicated.replicas == int(words[0])
    if kind == "update order":
        assert spec.update_config.order == row["Override"].split()[-1] != row["Value"]


def test_a_maintenance_can_be_ended(project):
    deployed(project, ROUTED).team.update(lambda tx: maintenance.begin(tx, "shop.test", ()))
    project.follow(project.row("maintenance", "shop.test")["Override"])
    assert not project.team.store.view().find(RouteMaintenance)


def test_a_stopped_service_can_be_started(project):
    deployed(project, WEB).follow("shoal stack stop --detach s")
    project.follow(project.row("stopped")["Override"] + " --detach")
    assert project.service().stopped_at is None


def test_a_bind_mount_can_become_a_volume(project):
    deployed(project, WEB | {"volumes": ["./site:/site"]})
    project.deploy("--path", "./site=/srv/site", "--accept-losses")
    project.follow(project.row("path")["Override"], "--accept-losses")
    assert project.row("path")["Value"] == "volume s_site"


def test_a_path_flag_wins_over_the_file(project):
    app = WEB | {"volumes": ["./site:/site:ro"]}
    project.write({"app": app}, FILES, **{"x-shoal": {"paths": {"./site": "copy"}}})
    project.deploy()
    assert project.row("path")["Source"] == "x-shoal.paths in the file"
    project.follow(project.row("path")["Override"])
    project.deploy()
    row = project.row("path")
    assert (row["Value"], row["Source"]) == ("volume s_site", "--path")


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "mount",
    ["./site/:/site:ro", "~/site:/site:ro", {"type": "bind", "source": "site", "target": "/site"}],
)
def test_only_a_path_that_the_file_names_has_an_override(project, mount):
    project.patch.setenv("HOME", str(project.team._directory / "home"))
    project.team.enter("home", {"site/index.html": "hello"})
    deployed(project, WEB | {"volumes": ["./new:/uploads"]})
    consent = ["--path", "~/site=copy"] if "~" in str(mount) else []
    deployed(project, WEB | {"volumes": [mount, "new:/new"]}, "--accept-losses", *consent)
    paths = [row for row in project.rows() if row["Kind"] == "path"]
    assert len(paths) == 2
    [row] = [row for row in paths if row["Override"]]
    assert "not in the file" in project.row("path", "./new")["Value"]
    project.follow(row["Override"].replace("/PATH", "/srv"), "--accept-losses")
    assert project.row("path", row["Subject"])["Value"] != row["Value"]


def test_an_awaited_service_can_be_restarted(project):
    deployed(project, WEB, web=AWAITING)
    rows = {row["Kind"]: row for row in project.rows() if row["Service"] == "s_app"}
    assert rows["role"]["Source"] == "a service waits for its completion"
    project.follow(rows["restart"]["Override"])
    assert project.service().spec.task_template.restart_policy.condition == "on-failure"


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    ("app", "source", "is_following"),
    [
        (WEB, "each deployment looks the tag up", True),
        (WEB | {"pull_policy": "always"}, "each deployment looks the tag up", True),
        (POSTGRES, "kept, as it is stateful", False),
        (WEB | {"pull_policy": "missing"}, "pull_policy: missing", False),
        ({"image": "web:latest", "pull_policy": "missing"}, "each deployment looks", True),
        ({"image": "mysql:latest", "pull_policy": "missing"}, "pull_policy: missing", False),
        (WEB | {"pull_policy": "daily"}, "pull_policy: daily; pulled at 2", False),
    ],
)
def test_the_override_of_an_image_does_what_a_plain_deployment_does_not(
    project, app, source, is_following
):
    row = deployed(project, app).row("image")
    assert row["Source"].startswith(source)
    project.digest = "b" * 64
    project.deploy()
    assert project.row("image")["Value"].endswith(project.digest) == is_following
    project.digest = "c" * 64
    project.follow(row["Override"])
    assert project.row("image")["Value"].endswith(project.digest) != is_following


def test_a_bare_tag_gets_its_digest(project):
    row = deployed(project, WEB, "--resolve-image", "never").row("image")
    project.follow(row["Override"])
    assert (row["Value"], project.row("image")["Value"]) == ("web:1", f"web:1@sha256:{'a' * 64}")


def test_a_variable_can_be_set_again(project):
    deployed(project, WEB | {"environment": ["KEY=${KEY}"]})
    project.follow(filled(project.row("variables"), "second"))
    row = project.row("variables")
    assert (row["Value"], row["Source"]) == ("KEY", "stack env set, by root")
    assert project.service().spec.task_template.container_spec.env == ("KEY=second",)
    project.follow(filled(row, "third"))
    assert project.service().spec.task_template.container_spec.env == ("KEY=third",)


def test_a_variable_of_the_shell_can_be_set(project):
    project.patch.setenv("LEVEL", "debug")
    row = deployed(project, WEB | {"environment": ["LEVEL=${LEVEL}"]}).row("variables")
    assert (row["Value"], row["Source"]) == ("LEVEL", "the shell of the last deployment")
    project.follow(filled(row, "info"))
    assert project.service().spec.task_template.container_spec.env == ("LEVEL=info",)


def test_what_a_role_has_stored_can_be_approved(project):
    project.team.role = "deploy"
    project.write({"app": WEB | {"environment": ["KEY=${KEY}"]}}, FILES)
    project.deploy("--resolve-image", "never", "--no-prune")
    assert project.row("not approved") is None  # by the role itself
    project.team.role = "admin"
    row = project.row("not approved")
    assert row["Value"] == "KEY, the options"
    assert project.row("rights of the file")
    project.follow(row["Override"])
    assert (project.row("not approved"), project.row("rights of the file")) == (None, None)


def test_a_renamed_volume_can_get_other_data(project):
    other = WEB | {"volumes": ["new:/files"]}
    deployed(project, WEB | {"volumes": ["data:/files"]}, other=other)
    volumes = {"third": None, "new": None}
    project.write({"app": WEB | {"volumes": ["third:/files"]}, "other": other}, volumes=volumes)
    project.deploy("--rename-volume", "data=third")
    row = project.row("rename")
    assert row["Value"] == "has the data of data, in volume s_data"
    project.write({"app": WEB | {"volumes": ["third:/files"]}}, volumes={"third": None})
    project.follow(filled(row, "new"), "--accept-losses")
    assert project.row("rename")["Value"] == "has the data of new, in volume s_new"


def test_a_network_need_not_be_attachable(project):
    row = deployed(project, SOCKET, "--docker-socket", "m1").row("networks")
    assert project.team.store.view().find(Network, name="s_default")[0].spec.attachable
    project.follow(filled(row, "default"))
    assert not project.team.store.view().find(Network, name="s_default")[0].spec.attachable


def test_notes_can_be_printed_again(project):
    row = deployed(project, WEB | {"container_name": "app", "cgroup_parent": "x"}).row("notes")
    assert "cgroup_parent" not in project.deploy()
    assert "cgroup_parent" in project.follow(row["Override"])


def test_a_suspended_expiry_can_be_set_again(project):
    deployed(project, WEB, "--expires", "7d")
    project.team.change(Stack, lambda stack: replace(stack, expiry=replace(stack.expiry, at=None)))
    project.follow(filled(project.row("expiry"), "1d"))
    assert project.row("expiry")["Value"].endswith("UTC")


def test_a_stated_data_version_lets_the_next_major_version_start(project):
    deployed(project, POSTGRES).start_task()
    row = project.row("data version")
    assert row["Value"].startswith("PostgreSQL 16")
    project.write({"app": POSTGRES | {"image": "postgres:17"}})
    assert "cannot read" in project.team.run("stack deploy", resolves=True, fails=True)
    project.follow(filled(row, "17"), "--accept-losses")
    assert project.row("data version")["Value"].startswith("PostgreSQL 17")


def test_the_check_of_a_workers_image_can_be_disabled(project):
    deployed(project, WEB | {"command": "work"}).start_task(health_rules.WORKER)
    project.follow(project.row("health check")["Override"])
    view = project.team.store.view()
    task = replace(view.get(Task, "task"), spec=project.service().spec.task_template)
    assert choose_health_rule(view, task) == health_rules.COMPOSE


def test_pages_can_be_given_up(project):
    service = deployed(project, ROUTED).service()
    answers = {"http://shop.test/": dt.datetime(2020, 1, 2, tzinfo=dt.UTC)}
    project.team.update(lambda tx: tx.put(ServiceBaseline(id=service.id, answers=answers)))
    row = project.row("must answer")
    assert row["Value"] == "http://shop.test/"
    assert baselines.updated_answers(project.team.store.view(), service, answers, {}) == answers
    project.follow(row["Override"])
    project.team.change(Deployment, lambda d: replace(d, state=RUNNING) if d.number == 2 else d)
    assert baselines.updated_answers(project.team.store.view(), service, answers, {}) == {}


def test_an_anonymous_volume_can_be_given_up(project):
    volume = AnonymousVolume(target="/files", name="s_app-files", slot=1, is_mounted=True)
    deployed(project, WEB).change_service(anonymous_volumes=(volume,))
    project.follow(project.row("anonymous volume", "/files")["Override"], "--accept-losses")
    view = project.team.store.view()
    assert (
        with_anonymous_volumes(view, ComposeRules(), project.service(), []).anonymous_volumes == ()
    )


def test_a_kept_volume_is_shown_to_decide_the_order_of_a_route(project):
    volume = AnonymousVolume(target="/files", name="s_app-files", slot=1, is_mounted=True)
    deployed(project, ROUTED).change_service(anonymous_volumes=(volume,))
    row = project.row("update order")
    assert row["Value"] == "stop-first"
    project.follow(row["Override"])
    assert update_order.is_start_first(project.service())


def test_a_host_name_can_be_chosen(project):
    deployed(project, POSTGRES).change_service(hostname="app")
    project.follow(filled(project.row("host name"), "chosen"))
    assert project.row("host name") is None
    project.start_task()
    task = name_task(project.service(), project.team.store.view().get(Task, "task"), [])
    assert task.spec.container_spec.hostname == "chosen"


def test_a_registry_login_can_be_replaced_and_is_not_shown(project):
    login = {"username": "ann", "password": "first-password"}
    project.patch.setattr(registry_auth, "stored_login", lambda _: login)
    row = deployed(project, WEB, "--with-registry-auth").row("registry login")
    assert "first-password" not in str(project.rows())
    login["password"] = "second-password"
    project.follow(row["Override"])
    assert project.service().credentials[0].auth.password == "second-password"
