"""Leaves stacks in the states that release 0.8.0 has added, such as stopped or partly deployed.

`release_data.py` collects what they store, and `tests/upgrade/` goes on with them after an upgrade.
"""

import os
import shlex
import subprocess
import sys
from pathlib import Path

from lab.api import wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.lab.hidden_files import laptop_directory

_HEAD = """\
x-app: &app
  command: ["stay"]
  stop_signal: SIGKILL
  deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 1s}}
services:
"""
COMPOSE = {
    "stopped": """\
  app: {<<: *app, image: "hello:1", environment: {COLOR: "${COLOR}"}, depends_on: [db]}
  db: {<<: *app, image: "hello:1"}
""",
    "removed": """\
  app: {<<: *app, image: "hello:1", environment: {COLOR: "${COLOR}"}, volumes: ["rows:/rows"]}
volumes: {rows: {}}
""",
    "partial": """\
  web: {<<: *app, image: "hello:1", environment: {COLOR: "${COLOR}"}}
  worker: {<<: *app, image: "hello:1", environment: {COLOR: "${COLOR}"}}
""",
    "tunnel": """\
  vpn: {<<: *app, image: "hello:1", container_name: tunnel-end, networks: [default, front]}
  app: {<<: *app, image: "hello:1", network_mode: "service:vpn"}
networks: {front: {external: true}}
""",
    "pages": """\
  unwritten: {<<: *app, build: site}
  written: {<<: *app, build: site}
""",
}
DOCKERFILE = "FROM hello:1\nCOPY page /www/page\nVOLUME /www\n"


class Stacks:
    """The stacks of `COMPOSE` on a cluster of one machine, which needs the image `hello:1`.

    `code` is the directory of the release whose command is used.
    """

    def __init__(self, cluster: Cluster, code: Path) -> None:
        self.code = code
        self._directory = laptop_directory(cluster) / "stacks"
        self._switch = cluster.switch
        [self._machine] = cluster.machines

    def create(self) -> None:
        for stack, services in COMPOSE.items():
            self.write(stack, "compose.yaml", _HEAD + services)
            self.write(stack, ".env", "COLOR=blue\n")

        self.deploy("stopped")
        self._copy("a note", "stopped_db", "/note")
        self.shoal("stack stop stopped")
        self.deploy("stopped")
        self.shoal("stack stop stopped")
        self.shoal("stack env set stopped COLOR=red")

        self.deploy("removed")
        self._copy("an order", "removed_app", "/rows/orders")
        self.shoal("stack env set removed COLOR=red")
        self.shoal("stack rm removed")

        self.deploy("partial")
        self.write("partial", ".env", "COLOR=red\n")
        self.deploy("partial", "web")

        self.shoal("network create --driver overlay front")
        self.deploy("tunnel")

        self.write("pages", "site/Dockerfile", DOCKERFILE)
        self.write("pages", "site/page", "a page")
        self.deploy("pages")
        self.deploy("pages", "--renew-anon-volumes written")
        self._copy("a photo", "pages_written", "/www/photo")
        wait_until(self._knows_of_photo, "the leader knows that the volume is written", 60)

    def write(self, stack: str, name: str, text: str) -> None:
        """Write a file of the stack's project."""
        path = self._directory / stack / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)

    def deploy(self, stack: str, more: str = "") -> None:
        file = self._directory / stack / "compose.yaml"
        self.shoal(f"stack deploy --resolve-image never -f {file} {stack} {more}")

    def containers(self, service: str) -> list[str]:
        """Return the ids of the containers of the service's running tasks."""
        tasks = self._machine.api.get("/tasks", filters={"service": [service]})
        running = [task for task in tasks if task["Status"]["State"] == "running"]
        return [task["Status"]["ContainerStatus"]["ContainerID"] for task in running]

    def shoal(self, line: str) -> str:
        command = [sys.executable, "-m", "cli.main", *shlex.split(line)]
        done = subprocess.run(
            self._switch.enter(command, self.code),
            env=os.environ | {"SHOAL_HOST": self._machine.host},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=180,
        )
        if done.returncode != 0:
            raise LabError(f"shoal {line}: {done.stdout}{done.stderr}")
        return done.stdout

    def _copy(self, text: str, service: str, path: str) -> None:
        upload = self._directory / "upload"
        upload.write_text(text)
        [container] = self.containers(service)
        self.shoal(f"cp {upload} {container}:{path}")

    def _knows_of_photo(self) -> bool:
        return self.shoal("stack inspect pages").count("no task has written to it") == 1
