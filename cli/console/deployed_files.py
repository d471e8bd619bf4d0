"""Stands in for the files and variables that a compose file names, but the console does not have.

They were on the computer that deployed the stack. As long as an entry is unchanged, the stack keeps
what was deployed for it.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from common.compose import stack_spec
from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.merging import Tree
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.spec_diff import changed_variables
from common.errors import Invalid

_DEPLOYED_PATH = Path(
    "deployed"
)  # no compose file can name it, because their paths are made absolute


def stack_with_deployed_files(
    found: Project,
    name: str,
    before: Tree,
    variables: Mapping[str, list[str]],
    built: Collection[str],
    undone: Mapping[str, list[str]],
    changed: Collection[str] = (),
) -> tuple[Spec, list[str]]:
    """Return the stack `name` of `found`, and notes on what it keeps. Raises Invalid.

    `before` is the deployed compose file, and `variables` the environment of each service that
    runs it. `built` names the deployed services whose images were built. `undone` says how each
    service that was rolled back differs from that file, in the texts of
    `spec_diff.describe_changes`. `changed` names the variables that have other values than in the
    last deployment.
    """
    tree, notes = dict(found.tree), []
    for kind in ("secrets", "configs"):
        for key, entry in _entries(tree, kind).items():
            is_outside = entry.get("file") or entry.get("environment") not in (None, "", *changed)
            if is_outside and entry == _entries(before, kind).get(key):
                rest = {field: value for field, value in entry.items() if field != "environment"}
                tree[kind] = tree[kind] | {key: rest | {"file": str(_DEPLOYED_PATH)}}
                notes.append(f"{kind}.{key} keeps its deployed data")
    kept: dict[str, list[str]] = {}
    stored = found.env_store.inputs
    has_variables = stored is not None and stored.template is not None
    for key, entry in () if has_variables else _entries(tree, "services").items():
        old, lines = _entries(before, "services").get(key), variables.get(f"{name}_{key}")
        if old is None or lines is None:
            if entry.get("env_file") or None in _environment(entry).values():
                if old is not None:
                    raise _behind(key, "variables")
                notes.append(
                    f"services.{key} gets no variables from other files or from your shell"
                )
            continue
        has_files = bool(entry.get("env_file")) and entry["env_file"] == old.get("env_file")
        if has_files:
            rest = {field: value for field, value in entry.items() if field != "env_file"}
            tree["services"] = tree["services"] | {key: rest}
        elif entry.get("env_file"):  # an optional file would count as empty
            raise Invalid(
                f"services.{key}.env_file: the console has no other files; use: shoal stack deploy"
            )
        lost = [f"{each}=" for each in changed_variables(undone.get(f"{name}_{key}", ()))]
        if _retained_variables(lost, old, entry, has_files):
            raise _behind(key, "variables")
        kept[f"{name}_{key}"] = lines = _retained_variables(lines, old, entry, has_files)
        if lines:
            notes.append(f"services.{key} keeps its deployed {', '.join(map(_name, lines))}")

    def read(path: Path) -> bytes:
        return b"" if path == _DEPLOYED_PATH else found.read_file(path)

    # A user who writes another image wants that one.
    same = [
        f"{name}_{key}"
        for key, entry in _entries(tree, "services").items()
        if entry.get("image") == _entries(before, "services").get(key, {}).get("image")
    ]
    spec, builds = stack_spec.convert_stack_and_builds(
        replace(found, tree=tree, read_file=read), name, found.profiles, built={*same} & {*built}
    )
    for key, entry in _entries(tree, "services").items():
        if f"{name}_{key}" in builds:
            old = _entries(before, "services").get(key, {})
            source = "build" if entry.get("build") is not None else "image"
            if entry[source] != old.get(source):
                raise Invalid(
                    f"services.{key}.{source}: the console has no files to build; use: "
                    "shoal stack deploy"
                )
            fields = [text.partition(":")[0] for text in undone.get(f"{name}_{key}", ())]
            if f"{name}_{key}" not in variables or "Image" in fields:
                raise _behind(key, "image")
            notes.append(f"services.{key} keeps its deployed image")
    for kind in ("secrets", "configs"):
        names = [
            entry.get("name") or f"{name}_{key}"
            for key, entry in _entries(tree, kind).items()
            if entry.get("file") == str(_DEPLOYED_PATH) and not entry.get("external")
        ]
        sent = {each["Name"] for each in spec[kind.capitalize()]}
        if names := [each for each in names if each in sent]:  # older managers refuse an empty list
            spec[f"Kept{kind.capitalize()}"] = names
    for service in spec["Services"]:
        if lines := kept.get(service["Name"]):
            container = service["TaskTemplate"]["ContainerSpec"]
            by_name = {_name(line): line for line in (*container.get("Env", ()), *lines)}
            container["Env"] = [by_name[each] for each in sorted(by_name)]
    return spec, notes


def _retained_variables(lines: list[str], old: Tree, new: Tree, has_files: bool) -> list[str]:
    """Return those of the deployed variables `lines` that came from env files or the shell."""
    was, now = _environment(old), _environment(new)

    def is_kept(name: str) -> bool:
        if name in was or name in now:  # a name without a value takes it from the shell
            return was.get(name, "") is None and now.get(name, "") is None
        return has_files

    return [line for line in lines if "=" in line and is_kept(_name(line))]


def _environment(entry: Tree) -> Mapping[str, str | None]:
    return Section(entry, (), ComposeProblems()).get_nullable_mapping("environment")


def _behind(key: str, what: str) -> Invalid:
    return Invalid(
        f"services.{key} does not run the deployed file, so the console does not have its {what}; "
        "use: shoal stack deploy"
    )


def _name(line: str) -> str:
    return line.partition("=")[0]


def _entries(tree: Tree, kind: str) -> dict[str, dict[str, Any]]:
    """Return the mappings under `kind`. Converting the stack reports whatever else is there."""
    found = tree.get(kind)
    items = found.items() if isinstance(found, dict) else ()
    return {key: entry for key, entry in items if isinstance(entry, dict)}
