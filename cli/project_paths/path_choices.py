"""Reads what --path and the compose file's x-shoal say that paths should become. Does no I/O."""

import os
from collections.abc import Mapping, Sequence

from cli.project_paths.relative_mounts import RelativeMount
from common.compose.paths import RelativeBindSource, normalize_relative_path
from common.compose.project import Project
from common.errors import Invalid

KEY = "x-shoal"


def parse_flag(text: str, uses: Mapping[str, Sequence[RelativeMount]]) -> tuple[str, str]:
    """Return the path and the choice of one --path. Raises Invalid."""
    name, _, choice = text.rpartition("=")
    if not name or not _is_choice(choice):
        raise Invalid(f"--path {text}: write PATH=volume, PATH=copy, PATH=bind or PATH=/ON/NODES")
    for path, (use, *_) in uses.items():
        # A shell expands ~.
        if path == normalize_relative_path(name) or use.mount["Source"] == name:
            return path, os.path.normpath(choice)
    raise Invalid(
        f"--path {text}: no service mounts {name}; relative paths: {', '.join(uses) or 'none'}"
    )


def read_stated_choices(project: Project) -> dict[str, str]:
    """Return the choices of x-shoal by path. Adds its errors to `project.problems`."""
    section = project.tree.get(KEY)
    if not isinstance(section, dict):  # like any x- key, it may hold an anchor
        return {}
    if not isinstance(section.get("paths") or {}, dict):
        project.problems.add((KEY,), "write a mapping, such as: paths: {./data: volume}")
        return {}
    if "path" in section:
        project.problems.add_note((KEY, "path"), "is ignored; did you mean paths?")
    mounted = _mounted_paths(project)
    choices: dict[str, str] = {}
    for name, choice in (section.get("paths") or {}).items():
        keys = (KEY, "paths", name)
        path = normalize_relative_path(str(name))
        if not isinstance(choice, str) or not _is_choice(choice):
            remedy = "write volume, copy, bind, or an absolute path on the nodes"
            project.problems.add(keys, f"{choice!r} is not a choice; {remedy}")
        elif path in choices:
            project.problems.add(keys, f"{path} is named twice; remove one")
        elif path in mounted:
            choices[path] = os.path.normpath(choice)
        elif project.is_on_disk:  # a stored file lacks the services of inactive profiles
            known = ", ".join(sorted(mounted)) or "none"
            project.problems.add(keys, f"no service mounts it; relative paths: {known}")
    return choices


def _is_choice(text: str) -> bool:
    return text in ("volume", "copy", "bind") or text.startswith("/")


def _mounted_paths(project: Project) -> set[str]:
    """Return the relative paths of all services, also of those in inactive profiles."""
    paths = set()
    for service in (project.tree.get("services") or {}).values():
        volumes = service.get("volumes") if isinstance(service, dict) else None
        for item in volumes if isinstance(volumes, list) else ():
            text = item.get("source") if isinstance(item, dict) else item
            if isinstance(text, RelativeBindSource):
                paths.add(text.relative_to(project.root))
    return paths
