"""Reads the objects of a daemon as flat names and values, without what differs by chance."""

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from lab.api import ApiError
from lab.machine import Machine

VERSION = "1.51"  # of Docker 28's API

_CHANCE = (
    (r"(sha256:)?\b([0-9a-f]{64}|[0-9a-f]{12}|[0-9a-z]{25})\b", "ID"),
    (r"0001-01-01T00:00:00Z", ""),
    (r"\d{4}-\d\d-\d\dT[\d:.]+(Z|[+-][\d:]+)", "TIME"),
    (r"\b(172\.\d+|192\.168|10\.(?!1\.|77\.0\.9)\d+)\.\d+\.\d+(/\d+)?", "ADDRESS"),
    (r"\b(?!02:00:00)([0-9a-f]{2}:){5}[0-9a-f]{2}\b", "MAC"),
    (r"(^|(?<=\.\d:)|(?<=\]:))[3-6]\d{4}$", "PORT"),
    (r"^/\S+/volumes/", "VOLUMES/"),
)
# Fields that tell how a daemon works inside.
_INSIDE = re.compile(
    r"GraphDriver|(Resolv[cC]onf|Hostname|Hosts|Log)Path|Sandbox(Key|ID)|Runtime|Pid|ExecIDs|Driver"
    r"|IPPrefixLen|Version|RootFS|Size|Metadata|MaskedPaths|ReadonlyPaths|Peers|VirtualIPs"
    r"|ConfigPath|PreviousSpec.*|Endpoint|SpecVersion|.*vxlanid_list|UpdateStatus|DockerVersion|AppArmorProfile|Log|Cap(Add|Drop)"
)
_ORDERED = ("Cmd", "Args", "Entrypoint", "Command", "Test")


def plain(text: str, host: Path) -> str:
    """Return `text` with fixed words for ids, times, addresses and chosen ports."""
    text = text.replace(str(host), "HOST")
    for pattern, word in _CHANCE:
        text = re.sub(pattern, word, text)
    return text


def listed(machine: Machine, *, tasks: bool) -> Iterator[tuple[str, str]]:
    """Yield the path and the name of each object that a case can make, users before the used."""

    def get(path: str, **query: object) -> Any:
        return machine.api.get(f"/v{VERSION}/{path}", **query)

    services = get("services")
    for kind, found in (("service", services), *((k, get(f"{k}s")) for k in ("secret", "config"))):
        yield from ((f"/{kind}s/{one['ID']}", f"{kind} {one['Spec']['Name']}") for one in found)
    for one in get("containers/json", all=True):
        if tasks or "com.docker.swarm.task.id" not in (one["Labels"] or {}):
            yield f"/containers/{one['Id']}", f"container {one['Names'][0][1:]}"
    for one in get("networks"):
        if re.fullmatch(r"[no]\d", one["Name"]):
            yield f"/networks/{one['Id']}", f"network {one['Name']}"
    if tasks or not services:  # tasks make their volumes at some time
        for one in get("volumes")["Volumes"] or ():
            yield f"/volumes/{one['Name']}", f"volume {one['Name']}"
    for one in get("images/json"):
        for name in one["RepoTags"] or [one["Id"]]:
            yield f"/images/{name}", f"image {name}"


def everything(machine: Machine, host: Path) -> dict[str, Any]:
    """Return all objects, and the files in `host`. Absent, null, empty and zero are the same."""
    seen: dict[str, Any] = {}
    for path, name in listed(machine, tasks=False):
        label = plain(name, host)
        seen[label] = seen.get(label, 0) + 1
        if label != name:  # it has no name, so it is only counted
            continue
        with contextlib.suppress(ApiError):
            end = "/json" if name.startswith(("container", "image")) else ""
            found = machine.api.get(f"/v{VERSION}{path}{end}", insertDefaults=True)
            if name.startswith("network"):
                members = (found["Containers"] or {}).values() if found["Scope"] == "local" else ()
                found["Containers"] = [one["Name"] for one in members]
            seen |= {f"{name} {field}": value for field, value in _flat("", found, host)}
    for file in () if "service s1" in seen else host.rglob("*"):  # tasks write at some time
        status = file.lstat()
        seen[plain(str(file), host)] = f"{status.st_mode:o} {status.st_uid}:{status.st_gid}"
    return seen


def changes(before: dict[str, Any], now: dict[str, Any]) -> dict[str, Any]:
    """Return the values that are new in `now`, and "gone" for each object or field that is."""
    removed = tuple(f"{name} " for name in before.keys() - now.keys())
    gone = {name: "gone" for name in before if name not in now and not name.startswith(removed)}
    return gone | {name: value for name, value in now.items() if before.get(name) != value}


def are_settled(machine: Machine) -> bool:
    """Whether no container is about to end, to start again or to be removed by itself."""
    for one in machine.api.get("/containers/json", all=True):
        try:  # Docker's list can be behind
            found = machine.api.get(f"/containers/{one['Id']}/json")
        except ApiError:
            return False
        status = found["State"]["Status"]
        will_end = status == "running" and "sleep" not in one["Command"]
        will_go = status == "exited" and found["HostConfig"]["AutoRemove"]
        if will_end or will_go or status in ("removing", "restarting"):
            return False
    return True


def _flat(name: str, value: Any, host: Path) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict):
        for key, inner in value.items():
            if name.endswith(("Ports", "Volumes", "Labels", "Networks", "Tmpfs")) and not inner:
                yield f"{name}.{key}", "empty"
            elif not _INSIDE.fullmatch(key):
                yield from _flat(f"{name}.{key}", inner, host)
    elif name == ".State.Error" and value:
        yield name, "set"
    elif name == ".Mode" and value == "z":  # Docker's word for a volume without options
        return
    elif isinstance(value, list) and value:
        parts = [
            " ".join(
                f"{key[1:]}={one}" if key else str(one)
                for key, one in sorted(_flat("", part, host))
            )
            for part in value
        ]
        parts = ["PROBE" if len(part) > 1000 else part for part in parts]
        if any(parts):
            yield name, parts if name.endswith(_ORDERED) else sorted(parts)
    elif shown := plain(value, host) if isinstance(value, str) else value:
        yield name, shown
