"""Writes compose files to the test's directory."""

import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from common.compose import project, stack_spec

Files = dict[str, str]


class Directory:
    """A directory with the files of a project."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def write(self, files: Files) -> None:
        for name, text in files.items():
            file = self.path / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(textwrap.dedent(text))

    def project(self, *names: str, **outside: str) -> project.Project:
        request = project.LoadOptions(directory=self.path, files=tuple(map(Path, names)))
        return project.load_project(request, outside, Path.read_bytes)

    def stack(self, *names: str, profiles: tuple[str, ...] = (), **outside: str) -> Any:
        """Return the stack `s` as a manager would get it."""
        return stack_spec.convert_stack(
            self.project(*(names or ("c.yaml",)), **outside), "s", profiles
        )


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    return Directory(tmp_path)


@pytest.fixture
def service(directory: Directory) -> Callable[[str], Any]:
    """Return the spec of a service with these lines in the compose file."""

    def made(text: str) -> Any:
        body = textwrap.indent(textwrap.dedent(text), "    ")
        directory.write({"c.yaml": f"services:\n  web:\n    image: web:1\n{body}"})
        return directory.stack()["Services"][0]

    return made
