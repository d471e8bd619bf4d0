"""What the command, the lab and the daemon know about the trial cluster of `shoal dev`."""

import os

# Files in its directory
API_SOCKET = "shoal.sock"  # a link to the socket of a machine that runs
CONTROL_SOCKET = "control.sock"  # that of the supervisor
LOG = "supervisor.log"

# Browsers resolve all names below localhost to loopback. So if a daemon has this variable, its
# proxy also serves each route under its host name with this suffix.
DAEMON_VARIABLE = "SHOAL_TRIAL_CLUSTER"
ROUTE_SUFFIX = ".shoal.localhost"


def directory() -> str:
    """Return the directory with all data of this user's trial cluster."""
    data = os.environ.get("XDG_DATA_HOME", "")
    if not os.path.isabs(data):
        data = os.path.expanduser("~/.local/share")
    return os.path.join(data, "shoal", "dev")


def exists() -> bool:
    return os.path.isdir(directory())


def host() -> str:
    """Return the value of SHOAL_HOST for the trial cluster."""
    return f"unix://{directory()}/{API_SOCKET}"
