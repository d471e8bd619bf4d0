"""Checks which directories import which others (docs/design.md, "Directories")."""

import ast
import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.unit.import_graph import OURS, import_statements, imports, sources

MAY_IMPORT = {
    "common": set(),
    "manager": {"common"},
    "worker": {"common"},
    "node": {"common", "manager", "worker"},
    "cli": {"common"},
    "lab": {"common"},
}

# Modules whose results depend only on their inputs. So they must not import the modules in WORLD.
CORES = [
    "common/model",
    "common/protocol",
    "manager/raft/core.py",
    "manager/raft/log.py",
    "manager/raft/follower_progress.py",
    "manager/raft/quorum.py",
    "manager/orchestrator",
    "manager/allocator",
    "manager/scheduler",
    "cli/flags/service/spec.py",
]
WORLD = {"asyncio", "os", "secrets", "selectors", "socket", "subprocess", "threading", "time"}


@pytest.mark.parametrize("package", sorted(MAY_IMPORT))
def test_a_directory_imports_only_the_directories_that_it_may(package: str) -> None:
    for path in sources(package):
        reached = {name.split(".")[0] for name in imports(path)} & OURS
        wrong = reached - MAY_IMPORT[package] - {package}
        assert not wrong, f"{path.relative_to(ROOT)} imports {wrong}"


def test_only_the_lab_imports_pyroute2() -> None:
    """pyroute2 would use 20 MB of memory in each daemon."""
    users = {
        package
        for package in OURS
        for path in sources(package)
        if any(name.split(".")[0] == "pyroute2" for name in imports(path))
    }
    assert users == {"lab"}


@pytest.mark.parametrize("core", CORES)
def test_pure_modules_import_no_io_or_time_modules(core: str) -> None:
    paths = sources(core)
    assert paths, f"{core} is not there any more: mend the list"
    for path in paths:
        reached = {name for name in imports(path) if name.split(".")[0] in WORLD}
        assert not reached, f"{path.relative_to(ROOT)} imports {reached}"


def test_the_check_of_imports_finds_a_forbidden_import() -> None:
    found = set(imports(ROOT / "node" / "api" / "server" / "hijack.py"))
    assert {"node.api.server.streaming", "asyncio"} <= found


def module_imports() -> dict[str, set[str]]:
    """Return the imports of each module, with those inside functions, and those for types."""
    paths = {
        ".".join(path.relative_to(ROOT).with_suffix("").parts): path
        for package in OURS
        for path in sources(package)
    }
    return {name: set(imported_modules(path, paths)) - {name} for name, path in paths.items()}


def package_imports(modules: dict[str, set[str]]) -> dict[str, set[str]]:
    """Return the imports between the parts of each package.

    One part is the package's own modules (`a.*`). Each subpackage is another, with all below it.
    """
    parts = defaultdict(set)
    for module, imported in modules.items():
        for other in imported:
            for ours, theirs in zip(enclosing_parts(module), enclosing_parts(other), strict=False):
                if ours != theirs:
                    parts[ours].add(theirs)
                    break
    return parts


def enclosing_parts(module: str) -> Iterator[str]:
    """Return `a`, `a.b` and `a.b.*` for the module `a.b.c`."""
    return accumulate([*module.split(".")[:-1], "*"], "{}.{}".format)


def imported_modules(path: Path, known: Collection[str]) -> Iterator[str]:
    """Return the modules in `known` that a file imports.

    `from a import b` may mean the module `a.b`.
    """
    for node in import_statements(path):
        for alias in node.names:
            names = [alias.name]
            if isinstance(node, ast.ImportFrom):
                names = [f"{node.module}.{alias.name}", str(node.module)]
            files = (file for name in names for file in (name, f"{name}.__init__"))
            yield from [file for file in files if file in known][:1]


def circle(imports: dict[str, set[str]]) -> list[str]:
    try:
        TopologicalSorter(imports).prepare()
    except CycleError as error:
        return error.args[1]
    return []


def test_modules_and_directories_have_no_circular_imports() -> None:
    modules = module_imports()
    assert len(modules) > 500
    assert circle(modules) == []
    assert circle(package_imports(modules)) == []


def test_the_check_finds_a_circular_import() -> None:
    assert set(circle({"a": {"b"}, "b": {"c"}, "c": {"a"}})) == {"a", "b", "c"}


@pytest.mark.parametrize(
    ("modules", "parts"),
    [
        ({"p.a.x.m": {"p.b.m"}, "p.b.n": {"p.a.y.m"}}, {"p.a", "p.b"}),
        ({"p.m": {"p.a.x.m"}, "p.a.y.m": {"p.n"}}, {"p.*", "p.a"}),
        ({"p.a.m": {"p.m"}, "p.m": {"p.b.m", "p.n"}}, set()),
    ],
)
def test_the_check_finds_circles_through_subpackages(
    modules: dict[str, set[str]], parts: set[str]
) -> None:
    assert set(circle(package_imports(modules))) == parts


def test_modules_named_in_docstrings_and_comments_exist() -> None:
    """No other check would notice a renamed module there."""
    paths = [path for package in OURS for path in sources(package)]
    names = {path.name for path in paths}
    gone = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in paths
        for name in re.findall(r"[a-z_0-9]+\.py\b", path.read_text())
        if name not in names
    ]
    assert not gone


@pytest.mark.parametrize("package", sorted(OURS))
def test_constructors_and_other_functions_have_at_most_100_lines(package: str) -> None:
    too_long = [
        f"{path.relative_to(ROOT)}: {node.name}"
        for path in sources(package)
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno - node.lineno + 1 > 100
    ]
    assert not too_long


def test_the_event_loop_watches_sockets_and_not_their_numbers() -> None:
    """uvloop keeps a watched socket open, but may abort the daemon if a watched number is closed.

    For other descriptors, there is `common.fd_ready`.
    """
    wrong = [
        f"{path.relative_to(ROOT)}: {watched}"
        for package in ("common", "manager", "worker", "node")
        for path in sources(package)
        for watched in re.findall(r"\.add_(?:reader|writer)\(\s*([^,]+),", path.read_text())
        if path.name != "fd_ready.py" and not watched.endswith(("sock", "connection"))
    ]
    assert not wrong
