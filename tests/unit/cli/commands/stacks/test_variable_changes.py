"""`stack env set` and `rollback --keep-env` change only what they name, in stacks of all kinds."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.deployment import FAILED, Deployment
from common.model.node import Node, VolumeInventory
from common.model.service import Service
from manager.deployments.contents import snapshot_stack
from manager.deployments.history import list_deployments
from manager.specs import revisions
from tests.support.team import running_team

PLAIN = """
name: s
services:
  web:
    image: web:NUMBER
    environment: ["KEY=${KEY}", "LEVEL=${LEVEL:-info}"]
"""
EXTRAS = {
    "route": "    deploy: {labels: {shoal.route: 'app.example.com:80'}}",
    "ports": "    ports: ['80', '8080:80']",
    "autoscale": "    deploy: {labels: {shoal.autoscale: 2-9, shoal.autoscale.cpu: '0.5'}}",
    "job": "  job: {image: j, deploy: {mode: replicated-job, labels: {shoal.schedule: '@daily'}}}",
    "global": "    deploy: {mode: global}",
    "files": (
        "    secrets: [key]\n    configs: [text]\n"
        "secrets: {key: {file: app.conf}}\nconfigs: {text: {content: NUMBER}}"
    ),
    "mounts": "    volumes: [./app.conf:/app.conf:ro, ./uploads:/uploads, /cache]",
    "include": "include: [other/compose.yaml]",
    "networks": "    networks: {back: {aliases: [api]}}\nnetworks: {back: {internal: true}}",
}
FILES = {
    ".env": "KEY=old",
    "app.conf": "text",
    "other/compose.yaml": "services: {other: {image: other, environment: ['A=${A}']}}",
    "other/.env": "A=1",
}


@pytest.fixture
def team(tmp_path, monkeypatch):
    with running_team(tmp_path, monkeypatch) as made:
        made.enter("ann", FILES)
        made.change(Node, lambda node: replace(node, volumes=VolumeInventory()))
        yield made


def release(team, number, extra="", flags=""):
    team.enter("ann", {"compose.yaml": (PLAIN + extra).replace("NUMBER", number)})
    return team.run(f"stack deploy {flags}")


def specs(team):
    return {spec.name: spec for spec in snapshot_stack(team.store.view(), "s").services}


def image(team):
    return team.web.task_template.container_spec.image


def fail_last_deployment(team, state=FAILED):
    last = max(deployment.number for deployment in team.store.view().find(Deployment))
    team.change(Deployment, lambda d: replace(d, state=state) if d.number == last else d)


@pytest.mark.parametrize("role", ["admin", "deploy"])
@pytest.mark.parametrize("extra", EXTRAS)
def test_only_the_variable_changes(team, role, extra):
    team.role = role
    release(team, "1", EXTRAS[extra])
    first = specs(team)
    release(team, "2", EXTRAS[extra])
    second = specs(team)
    team.run("stack env set s KEY=new")
    assert team.env["KEY"] == "new"
    assert "update service" not in team.run("stack deploy")
    team.run("stack env set s KEY=old")
    assert specs(team) == second
    team.run("stack rollback --keep-env s")
    assert specs(team) == first


def test_a_rollback_with_todays_variables_keeps_the_services_of_no_prune(team):
    release(team, "1", "  tool: {image: tool}")
    release(team, "2", flags="--no-prune")
    release(team, "3")
    team.run("stack env set s KEY=new")
    team.run("stack rollback --keep-env s")
    assert image(team) == "web:2"
    assert "s_tool" in specs(team)


def test_a_rollback_with_todays_variables_keeps_the_autoscaled_number(team):
    extra = EXTRAS["autoscale"].replace("{labels", "{replicas: 2, labels")
    release(team, "1", extra)
    release(team, "2", extra)
    team.run("service scale s_web=7")
    team.run("stack rollback --keep-env s")
    assert team.web.mode.replicated.replicas == 7


def test_each_rollback_with_todays_variables_reaches_another_release(team):
    release(team, "1")
    release(team, "2")
    team.run("stack env set s KEY=new")
    release(team, "3")
    team.enter("ann", {".env": "KEY=old\nLEVEL=debug"})
    release(team, "3")
    for number in "21":
        team.run("stack rollback --keep-env s")
        assert image(team) == f"web:{number}"
        assert team.env == {"KEY": "new", "LEVEL": "debug"}


def test_env_set_leaves_the_repair_of_a_failed_deployment(team):
    release(team, "1")
    release(team, "2")
    fail_last_deployment(team)
    team.run("service update -d --no-resolve-image --image web:fixed s_web")
    team.run("stack env set s KEY=new")
    assert image(team) == "web:fixed"


def test_env_set_leaves_a_release_rolled_back(team):
    release(team, "1")
    good = team.web
    release(team, "2")
    fail_last_deployment(team)
    web = team.store.view().find(Service, name="s_web")[0]
    web = revisions.with_new_revision(web, good, revisions.FAILED_UPDATE, web.updated_at)
    team.update(lambda tx: tx.put(web))
    assert "this repeats it" in team.run("stack env set s KEY=new")
    assert image(team) == "web:1"


def test_env_set_repeats_what_waits_for_a_failed_migration(team):
    release(team, "1")
    migration = (
        "    depends_on: {migrate: {condition: service_completed_successfully}}\n"
        "  migrate: {image: 'web:NUMBER', restart: 'no'}"
    )
    release(team, "2", migration)
    fail_last_deployment(team)
    team.run("stack env set s KEY=new")
    assert image(team) == "web:1"
    last = list_deployments(team.store.view(), "s")[0]
    assert last.images == ("web:2",)


@pytest.mark.parametrize("pin", ["", "set s LEVEL=warn", "unset s LEVEL"])
def test_each_new_value_from_the_shell_is_named(team, pin):
    release(team, "1")
    if pin:
        team.run("stack env set s LEVEL=x")
        team.run(f"stack env {pin}")
    said = team.run("stack deploy", env={"LEVEL": "debug"})
    assert said.count("LEVEL is from your shell") == 1


@pytest.mark.parametrize("extra", ["files", "mounts"])
def test_env_set_follows_docker_stack_deploy(team, extra):
    release(team, "1", EXTRAS[extra])

    def as_docker(service):
        container = service.spec.task_template.container_spec
        labels = {"com.docker.stack.namespace": "s"}
        container = replace(container, image="web:docker", labels=labels, mounts=())
        template = replace(service.spec.task_template, container_spec=container)
        return replace(service, spec=replace(service.spec, task_template=template))

    team.change(Service, lambda s: as_docker(s) if s.spec.name == "s_web" else s)
    team.run("stack env set s KEY=new")
    assert (image(team), team.env["KEY"]) == ("web:docker", "new")


def test_env_set_brings_the_image_that_it_names_after_a_rollback(team):
    for tag in "12":
        team.enter("ann", {".env": f"KEY=old\nTAG={tag}"})
        release(team, "${TAG}")
    team.run("stack rollback --keep-env s")
    team.run("stack env set s KEY=new")
    assert image(team) == "web:1"
    team.run("stack env set s TAG=2")
    assert image(team) == "web:2"


def test_undoing_a_failed_env_set_needs_no_yes(team):
    release(team, "1")
    team.run("stack env set s KEY=new")
    team.run("stack env set s LEVEL=crash")
    fail_last_deployment(team)
    team.run("stack rollback s")
    assert team.env == {"KEY": "new", "LEVEL": "info"}


def test_a_failed_release_does_not_make_a_failed_env_set_worth_keeping(team):
    release(team, "1")
    team.run("stack env set s LEVEL=crash")
    fail_last_deployment(team)
    release(team, "2")
    fail_last_deployment(team)
    team.run("stack rollback s")
    assert team.env["LEVEL"] == "info"


def test_a_value_that_a_failed_release_has_overtaken_is_worth_keeping(team):
    release(team, "1")
    team.run("stack env set s LEVEL=debug")
    fail_last_deployment(team, state="overtaken")
    release(team, "2")
    fail_last_deployment(team)
    assert "LEVEL goes back" in team.run("stack rollback s", fails=True)
    assert team.env["LEVEL"] == "debug"


def test_undoing_an_env_set_that_has_failed_later_needs_no_yes(team):
    release(team, "1")
    team.run("stack env set s LEVEL=crash")
    late = {"state": "failed", "failed_at": dt.datetime.now(dt.UTC)}
    team.change(Deployment, lambda one: replace(one, **late) if one.number == 2 else one)
    team.run("stack rollback s")
    assert team.env["LEVEL"] == "info"


def test_the_number_of_a_rollback_chooses_its_variables(team):
    release(team, "1")
    before = team.env
    team.run("stack env set s KEY=new")
    assert "KEY goes back" in team.run("stack rollback s", fails=True)
    assert "variables s (KEY)" in team.run("stack rollback --to 1 s")
    assert team.env == before


def test_a_value_that_has_failed_with_its_release_needs_a_yes(team):
    release(team, "1")
    release(team, "2")
    fail_last_deployment(team)
    team.run("stack env set s KEY=new")
    fail_last_deployment(team)
    assert "add: --keep-env" in team.run("stack rollback s", fails=True)


def test_keep_env_overrules_env_file(team):
    team.enter("ann", {"prod.env": "KEY=live"})
    release(team, "1", flags="--env-file prod.env")
    assert "add: --keep-env" in team.run("stack deploy --env-file .env", fails=True)
    assert "Nothing differs" in team.run("stack deploy --env-file .env --keep-env")
    assert "using --env-file prod.env" in team.run("stack deploy --verbose")


def test_a_renamed_env_file_does_not_drop_a_value_of_env_set(team):
    team.enter("ann", {"app.env": "HOST=a"})
    release(team, "1", "    env_file: app.env")
    team.run("stack env set s FLAG=1 HOST=b")
    before = team.env
    compose = PLAIN.replace("NUMBER", "2") + "    env_file: web.env"
    team.enter("ann", {"compose.yaml": compose, "web.env": "HOST=a"})
    assert "the services lose FLAG" in team.run("stack deploy", fails=True)
    team.enter("ann", {"web.env": "HOST=a\nFLAG="})
    team.run("stack deploy")
    assert team.env == before
    team.run("stack rollback s")
    assert (image(team), team.env) == ("web:1", before)
