"""The user's compose file: `db` has the volume `data`, and `web` and `worker` share `uploads`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab import images
from tests.support.lab_volumes.witness import TASK, WRITER

_SAVE = "cd /volumes; for v in *; do cp $v/log /backups/new && mv /backups/new /backups/$v; done"
_RESTORE = "cd /volumes; for v in *; do cp /backups/$v $v/log || exit; done"


@dataclass
class Entry:
    """What the user changes of a service."""

    name: str
    volume: str
    replicas: int = 1
    node: str = ""  # of its constraint
    label: str = ""  # value of shoal.volumes
    version: int = 1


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
    services["saver"] = _shell(_SAVE, "saver") | {
        "volumes": [f"{backups}:/backups"],
        "deploy": {
            "mode": "replicated-job",
            "replicas": 0,
            "labels": {"shoal.backup.restore": _RESTORE.replace("$", "$$")},
        },
    }
    return {"services": services, "volumes": {one.volume: {} for one in entries.values()}}


def _writer(stack: str, role: str, entry: Entry, witness: Path) -> dict[str, Any]:
    volume = f"{stack}_{entry.volume}"
    return _shell(WRITER, role) | {
        "environment": {"VERSION": str(entry.version), "VOLUME": volume, "TASK": TASK},
        "volumes": [f"{witness}:/witness:ro", f"{entry.volume}:/files"],
        "deploy": {
            "replicas": entry.replicas,
            "labels": {"shoal.volumes": entry.label} if entry.label else {},
            "placement": {"constraints": [f"node.hostname=={entry.node}"] if entry.node else []},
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
