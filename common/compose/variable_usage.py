"""Finds what a stack has to store about the variables of its project. Does no I/O."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from common.compose import private_values, stack_spec, yaml_document
from common.compose.container_spec import Spec
from common.compose.env_files import EnvLine
from common.compose.error_collector import ComposeProblems, Keys, format_key_path
from common.compose.interpolation import substitute, variable_names
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.compose.yaml_document import InterpolatedString, UninterpolatedString
from common.errors import Invalid
from common.model.stack_inputs import PROJECT, ContentOptions, EnvFile, EnvVariable, StackInputs

SETTINGS = ("COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR", "COMPOSE_PROFILES")


def collect_stack_inputs(
    project: Project,
    profiles: Iterable[str],
    built: Collection[str],
    options: ContentOptions | None = None,
    *,
    with_origins: bool = False,
) -> StackInputs:
    """Return what the stack stores about `project`. Call this after the stack was made.

    `built` has the full names of services with a build. Leaders before 0.6.0 refuse the fields
    that `with_origins` adds.
    """
    store, before = project.env_store, project.env_store.inputs or StackInputs()
    tree, names, fixed = _unfilled(project, built)
    tree = private_values.remove(tree, _has_variables)
    template = stack_spec.render_yaml(replace(project, tree=tree), profiles) if names else ""
    needed = _with_references(project, names | passed_names(project, "environment"))
    shell = {name: project.shell[name] for name in sorted(needed & project.shell.keys())}
    if not project.is_on_disk:
        return replace(before, template=template, shell=shell, fixed=before.fixed | fixed)
    chosen, used = dict(store.chosen), referenced_variables(project)
    is_complete = store.project_files and PROJECT not in store.missing
    if is_complete:
        own = chosen[PROJECT]
        chosen[PROJECT] = [one for one in own if one.place or one.is_pinned or one.name in used]
    sources = store.sources if with_origins else {}
    files = [
        _file(key, lines, sources.get(key, ()))
        for key, lines in chosen.items()
        if lines or key != PROJECT or key in sources
    ]
    # Those of the profiles that are not deployed this time
    unread = service_env_files(project) - chosen.keys()
    files += [file for file in before.files if file.path in unread]
    taken = {line.name for line in store.untrusted}
    unseen = {v.name for f in files for v in f.variables if f.path in unread or v.name in taken}
    return StackInputs(
        files=tuple(sorted(files, key=lambda file: file.path)),
        project_files=tuple(store.project_files) if is_complete else before.project_files,
        template=template,
        directory=str(project.root),
        shell=shell,
        scopes=store.scopes,
        fixed=fixed,
        untrusted=tuple(sorted(unseen.intersection(before.untrusted))),
        untrusted_paths=before.untrusted_paths,
        options=options if with_origins else None,
    )


def stored_source(project: Project, profiles: Iterable[str]) -> str:
    """Return the compose file as the stack stores it, without filled-in values that no spec has."""
    tree = private_values.remove(project.with_relative_mounts().tree, _has_variables)
    return stack_spec.render_yaml(replace(project, tree=tree), profiles)


def _has_variables(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_variables, value.values()))
    if isinstance(value, list):
        return any(map(_has_variables, value))
    return isinstance(value, InterpolatedString)


def published_variables(project: Project) -> set[str]:
    """Return the names whose values from the shell the compose files make the stack show."""
    built = [f"{project.name}_{key}" for key in _services(project)]
    images = (text for keys, text in project.origins if keys[::2] == ("services", "image"))
    names = _unfilled(project, built)[1] | passed_names(project, "environment")
    return names.union(*map(variable_names, images))


def referenced_variables(project: Project) -> set[str]:
    """Return the names that the compose files and the services' env files can read."""
    top = Section(project.tree, (), ComposeProblems())
    files = (one for kind in ("secrets", "configs") for one in top.sections(kind).values())
    names = {name for _, text in project.origins for name in variable_names(text)}
    names |= {*SETTINGS, *(one.get_string("environment") for one in files)}
    names |= passed_names(project, "environment") | passed_names(project, "args")
    return _with_references(project, names)


def secret_variables(project: Project) -> set[str]:
    """Return the names of the variables that secrets take their data from."""
    secrets = Section(project.tree, (), ComposeProblems()).sections("secrets")
    return {secret.get_string("environment") for secret in secrets.values()} - {""}


def service_env_files(project: Project) -> set[str]:
    """Return the files under `env_file`, as the stack names them."""
    return {key for one in _services(project).values() for key in _files_of(project, one)}


def newly_unset_variables(project: Project, spec: Spec, deployed: DeployedStack) -> list[str]:
    """Return the variables that have a value in the deployed stack, and would lose it unasked."""
    if not deployed.services and not deployed.read_tree():
        return []
    store, found = project.env_store, set[str]()
    # Without stored variables, a default is suspect, too.
    is_bare = store.inputs is None and not store.project_files

    def compare(text: str, keys: Keys) -> str:
        if isinstance(text, InterpolatedString):
            names = variable_names(text.template) if is_bare or not text else {*text.unset}
            values = project.included.get(keys[:2], project.environment)
            lost = {name for name in names if not values.get(name)} - project.shell.keys()
            if lost and _value_at(deployed.read_tree(), keys) not in (None, "", text):
                found.update(lost)
        return text

    yaml_document.map_strings(project.with_relative_mounts().tree, compare)
    sections = _services(project)
    for service in spec["Services"]:
        section = sections[service["Name"].removeprefix(f"{spec['Name']}_")]
        old, new = _env(deployed.services.get(service["Name"], {})), _env(service)
        written = section.get_nullable_mapping("environment")
        lacks_file = store.inputs is None and not store.missing.isdisjoint(
            _files_of(project, section)
        )
        found |= {
            name
            for name, value in old.items()
            if value and not new.get(name) and written.get(name) is None
            if name not in project.shell and (name in new or lacks_file)
        }
    return sorted(found)


def _unfilled(project: Project, built: Collection[str]) -> tuple[Any, set[str], dict[str, str]]:
    """Return the tree with references in place of values, their names, and `StackInputs.fixed`.

    Values stay in builds and in the paths of files, which cannot change without a checkout.
    """
    names: set[str] = set()
    left = dict(project.origins)
    fixed = dict.fromkeys(SETTINGS, "the choice of services")
    fixed |= dict.fromkeys(sorted(passed_names(project, "args")), "build.args")

    def restore(text: str, keys: Keys) -> str:
        if not isinstance(text, InterpolatedString) or not text.template:
            return text
        if private_values.is_in_extension(keys):  # an anchor counts where it is used
            left.pop(text.origin, None)
            return text
        own = variable_names(text.template)
        values = project.included.get(keys[:2], project.environment)
        is_build = keys[2:3] in (("build",), ("image",), ("platform",))
        is_built = is_build and f"{project.name}_{keys[1]}" in built
        if is_built or keys[2:4] == ("build", "args") or not _is_from(text, values):
            fixed.update(dict.fromkeys(own, format_key_path(keys)))
            return text
        left.pop(text.origin, None)
        names.update(own)
        return UninterpolatedString(text.template)

    tree = yaml_document.map_strings(project.with_relative_mounts().tree, restore)
    for keys, text in left:
        if "environment" not in keys:  # there, a later file has replaced it
            fixed |= dict.fromkeys(variable_names(text), format_key_path(keys))
    return tree, names, fixed


def _is_from(text: InterpolatedString, values: Mapping[str, str]) -> bool:
    """A text of an included file can have other variables than the object that it ends up in."""
    try:
        return substitute(text.template, values) == text
    except Invalid:
        return False


def _with_references(project: Project, names: set[str]) -> set[str]:
    """Add the names that these variables, and the services' env files, are made from."""
    names, chosen = set(names), project.env_store.chosen
    for line in (one for key, lines in chosen.items() if key != PROJECT for one in lines):
        names |= line_references(line)
    for line in reversed(chosen.get(PROJECT, [])):
        if line.name in names:
            names |= variable_names(line.text or "")
    return names


def line_references(line: EnvLine) -> set[str]:
    return (
        {line.name} if line.text is None and not line.is_pinned else variable_names(line.text or "")
    )


def passed_names(project: Project, key: str) -> set[str]:
    """Return the names without a value under `environment`, or under `args` of builds."""
    holders = (s.section("build") if key == "args" else s for s in _services(project).values())
    return {
        name
        for one in holders
        for name, text in one.get_nullable_mapping(key).items()
        if text is None
    }


def _services(project: Project) -> Mapping[str, Section]:
    return Section(project.tree, (), ComposeProblems()).sections("services")


def _files_of(project: Project, service: Section) -> Iterator[str]:
    for item, _ in service.list_items("env_file"):
        yield project.env_store.file_key(
            Path(str(item.get("path") if isinstance(item, dict) else item))
        )


def _file(key: str, lines: Iterable[EnvLine], sources: Collection[str]) -> EnvFile:
    variables = (
        EnvVariable(
            name=line.name,
            text=line.text,
            is_pinned=line.is_pinned,
            source=line.source if sources else "",
        )
        for line in lines
    )
    return EnvFile(path=key, variables=tuple(variables), sources=tuple(sources))


def _env(service: Spec) -> dict[str, str]:
    return dict(line.partition("=")[::2] for line in container_spec(service).get("Env") or ())


def _value_at(tree: Any, keys: Keys) -> str | None:
    try:
        for key in keys:
            tree = tree[key]
    except (LookupError, TypeError):
        return None
    return tree.replace("$$", "$") if isinstance(tree, str) else None
