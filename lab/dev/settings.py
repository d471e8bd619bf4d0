"""The settings that all daemons of the trial cluster get."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from common import trial_cluster

# These would judge by the whole computer's memory and disk, which other programs fill.
SETTINGS: dict[str, Any] = {"resource_guards": False, "image_cleanup": {"disk_percent": 100}}


def stored_settings(directory: Path) -> dict[str, Any]:
    """Return the settings of the last start, if there was one."""
    try:
        return dict(json.loads((directory / trial_cluster.DESCRIPTION).read_bytes())["settings"])
    except (OSError, KeyError, ValueError):
        return {}


def dropped_settings(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the names of the user's settings in `old` that `new` lacks."""
    defaults = _flatten(SETTINGS)
    kept = _flatten(new)
    return [
        name
        for name, value in _flatten(old).items()
        if name not in kept and value != defaults.get(name)
    ]


def _flatten(table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
    flat: dict[str, Any] = {}
    for name, value in table.items():
        if isinstance(value, dict):
            flat |= _flatten(value, f"{prefix}{name}.")
        else:
            flat[prefix + name] = value
    return flat
