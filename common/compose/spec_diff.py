"""Describes the differences between two specs as readable texts."""

import re
from collections.abc import Iterable, Iterator
from typing import Any

from common.compose import stack_labels
from common.docker.image_reference import SHARED_HOST
from common.errors import Invalid
from common.model import extension_labels, project_mounts
from common.redaction import redact_credentials

VALUE_LENGTH_MAX = 60  # maximum length of a value in characters
_NAMES_MAX = 10  # variables in the text for the key `environment`
_ORDER = "order of variables"
_DIGEST = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}\Z")
_MOUNTED = "path "
# Fields that only group others in the API
_GROUPS = ("TaskTemplate", "ContainerSpec", "EndpointSpec", "DNSConfig", "Replicated")
# The keys of compose files that are not the API's name in snake case
_KEYS = {
    "Args": "command", "Command": "entrypoint", "Env": "environment", "Dir": "working_dir",
    "Groups": "group_add", "OpenStdin": "stdin_open", "Privileges": "security_opt",
    "Hosts": "extra_hosts", "Nameservers": "dns", "Search": "dns_search", "Options": "dns_opt",
    "CapabilityAdd": "cap_add", "CapabilityDrop": "cap_drop", "Mounts": "volumes",
    "LogDriver": "logging", "Data": "content", "Templating": "template_driver",
    "Resources": "deploy.resources", "RestartPolicy": "restart", "Placement": "deploy.placement",
    "UpdateConfig": "deploy.update_config", "RollbackConfig": "deploy.rollback_config",
    "Mode": "deploy.mode", "APISocket": f"label {extension_labels.API}",
    "NetworkOf": "network_mode",
}  # fmt: skip
_KEYS_OF_LABELS = {
    extension_labels.DEPENDS_ON: "depends_on",
    extension_labels.DEVICES: "devices",
    extension_labels.NETWORK_OF: "network_mode",
    extension_labels.SOURCES: "build",
    stack_labels.RESTART_WITH: "depends_on",
    stack_labels.CONTAINER_NAME: "container_name",
    stack_labels.ALIASES: "networks",
    stack_labels.PULL_POLICY: "pull_policy",
    stack_labels.PULLED_AT: "pull_policy",
}

Path = tuple[str, ...]


def _differences(old: Any, new: Any, path: Path = ()) -> Iterator[tuple[Path, Any, Any]]:
    """Yield the path and both values of each field in which two JSON values differ."""
    if isinstance(old, dict) and isinstance(new, dict):
        is_container = path[-1:] == ("ContainerSpec",)
        if is_container:
            (rest, before), (new_rest, after) = _split_paths(old), _split_paths(new)
            if before != after:
                old, new = rest, new_rest
                yield from _differences(before, after)
        for key in sorted({*old, *new}):
            if not is_container or key != "RestrictedImage":  # it only follows the image
                yield from _differences(old.get(key), new.get(key), (*path, key))
    elif old != new:
        yield path or ("",), old, new


def _split_paths(container: dict[str, Any]) -> tuple[dict[str, Any], dict[str, list[Any]]]:
    """Take the project mounts out of a container's spec, and name them as the compose file does."""
    labels, secrets = dict(container.get("Labels") or {}), container.get("Secrets") or ()
    try:
        mounts = project_mounts.from_label(labels.pop(project_mounts.LABEL, "[]"))
    except Invalid:
        return container, {}
    files = {(one.get("File") or {}).get("Name"): one for one in secrets}
    others, paths = dict(files), dict[str, list[Any]]()
    for mount in mounts:
        own = paths.setdefault(
            f"{_MOUNTED}{redact_credentials(mount.source or mount.target)[:VALUE_LENGTH_MAX]}", []
        )
        own.append(mount)
        for name in mount.secrets:
            own.append(files.get(project_mounts.ARCHIVES + name))
            others.pop(project_mounts.ARCHIVES + name, None)
    return container | {"Labels": labels, "Secrets": list(others.values())}, paths


def changed_fields(old: Any, new: Any) -> Iterator[str]:
    """Return the names of the fields in which two JSON values differ."""
    return (path[-1] for path, _, _ in _differences(old, new))


def describe_changes(old: Any, new: Any) -> Iterator[str]:
    """Yield each difference as text, with both values if these are short, and not lists or objects.

    The values of environment variables and the data of secrets and configs are never shown.
    """
    for (*above, name), before, after in _differences(old, new):
        # Variables often end up in the labels and options that other programs read.
        is_foreign = above[-1:] in (["Labels"], ["Options"]) and not name.startswith("shoal.")
        is_foreign |= name == extension_labels.SOURCES  # it would confirm a guessed build argument
        # A label may have the name Env, too, but its value is a text
        if name == "Env" and isinstance(before or after, list | tuple):
            yield f"Env: {', '.join(_variables(before, after)) or _ORDER}"
        elif name != "Data" and not is_foreign and _may_show(before) and _may_show(after):
            yield f"{name}: {_format_value(before)} → {_format_value(after)}"
        else:
            yield name


def changed_compose_keys(old: Any, new: Any) -> tuple[str, ...]:
    """Return the differences as keys of a compose file. Only images and replicas have values."""
    found = list(_differences(old, new))
    if any(path[-2:] == ("ContainerSpec", "Image") for path, _, _ in found):
        found = [one for one in found if not _has_only_platforms(*one)]  # they follow the image
    return tuple(dict.fromkeys(_compose_key(*one) for one in found))


def _has_only_platforms(path: Path, before: Any, after: Any) -> bool:
    if path == ("TaskTemplate", "Placement"):
        return {*(before or after or ())} <= {"Platforms"}
    return path[-2:] == ("Placement", "Platforms")


def _compose_key(path: Path, before: Any, after: Any) -> str:
    match [name for name in path if name not in _GROUPS]:
        case []:
            return {"EndpointSpec": "ports", "DNSConfig": "dns"}.get(path[-1], "image")
        case ["Env"]:
            return f"environment: {_first_names(_variables(before, after)) or _ORDER}"
        case ["Image"]:
            old, new = (str(one).partition("@")[0] for one in (before, after))
            if new.startswith(f"{SHARED_HOST}/"):
                return "build"
            old = old.removeprefix(f"{SHARED_HOST}/")
            return "image" if old == new else redact_credentials(f"image: {old} → {new}")
        case ["Mode", "Replicas"]:
            return f"deploy.replicas: {_format_value(before)} → {_format_value(after)}"
        case ["Mode"] if "EndpointSpec" in path:
            return "deploy.endpoint_mode"
        case ["Labels", name]:
            return (
                _KEYS_OF_LABELS.get(name) or f"label {redact_credentials(name)[:VALUE_LENGTH_MAX]}"
            )
        case [name] if name.startswith(_MOUNTED):
            return name.removeprefix(_MOUNTED)
        case ["Healthcheck" | "UpdateConfig" | "RollbackConfig" | "Resources" as name, inner, *_]:
            return f"{_key(name)}.{_key(inner)}"
        case names:
            return _key(names[0])


def _key(field: str) -> str:
    return _KEYS.get(field) or re.sub("(?<=[a-z])(?=[A-Z])", "_", field).lower()


def _variables(before: Iterable[str] | None, after: Iterable[str] | None) -> list[str]:
    lines = sorted({*(before or ())} ^ {*(after or ())})
    return list(dict.fromkeys(line.partition("=")[0] for line in lines))


def _first_names(names: list[str]) -> str:
    shown = ", ".join(names[:_NAMES_MAX])
    if len(names) <= _NAMES_MAX:
        return shown
    return f"{shown} and {len(names) - _NAMES_MAX} more"


def _may_show(value: Any) -> bool:
    if isinstance(value, dict | list | tuple):
        return False
    text = _format_value(value)
    # A URL may have a password.
    return len(text) <= VALUE_LENGTH_MAX and redact_credentials(text) == text


def _format_value(value: Any) -> str:
    """Return `value` as text. Digests of images are shortened."""
    return "none" if value in (None, "") else short_digest(str(value))


def short_digest(text: str) -> str:
    """Return `text`, with a shorter digest if it is the name of an image that has one."""
    return _DIGEST.sub(r"\1", text)
