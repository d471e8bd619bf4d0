"""Chooses the daemon's address, and says why nothing answers there.

Each command through ssh:// waits until the node has imported this module, so it imports little.
"""

import os

from common import trial_cluster

DEFAULT_HOST = "unix:///run/shoal/shoal.sock"
_DAEMON_DIRECTORIES = ("/run/shoal", "/var/lib/shoal")


def has_daemon() -> bool:
    """Whether this computer is a node. Its commands go nowhere else while its daemon is down."""
    return any(map(os.path.exists, _DAEMON_DIRECTORIES))


def default_host() -> tuple[str, str]:
    """Return the address to use if -H is missing, and the variable that sets it, or ""."""
    for variable in ("SHOAL_HOST", "DOCKER_HOST"):
        if host := os.environ.get(variable):
            return host, variable
    if trial_cluster.exists() and not has_daemon():
        return trial_cluster.host(), ""
    return DEFAULT_HOST, ""


def split_hosts(text: str) -> list[str]:
    """Return the addresses in a list such as ssh://m1,ssh://m2. A path may contain commas, too."""
    if "," not in text:
        return [text]
    import re

    return re.split(r"\s*,\s*(?=\w+://)", text)


def describe_connect_error(error: Exception) -> str:
    if isinstance(error, FileNotFoundError):
        return "there is no socket"
    return getattr(error, "strerror", "") or str(error) or "connection closed"


def explain_stopped_daemon(host: str, error: Exception) -> str:
    why = describe_connect_error(error)
    return f"cannot reach the daemon at {host} ({why}): is shoald running? Start it with: shoald"
