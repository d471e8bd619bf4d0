"""A lab for one play, as its users and visitors see it."""

import base64
import http.client
import json
import os
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

from bench.small import registry
from lab.api import UnixConnection, patience
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.routes import Answer, Client, ask
from lab.size import MB
from tests.support.finders.guard_finder import stacks
from tests.support.finders.guard_finder.case import Case
from tests.support.finders.release_finder.commands import Shoal

# Most old data is there before the daemon starts, since a real disk does not fill in an instant.
_LAST_OLD_DATA_MB = 1500


class Site:
    """m1 is the manager, and the machine to which visitors come."""

    def __init__(self, cluster: Cluster, shoal: Shoal) -> None:
        self._cluster = cluster
        self._shoal = shoal
        self.images: list[str] = []

    @property
    def first(self) -> Machine:
        return self._cluster.machines[0]

    @property
    def last(self) -> Machine:
        return self._cluster.machines[-1]

    def start(self, case: Case, code: Path | None) -> None:
        """Start the machines with the daemons of `code`, and give them the images."""
        cluster = self._cluster
        cluster.prepare(case.machines, 1)
        if old_data := case.find("old-data"):
            self.first.boot()
            space = os.statvfs(self.first.state_dir)
            free_mb = space.f_bavail * space.f_frsize // MB
            self._allocate("older-data", free_mb - old_data.numbers[0] - _LAST_OLD_DATA_MB)
        cluster.each(lambda machine: machine.start_daemon(code=code))
        cluster.up(case.machines, 1)
        releases = 1 + sum(step.kind == "release" for step in case.steps)
        tags = [str(release + 1) for release in range(releases)]
        cluster.load(*(stacks.archive(cluster.directory, tag) for tag in tags))
        self.images = [stacks.image_name(tag) for tag in tags]
        if case.find("job"):
            # Only a pulled image counts as one that the node can get again.
            with registry.serve(self.first, 1):
                self.run("image", "pull", registry.IMAGE)
            self.images.append(registry.IMAGE)
        self.allow_site(self.last)

    def add_old_data(self) -> None:
        """Add the same amount in both plays, so that space which a guard holds back is missing."""
        self._allocate("old-data", _LAST_OLD_DATA_MB)

    def allow_site(self, machine: Machine) -> None:
        self.run("node", "update", "--label-add", f"{stacks.SITE_LABEL}=yes", machine.name)

    def deploy(self, stack: str, compose_file: str) -> None:
        flags = "--detach", "--resolve-image", "never"
        self.run("stack", "deploy", *flags, "-f", "-", stack, given=compose_file)

    def run(self, *words: str, given: str = "") -> None:
        """Run a command. Raises LabError if it fails."""
        command = self._shoal.run("-H", self.first.host, *words, given=given)
        if command.exit_code != 0:
            raise LabError(f"`shoal {' '.join(words)}` failed: {command.output.strip()}")

    def errors(self) -> list[str]:
        """Return the errors of `shoal why`, without its warnings."""
        paragraphs = self._shoal.run("-H", self.first.host, "why").output.split("\n\n")
        return [text for text in paragraphs if text.startswith("error")]

    def get(self, stack: str, path: str = "", limit_s: float = 20) -> Answer:
        """Send one request. The status is 0 if there is no answer."""
        host = f"{stack}.test"
        try:
            with Client(self._cluster, self.first.ip).connect(host) as connection:
                connection.settimeout(limit_s * patience())
                return ask(connection, f"{host}/{path}")
        except (OSError, http.client.HTTPException) as error:
            return Answer(0, repr(error), "")

    def tasks(self, stack: str) -> list[dict[str, Any]]:
        return list(self.first.api.get("/tasks", filters={"service": [f"{stack}_app"]}))

    def image_names(self) -> set[str]:
        images = self.first.api.get("/images/json")
        return {name for image in images for name in image["RepoTags"] or ()}

    def size_in_volume(self, stack: str, name: str) -> int:
        """Return the bytes of a file in the stack's volume; 0 if it is gone."""
        path = Path(self.first.api.get(f"/volumes/{stack}_data")["Mountpoint"], name)
        return path.stat().st_size if path.exists() else 0

    def size_in_task(self, task_id: str, path: str) -> int | None:
        """Return the bytes that `docker cp` would get from a task; None if its machine is off."""
        task = self.first.api.get(f"/tasks/{task_id}")
        node = self.first.api.get(f"/nodes/{task['NodeID']}")
        machine = self._cluster.machine(node["Description"]["Hostname"])
        if machine.init is None:
            return None
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        connection = UnixConnection(machine.api.path, 30 * patience())
        try:
            query = urlencode({"path": path})
            connection.request("HEAD", f"/containers/{container}/archive?{query}")
            stat = connection.getresponse().headers["X-Docker-Container-Path-Stat"]
        finally:
            connection.close()
        return int(json.loads(base64.b64decode(stat))["size"]) if stat else 0

    def _allocate(self, name: str, megabytes: int) -> None:
        with (self.first.state_dir / name).open("wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(megabytes, 1) * MB)
