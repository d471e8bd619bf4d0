"""What `stack inspect` and a first `stack plan` print, and for whom."""

import json
from unittest import mock

import pytest
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output.views.stack_decisions import format_decisions
from common.model.deployment import Deployment
from common.model.service import AnonymousVolume
from common.model.stack import Stack
from common.model.volume import DatabaseFiles, VolumeRecord
from common.protocol.node_resources import ResourceReport, TaskMemory
from common.reason_codes import Reason
from manager.inspection import inspect_stack as inspection
from manager.inspection.inspect_stack import inspect_stack
from tests.unit.manager.inspection.project import POSTGRES

SERVICES = {
    "app": POSTGRES | {"environment": ["POSTGRES_PASSWORD=${HIDDEN_NAME}"]},
    "web": {
        "image": "web:1",
        "env_file": "web.env",
        "secrets": ["key"],
        "volumes": ["./site:/site:ro"],
        "deploy": {"labels": {"shoal.route": "shop.test:80"}},
    },
    "worker": {"image": "web:1", "volumes": ["./uploads:/uploads"]},
}
FILES = {
    ".env": "HIDDEN_NAME=hidden-value",
    "web.env": "TOKEN=hidden-token\nLEVEL=info",
    "key.txt": "hidden-key",
    "site/index.html": "hello",
}


@pytest.fixture
def shop(project):
    project.write(SERVICES, FILES, secrets={"key": {"file": "key.txt"}})
    return project


@pytest.mark.parametrize("role", ["admin", "deploy"])
def test_a_first_plan_says_what_inspect_says_afterwards(shop, role):
    shop.team.role = role
    planned = json.loads(shop.team.run("stack plan --json --no-prune"))["Decisions"]
    text = shop.team.run("stack plan --no-prune")
    shop.team.run("stack deploy --no-prune")
    # Only a deployment that has run shows the version of the data.
    assert planned == [row for row in shop.rows() if row["Kind"] != "data version"]
    assert format_decisions("s", planned) in text
    assert "Decisions" not in json.loads(shop.team.run("stack plan --json"))
    assert "SOURCE" not in shop.team.run("stack plan")


@pytest.mark.parametrize("role", ["admin", "deploy", "view"])
def test_no_role_sees_values_and_view_no_names(shop, role):
    shop.deploy()
    shop.team.role = role
    text = shop.team.run("stack inspect s") + json.dumps(shop.rows())
    assert "hidden-" not in text
    assert ("HIDDEN_NAME" in text, "web.env" in text) == (role != "view", role != "view")
    assert "a database server" in text


@pytest.mark.parametrize(("role", "stacks"), [("deploy", ["other"]), ("discover", ["s"])])
def test_other_roles_see_nothing(shop, role, stacks):
    shop.deploy()
    shop.team.role = role
    shop.team.stacks = stacks
    shop.team.env_from = ["s"] if role == "deploy" else []
    said = shop.team.run("stack inspect s", fails=True)
    assert "not found" in said if role == "deploy" else "needs the role view" in said
    assert "s_app" not in said


def test_a_role_gets_no_override_that_needs_an_admin(shop):
    shop.deploy()
    shop.start_task()
    overrides = [shop.row("home")["Override"], shop.row("path", "./uploads")["Override"]]
    assert overrides == ["shoal volume move s_data NODE", "--path ./uploads=/PATH"]
    shop.team.role = "deploy"
    assert shop.row("home")["Override"] == shop.row("path", "./uploads")["Override"] == ""


def test_what_tasks_have_shown_is_listed(shop):
    shop.deploy()
    shop.start_task(listening_ports=(5432,))
    memory = TaskMemory(task_id="task", service_id=shop.service().id, used=64 << 20)
    report = ResourceReport(
        memory_total=1, memory_available=1, disk_total=1, disk_available=1, tasks=(memory,)
    )
    view = shop.team.store.view()
    values = {row["Kind"]: row["Value"] for row in inspect_stack(view, view, "s", {"m1": report})}
    assert values["awaited ports"] == "5432"
    assert values["size"] == "67.1 MB of memory"
    assert values["home"].startswith("m1; without it, tasks")


def test_only_a_variable_that_the_stack_has_is_called_fixed(shop):
    shop.deploy()
    assert shop.row("fixed variable") is None
    shop.team.enter("shop", {".env": f"{FILES['.env']}\nCOMPOSE_PROFILES=tools"})
    shop.deploy()
    assert shop.row("fixed variable")["Value"].startswith("COMPOSE_PROFILES is part of")


def test_keys_with_an_earlier_meaning_and_siblings_are_listed(project):
    app = {"image": "web:1", "volumes": ["data:/files"]}
    project.write({"app": app, "other": app | {"environment": ["ROLE=worker"]}})
    project.deploy()
    assert project.row("writes beside")["Value"] == "s_app"
    labels = {"x-shoal.untranslated": "app.shm_size"}
    project.team.change(
        Stack, lambda stack: replace(stack, spec=replace(stack.spec, labels=labels))
    )
    assert project.row("key")["Subject"] == "app.shm_size"


def test_templates_and_missing_stacks_work_as_with_other_objects(shop):
    shop.deploy()
    template = '{{range .Decisions}}{{if eq .Kind "role"}}{{.Value}} {{end}}{{end}}'
    assert shop.team.run("stack inspect s -f", template).split() == ["server", "server", "worker"]
    said = shop.team.run("stack inspect -f {{.Name}} ghost s", fails=True)
    assert said.startswith("s\n")
    assert "stack ghost not found" in said


@pytest.mark.parametrize("width", [80, 100, 110, 120])
def test_the_table_fits_and_keeps_overrides_whole(shop, width):
    shop.deploy()
    shop.start_task()
    rows = shop.rows()
    text = format_decisions("s", rows, width)
    assert max(map(len, text.splitlines())) <= width
    assert all(row["Override"] in text for row in rows)


def test_control_characters_do_not_reach_the_terminal():
    row = dict.fromkeys(("Service", "Kind", "Subject", "Value", "Source", "Override"), "a\033[2J\n")
    assert "\033" not in format_decisions("s", [row], 120)


def test_a_stack_of_dockers_client_has_no_file(shop):
    shop.deploy()
    shop.team.update(
        lambda tx: [
            tx.delete(kind, one.id) for kind in (Stack, Deployment) for one in tx.find(kind)
        ]
    )
    assert shop.row("restart")["Source"] == "its spec; no stored file has it"


@pytest.mark.parametrize(
    "source", ["{", "[1]", "services: 1", "services: {app: 1, web: {deploy: 1}}"]
)
def test_a_damaged_file_or_label_hides_nothing_else(shop, source):
    shop.deploy()
    labels = {"shoal.paths": "{", "x-shoal.renamed_volumes": "["}
    shop.team.change(
        Stack, lambda stack: replace(stack, source=source, spec=replace(stack.spec, labels=labels))
    )
    assert shop.row("stateful")


@pytest.mark.parametrize("status", [404, 409])  # from the daemon, or for its leader
def test_an_older_daemon_is_named(shop, status):
    def refuse(*_, **__):
        raise ApiError(status, "page not found", Reason.UNKNOWN_ROUTE)

    shop.patch.setattr(Client, "call", refuse)
    assert "needs release 0.7.0" in shop.team.run("stack inspect s", fails=True)


def test_a_database_in_a_kept_anonymous_volume_is_said_to_be_there(project):
    project.write({"app": {"image": "postgres:16"}})
    project.deploy()
    path = "/var/lib/postgresql/data"
    assert project.row("data directory")["Value"] == f"{path}, in no volume"
    volume = AnonymousVolume(target=path, name="s_app-data", slot=1, is_mounted=True)
    project.change_service(anonymous_volumes=(volume,))
    assert project.row("data directory")["Value"] == f"{path}, in s_app-data"


@pytest.mark.parametrize("app", [POSTGRES, {"image": "redis:7", "volumes": ["data:/data"]}])
def test_no_override_takes_a_database_away_from_its_files(project, app):
    project.write({"app": app})
    project.deploy()
    row = project.row("data directory")
    assert (row["Source"], row["Override"]) == ("guessed: the usual one", "")


def test_no_override_of_an_anonymous_volume_gives_up_the_home_of_a_named_one(project):
    project.write({"app": {"image": "web:1", "volumes": ["data:/uploads"]}})
    project.deploy()
    volume = AnonymousVolume(target="/cache", name="s_app-cache", slot=1, is_mounted=True)
    project.change_service(anonymous_volumes=(volume,))
    assert project.row("anonymous volume")["Override"] == ""


def test_an_outdated_label_does_not_hide_the_version_of_the_data(project):
    project.write({"app": POSTGRES | {"deploy": {"labels": {"shoal.data_version": "15"}}}})
    project.deploy()
    assert (
        project.row("data version")["Value"] == "PostgreSQL 16 on debian; its label also allows 15"
    )


def test_a_first_plan_shows_the_version_that_a_removed_stack_has_left(project):
    project.write({"app": POSTGRES})
    files = DatabaseFiles(
        service="s_app", program="PostgreSQL", version="16", subpath=".", directory="."
    )
    project.team.update(lambda tx: tx.put(VolumeRecord(id="s_data", databases=(files,))))
    rows = json.loads(project.team.run("stack plan --json"))["Decisions"]
    assert [row["Value"] for row in rows if row["Kind"] == "data version"] == ["PostgreSQL 16"]


def test_the_homes_of_a_volume_are_found_once_for_all_its_services(project):
    project.write({name: {"image": "web:1", "volumes": ["data:/files"]} for name in ("app", "b")})
    project.deploy()
    project.start_task()
    described = mock.Mock(wraps=inspection.describe_homes)
    project.patch.setattr(inspection, "describe_homes", described)
    assert project.row("home")["Service"] == "s_app"
    assert described.call_count == 1
