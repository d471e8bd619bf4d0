"""Tests the key `build` of services."""

import itertools
from pathlib import Path

import pytest

from common.compose import build_config, project, stack_spec
from common.compose.build_config import BuildConfig
from common.docker.image_reference import parse
from common.errors import Invalid
from tests.unit.common.compose.conftest import Directory


def read(directory: Directory, *names: str, build_all: bool = False, **variables: str):
    found = directory.project(*(names or ("c.yaml",)), **variables)
    return stack_spec.convert_stack_and_builds(found, "s", build_all=build_all)


def test_all_keys_are_read_and_only_secrets_of_services_are_sent(directory: Directory) -> None:
    text = """
        services:
          web:
            secrets: [both]
            build:
              context: web
              dockerfile: ../Web.dockerfile
              args: [A=1, SHELL_HAS, SHELL_LACKS]
              target: live
              secrets: [both, {source: token, target: npm}]
              ssh: [default, other=/run/agent]
              platforms: [linux/amd64, linux/arm64]
        secrets: {both: {file: key}, token: {environment: TOKEN}}
    """
    directory.write({"c.yaml": text, "key": "sesame"})
    spec, found = read(directory, SHELL_HAS="2", TOKEN="t")
    assert found["s_web"] == BuildConfig(
        context=directory.path / "web",
        dockerfile=f"{directory.path}/web/../Web.dockerfile",
        arguments={"A": "1", "SHELL_HAS": "2"},
        target="live",
        secrets={"both": b"sesame", "npm": b"t"},
        ssh=("default", "other=/run/agent"),
        platforms=("linux/amd64", "linux/arm64"),
    )
    assert [secret["Name"] for secret in spec["Secrets"]] == ["s_both"]


@pytest.mark.parametrize(
    ("keys", "why_not"),
    [
        ("build: ., image: ''", ""),
        ("build: ., image: 'app:2'", ""),
        ("build: ., image: team/app, pull_policy: build", ""),
        ("build: ., image: team/app", "its image is of a registry"),
        ("build: ., image: 'localhost:5000/app'", "its image is of a registry"),
        ("build: ., image: app, pull_policy: missing", "its pull_policy is missing"),
        ("build: elsewhere, image: app", "elsewhere/Dockerfile"),
    ],
)
def test_a_service_with_an_image_is_built_or_has_a_note(
    directory: Directory, keys: str, why_not: str
) -> None:
    directory.write({"c.yaml": f"services: {{a: {{{keys}}}}}", "Dockerfile": ""})
    found = directory.project("c.yaml")
    assert [*stack_spec.convert_stack_and_builds(found, "s")[1]] == ([] if why_not else ["s_a"])
    assert [why_not in note for note in found.notes] == ([True] if why_not else [])
    assert [*read(directory, build_all=True)[1]] == ["s_a"]


def test_a_build_that_is_not_supported_leaves_the_service_its_image(directory: Directory) -> None:
    text = "services: {a: {image: app, build: {network: host}}}"
    directory.write({"c.yaml": text, "Dockerfile": ""})
    assert read(directory)[1] == {}


def test_a_service_that_names_a_built_image_has_that_build(directory: Directory) -> None:
    text = """
        name: shop
        services:
          early: {image: "docker.io/team/app:latest"}
          web: {image: team/app, build: web}
          old: {image: "team/app:1"}
          tool: {build: tool}
          cron: {image: shop-tool}
    """
    directory.write({"c.yaml": text})
    found = read(directory, build_all=True)[1]
    contexts = {name: build.context.name for name, build in found.items()}
    assert contexts == {"s_early": "web", "s_web": "web", "s_tool": "tool", "s_cron": "tool"}
    assert [*read(directory)[1]] == ["s_tool", "s_cron"]
    directory.write({"c.yaml": text.replace("{build: tool}", "{build: tool, image: team/app}")})
    with pytest.raises(Invalid, match=r"early.image: web and tool build \S+ differently"):
        read(directory, build_all=True)


def test_contexts_start_at_the_file_that_names_them(directory: Directory) -> None:
    directory.write(
        {
            "c.yaml": "include: [sub/c.yaml]\nservices: {a: {build: a}, b: {build: {args: [X=1]}}}",
            "more.yaml": "services: {a: {build: {args: {X: 2}}}, b: {build: {args: [Y=3]}}}",
            "sub/c.yaml": "services: {c: {build: {target: t}}, d: {build: ./d}}",
        }
    )
    found = read(directory, "c.yaml", "more.yaml")[1]
    contexts = {name: str(one.context.relative_to(directory.path)) for name, one in found.items()}
    assert contexts == {"s_a": "a", "s_b": ".", "s_c": "sub", "s_d": "sub/d"}
    assert found["s_b"].arguments == {"X": "1", "Y": "3"}


@pytest.mark.parametrize(
    ("build", "error"),
    [
        ("{network: host}", "build.network: is not supported"),
        ("{privileged: true}", "build.privileged: is not supported"),
        ("{contxt: .}", "did you mean context?"),
        ("https://example.org/a.git", "clone or download it first"),
        ("'${UNSET}'", "build.context: is empty"),
        ("[a]", "has to be a mapping"),
        ("{secrets: [outer]}", "outer has to be defined under secrets:"),
        ("{platforms: ['linux/amd64,linux/arm64']}", "is not a platform"),
        ("{platforms: [linux/amd64]}, platform: linux/arm64", "lacks linux/arm64"),
    ],
)
def test_what_cannot_be_built_is_refused_by_name(
    directory: Directory, build: str, error: str
) -> None:
    secrets = "secrets: {outer: {external: true}}"
    directory.write({"c.yaml": f"services: {{a: {{build: {build}}}}}\n{secrets}"})
    with pytest.raises(Invalid) as caught:
        read(directory)
    assert error in str(caught.value)


def test_every_name_of_a_service_gives_a_valid_name_of_an_image() -> None:
    for letters in itertools.product("aZ_-.é", repeat=4):
        assert parse(build_config.placeholder_image("".join(letters))).host == "shoal.invalid"
    assert build_config.image_repository("shop_web") == "shop_web"


def test_the_nearest_compose_file_is_found_in_a_directory_above(directory: Directory) -> None:
    text = "services: {a: {build: .}}"
    directory.write({"compose.yaml": "{", "p/docker-compose.yml": text, "p/src/main.py": ""})
    found = project.load_project(
        project.LoadOptions(directory=directory.path / "p/src"), {}, Path.read_bytes
    )
    assert stack_spec.convert_stack_and_builds(found, "s")[1]["s_a"].context == directory.path / "p"
    assert found.notes == [f"the compose file is {directory.path}/p/docker-compose.yml"]


def test_arguments_of_an_included_build_come_from_its_env_file(directory: Directory) -> None:
    inner = "services: {web: {build: {args: [URL]}}}"
    directory.write({"c.yaml": "include: [w/c.yaml]", "w/c.yaml": inner, "w/.env": "URL=live"})
    assert read(directory)[1]["s_web"].arguments == {"URL": "live"}
