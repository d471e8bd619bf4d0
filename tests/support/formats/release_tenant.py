"""Lets a role build and deploy the stack `books`, which keeps files outside named volumes."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

from lab.api import wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.lab.hidden_files import laptop_directory

FILES = {
    "compose.yaml": """\
services:
  app:
    build: {context: app, args: {EDITION: "${EDITION}"}}
    command: ["stay"]
    stop_signal: SIGKILL
    deploy:
      update_config: {monitor: 1s}
      labels:
        shoal.stateful: "on"
""",
    ".env": "EDITION=first\n",
    "app/Dockerfile": """\
FROM hello:1
ARG EDITION
RUN --mount=type=cache,target=/downloads ["/hello"]
COPY page /page
VOLUME /store
""",
    "app/page": "a page",
}
# The first is in the image's VOLUME, and the second among the container's own files.
KEPT_FILES = {"/store/ledger": "an entry", "/notes": "a note"}


class Tenant:
    """The role `ci` on a cluster of one machine, which needs the image `hello:1`.

    `code` is the directory of the release whose command is used.
    """

    def __init__(self, cluster: Cluster, code: Path) -> None:
        self.code = code
        self.checkout = laptop_directory(cluster) / "books"
        self._certificate = laptop_directory(cluster) / "ci"
        self._switch = cluster.switch
        [self._machine] = cluster.machines

    def create_stack(self) -> None:
        """Add the role, deploy with it, and write `KEPT_FILES` into the task."""
        for name, text in FILES.items():
            (self.checkout / name).parent.mkdir(parents=True, exist_ok=True)
            (self.checkout / name).write_text(text)
        rights = "--role deploy --stack books --env-from staging"
        self.as_admin(f"access add ci {rights} --out {self._certificate}")
        self.deploy("--no-cache")
        [container] = self.containers()
        upload = self.checkout.with_name("upload")
        for path, text in KEPT_FILES.items():
            upload.write_text(text)
            self.as_admin(f"cp {upload} {container}:{path}")

    def deploy(self, flags: str = "") -> None:
        self._shoal(
            f"stack deploy --resolve-image never {flags} -f {self.checkout}/compose.yaml books",
            SHOAL_HOST="",
            DOCKER_HOST=f"tcp://{self._machine.ip}:2376",
            DOCKER_TLS_VERIFY="1",
            DOCKER_CERT_PATH=str(self._certificate),
        )

    def as_admin(self, line: str) -> str:
        return self._shoal(line, SHOAL_HOST=self._machine.host)

    def containers(self) -> set[str]:
        """Return the ids of the containers of the stack's running tasks."""
        tasks = self._machine.api.get("/tasks", filters={"service": ["books_app"]})
        running = [task for task in tasks if task["Status"]["State"] == "running"]
        return {task["Status"]["ContainerStatus"]["ContainerID"] for task in running}

    def crash(self) -> None:
        """Kill the task, and wait for the next one."""
        [container] = self.containers()
        self.as_admin(f"kill {container}")
        wait_until(lambda: self.containers() - {container}, "the next task runs", 60)

    def _shoal(self, line: str, **variables: str) -> str:
        command = [sys.executable, "-m", "cli.main", *shlex.split(line)]
        done = subprocess.run(
            self._switch.enter(command, self.code),
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        if done.returncode != 0:
            raise LabError(f"shoal {line}: {done.stdout}{done.stderr}")
        return done.stdout
