"""Tests how a stack's files, variables, profiles and name are chosen."""

from pathlib import Path
from typing import Any

import pytest

from common.compose import project, stack_spec
from common.errors import Invalid

FILES = {
    "/p/compose.yaml": "services: {web: {image: 'web:${COMPOSE_PROJECT_NAME}'}}",
    "/p/more.yaml": "services: {more: {image: more}, tool: {image: tool, profiles: [debug]}}",
    "/p/named.yaml": "name: own-${X:-1}\nservices: {web: {image: 'web:${COMPOSE_PROJECT_NAME}'}}",
    "/p/sub/c.yaml": "services: {sub: {image: 'sub:${V}', volumes: ['./x:/x']}}",
    "/p/sub/.env": "V=sub",
    "/p/other.env": "V=other",
}


def made(
    env: str = "", files: tuple[str, ...] = (), name: str = "", **outside: str
) -> tuple[str, list[str], Any]:
    """Return the stack's name, its images, and the project."""
    texts = FILES | ({"/p/.env": env} if env else {})

    def read_file(path: Path) -> bytes:
        if str(path) not in texts:
            raise FileNotFoundError(2, "No such file or directory")
        return texts[str(path)].encode()

    request = project.LoadOptions(directory=Path("/p"), files=tuple(map(Path, files)), name=name)
    found = project.load_project(request, outside, read_file)
    services = stack_spec.convert_stack(found, found.name or "s", found.profiles)["Services"]
    images = [each["TaskTemplate"]["ContainerSpec"]["Image"] for each in services]
    return found.name, images, found


@pytest.mark.parametrize(
    ("given", "name", "images"),
    [
        ({}, "", ["web:"]),
        ({"name": "shop"}, "shop", ["web:shop"]),
        ({"env": "COMPOSE_PROJECT_NAME=env"}, "env", ["web:env"]),
        ({"env": "COMPOSE_PROJECT_NAME=env", "name": "shop"}, "shop", ["web:shop"]),
        ({"env": "COMPOSE_PROJECT_NAME=env", "COMPOSE_PROJECT_NAME": "sh"}, "sh", ["web:sh"]),
        ({"files": ("named.yaml",)}, "own-1", ["web:own-1"]),
        ({"files": ("named.yaml",), "X": "2"}, "own-2", ["web:own-2"]),
        ({"files": ("named.yaml",), "env": "COMPOSE_PROJECT_NAME=env"}, "env", ["web:env"]),
        ({"env": "COMPOSE_FILE=compose.yaml:more.yaml"}, "", ["web:", "more"]),
        ({"env": "COMPOSE_FILE=more.yaml\nCOMPOSE_PROFILES=a,debug"}, "", ["more", "tool"]),
        (
            {"env": "COMPOSE_FILE=a;b\nCOMPOSE_PATH_SEPARATOR=;", "files": ("more.yaml",)},
            "",
            ["more"],
        ),
        (
            {"COMPOSE_FILE": "more.yaml|compose.yaml", "COMPOSE_PATH_SEPARATOR": "|"},
            "",
            ["more", "web:"],
        ),
        ({"files": ("sub/c.yaml",), "env": "V=here"}, "", ["sub:sub"]),
        ({"env": "COMPOSE_FILE=sub/c.yaml\nV=here"}, "", ["sub:here"]),
        ({"env": "COMPOSE_FILE=sub/c.yaml"}, "", ["sub:sub"]),
        ({"files": ("sub/c.yaml",), "COMPOSE_ENV_FILES": "other.env"}, "", ["sub:other"]),
        ({"files": ("sub/c.yaml",), "COMPOSE_DISABLE_ENV_FILE": "1"}, "", ["sub:"]),
    ],
)
def test_name_files_and_variables_of_a_project_have_priorities(
    given: dict[str, Any], name: str, images: list[str]
) -> None:
    assert made(**given)[:2] == (name, images)


def test_a_missing_compose_file_is_reported() -> None:
    def read_file(path: Path) -> bytes:
        raise FileNotFoundError(2, "No such file or directory")

    with pytest.raises(Invalid, match=r"there is no compose.yaml in /p: name the file with -f"):
        project.load_project(project.LoadOptions(directory=Path("/p")), {}, read_file)
