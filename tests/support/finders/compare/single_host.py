"""Adds to generated services what people write when they have one machine in mind. Does no I/O.

Left out are the override file and Docker's socket, for which Shoal asks the user to choose.
"""

import random
from typing import Any

Service = dict[str, Any]

# How a service gets the file of its settings.
_MOUNTS = {
    "file": "./settings/{name}/value:/settings/value",
    "read-only file": "./settings/{name}/value:/settings/value:ro,z",
    "read-only directory": "./settings/{name}:/settings:ro",
    "writable directory": "./settings/{name}:/settings",
}
# A key of a service -> a script that shows its effect from inside the container.
PROBES = {
    "mount": "cat /settings/value; touch /settings/own 2>/dev/null; ls /settings | cat",
    "shm_size": "stat -f -c %b /dev/shm",
    "entrypoint": "strings /proc/1/environ | grep ENTRYPOINT=",
}


def add_habits(dice: random.Random, services: dict[str, Service]) -> None:
    # The last ones are a directory that Compose creates, and an anonymous volume.
    sources = {
        "uploads": dice.choice(["uploads", "./uploads", "./data/uploads/"]),
        "db": dice.choice(["db", "./db", "./data/db", "${ABSOLUTE}/db", ""]),
    }
    network, has_roles = dice.choice(["", "", "back", "back.end"]), dice.random() < 0.3
    for name, service in services.items():
        if "volume" in service:
            service["volume"] = sources[service["volume"]]
        if name == "seed" and dice.random() < 0.5:
            del service["restart"]
        if "takes" in service:
            continue
        habits = (
            ("mount", dice.choice(list(_MOUNTS)), 0.5),
            ("shm_size", "256m", 0.2),
            ("entrypoint", [], 0.2),
            ("checks_own_name", True, 0.3 * ("warms_up" in service)),
            ("loopback_port", True, 0.4 * (name == "db")),
            ("bridge", network, bool(network)),
            ("role_in_environment", True, has_roles),
        )
        service |= {key: value for key, value, chance in habits if dice.random() < chance}


def write_habits(name: str, service: Service, entry: dict[str, Any]) -> None:
    """Add the habits of `service` to its entry in the compose file."""
    entry |= {key: service[key] for key in ("shm_size", "entrypoint") if key in service}
    if "mount" in service:
        entry["volumes"].append(_MOUNTS[service["mount"]].format(name=name))
    if "checks_own_name" in service:
        entry["healthcheck"]["test"] = f"test -e /tmp/ready && wget -qO- http://{name}:8000/"
    if "loopback_port" in service:
        entry["ports"] = ["127.0.0.1:${PORT}:8000"]
    if "bridge" in service:
        entry.setdefault("networks", {"default": None})[service["bridge"]] = None
    if "role_in_environment" in service:
        entry.setdefault("environment", {})["ROLE"] = " ".join(entry["command"])
        entry["command"] = ["sh", "-c", "exec $$ROLE"]
