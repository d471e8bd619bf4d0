"""Checks which directories import which others (docs/design.md, "Directories" and below)."""

import ast
import functools
import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate, pairwise
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.unit.import_graph import OURS, import_statements, imports, outline, sources

MAY_IMPORT = {
    "common": set(),
    "manager": {"common"},
    "worker": {"common"},
    "node": {"common", "manager", "worker"},
    "cli": {"common"},
    "lab": {"common"},
}

# Modules whose results depend only on their inputs. So they must not import the modules in WORLD.
PURE = [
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

# The cluster manager. Here and below, a name is a module, or a package with all that it contains.
# If both lists match a module, the longer name decides.
CORE = [
    "manager.raft",
    "manager.store",
    "manager.ca",
    "manager.control",
    "manager.allocator",
    "manager.orchestrator",
    "manager.scheduler",
    "manager.dispatcher",
    "manager.csi",
    "manager.specs",
    "manager.queries",
    "manager.volume_rules",
    "manager.audit.storage",
    "manager.cluster_upgrade",
    "manager.role_manager",
    "worker.agent",
    "worker.engine",
    "worker.runtime",
    "worker.images",
    "worker.network",
    "worker.volumes",
    "worker.builder",
    "worker.dockerfile",
    "worker.ebpf",
    "worker.logdrivers",
    "worker.pressure",
    "worker.background_tasks",
    "worker.failure_warnings",
    "worker.prune_protection",
    "worker.signals",
    # The files of an image in a volume follow the same rules as those of a project.
    "worker.volumes.project_files.project_file_access",
    "worker.volumes.project_files.project_file_record",
    "worker.volumes.project_files.project_file_rules",
    # The labels in which the platform writes its decisions into a spec
    "common.compose.stack_labels",
    "common.model.project_mounts",
]
# What is built on the core. The modules of `common` that are not listed serve both sides.
PLATFORM = [
    # These serve both sides, or work on a whole `Manager`, so the core must not import them.
    "manager.access",
    "manager.api",
    "manager.audit",
    "manager.component_types",
    "manager.components",
    "manager.force_new_cluster",
    "manager.leader_loops",
    "manager.manager",
    # deployments
    "common.model.deployment",
    "common.model.stack",
    "common.model.stack_inputs",
    "common.model.stack_run",
    "common.probes",
    "common.protocol.port_checks",
    "manager.deployments",
    "manager.dry_run",
    "manager.inspection",
    "manager.queries.held_specs",
    "manager.queries.needed_images",
    "manager.queries.stacks",
    "manager.stack_expirer",
    "manager.verdicts",
    "worker.probes",
    # projects
    "common.compose",
    "manager.queries.container_names",
    "manager.queries.ephemeral_data",
    "manager.queries.kept_files",
    "manager.volume_rules.missing_bind_sources",
    "manager.volume_rules.sibling_services",
    "manager.volume_rules.stack_boundaries",
    "manager.volume_rules.stale_dumps",
    "worker.projects",
    "worker.volumes.project_files",
    # routes
    "common.model.certificates",
    "common.model.route_label",
    "common.model.routes",
    "common.protocol.route_options",
    "common.protocol.route_settings",
    "common.protocol.route_table",
    "manager.acme",
    "manager.routes",
    "worker.proxy",
    # backups, and moves of volumes
    "common.model.backups",
    "common.protocol.backups",
    "manager.backups",
    "manager.queries.backup_job_template",
    "manager.specs.backup_job_names",
    "manager.specs.backup_labels",
    "manager.state_backups",
    "manager.volume_operations",
    "manager.volume_rules.retained_copies",
    "worker.backups",
    # diagnosis
    "common.model.alert",
    "common.model.remedy",
    "common.protocol.problem",
    "manager.alerts",
    "manager.diagnosis",
    "manager.history",
    "manager.volume_rules.change_warnings",
    "manager.volume_rules.data_risks",
    "manager.volume_rules.remedies",
    "manager.volume_rules.spare_volumes",
]
# This list may only shrink. The platform writes what it has decided into the spec or the task, and
# the core reads it there.
CORE_IMPORTS_OF_PLATFORM = {
    "manager.dispatcher.assignments.assignments": {
        "common.model.stack",
        "common.protocol.route_table",
    },
    "manager.dispatcher.assignments.previews": {"common.model.stack"},
    "manager.dispatcher.requests.one_off_runs": {"common.model.stack_run"},
    "manager.dispatcher.store_watcher": {"common.model.stack"},
    "manager.orchestrator.kept_volumes": {"manager.queries.kept_files"},
    "manager.orchestrator.lasting_hostname": {"manager.queries.kept_files"},
    "manager.orchestrator.rebalance": {"manager.queries.kept_files"},
    "manager.orchestrator.service_conflicts": {"manager.routes.validation"},
    "manager.orchestrator.task_reaper": {"manager.queries.kept_files"},
    "manager.queries.group_majority": {"common.model.remedy"},
    "manager.scheduler.data_locality": {"manager.volume_rules.stack_boundaries"},
    "manager.scheduler.scheduler": {"manager.volume_rules.missing_bind_sources"},
    "manager.specs.extensions": {"common.model.route_label", "common.protocol.route_options"},
    "manager.specs.outdated_tasks": {"common.model.route_label"},
    "manager.store.tables": {
        "common.model.alert",
        "common.model.backups",
        "common.model.certificates",
        "common.model.deployment",
        "common.model.stack",
    },
    "manager.volume_rules.newer_copies": {"common.model.remedy"},
    "manager.volume_rules.record_updates": {
        "common.model.stack",
        "manager.volume_rules.stack_boundaries",
    },
    "manager.volume_rules.replica_changes": {"manager.volume_rules.remedies"},
    "worker.pressure.disk_guard": {"common.model.alert"},
    "worker.pressure.disk_reclaim": {"common.model.alert"},
    "worker.pressure.memory_kills": {"common.model.alert"},
    "worker.pressure.shortage_log": {"common.model.alert"},
    "worker.volumes.request_handler": {"common.protocol.backups"},
}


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


@pytest.mark.parametrize("place", PURE)
def test_pure_modules_import_no_io_or_time_modules(place: str) -> None:
    paths = sources(place)
    assert paths, f"{place} is not there any more: mend the list"
    for path in paths:
        reached = {name for name in imports(path) if name.split(".")[0] in WORLD}
        assert not reached, f"{path.relative_to(ROOT)} imports {reached}"


def test_the_check_of_imports_finds_a_forbidden_import() -> None:
    found = set(imports(ROOT / "node" / "api" / "server" / "hijack.py"))
    assert {"node.api.server.streaming", "asyncio"} <= found


@functools.cache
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


def side(module: str) -> str | None:
    """Return "core" or "platform", by the longest name in the lists that matches `module`."""
    while module:
        if module in CORE:
            return "core"
        if module in PLATFORM:
            return "platform"
        module = module.rpartition(".")[0]
    return None


def test_each_module_of_the_manager_and_the_worker_is_on_one_side() -> None:
    assert not set(CORE) & set(PLATFORM)
    modules = [name for name in module_imports() if name.startswith(("manager.", "worker."))]
    unlisted = {name for name in modules if side(name) is None}
    assert unlisted == {"manager.__init__", "worker.__init__"}, "add it to CORE or PLATFORM"


def test_the_map_of_the_manager_has_each_directory_on_its_side() -> None:
    core, platform = (ROOT / "manager/__init__.py").read_text().split("\nThe platform ")
    mapped = {
        name: label
        for label, text in (("core", core), ("platform", platform))
        for name in re.findall(r"^  (\w+)/ ", text, re.MULTILINE)
    }
    directories = [path.parent.name for path in ROOT.glob("manager/*/__init__.py")]
    assert mapped == {name: side(f"manager.{name}") for name in directories}


def chains_from_core(modules: dict[str, set[str]], target: str) -> list[list[str]]:
    """Return a shortest chain of imports from the core to each module that imports `target`."""
    chains = [[module] for module in modules if side(module) == "core"]
    seen = {chain[0] for chain in chains}
    for chain in chains:
        new = modules[chain[-1]] - seen
        seen |= new
        chains.extend([*chain, module] for module in sorted(new))
    return [chain for chain in chains if target in modules[chain[-1]]]


def test_the_core_reaches_deployments_only_to_store_them() -> None:
    chains = chains_from_core(module_imports(), "common.model.deployment")
    assert chains == [["manager.store.tables"]]


def test_the_check_follows_imports_through_other_modules() -> None:
    chain = ["manager.scheduler.new", "common.new", "manager.routes.new"]
    modules = {module: {other} for module, other in pairwise([*chain, "target"])}
    modules |= {"manager.api.new": {"target"}, "target": set()}
    assert chains_from_core(modules, "target") == [chain]


def platform_imports(modules: dict[str, set[str]]) -> set[tuple[str, str]]:
    """Return a pair for each module of the core and each of the platform that it imports."""
    return {
        (module, other)
        for module, imported in modules.items()
        if side(module) == "core"
        for other in imported
        if side(other) == "platform"
    }


def test_the_core_has_no_new_import_of_the_platform() -> None:
    new = platform_imports(module_imports()) - platform_imports(CORE_IMPORTS_OF_PLATFORM)
    assert not new, "let the platform write its decision into the spec or the task"


def test_each_listed_import_of_the_platform_still_exists() -> None:
    listed = {
        (module, other)
        for module, imported in CORE_IMPORTS_OF_PLATFORM.items()
        for other in imported
    }
    gone = listed - platform_imports(module_imports())
    assert not gone, "remove it from CORE_IMPORTS_OF_PLATFORM, so that it cannot come back"


def test_each_part_of_the_core_and_the_platform_exists() -> None:
    """A renamed part would escape the check."""
    modules = module_imports()
    gone = [
        place
        for place in CORE + PLATFORM
        if place not in modules and f"{place}.__init__" not in modules
    ]
    assert not gone


def test_the_check_finds_only_imports_from_the_core_to_the_platform() -> None:
    modules = {
        "manager.scheduler.new": {"manager.routes.new", "manager.routes_like", "manager.store.new"},
        "manager.routes.new": {"manager.scheduler.new", "manager.deployments.new"},
    }
    assert platform_imports(modules) == {("manager.scheduler.new", "manager.routes.new")}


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
        f"{path.relative_to(ROOT)}: {name}"
        for path in sources(package)
        for name, length in outline(path).function_lengths
        if length > 100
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
