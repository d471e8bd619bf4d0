"""Tests `--images-from` and the wait for a running deployment, with the real API."""

import json

import pytest
from msgspec.structs import replace

from cli.commands.stacks import stack_builds, stack_deploy
from cli.deploy import build_settings, running_deployment
from cli.flags import resolve_image
from cli.output.views import dry_run_plan
from common.model.deployment import FAILED, RUNNING, SUCCEEDED, Deployment
from common.model.service import Service
from tests.support.team import running_team

OLD, NEW, OTHER = (f"@sha256:{digit * 64}" for digit in "123")
PROMOTE = "stack deploy --images-from staging s"
SERVICES = {
    "web": {"build": {"context": ".", "args": ["API"], "secrets": ["token"]}, "image": "app"},
    "worker": {"image": "app"},
    "proxy": {"image": "nginx:${TAG:-1}"},
    "db": {"image": "postgres:17"},
}


def write(team, checkout, files, **services):
    compose = {"services": SERVICES | services, "secrets": {"token": {"file": "token"}}}
    team.enter(checkout, {"compose.yaml": json.dumps(compose)} | files)


@pytest.fixture
def team(tmp_path, monkeypatch):
    """Stack `s` has the old images, and `staging` the new ones. The checkout has no sources."""

    def build(client, stack, builds, deployed, **_):
        for spec in stack["Services"]:
            if spec["Name"] in builds:
                image = f"shoal.invalid/{spec['Name']}{OLD if stack['Name'] == 's' else NEW}"
                resolve_image.set_image(spec["TaskTemplate"], image, None)

    monkeypatch.setattr(stack_builds, "build_stack_images", build)
    monkeypatch.setattr(resolve_image, "resolve_digest", lambda _, name: (name + digest, None))
    monkeypatch.setattr(resolve_image, "push_to_managers", lambda *_: {})
    with running_team(tmp_path, monkeypatch) as made:
        for stack, tag in (("s", 1), ("staging", 2)):
            digest = OLD if stack == "s" else NEW
            sources = {"Dockerfile": "", "token": "x", ".env": f"TAG={tag}\nAPI=one"}
            write(made, stack, sources)
            made.run(f"stack deploy {stack}", resolves=True)
        digest = "@the-registry-must-not-be-asked"
        write(made, "ci", {})
        yield made


def images(team):
    specs = (service.spec for service in team.store.view().find(Service))
    return {
        spec.name.removeprefix("s_"): spec.task_template.container_spec.image
        for spec in specs
        if spec.name.startswith("s_")
    }


def test_a_plan_does_not_know_whether_a_build_gives_another_image(team, monkeypatch):
    def with_running_tasks(plan, *more):
        steps = [step | {"Action": "replace"} for step in plan["Steps"]]
        return dry_run_plan.with_unbuilt_images(plan | {"Steps": steps}, *more)

    monkeypatch.setattr(stack_deploy, "with_unbuilt_images", with_running_tasks)
    sources = {"Dockerfile": "FROM new", "token": "x", ".env": "TAG=1\nAPI=one"}
    write(team, "s", sources, worker=SERVICES["worker"] | {"user": "app"})
    lines = team.run("stack plan --resolve-image never s").splitlines()
    assert [line.split()[1] for line in lines if "if its image changes" in line] == ["s_web.1"]


def test_a_promotion_takes_all_images_but_that_of_the_database(team):
    team.run(PROMOTE, resolves=True)
    assert images(team) == {
        "web": f"shoal.invalid/staging_web{NEW}",
        "worker": f"shoal.invalid/staging_worker{NEW}",
        "proxy": f"nginx:2{NEW}",
        "db": f"postgres:17{OLD}",
    }
    assert "from deployment 1 of staging" in team.run("stack history s")
    assert "Nothing differs" in team.run("stack plan --images-from staging s", resolves=True)
    team.run(f"{PROMOTE} --resolve-image always", resolves=True)
    assert images(team)["db"] == f"postgres:17{NEW}"


def test_what_staging_has_not_tested_changes_nothing(team):
    before = images(team)
    write(team, "ci", {}, mail={"build": "mail"}, db={"image": "postgres:18"})
    said = team.run(PROMOTE, fails=True)
    assert "there is no service staging_mail" in said
    assert "staging_db runs postgres:17, not postgres:18" in said
    write(team, "ci", {})
    for state, text in ((RUNNING, "is still running"), (FAILED, "has not succeeded")):

        def change(deployment, state=state):
            return replace(deployment, state=state) if deployment.stack != "s" else deployment

        team.change(Deployment, change)
        assert text in team.run(PROMOTE, fails=True)
    assert "leave out --pull" in team.run(f"{PROMOTE} --pull", fails=True)
    team.role = "deploy"
    assert "--stack staging --stack s" in team.run(PROMOTE, fails=True)
    assert images(team) == before


def test_an_image_that_was_set_after_the_deployment_is_not_promoted(team):
    team.run(f"service update --detach --no-resolve-image --image nginx:2{OTHER} staging_proxy")
    assert "staging_proxy has got another image since deployment 1" in team.run(PROMOTE)
    assert images(team)["proxy"] == f"nginx:2{NEW}"


@pytest.mark.parametrize("state", [SUCCEEDED, RUNNING, FAILED])
def test_the_printed_number_names_the_images_whatever_has_followed(team, state):
    def deploy_staging(digest):
        write(team, "staging", {}, proxy={"image": f"nginx:2{digest}"})
        return team.run("stack deploy --format {{.Deployment.Number}} staging").splitlines()[-1]

    assert (deploy_staging(OTHER), deploy_staging(OLD)) == ("2", "3")
    team.change(Deployment, lambda one: replace(one, state=state) if one.number == 3 else one)
    write(team, "ci", {})
    team.run("stack plan --images-from staging@3 s", fails=state != SUCCEEDED)
    assert "those of deployment 2 of staging" in team.run("stack deploy --images-from staging@2 s")
    assert images(team)["proxy"] == f"nginx:2{OTHER}"


@pytest.mark.parametrize(
    ("template", "said"),
    [
        ("{{.Name", "is not closed"),
        ("{{lowr(.Name)}}", "function lowr is not known"),
        ("{{.Deploymnt.Number}}", "there is no field .Deploymnt; there are .Name, "),
    ],
)
def test_a_bad_template_for_the_number_deploys_nothing(team, template, said):
    before = images(team)
    assert said in team.run(f"{PROMOTE} --format {template}", fails=True)
    assert images(team) == before


def test_a_template_may_need_the_values_of_the_result(team):
    template = "{{.Name}}:{{.Error}}:{{len(.Parts)|lt(0)}}:{{len(.Services)}}"
    assert team.run(f"{PROMOTE} --format {template}").splitlines()[-1] == "s::true:0"


@pytest.mark.parametrize("when", ["changed", "require"])
def test_an_image_without_a_digest_is_promoted_by_its_name_unless_one_is_required(team, when):
    write(team, "staging", {".env": "TAG=3\nAPI=one"})
    team.run("stack deploy --overwrite-env staging")
    write(team, "ci", {})
    said = team.run(f"{PROMOTE} --resolve-image {when}", resolves=True, fails=when == "require")
    assert "staging_proxy runs nginx:3 without a digest" in said
    assert images(team)["proxy"] == (f"nginx:1{OLD}" if when == "require" else "nginx:3")


@pytest.mark.parametrize("source", ["staging@", "staging@0", "staging@x", "@1", "staging@1@1"])
def test_a_lost_number_does_not_mean_the_last_deployment(team, source):
    assert "such as staging@7" in team.run(f"stack deploy --images-from {source} s", fails=True)


def test_the_error_for_an_unknown_number_names_the_known_ones(team):
    said = team.run("stack deploy --images-from staging@9 s", fails=True)
    assert "no deployment 9; kept: 1" in said


@pytest.mark.parametrize("is_recorded", [True, False])
@pytest.mark.parametrize(
    ("build", "differs"),
    [
        ({"args": {"URL": "https://${TAG}"}}, "argument URL"),
        ({"args": ["URL=https://${TAG}"]}, "argument URL"),
        ({"args": ["BASE_TAG=${TAG}"]}, "argument BASE_TAG"),
        ({"args": ["TAG"]}, ""),
        ({"target": "stage${TAG}"}, "target"),
        ({"args": {"URL": "https://${API}", "NODE": "${NODE:-22}", "MODE": "fast"}}, ""),
        ({"args": ["COMMIT", "UNSET", "VERSION=${COMMIT}"]}, ""),
    ],
)
def test_a_promotion_stops_only_if_the_build_would_differ(
    team, monkeypatch, build, differs, is_recorded
):
    if not is_recorded:
        monkeypatch.setattr(build_settings, "RELEASE", "9.0.0")
    monkeypatch.setenv("COMMIT", "1a2b3c4")
    web = {"build": {"context": ".", "secrets": ["token"]} | build, "image": "app"}
    write(team, "staging", {}, web=web)
    team.run("stack deploy staging")
    write(team, "ci", {}, web=web)
    before = images(team)
    said = team.run(PROMOTE, fails=bool(differs))
    if differs:
        assert f"built with the build {differs} of staging" in said
        assert images(team) == before
        team.run(f"{PROMOTE} --accept-losses")
    assert images(team)["web"].startswith("shoal.invalid/staging_web")


def test_a_promotion_needs_neither_the_commit_nor_the_tokens_of_the_build(team, monkeypatch):
    free = ["GIT_SHA", "NEXT_PUBLIC_COMMIT_HASH", "BUILD_DATE", "VERSION", "NPM_TOKEN", "RELEASE"]
    compared = ["API_VERSION", "MAPBOX_TOKEN", "SHARD", "STAGE"]
    web = {"build": {"context": ".", "secrets": ["token"], "args": free + compared}, "image": "app"}
    for name in free + compared:
        monkeypatch.setenv(name, "of-the-build")
    write(team, "staging", {}, web=web)
    team.run("stack deploy staging")
    write(team, "ci", {}, web=web)
    for name in free:
        monkeypatch.delenv(name)
    monkeypatch.setenv("BUILD_DATE", "later")
    said = team.run(PROMOTE)
    assert [name for name in free + compared if f"argument {name}" in said] == free
    for name in compared:
        monkeypatch.delenv(name)
    said = team.run(PROMOTE, fails=True)
    assert [name for name in free + compared if f"argument {name} of" in said] == compared


def test_an_argument_from_the_shell_is_compared_through_two_promotions(team, monkeypatch):
    monkeypatch.setenv("API", "of-staging")
    write(team, "staging", {})
    team.run("stack deploy staging")
    monkeypatch.setenv("API", "of-production")
    write(team, "s", {})
    assert "argument API of staging" in team.run(PROMOTE, fails=True)
    team.run(f"{PROMOTE} --accept-losses")
    assert "argument API of s," in team.run("stack deploy --images-from s third", fails=True)


def test_a_terminal_waits_for_a_running_deployment(team, monkeypatch):
    waits = []

    def wait(client, stack, number, **_):
        waits.append(number)
        team.change(Deployment, lambda deployment: replace(deployment, state=SUCCEEDED))
        return {"Number": number, "State": SUCCEEDED}

    monkeypatch.setattr(running_deployment, "wait_for_deployment", wait)
    monkeypatch.setattr(running_deployment, "has_terminal", lambda: True)
    team.change(Deployment, lambda deployment: replace(deployment, state=RUNNING))
    assert "deployment 1 of s by root" in team.run(PROMOTE, input="\n")
    assert waits == [1]
    assert images(team)["web"].endswith(NEW)


def write_arguments(team, arguments):
    web = {"build": {"context": ".", "args": arguments}, "image": "app"}
    write(team, "s", {}, web=web)


@pytest.mark.long_matrix
@pytest.mark.parametrize(
    "arguments",
    [
        ["EDITION"],
        {"EDITION": None},
        ["KIND=${EDITION}"],
        {"KIND": "${EDITION}", "RELEASE": "${EDITION}"},
        {"KIND": "shop-${EDITION}-${API}"},
    ],
)
def test_a_forgotten_variable_empties_no_build_argument(team, arguments):
    write_arguments(team, arguments)
    team.run("stack deploy s", env={"EDITION": "pro"})
    team.run("stack env set s TAG=3")
    assert "value of EDITION is lost" in team.run("stack deploy s", fails=True)
    team.run("stack deploy s", env={"EDITION": ""})
    team.run("stack deploy s")


@pytest.mark.parametrize(
    "arguments", [{"KIND": "${EDITION:-free}"}, {"KIND": "free"}, ["NEVER", "A=${COMMIT}${NEVER}"]]
)
def test_a_build_argument_that_loses_no_value_stops_nothing(team, arguments):
    write_arguments(team, arguments)
    team.run("stack deploy s", env={"EDITION": "pro", "COMMIT": "1"})
    assert "is lost" not in team.run("stack deploy s", env={"COMMIT": "2"})


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (["KIND=${EDITION:-}"], "EDITION"),
        ({"GIT_SHA": "${REF}"}, "REF"),
        (["CACHEBUST"], "CACHEBUST"),
    ],
)
def test_a_forgotten_stamp_or_optional_argument_is_a_warning(team, arguments, name):
    write_arguments(team, arguments)
    team.run("stack deploy s", env={name: "1a2b"})
    assert f"last build had a value for {name}" in team.run("stack deploy s")


def test_a_promotion_needs_no_variable_of_an_earlier_build(team):
    write_arguments(team, ["API", "EDITION"])
    team.run("stack deploy s", env={"EDITION": "pro"})
    team.run(PROMOTE)
