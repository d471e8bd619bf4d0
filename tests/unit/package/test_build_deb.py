"""Checks that the parts of the Debian package match each other."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from common.config import load
from package.build_deb import PROJECT, PYTHONS, BuildError, merge


def test_the_package_pins_all_dependencies_of_the_project() -> None:
    text = (PROJECT / "package/requirements.txt").read_text()
    pinned = dict(re.findall(r"^(\S+)==(\S+)", text, re.MULTILINE))
    project = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
    wanted = [Requirement(line) for line in project["dependencies"]]
    missing = [each for each in wanted if not each.specifier.contains(pinned.get(each.name, "0"))]
    assert missing == [], "run: make package-lock"


def test_the_package_depends_on_the_pythons_whose_libraries_it_has() -> None:
    control = (PROJECT / "package/control").read_text()
    ((first, end),) = re.findall(r"python3 \(>= 3.(\d+)\), python3 \(<< 3.(\d+)\),", control)
    assert tuple(f"3.{minor}" for minor in range(int(first), int(end))) == PYTHONS


def test_examples_in_the_sample_settings_are_valid(tmp_path: Path) -> None:
    sample = (PROJECT / "package/shoald.toml").read_text()
    examples = tmp_path / "shoald.toml"
    examples.write_text(re.sub(r"^#(?! )", "", sample, flags=re.MULTILINE))
    assert load(examples).log_opts == {"max-size": "10m", "max-file": "3"}


def test_dependencies_for_several_pythons_are_merged(tmp_path: Path) -> None:
    for python in ("311", "313"):
        directory = tmp_path / python / "cffi"
        directory.mkdir(parents=True)
        (directory / "api.py").write_text("same")
        (directory / f"backend.{python}.so").write_text(python)
        merge(tmp_path / python, tmp_path / "all")
    names = {"api.py", "backend.311.so", "backend.313.so"}
    assert {path.name for path in (tmp_path / "all/cffi").iterdir()} == names
    (tmp_path / "other/cffi").mkdir(parents=True)
    (tmp_path / "other/cffi/api.py").write_text("another")
    with pytest.raises(BuildError, match=r"cffi/api.py differs"):
        merge(tmp_path / "other", tmp_path / "all")
