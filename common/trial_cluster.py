"""What the command, the lab and the daemon know about the trial cluster of `shoal dev`."""

import os
import shlex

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


def machine_directory(name: str) -> str:
    """Return the directory of a machine in this daemon's trial cluster, as the user sees it."""
    return f"{own_directory()}/{CLUSTER}/{name}"


def machine_socket(name: str) -> str:
    return f"{machine_directory(name)}/run/{API_SOCKET}"


def log_command(name: str) -> tuple[str, ...]:
    """Return the command that shows the log of a daemon in this daemon's cluster, trial or not."""
    if own_directory():
        return "tail", "-n", "50", f"{machine_directory(name)}/daemon.log"
    return "journalctl", "-u", "shoald"


def own_log_command() -> str:
    return shlex.join(log_command(os.uname().nodename))


def settings_file() -> str:
    """Return words for the file in which the user changes this daemon's settings."""
    return "the file for `shoal dev up --config FILE`" if own_directory() else "shoald.toml"


def exists() -> bool:
    return os.path.isdir(directory())


def host() -> str:
    """Return the value of SHOAL_HOST for the trial cluster."""
    return f"unix://{directory()}/{API_SOCKET}"
