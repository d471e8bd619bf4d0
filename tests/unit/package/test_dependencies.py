"""Checks that pyproject.toml names each library that the code imports."""

import re
import sys
import tomllib
from collections.abc import Iterable
from functools import cache
from importlib.metadata import packages_distributions

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT
from tests.unit.import_graph import OURS, imports, sources

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
PRODUCT = {*OURS, "shoal"}
TOOLS = {"bench", "package", "tests"}
_IMPORT = re.compile(r"^ *(?:import|from) (\w+)", re.MULTILINE)
_installed = cache(packages_distributions)


def undeclared(directories: Iterable[str], requirements: Iterable[str]) -> dict[str, str]:
    """Return the imported libraries that `requirements` lack, each with a file that imports it."""
    declared = {canonicalize_name(Requirement(line).name) for line in requirements}
    known = {*sys.stdlib_module_names, *PRODUCT, *TOOLS} | {
        module
        for module, distributions in _installed().items()
        if declared.intersection(map(canonicalize_name, distributions))
    }
    return {
        module: str(path.relative_to(ROOT))
        for directory in directories
        for path in sources(directory)
        if not known.issuperset(_IMPORT.findall(path.read_text()))  # parsing all files is slow
        for name in imports(path)
        if (module := name.partition(".")[0]) not in known
    }


def test_the_product_imports_only_its_dependencies() -> None:
    only_in_a_checkout = {"playwright": "lab/pictures.py"}
    assert undeclared(PRODUCT, PROJECT["dependencies"]) == only_in_a_checkout


def test_tests_and_tools_import_only_what_make_setup_installs() -> None:
    installed = [*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"]]
    assert undeclared(TOOLS, installed) == {}


def test_the_check_finds_a_missing_dependency() -> None:
    assert undeclared(["shoal", "cli/output"], []).keys() >= {"click"}
