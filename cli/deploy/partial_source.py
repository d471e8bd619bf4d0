"""Makes the compose file and the variables that a stack stores after a partial deployment.

`stack env`, rollbacks and the console deploy them again. So they have the checkout's version only
of what was deployed, and the stored version of the rest. Does no I/O.
"""

import os.path
from collections.abc import Collection, Mapping

import msgspec
from msgspec.structs import replace

from cli.deploy import held_variables
from cli.deploy.stored_project import load_stored_project
from common.compose import service_selection, yaml_document
from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.interpolation import variable_names
from common.compose.merging import Tree
from common.compose.non_string_keys import is_number_or_bool_key
from common.compose.project import Project
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import referenced_variables, service_env_files
from common.compose.yaml_document import InterpolatedString, UninterpolatedString
from common.model.base import to_builtins
from common.model.stack_inputs import PROJECT, EnvFile, StackInputs

Entries = Mapping[str, set[str]]  # a section, such as services or secrets -> keys in it


def merged_fields(whole: Spec, project: Project, deployed: DeployedStack, taken: Entries) -> Spec:
    """Return `Source` and `Inputs`, with only the entries `taken` from `whole`. Raises Invalid."""
    new = msgspec.convert(whole["Inputs"], StackInputs)
    old = deployed.inputs or StackInputs(directory=new.directory)
    stored = load_stored_project(project.name, deployed.template or "services: {}", old)
    # A service that a running deployment has yet to create is still to come.
    is_running = any(last["State"] == "running" for last in deployed.history["Deployments"][:1])
    names = deployed.latest_specs if is_running else deployed.services
    others = {name.removeprefix(f"{project.name}_") for name in names}
    others -= taken["services"]
    kept = {"services": others}
    for kind in taken.keys() - {"services"}:
        kept[kind] = service_selection.used_keys(stored, others, kind) - taken[kind]

    def merge(old_text: str, new_text: str) -> str:
        earlier = _moved(_parse(old_text), old.directory, new.directory)
        return _render(_merge_trees(earlier, _parse(new_text), kept, taken))

    source = merge(deployed.source, whole["Source"])
    template: str | None = merge(deployed.template, new.template or whole["Source"])
    if others and old.template is None:  # another client has deployed them, with unknown variables
        template = None
    inputs = replace(
        _merge_variables(old, new, _only(stored, kept), _only(project, taken)),
        template="" if template == source else template,
        scopes=new.scopes | {key: one for key, one in old.scopes.items() if _is_in(key, kept)},
        build_digests={key: one for key, one in old.build_digests.items() if key in others}
        | {key: one for key, one in new.build_digests.items() if key in taken["services"]},
    )
    held = tuple(
        line
        for key in sorted(others if template is not None else ())
        for line in held_variables.find(key, _only(stored, {"services": {key}}), old, inputs)
    )
    unseen = {line.name for line in held}.intersection(old.untrusted)
    inputs = replace(inputs, held=held, untrusted=tuple(sorted(unseen.union(inputs.untrusted))))
    return {"Source": source, "Inputs": to_builtins(inputs)}


def _is_in(path: str, entries: Entries) -> bool:
    kind, _, key = path.partition(".")
    return key in entries.get(kind, ())


def _parse(text: str) -> Tree:
    return next(iter(yaml_document.load_yaml(text, "the stored file", ComposeProblems())), {})


def _render(tree: Tree) -> str:
    def as_written(text: str, _keys: Keys) -> str:
        return UninterpolatedString(text) if "$" in text else text

    written = yaml_document.map_strings(tree, as_written)
    return yaml_document.dump_yaml(written, is_number_or_bool_key)


def _moved(tree: Tree, old_directory: str, new_directory: str) -> Tree:
    """Stored env files are found by their paths within the directory of the last checkout."""

    def move(text: str, keys: Keys) -> str:
        if keys[2:3] != ("env_file",) or not os.path.isabs(text):
            return text
        return os.path.normpath(os.path.join(new_directory, os.path.relpath(text, old_directory)))

    return dict(yaml_document.map_strings(tree, move))


def _entries(tree: Tree, kind: str, keys: Collection[str]) -> Tree:
    section = tree.get(kind)
    items = section.items() if isinstance(section, dict) else ()
    return {key: entry for key, entry in items if key in keys}


def _merge_trees(old: Tree, new: Tree, kept: Entries, taken: Entries) -> Tree:
    merged = dict(new)
    for kind in taken:
        entries = _entries(old, kind, kept[kind]) | _entries(new, kind, taken[kind])
        merged[kind] = _entries(new, kind, entries) | entries  # in the order of the checkout
    return {kind: value for kind, value in merged.items() if value or kind not in taken}


def _only(project: Project, entries: Entries) -> Project:
    """Return the part of `project` that has `entries`, to ask for its variables."""
    tree = {kind: _entries(project.tree, kind, keys) for kind, keys in entries.items()}
    origins: dict[tuple[Keys, str], None] = {}

    def collect(text: str, keys: Keys) -> str:
        if isinstance(text, InterpolatedString):
            origins[keys, text.template] = None
        return text

    yaml_document.map_strings(tree, collect)
    return replace(project, tree=tree, origins=origins)


def _merge_variables(
    old: StackInputs, new: StackInputs, kept: Project, taken: Project
) -> StackInputs:
    """Return `new`, with the stored variables and env files that only `kept` uses."""
    if not kept.tree["services"]:
        return new
    paths = service_env_files(kept) - service_env_files(taken)
    carried = {
        file.path: file
        for file in old.files
        if file.path in paths or (file.path in _scope_files(old) - _scope_files(new))
    }
    lines = [line for file in carried.values() for line in file.variables]
    names = referenced_variables(kept).union(*(variable_names(one.text or "") for one in lines))
    names -= referenced_variables(taken) | new.fixed.keys()
    held = [line for line in _project_file(old).variables if line.name in names]
    files = {file.path: file for file in new.files} | carried
    if held or PROJECT in files:
        # A line may refer to those above it, so each keeps its place.
        by_name = {line.name: line for line in held}
        sent = [
            by_name.pop(line.name, line)
            for line in _project_file(new).variables
            if line.name in by_name or line.name not in names
        ]
        files[PROJECT] = replace(_project_file(new), variables=(*sent, *by_name.values()))
    unseen = {line.name for line in (*lines, *held)}.intersection(old.untrusted)
    return replace(
        new,
        files=tuple(files[path] for path in sorted(files)),
        shell={name: value for name, value in new.shell.items() if name not in names}
        | {name: value for name, value in old.shell.items() if name in names},
        fixed=old.fixed | new.fixed,
        untrusted=tuple(sorted(unseen.union(new.untrusted))),
        build_variables=tuple(sorted({*old.build_variables, *new.build_variables})),
    )


def _scope_files(inputs: StackInputs) -> set[str]:
    return {path for scope in inputs.scopes.values() for paths in scope for path in paths}


def _project_file(inputs: StackInputs) -> EnvFile:
    return next((file for file in inputs.files if file.path == PROJECT), EnvFile(path=PROJECT))
