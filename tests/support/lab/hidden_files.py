"""Hides directories of this computer from lab machines, which otherwise see all its files.

A real node does not have the project on a user's laptop, so no test may rely on that.
"""

from pathlib import Path

from lab.cluster import Cluster

_BIND_PAIRS = 'while [ $# != 0 ]; do mkdir -p "$1" "$2"; mount -n --bind "$1" "$2"; shift 2; done'


def laptop_directory(cluster: Cluster) -> Path:
    """Return a directory for projects. `hide_from_machines` always hides it."""
    return cluster.directory / "laptop"


def hide_from_machines(cluster: Cluster, *directories: Path) -> Cluster:
    """Give each machine its own, initially empty directory in place of each of `directories`.

    What a machine writes there survives its reboot. The switch still sees the real directories.
    """
    assert not cluster.machines, "existing machines would still see the directories"
    hidden = laptop_directory(cluster), *directories

    class SeparateMachine(cluster.machine_type):
        def boot(self) -> None:
            was_up = self.init is not None
            super().boot()
            if not was_up:
                pairs = ((f"{self.directory}/disk{path}", str(path)) for path in hidden)
                self.exec("sh", "-ec", _BIND_PAIRS, "sh", *(one for pair in pairs for one in pair))

    cluster.machine_type = SeparateMachine
    return cluster
