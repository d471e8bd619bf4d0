"""Finds the stored variables through which another holder could use this user's rights.

The leader marks the variables as untrusted. Most of them are settings, and need no approval. Does
no I/O.
"""

import os.path
import re
from collections.abc import Collection, Iterable, Iterator

from common.compose.env_files import EnvLine
from common.compose.error_collector import Keys, format_key_path
from common.compose.interpolation import substitute, variable_names
from common.compose.project import Project, active_services
from common.compose.variable_usage import (
    SETTINGS,
    line_references,
    passed_names,
    published_variables,
)
from common.errors import Invalid
from common.model.stack_inputs import PROJECT

# Keys of a service that name no file of the checkout, and whose effect the leader can authorize
_PLAIN_KEYS = (
    "command", "cpus", "deploy", "entrypoint", "environment", "expose", "healthcheck", "hostname",
    "labels", "mem_limit", "ports", "restart", "scale", "user", "working_dir", "container_name",
)  # fmt: skip
# Keys of a service that choose what is read on this computer
_LOCAL_KEYS = (
    "build", "configs", "env_file", "extends", "label_file", "profiles", "secrets", "security_opt",
    "volumes",
)  # fmt: skip
_TAG = re.compile(r":(?![-?+])[^/]*\Z")
_NAMED_VOLUME = re.compile(r"[A-Za-z0-9][\w.-]+:")
_FIXED_NAME = re.compile(r"[^$=]*=")


def shell_reads(lines: Iterable[EnvLine], shell: Collection[str]) -> dict[str, str]:
    """Return the names of the `lines` that refer to one of the variables `shell`, and to which."""
    return {
        line.name: f"reads ${name} of your shell"
        for line in lines
        for name in sorted(line_references(line).intersection(shell))
    }


def unsafe_uses(project: Project, *, is_admin: bool) -> dict[str, str]:
    """Map each untrusted variable that could read local files or the environment to the reason.

    The leader asks an admin for no proof of the right to an image, so more uses count for one.
    """
    store = project.env_store
    if not store.untrusted:
        return {}
    sources = {line.name: line.name for line in store.untrusted if line.name not in project.shell}
    lines = [line for lines in store.chosen.values() for line in lines]
    while derived := {
        line.name: sources[name]
        for line in lines
        if line.name not in sources
        for name in sorted(line_references(line) & sources.keys())
    }:
        sources |= derived
    uses = dict.fromkeys((*SETTINGS, "COMPOSE_ENV_FILES", "HOME"), "the choice of files")
    if is_admin:
        uses |= dict.fromkeys(passed_names(project, "args"), "build.args")
    elif not _profiles_read_more(project):
        del uses["COMPOSE_PROFILES"]
    for keys, text in project.origins:
        if not is_admin and _is_default(project, text, sources):
            continue
        names = _deciding_names(project, keys, text, is_admin=is_admin)
        uses |= dict.fromkeys(names, format_key_path(keys))
    found = {sources[name]: f"is part of {uses[name]}" for name in sorted(sources) if name in uses}
    # Among the project's variables, a name without a value does nothing: the shell wins anyway.
    in_files = {line for key, lines in store.chosen.items() if key != PROJECT for line in lines}
    reading = (line for line in store.untrusted if line.text is not None or line in in_files)
    # What the compose file takes from the shell, every holder of the stack can read anyway.
    return found | shell_reads(reading, project.shell.keys() - published_variables(project))


def _deciding_names(project: Project, keys: Keys, text: str, *, is_admin: bool) -> set[str]:
    """Return the variables in `text` that must not be another holder's."""
    match keys:
        case ("services", _, "environment", int()):
            is_unsafe = _passes_shell_value(project, text)
        case ("services", _, "build", "args", *rest):
            is_item = bool(rest) and isinstance(rest[0], int)
            is_unsafe = is_admin or (is_item and _passes_shell_value(project, text))
        case ("services", _, "env_file", *_):
            is_unsafe = _names_read_file(project, text)
        case ("services", _, "volumes", int()) if not is_admin:
            is_unsafe = not all(map(_is_volume, _filled(project, text)))
        case ("services", _, "image"):
            return variable_names(_TAG.sub("", text)) if is_admin else set()
        case ("services", _, "build", "target"):
            is_unsafe = is_admin
        case ("services", _, key, *_):
            is_unsafe = key not in _PLAIN_KEYS if is_admin else key in _LOCAL_KEYS
        case ("name",) | ("configs", _, "content"):
            is_unsafe = False
        case ("networks" | "volumes", *_) | ("secrets" | "configs", _, "name"):
            is_unsafe = is_admin
        case _:  # an anchor counts where it is used
            is_unsafe = keys[0] == "x-shoal" or not str(keys[0]).startswith("x-")
    return variable_names(text) if is_unsafe else set()


def _is_default(project: Project, text: str, chosen: Collection[str]) -> bool:
    """Whether `text` is what the compose file would have without the variables `chosen`."""
    names = variable_names(text).intersection(chosen)
    for values in (project.environment, *project.included.values()) if names else ():
        # An empty value can widen a path, as in ./${DIRECTORY}.
        if not all(map(values.get, names)):
            return False
        others = {name: value for name, value in values.items() if name not in names}
        try:
            if substitute(text, others) != substitute(text, values):
                return False
        except Invalid:
            return False
    return True


def _profiles_read_more(project: Project) -> bool:
    """Whether COMPOSE_PROFILES adds a service that reads files which no other service reads.

    Its variables do not count: the stack stores those of all profiles.
    """

    def reads(profiles: Iterable[str]) -> set[str]:
        services = active_services(project, profiles).values()
        return {read for service in services for read in _local_reads(project, service)}

    return not reads(project.profiles) <= reads(())


def _local_reads(project: Project, service: object) -> Iterator[str]:
    """Yield a text for each entry of `service` that may name something on this computer."""
    for key, value in service.items() if isinstance(service, dict) else ():
        if key not in _LOCAL_KEYS or key == "profiles":
            continue
        for item in value if isinstance(value, list) else [value]:
            if not (key == "volumes" and _is_volume(item)):
                yield f"{key} {item!r}"


def _is_volume(mount: object) -> bool:
    """Whether an item of `volumes` has no path as its source."""
    if isinstance(mount, dict):
        return mount.get("type") in ("volume", "tmpfs")
    return isinstance(mount, str) and bool(_NAMED_VOLUME.match(mount))


def _passes_shell_value(project: Project, item: str) -> bool:
    """Whether the item of a list becomes a name without a value, which the shell then gives."""
    if _FIXED_NAME.match(item):
        return False
    return any(filled in project.shell for filled in _filled(project, item))


def _names_read_file(project: Project, path: str) -> bool:
    """Whether an env file of this name was read here. Otherwise the stored one has stood in."""
    read = {os.path.basename(one) for paths in project.env_store.sources.values() for one in paths}
    return any(os.path.basename(os.path.normpath(one)) in read for one in _filled(project, path))


def _filled(project: Project, text: str) -> Iterator[str]:
    """Yield what `text` becomes in the project's own files, and in each included one."""
    for values in (project.environment, *project.included.values()):
        try:
            yield substitute(text, values)
        except Invalid:
            continue
