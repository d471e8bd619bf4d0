"""The user's compose file: `db` has the volume `data`, and `web` and `worker` share `uploads`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab import images
from tests.support.finders.lab_volumes.witness import SAVER, TASK, WRITER

_RESTORE = "cd /volumes; for v in *; do cp /backups/$v $v/log || exit; done"


@dataclass
class Entry:
    """What the user changes of a service."""

    name: str
    volume: str
    replicas: int | None = 1  # None: one on each node
    constraint: str = ""  # on the host name, such as ==m1
    most: int = 0  # max_replicas_per_node
    label: str = ""  # value of shoal.volumes
    version: int = 1
    is_dropped: bool = False  # from the file


def first_entries() -> dict[str, Entry]:
    """Return the services by their roles."""
    volumes = {"db": "data", "web": "uploads", "worker": "uploads"}
    return {role: Entry(role, volume) for role, volume in volumes.items()}


def compose(stack: str, entries: dict[str, Entry], witness: Path, backups: Path) -> dict[str, Any]:
    services = {one.name: _writer(stack, role, one, witness) for role, one in entries.items()}
    services[entries["db"].name]["deploy"]["labels"] |= {
        "shoal.backup": "0 0 29 2 *",
        "shoal.backup.by": "saver",
    }
    for dropped in (one for one in entries.values() if one.is_dropped):
        del services[dropped.name]
    services["saver"] = _shell(SAVER, "saver") | {
        "environment": {"TASK": TASK},
        "volumes": [f"{witness}:/witness:ro", f"{backups}:/backups"],
        "deploy": {
            "mode": "replicated-job",
            "replicas": 0,
            "labels": {"shoal.backup.restore": _RESTORE.replace("$", "$$")},
        },
    }
    volumes: dict[str, object] = {one.volume: {} for one in entries.values()}
    return {"version": "3.9", "services": services, "volumes": volumes}


def _writer(stack: str, role: str, entry: Entry, witness: Path) -> dict[str, Any]:
    volume = f"{stack}_{entry.volume}"
    placement: dict[str, object] = {}
    if entry.constraint:
        placement["constraints"] = [f"node.hostname{entry.constraint}"]
    if entry.most and entry.replicas is not None:
        placement["max_replicas_per_node"] = entry.most
    return _shell(WRITER, role) | {
        "environment": {"VERSION": str(entry.version), "VOLUME": volume, "TASK": TASK},
        "volumes": [f"{witness}:/witness:ro", f"{entry.volume}:/files"],
        "deploy": {
            **({"mode": "global"} if entry.replicas is None else {"replicas": entry.replicas}),
            "labels": {"shoal.volumes": entry.label} if entry.label else {},
            "placement": placement,
            "restart_policy": {"delay": "0s"},
            "update_config": {"failure_action": "continue", "monitor": "100ms", "parallelism": 0},
        },
    }


def _shell(script: str, name: str) -> dict[str, Any]:
    return {
        "image": images.web_name(1),
        "command": ["sh", "-c", script.replace("$", "$$"), name],
        "healthcheck": {"disable": True},
    }
