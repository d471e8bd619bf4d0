"""Rebuilds the record of a container from its corrupt files. Does no I/O.

A member of the corrupt JSON is used if it is readable, and the next member or the end follows.
Other members come from other files, or get defaults. The rebuilt record is used to inspect, stop
and remove the container, and to copy its files, but never to start it.
"""

import datetime as dt
import json
import re
from typing import Any, NamedTuple

import msgspec

from common.model.container import ContainerConfig, HostConfig, RestartPolicy
from worker.engine.model.container import BUILD, ContainerRecord, ContainerState, RecordCorruption
from worker.runtime.oci_plan import PREFIX

TASK_LABEL = "com.docker.swarm.task.id"
_TASK = re.compile(rf'"{re.escape(TASK_LABEL)}":"([0-9a-z]{{25}})"')
_TASK_ID = re.compile(r"[0-9a-z]{25}")
_TASK_NAME = re.compile(r"\.([0-9a-z]{25})\Z")
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]*")
_SANDBOX_NAME = re.compile(r'"domainname":"[^"]*","name":"([^"]+)"')
_HOSTNAME = re.compile(r'"hostname":"([^"]+)"')
_VOLUMES = (re.compile(r'/volumes/([^/"\\]+)/'), re.compile(r'"name":"([^"]+)","driver":'))
# Matches the name of the next member, or the end of the text.
_NEXT = re.compile(r',"([^"]+)":|\s*}\s*\Z|,(?:"\w*"?)?\Z')


class SalvagedFiles(NamedTuple):
    """The files of a container as text.

    Each text may be corrupt, or empty if the file is missing.
    """

    records: tuple[str, ...]  # container.json and its copies
    config: str  # config.json: the OCI configuration of the last start
    sandbox: str  # the record of the container's network
    created_at: dt.datetime


def salvage_record(
    container_id: str, found: SalvagedFiles, damage: RecordCorruption
) -> ContainerRecord:
    """Return a record with all data that the files still contain."""
    members: dict[str, Any] = {}
    for text in reversed(found.records):
        members |= _members(text, ContainerRecord)
    mounts_known = "mounts" in members or _object(found.config) is not None
    host = _host(members.get("host_config", HostConfig()), found.config)
    config = members.get("config") or _config(found)
    name = members.get("name") or _note(found, "name") or _first(_SANDBOX_NAME, found.sandbox)
    texts = (*found.records, found.config)
    defaults: dict[str, Any] = {
        "created_at": found.created_at,
        "image_id": _note(found, "image"),
        "path": "",
        "args": (),
    }
    kept: dict[str, Any] = {
        "id": container_id,
        "name": name if _NAME.fullmatch(name) else container_id[:12],
        "config": config,
        "host_config": host,
        "owner": _owner(members.get("owner") or _note(found, "owner"), _task(found, name)),
        "damage": msgspec.structs.replace(
            damage,
            volumes=tuple(sorted({n for p in _VOLUMES for text in texts for n in p.findall(text)})),
            may_use_any=not mounts_known,
        ),
    }
    return ContainerRecord(**defaults | members | kept)


def salvage_state(text: str) -> ContainerState:
    """Return the state in a corrupt `state.json`.

    Without a status, the container counts as running. The shim then reports whether and how it
    ended.
    """
    members: dict[str, Any] = {"status": "running"} | _members(text, ContainerState)
    return ContainerState(**members)


def _members(text: str, kind: type[msgspec.Struct]) -> dict[str, Any]:
    """Return all complete members of the JSON object in `text` that are fields of `kind`."""
    fields = msgspec.structs.fields(kind)
    following = [field.encode_name for field in fields[1:]]
    found = {}
    for field, after in zip(fields, [*following, "crc32"], strict=True):
        for match in re.finditer(f'[{{,]"{field.encode_name}":', text):
            try:
                value, end = json.JSONDecoder().raw_decode(text, match.end())
                converted = msgspec.convert(value, field.type)
            except (ValueError, msgspec.ValidationError):
                continue
            border = _NEXT.match(text, end)
            if border is not None and _is_like(border[1], (after, "crc32")):
                found[field.name] = converted
                break
    return found


def _is_like(name: str | None, wanted: tuple[str, ...]) -> bool:
    """Whether `name` is one of `wanted`, with at most one wrong letter.

    None is also accepted; it stands for the end of the text.
    """
    return name is None or any(
        len(name) == len(one) and sum(map(str.__ne__, name, one)) <= 1 for one in wanted
    )


def _object(text: str) -> dict[str, Any] | None:
    try:
        value = json.loads(text)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None


def _host(host: HostConfig, config: str) -> HostConfig:
    """Return the host configuration, without a restart policy and without automatic removal.

    So the container never starts or disappears by itself. Its parent cgroup is taken from `config`,
    the OCI configuration of the last start, if possible.
    """
    cgroup = _first(re.compile(r'"cgroupsPath":"([^"]+)/[0-9a-f]+"'), config)
    return msgspec.structs.replace(
        host,
        restart_policy=RestartPolicy(),
        auto_remove=False,
        cgroup_parent=cgroup or host.cgroup_parent,
    )


def _config(found: SalvagedFiles) -> ContainerConfig:
    hostname = _first(_HOSTNAME, found.config) or _first(_HOSTNAME, found.sandbox)
    terminal = '"terminal":true' in found.config
    task = _task(found, "")
    return ContainerConfig(
        hostname=hostname, tty=terminal, labels={TASK_LABEL: task} if task else {}
    )


def _note(found: SalvagedFiles, name: str) -> str:
    """Return an annotation that the engine wrote at the last start (`oci_spec.py`)."""
    return _first(re.compile(rf'"{re.escape(PREFIX)}{name}":"([^"]+)"'), found.config)


def _owner(text: str, task: str) -> str:
    """Return the container's owner: the id of a task, or BUILD, or "" if the owner is uncertain.

    `text` is the owner in the corrupt files, and `task` the task id in the container's label or
    name. If the two differ, return "", because a container with a wrong owner would be deleted.
    """
    owner = text if text == BUILD or _TASK_ID.fullmatch(text) else ""
    return "" if owner and task and owner != task else owner or task


def _task(found: SalvagedFiles, name: str) -> str:
    """Return the id of the container's task, from its label or its name (SERVICE.SLOT.ID)."""
    for text in found.records:
        if task := _first(_TASK, text):
            return task
    return _first(_TASK_NAME, name or _first(_SANDBOX_NAME, found.sandbox))


def _first(pattern: re.Pattern[str], text: str) -> str:
    match = pattern.search(text)
    return match[1] if match else ""
