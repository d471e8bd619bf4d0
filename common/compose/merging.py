"""Merges compose files: those of several options -f, of `extends` and of `include`.

Values such as `environment`, which can be a list or a mapping, are converted to one form first.
Mappings are usually merged by key, and lists are usually joined. But a volume, secret, config or
device replaces those of earlier files with the same target.
"""

import os.path
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from common.compose import build_config, ports
from common.compose.container_spec import split_extra_host
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.paths import PathResolver
from common.compose.yaml_document import (
    InterpolatedString,
    OverrideTag,
    ResetTag,
    inherit_unset_variables,
)

EXTENDS_MAX = 50  # maximum length of a chain of services that extend each other
Tree = dict[str, Any]
Load = Callable[[Path], list[Tree]]  # returns the documents of another file, as `normalize` does

# Keys whose value is a mapping, or a list of NAME=VALUE
_ASSIGNMENTS = ("environment", "labels", "annotations", "sysctls")
# Keys whose lists are replaced, not joined, because a command is one value
_REPLACED = frozenset({"command", "entrypoint", "test"})
_BY_TARGET = frozenset({"volumes", "secrets", "configs", "devices", "tmpfs"})
_LISTS = ("dns", "dns_search", "tmpfs")  # keys whose value is a list or a single text
_FILES = frozenset({"secrets", "configs"})  # sections with objects whose `file` is a path


class _HostReset(ResetTag):
    """An item of `extra_hosts` that removes the earlier addresses of the host `value`."""


def normalize(tree: Tree, directory: PathResolver) -> Tree:
    """Return `tree` in the forms that `merge_values` needs.

    Relative paths start from `directory`.
    """
    marked: list[Keys] = []
    tree = _normal(_unmarked(tree, (), marked), directory)
    for *above, name in reversed(marked):  # inner marks first
        holder: Any = tree
        for key in above:
            holder = holder.get(key) if isinstance(holder, dict) else None
        if isinstance(holder, dict):
            holder[name] = OverrideTag(holder[name])
        elif isinstance(holder, list):  # only `extra_hosts` turns from a mapping into a list
            holder.append(_HostReset(name))
    return tree


def _unmarked(value: Any, keys: Keys, marked: list[Keys]) -> Any:
    """Return a copy of `value` without marks !override, and add their places to `marked`.

    Marks within lists mean nothing, so their places are not added.
    """
    if type(value) is OverrideTag:
        marked.append(keys)
        value = value.value
    if isinstance(value, dict):
        return {name: _unmarked(each, (*keys, name), marked) for name, each in value.items()}
    return strip_merge_tags(value) if isinstance(value, list) else value


def _normal(tree: Tree, directory: PathResolver) -> Tree:
    services = tree.get("services")
    if isinstance(services, dict):
        tree["services"] = {
            name: _service(service, directory) if isinstance(service, dict) else service
            for name, service in services.items()
        }
    for kind in ("networks", "volumes", *_FILES):
        if isinstance(objects := tree.get(kind), dict):
            tree[kind] = {
                name: _with_mappings(each, ("labels",)) if isinstance(each, dict) else each
                for name, each in objects.items()
            }
    for kind in _FILES:
        if isinstance(files := tree.get(kind), dict):
            tree[kind] = {name: _with_path(file, "file", directory) for name, file in files.items()}
    if isinstance(volumes := tree.get("volumes"), dict):
        tree["volumes"] = {name: _bound(volume, directory) for name, volume in volumes.items()}
    return tree


def _bound(volume: Any, directory: PathResolver) -> Any:
    """Return `volume`. If the volume is a directory of the node, make `device` an absolute path."""
    options = volume.get("driver_opts") if isinstance(volume, dict) else None
    if not isinstance(options, dict) or not isinstance(device := options.get("device"), str):
        return volume
    if "bind" not in str(options.get("o", "")).split(",") or not device.startswith((".", "~")):
        return volume
    return volume | {"driver_opts": options | {"device": directory.resolve_volume_device(device)}}


def _service(service: Tree, directory: PathResolver) -> Tree:
    service = _with_mappings(service)
    if isinstance(deploy := service.get("deploy"), dict):
        service["deploy"] = _with_mappings(deploy)
    if isinstance(build := service.get("build"), str | dict):
        service["build"] = _build(
            {"context": build} if isinstance(build, str) else build, directory
        )
    for name in ("depends_on", "networks"):
        if isinstance(value := service.get(name), list) and all(
            isinstance(each, str) for each in value
        ):
            service[name] = dict.fromkeys(map(str, value))
    for name in (*_LISTS, "env_file"):
        if isinstance(value := service.get(name), str):
            service[name] = [value]
    if isinstance(value := service.get("extra_hosts"), dict):
        service["extra_hosts"] = [
            f"{name}={each or ''}" if isinstance(each, str | None) else each
            for name, addresses in value.items()
            for each in (addresses if isinstance(addresses, list) else [addresses])
            if not isinstance(each, ResetTag)
        ]
        service["extra_hosts"] += [
            _HostReset(name) for name, each in value.items() if isinstance(each, ResetTag)
        ]
    if isinstance(value := service.get("env_file"), list):
        service["env_file"] = [_env_file(each, directory) for each in value]
    if isinstance(value := service.get("volumes"), list):
        service["volumes"] = [_volume(each, directory) for each in value]
    return service


def _build(build: Tree, directory: PathResolver) -> Tree:
    build = _with_mappings(build, ("args", "ssh"))
    is_remote = build_config.REMOTE.match(str(build.get("context")))
    return build if is_remote else dict(_with_path(build, "context", directory))


def with_default_build_context(tree: Tree, directory: Path) -> Tree:
    """Return `tree` with `directory` as the context of each build that has none.

    Call it after the merge: a later file that only adds `args` must not change the context.
    """
    if not isinstance(services := tree.get("services"), dict):
        return tree
    return tree | {
        "services": {
            name: service | {"build": build | {"context": str(directory)}}
            if isinstance(service, dict)
            and isinstance(build := service.get("build"), dict)
            and build.get("context") is None
            else service
            for name, service in services.items()
        }
    }


def _with_mappings(holder: Tree, names: Iterable[str] = _ASSIGNMENTS) -> Tree:
    holder = dict(holder)
    for name in names:
        if isinstance(value := holder.get(name), list) and all(
            isinstance(each, str) for each in value
        ):
            holder[name] = dict(map(_assigned, value))
    return holder


def _assigned(text: str) -> tuple[str, str | None]:
    name, found, after = text.partition("=")
    if isinstance(text, InterpolatedString) and text.template.startswith(f"{name}="):
        value = InterpolatedString(after)
        value.unset, value.origin = text.unset, text.origin
        value.template = text.template.removeprefix(f"{name}=")
        return name, value
    return str(name), after if found else None


def _env_file(value: Any, directory: PathResolver) -> Any:
    return (
        directory.absolute(value)
        if isinstance(value, str)
        else _with_path(value, "path", directory)
    )


def _volume(value: Any, directory: PathResolver) -> Any:
    if isinstance(value, str):
        source, colon, rest = value.partition(":")
        if colon and source.startswith((".", "~")):
            return directory.resolve_bind_source(
                inherit_unset_variables(value, source), colon + rest
            )
    if isinstance(value, dict) and isinstance(path := value.get("source"), str):
        is_path = value.get("type") == "bind" or path.startswith((".", "~"))
        return value | {"source": directory.resolve_bind_source(path) if is_path else path}
    return value


def _with_path(holder: Any, field: str, directory: PathResolver) -> Any:
    if isinstance(holder, dict) and isinstance(path := holder.get(field), str):
        return holder | {field: directory.absolute(path)}
    return holder


def merge_values(old: Any, new: Any, name: str = "") -> Any:
    """Return `old` and `new` merged. `new` has priority. `name` is the key of both values."""
    if isinstance(new, OverrideTag):
        return strip_merge_tags(new)
    if isinstance(old, dict) and isinstance(new, dict):
        if name == "logging" and len({old.get("driver"), new.get("driver")} - {None}) > 1:
            old = {}  # the new driver does not know the old driver's options
        result = dict(old)
        for key, value in new.items():
            if isinstance(value, ResetTag):
                result.pop(key, None)
            else:
                result[key] = (
                    merge_values(old.get(key), value, key)
                    if key in old
                    else strip_merge_tags(value)
                )
        return result
    if new is None and isinstance(old, dict if name in _REPLACED else dict | list):
        return old  # a key without a value, such as `default:`, changes nothing
    if isinstance(old, list) and isinstance(new, list) and name not in _REPLACED:
        if name == "ports":
            return ports.merge_ports(old, strip_merge_tags(new))
        if name in _BY_TARGET:
            taken = {_target(item, name) for item in new}
            return [item for item in old if _target(item, name) not in taken] + strip_merge_tags(
                new
            )
        if name == "config" and all(isinstance(one, dict) and "subnet" in one for one in old + new):
            return list(merge_files({str(one["subnet"]): one} for one in old + new).values())
        if name == "extra_hosts":
            hosts = {item.value for item in new if isinstance(item, _HostReset)}
            old = [item for item in old if split_extra_host(str(item))[0] not in hosts]
        known = set(map(repr, old))
        return old + [item for item in strip_merge_tags(new) if repr(item) not in known]
    return strip_merge_tags(new)


def strip_merge_tags(value: Any) -> Any:
    """Return `value` without the marks !reset and !override.

    These marks say how to merge a value with earlier files. After the merge, they have no meaning.
    """
    match value:
        case ResetTag():
            return None
        case OverrideTag():
            return strip_merge_tags(value.value)
        case dict():
            items = value.items()
            return {
                key: strip_merge_tags(each) for key, each in items if not isinstance(each, ResetTag)
            }
        case list():
            return [strip_merge_tags(each) for each in value if not isinstance(each, _HostReset)]
        case _:
            return value


def _target(item: Any, kind: str) -> str:
    """Return the path or file name that a mount, secret, config or device has in the container."""
    if isinstance(item, dict):
        # A request for GPUs has neither target nor source, so it is only equal to itself.
        path = item.get("target") or item.get("source") or item
    else:
        parts = str(item).split(":")
        path = parts[1] if len(parts) > 1 and kind != "tmpfs" else parts[0]
    if kind == "secrets":
        path = os.path.join("/run/secrets", str(path))
    return str(path).strip("/")  # paths of configs can lack the leading slash


def resolve_extends(tree: Tree, load: Load, here: Path, problems: ComposeProblems) -> Tree:
    """Return `tree` with all `extends` resolved. `here` is the file of `tree`."""
    services = tree.get("services")
    if not isinstance(services, dict):
        return tree
    done: Tree = {}
    for name in services:
        done[name] = _extended(services, name, load, here, problems, ())
    return tree | {"services": done}


def _extended(
    services: Tree,
    name: str,
    load: Load,
    here: Path,
    problems: ComposeProblems,
    above: tuple[tuple[Path, str], ...],
) -> Any:
    """Return the service `name`, merged with the services that it extends.

    `above`: the services that extend this one.
    """
    service = services[name]
    if type(service) is OverrideTag:
        plainly = services | {name: service.value}
        return OverrideTag(_extended(plainly, name, load, here, problems, above))
    if not isinstance(service, dict) or "extends" not in service:
        return service
    keys: Keys = ("services", name, "extends")
    own = {key: value for key, value in service.items() if key != "extends"}
    if isinstance(service["extends"], ResetTag):
        return own
    extends = strip_merge_tags(service["extends"])
    extends = {"service": extends} if isinstance(extends, str) else extends
    if (
        not isinstance(extends, dict)
        or not extends.get("service")
        or set(extends) - {"service", "file"}
    ):
        problems.add(keys, "write the service to extend, or service: and file:")
        return own
    if len(above) == EXTENDS_MAX:
        problems.add(keys, f"more than {EXTENDS_MAX} services extend one another")
        return own
    base = str(extends["service"])
    file = (
        Path(os.path.normpath(here.parent / str(extends["file"]))) if extends.get("file") else here
    )
    others = services if file == here else _marked_services(load(file))
    if (file, base) in (*above, (here, name)):
        problems.add(keys, f"{base} extends itself, perhaps through other services")
        return own
    if base not in others:
        problems.add(keys, f"there is no service {base} in {file.name}")
        return own
    found = strip_merge_tags(_extended(others, base, load, file, problems, (*above, (here, name))))
    return restore_merge_tags(merge_values(found, own), own) if isinstance(found, dict) else own


def _marked_services(documents: list[Tree]) -> Tree:
    """Return the services of a file. They need their marks for what they extend themselves."""
    services = (documents[0] if len(documents) == 1 else merge_files(documents)).get("services")
    if isinstance(services, OverrideTag):
        services = services.value
    items = services.items() if isinstance(services, dict) else ()
    return {name: service for name, service in items if not isinstance(service, ResetTag)}


def restore_merge_tags(result: Tree, own: Tree) -> Tree:
    """Return `result`, into which `own` was merged, with the marks of `own` put back.

    !reset and !override also concern the files of earlier options -f, which are merged afterwards.
    """
    result = dict(result)
    for key, value in own.items():
        if isinstance(value, OverrideTag):
            result[key] = value
        elif isinstance(value, dict):
            result[key] = restore_merge_tags(result[key], value)
    return result


def check_include_conflicts(included: Tree, tree: Tree, problems: ComposeProblems) -> None:
    """Add a problem for each object that an included file and `tree` define differently."""
    for kind in ("services", "networks", "volumes", "secrets", "configs"):
        theirs, ours = included.get(kind), tree.get(kind)
        if not isinstance(theirs, dict) or not isinstance(ours, dict):
            continue
        for name in ours:
            if name in theirs and (theirs[name] or {}) != (ours[name] or {}):
                why = "an included file defines it differently; rename one, or change it with -f"
                problems.add((kind, name), why)


def merge_files(trees: Iterable[Tree]) -> Tree:
    """Return the merged files. Later files have priority."""
    result: Tree = {}
    for tree in trees:
        result = merge_values(result, tree)
    return result
