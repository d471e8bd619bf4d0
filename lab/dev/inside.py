"""The program that rootlesskit runs: `python -m lab.dev.inside supervisor|demo DIRECTORY`."""

import os
import sys
from pathlib import Path

from common import trial_cluster
from common.trial_cluster import CLUSTER
from lab.cluster import Cluster
from lab.dev import supervisor
from lab.dev.network import run_program
from lab.dev.settings import SETTINGS
from lab.machine import DaemonEnded
from lab.namespaces import LabError

# A home directory may be too long for the daemons' sockets, or have commas, which overlayfs splits.
_DATA = Path("/run/shoal-dev")
# Projects and programs may be in these directories of /run. The others would lead the daemons to
# the computer's own systemd, firewalld and Docker.
_KEPT_IN_RUN = ("media", "user", "current-system")


def main() -> None:
    role, directory = sys.argv[1:]
    try:
        _DATA.mkdir()
        run_program("mount", "-n", "--bind", directory, str(_DATA))
        for entry in _DATA.parent.iterdir():  # rootlesskit's links to the computer's /run
            if entry.is_symlink() and entry.name not in _KEPT_IN_RUN:
                entry.unlink()
        os.environ.pop("XDG_RUNTIME_DIR")
        os.environ[trial_cluster.DAEMON_VARIABLE] = directory
        if role == "demo":
            from lab import demo

            demo.run(Cluster(CLUSTER, root=_DATA, settings=SETTINGS))
        else:
            supervisor.serve(Cluster(CLUSTER, root=_DATA), _DATA)
    except (LabError, DaemonEnded) as error:
        sys.exit(f"Error: {error}")


if __name__ == "__main__":
    if "ROOTLESSKIT_STATE_DIR" not in os.environ:  # it would delete links in the real /run
        sys.exit("Error: this is a part of `shoal dev`; see: shoal dev --help")
    main()
