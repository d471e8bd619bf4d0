"""A service with one replica, a named volume and no constraint, as a database has them."""

from lab import images
from lab.api import wait_until
from lab.upgrade import Upgrade

NAME = "db"


class Database:
    """Each task of the service adds a line to a file in the volume."""

    def __init__(self, upgrade: Upgrade) -> None:
        self._upgrade = upgrade
        self._starts = 0
        upgrade.shoal(
            upgrade.manager, "service", "create", "--no-resolve-image", "--detach", "--name", NAME,
            "--mount", "source=data,target=/data", "--entrypoint", "sh", "--no-healthcheck",
            "--stop-signal", "SIGKILL", images.web_name(1),
            "-c", "echo started >>/data/starts; exec sleep 100000",
        )  # fmt: skip
        [self.home] = self._next_start()

    def update(self) -> None:
        """Replace the task, and check that the new one has the files of all earlier ones."""
        command = ("service", "update", "--no-resolve-image", "--detach", "--force", NAME)
        self._upgrade.shoal(self._upgrade.manager, *command)
        assert self._next_start() == {self.home: self._starts}

    def _next_start(self) -> dict[str, int]:
        self._starts += 1
        wait_until(lambda: sum(self._lines().values()) >= self._starts, "the task has started", 60)
        self._upgrade.wait_running(1, NAME)
        return self._lines()

    def _lines(self) -> dict[str, int]:
        """Return the number of lines in the file, for each machine that has it."""
        return {
            machine.name: len(file.read_text().splitlines())
            for machine in self._upgrade.cluster.machines
            if (file := machine.state_dir / "volumes/data/_data/starts").exists()
        }
