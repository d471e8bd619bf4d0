"""Stands in for the files that a compose file names, when there is no checkout.

They were on the computer that deployed the stack. As long as an entry is unchanged, the stack keeps
what was deployed for it.
"""

import contextlib
from collections.abc import Collection
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cli.deploy.stored_project import load_stored_project
from common.compose import stack_spec
from common.compose.build_config import BuildConfig
from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.merging import Tree
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid
from common.model.extension_labels import SOURCES

# No compose file can name it, because their paths are made absolute.
_DEPLOYED_PATH = Path("deployed")
_FROM_CHECKOUT = "use: shoal stack deploy"


def stack_with_deployed_files(
    project: Project, deployed: DeployedStack
) -> tuple[Spec, dict[str, BuildConfig], list[str]]:
    """Return the stack of `project`, its builds, and notes on what it keeps. Raises Invalid."""
    before: Tree = {}
    changed: set[str] = set()
    if deployed.template:
        with contextlib.suppress(Invalid):  # any client can store any text
            earlier = load_stored_project(project.name, deployed.template, deployed.inputs)
            before = earlier.tree
            changed = {
                name for name, _ in earlier.environment.items() ^ project.environment.items()
            }
    notes = _check_variables(project, before)
    tree, kept = _with_deployed_data(project.tree, before, changed)

    def read(path: Path) -> bytes:
        return b"" if path == _DEPLOYED_PATH else project.read_file(path)

    spec, builds = stack_spec.convert_stack_and_builds(
        replace(project, tree=tree, read_file=read),
        project.name,
        project.profiles,
        built=_still_built(project, before, deployed),
    )
    notes += kept
    notes += _check_builds(project, before, builds)
    for kind in ("secrets", "configs"):
        sent = {file["Name"] for file in spec[kind.capitalize()]}
        names = [name for name in _kept_names(tree, kind, project.name) if name in sent]
        if names:
            spec[f"Kept{kind.capitalize()}"] = names
    return spec, builds, notes


def _with_deployed_data(
    tree: Tree, before: Tree, changed: Collection[str]
) -> tuple[Tree, list[str]]:
    """Mark the secrets and configs that keep their data. `changed` names variables."""
    tree = dict(tree)
    notes = []
    for kind in ("secrets", "configs"):
        for key, entry in _entries(tree, kind).items():
            is_outside = entry.get("file") or entry.get("environment") not in (None, "", *changed)
            if is_outside and entry == _entries(before, kind).get(key):
                rest = {field: value for field, value in entry.items() if field != "environment"}
                tree[kind] = tree[kind] | {key: rest | {"file": str(_DEPLOYED_PATH)}}
                notes.append(f"{kind}.{key} keeps its deployed data")
    return tree, notes


def _kept_names(tree: Tree, kind: str, stack: str) -> list[str]:
    return [
        entry.get("name") or f"{stack}_{key}"
        for key, entry in _entries(tree, kind).items()
        if entry.get("file") == str(_DEPLOYED_PATH) and not entry.get("external")
    ]


def _check_variables(project: Project, before: Tree) -> list[str]:
    """Raise Invalid if a deployed service has values that the stack has not stored."""
    stored = project.env_store.inputs
    if stored is not None and stored.template is not None:
        return []
    for key, entry in _entries(before, "services").items():
        needs_checkout = any(map(_reads_outside, _entries(project.tree, "services").values()))
        if needs_checkout and _reads_outside(entry):
            raise Invalid(
                f"services.{key} has variables that the stack has not stored; run this once in "
                f"its checkout: shoal stack deploy {project.name}"
            )
    return [
        f"services.{key} gets no variables from other files or from your shell"
        for key, entry in _entries(project.tree, "services").items()
        if _reads_outside(entry)
    ]


def _reads_outside(service: Tree) -> bool:
    """Whether a service has an env file, or a name without a value, which is from the shell."""
    environment = Section(service, (), ComposeProblems()).get_nullable_mapping("environment")
    return bool(service.get("env_file")) or None in environment.values()


def _still_built(project: Project, before: Tree, deployed: DeployedStack) -> set[str]:
    """Return the services whose images were built. A user who writes another one wants that."""
    built = {name for name, spec in deployed.latest_specs.items() if SOURCES in spec["Labels"]}
    earlier = _entries(before, "services")
    return built & {
        f"{project.name}_{key}"
        for key, entry in _entries(project.tree, "services").items()
        if entry.get("image") == earlier.get(key, {}).get("image")
    }


def _check_builds(project: Project, before: Tree, builds: Collection[str]) -> list[str]:
    """Raise Invalid if an image would have to be built."""
    notes = []
    for key, entry in _entries(project.tree, "services").items():
        if f"{project.name}_{key}" not in builds:
            continue
        field = "build" if entry.get("build") is not None else "image"
        if entry[field] != _entries(before, "services").get(key, {}).get(field):
            why = "the console has no files to build"
            raise Invalid(f"services.{key}.{field}: {why}; {_FROM_CHECKOUT}")
        notes.append(f"services.{key} keeps its deployed image")
    return notes


def _entries(tree: Tree, kind: str) -> dict[str, dict[str, Any]]:
    """Return the mappings under `kind`. Converting the stack reports whatever else is there."""
    section = tree.get(kind)
    items = section.items() if isinstance(section, dict) else ()
    return {key: entry for key, entry in items if isinstance(entry, dict)}
