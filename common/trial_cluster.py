"""What the command, the lab and the daemon know about the trial cluster of `shoal dev`."""

import os

# Files in its directory
API_SOCKET = "shoal.sock"  # a link to the socket of a machine that runs
CONTROL_SOCKET = "control.sock"  # that of the supervisor
LOG = "supervisor.log"
CLUSTER = "cluster"  # the lab's prefix, and so the directory of its machines
DESCRIPTION = f"{CLUSTER}/lab.json"  # exists from the first machine until a deletion begins

# Only its daemons have this variable. The value is its directory, as the user sees it.
DAEMON_VARIABLE = "SHOAL_TRIAL_CLUSTER"
# Browsers resolve all names below localhost to loopback. So its proxies also serve each route
# under its host name with this suffix.
ROUTE_SUFFIX = ".shoal.localhost"
USER_VARIABLE = "SHOAL_TRIAL_USER"  # the name of the user whom the daemons see as root


def directory() -> str:
    """Return the directory with all data of this user's trial cluster."""
    data = os.environ.get("XDG_DATA_HOME", "")
    if not os.path.isabs(data):
        data = os.path.expanduser("~/.local/share")
    return os.path.join(data, "shoal", "dev")


def own_directory() -> str:
    """Return the directory of the trial cluster to which this daemon belongs, or ""."""
    return os.environ.get(DAEMON_VARIABLE, "")


def exists() -> bool:
    return os.path.isdir(directory())


def host() -> str:
    """Return the value of SHOAL_HOST for the trial cluster."""
    return f"unix://{directory()}/{API_SOCKET}"
