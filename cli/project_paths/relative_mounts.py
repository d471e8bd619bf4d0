"""Finds the mounts of a stack whose source is a relative path. Does no I/O."""

import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from common.compose.container_spec import Spec
from common.compose.error_collector import Keys
from common.compose.paths import RelativeBindSource
from common.compose.project import Project
from common.compose.stack_labels import MountDecision
from common.compose.swarm_ignored_keys import container_spec
from common.model.extension_labels import AUTOSCALE, VOLUMES
from common.model.project_mounts import is_link_target, normalize_target
from common.volumes.service_kind import classify_json


class RelativeMount(NamedTuple):
    """One mount of a relative path. `mount` is the bind mount in the spec of `service`."""

    path: str  # the same in every checkout, such as ./data
    service: Spec
    mount: Spec
    keys: Keys

    @property
    def is_writable(self) -> bool:
        return not self.mount.get("ReadOnly")


def bind_mounts(service: Spec) -> list[Spec]:
    mounts = container_spec(service).get("Mounts") or ()
    return [one for one in mounts if one.get("Type") == "bind" and one.get("Source")]


def find_relative_mounts(project: Project, stack: Spec) -> dict[str, list[RelativeMount]]:
    """Return the mounts of each relative path. A directory comes before the paths in it."""
    found: dict[str, list[RelativeMount]] = {}
    for service in stack["Services"]:
        name = service["Name"].removeprefix(f"{stack['Name']}_")
        binds = {(one["Source"], one.get("Target")): one for one in bind_mounts(service)}
        for index, item in enumerate(project.tree["services"][name]["volumes"] if binds else ()):
            text = item.get("source") if isinstance(item, dict) else item
            if not isinstance(text, RelativeBindSource):
                continue
            target = item.get("target") if isinstance(item, dict) else text.split(":")[1]
            if mount := binds.pop((text.source, target), None):
                path, keys = text.relative_to(project.root), ("services", name, "volumes", index)
                found.setdefault(path, []).append(RelativeMount(path, service, mount, keys))
    return dict(sorted(found.items(), key=lambda item: item[0].split("/")))


def parent_directories(path: str) -> Iterator[str]:
    """Yield the directories that contain a relative path, the nearest first."""
    while posixpath.basename(path) != ".." and (path := posixpath.dirname(path)):
        yield path


def database_directories(stack: Spec) -> Iterator[Path]:
    """Yield the directories in which `docker compose up` would keep the stack's databases."""
    for service in filter(bind_mounts, stack["Services"]):
        data = classify_json(service).data
        if data is not None and data.mount.type == "bind":
            yield Path(data.mount.source, data.path)


_SETTINGS = ".cfg .cnf .conf .hcl .ini .json .properties .toml .xml .yaml .yml .acl"
_CODE = ".css .html .js .lua .php .py .rb .sh .sql .template .tmpl .txt"
_OTHER = ".crt .db .env .key .log .pem .sock .sqlite .sqlite3 /Caddyfile htpasswd"
_STATE = ".db .log .sqlite .sqlite3 acme.json /data.json /db.json /state.json"
_SAVED = ".cfg .csv .env .ini .json .php .properties .toml .txt .xml .yaml .yml"
_DATA = ".bin .csv .dat .data .json .jsonl .ndjson .out .state .tsv .txt"
_NEVER_WRITTEN = "Caddyfile htpasswd requirements.txt robots.txt"
_SCRIPTS_AND_KEYS = ".sh .bash .py .rb .crt .key .pem keyfile entrypoint"


def has_state_suffix(path: str) -> bool:
    return path.endswith(tuple(_STATE.split()))


def is_copy_writable(use: RelativeMount, decision: MountDecision) -> bool:
    """Whether a task may change its own copy of a file, which ends with the task.

    A write had better fail than be lost. But nothing is saved in scripts and keys, and entrypoints
    often change their mode or owner.
    """
    is_harmless = use.path.endswith(tuple(_SCRIPTS_AND_KEYS.split()))
    return use.is_writable and (is_harmless or decision.choice == "copy")


def is_below_volume(use: RelativeMount) -> bool:
    """Whether the target of a mount is within that of a writable volume."""
    target = PurePosixPath(use.mount["Target"])
    return any(
        mount.get("Type") == "volume"
        and not mount.get("ReadOnly")
        and target.is_relative_to(mount["Target"])
        for mount in container_spec(use.service)["Mounts"]
    )


def leads_into_other_mount(use: RelativeMount, name: str, link: str) -> bool:
    """Whether the link `name` of a mounted directory does so, as the container sees it."""
    own = normalize_target(use.mount["Target"])
    end = PurePosixPath(normalize_target(posixpath.join(own, posixpath.dirname(name), link)))
    mounts = container_spec(use.service)["Mounts"]
    targets = (normalize_target(mount.get("Target", "")) for mount in mounts)
    innermost = max(filter(end.is_relative_to, targets), key=len, default=own)
    return innermost != own and is_link_target(link)


def needs_writable_copy(use: RelativeMount) -> bool:
    """Whether a known server does not start if this file is read-only.

    Entrypoints run `chown -R` on the data directory, and Redis Sentinel writes to its settings.
    """
    directories = classify_json(use.service | {"Labels": {}}).data_directories
    target = PurePosixPath(use.mount["Target"])
    is_in_data = any(target.is_relative_to(directory) for directory in directories)
    return use.is_writable and (is_in_data or target.name == "sentinel.conf")


def may_persist_settings(
    uses: Sequence[RelativeMount], directories: Sequence[RelativeMount]
) -> bool:
    """Whether a program may save its settings in a file, and a volume for that costs nothing.

    Most files lack :ro for no reason, and a volume ties its services to one node. So this holds
    only for a single task that has a volume anyway. `directories`: the stack's writable ones.
    """
    use = uses[0]
    volumes = [one.mount for one in directories if one.service is use.service] + [
        one
        for one in container_spec(use.service)["Mounts"]
        if one.get("Type") == "volume"
        and one.get("Source")
        and not one.get("VolumeOptions", {}).get("DriverConfig")
    ]
    target = PurePosixPath(use.mount["Target"])
    is_saved = use.path.endswith(tuple(_SAVED.split())) and "etc" not in target.parts
    # Entrypoints run `chown -R` on their data directory, which fails at a read-only file.
    is_in_data = any(target.is_relative_to(one["Target"]) for one in volumes)
    return bool(volumes) and _has_single_task(uses) and (is_saved or is_in_data)


def may_fill_empty_file(uses: Sequence[RelativeMount]) -> bool:
    """Whether an empty file is for a program to write, and no placeholder for settings or code.

    A volume would tie several tasks to one node, so these keep their copies.
    """
    target = PurePosixPath(uses[0].mount["Target"])
    is_data = target.suffix in ("", *_DATA.split()) and target.name not in _NEVER_WRITTEN.split()
    is_setting = target.name.startswith(".") or not {"etc", "secrets"}.isdisjoint(target.parts)
    return is_data and not is_setting and _has_single_task(uses)


def _has_single_task(uses: Sequence[RelativeMount]) -> bool:
    service = uses[0].service
    replicated = service.get("Mode", {}).get("Replicated")
    return (
        all(use.service is service for use in uses)
        and replicated is not None
        and replicated.get("Replicas", 1) <= 1
        and not service.get("Labels", {}).keys() & {AUTOSCALE, VOLUMES}
    )


def is_settings_file(path: str) -> bool:
    return PurePosixPath(path).suffix in _SETTINGS.split()


def is_named_like_file(path: str) -> bool:
    """Whether a missing path was hardly meant to become a directory."""
    return path.endswith(tuple(f"{_SETTINGS} {_CODE} {_OTHER}".split()))
