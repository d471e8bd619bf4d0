"""Tests the key `build` of services."""

import itertools
from pathlib import Path

import pytest

from common.compose import builds, project, stack
from common.compose.builds import Build
from common.docker.image_reference import parse
from common.errors import Invalid
from tests.unit.common.compose.conftest import Directory


def read(directory: Directory, *names: str, build_all: bool = False, **variables: str):
    found = directory.project(*(names or ("c.yaml",)), **variables)
    return stack.with_builds(found, "s", build_all=build_all)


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
    assert found["s_web"] == Build(
        context=directory.path / "web",
        dockerfile=f"{directory.path}/web/../Web.dockerfile",
        arguments={"A": "1", "SHELL_HAS": "2"},
        target="live",
        secrets={"both": b"sesame", "npm": b"t"},
        ssh=("default", "other=/run/agent"),
        platforms=("linux/amd64", "linux/arm64"),
    )
    assert [secret["Name"] for secret in spec["Secrets"]] == ["s_both"]


def test_a_service_with_an_image_is_built_only_on_request(directory: Directory) -> None:
    directory.write({"c.yaml": "services: {a: {image: a, build: .}, b: {image: '', build: .}}"})
    assert [*read(directory)[1]] == ["s_b"]
    assert [*read(directory, build_all=True)[1]] == ["s_a", "s_b"]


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
        assert parse(builds.unbuilt("".join(letters))).host == "shoal.invalid"
    assert builds.repository("shop_web") == "shop_web"


def test_the_nearest_compose_file_is_found_in_a_directory_above(directory: Directory) -> None:
    text = "services: {a: {build: .}}"
    directory.write({"compose.yaml": "{", "p/docker-compose.yml": text, "p/src/main.py": ""})
    found = project.load(project.Request(directory=directory.path / "p/src"), {}, Path.read_bytes)
    assert stack.with_builds(found, "s")[1]["s_a"].context == directory.path / "p"
    assert found.notes == [f"the compose file is {directory.path}/p/docker-compose.yml"]
