"""Names the modes of services, for flags and for output."""

from typing import Any

_FIELDS = {
    "Replicated": "replicated",
    "Global": "global",
    "ReplicatedJob": "replicated-job",
    "GlobalJob": "global-job",
}


def mode_name(mode: dict[str, Any]) -> str:
    """Return the name of a service's mode on the command line."""
    return next((name for field, name in _FIELDS.items() if mode.get(field) is not None), "?")
