"""Records the requests of `docker stack deploy` for the stack files of the compose tests.

    python -m tests.support.record_docker_stacks [DOCKER]

A small server on a socket in a temporary directory takes the place of the daemon, so nothing is
deployed. Run this program again after you change the stack files. DOCKER is the path of the docker
command. The tests do not need it.
"""

import http.server
import json
import os
import socketserver
import subprocess
import sys
import tempfile
import threading
import urllib.parse
from typing import Any

from tests.support.paths import ROOT

STACKS = ROOT / "tests/unit/common/compose/stacks"
SENT = STACKS / "sent_by_docker.json"
# Environment variables that the stack files use.
VARIABLES = {
    "DOMAIN": "example.org",
    "TAG": "2.1",
    "REPLICAS": "3",
    "REDIS_PASSWORD": "hunter2",
    "RESTIC_REPOSITORY": "s3:backups",
}
KINDS = ("services", "networks", "secrets", "configs")


class Daemon(socketserver.ThreadingUnixStreamServer):
    """A fake daemon in which every external object exists.

    `sent` has the requests to create objects.
    """

    sent: dict[str, list[Any]]


class Handler(http.server.BaseHTTPRequestHandler):
    server: Daemon
    protocol_version = "HTTP/1.1"

    def address_string(self) -> str:
        return ""

    def log_message(self, format: str, *args: object) -> None:
        pass

    def do_HEAD(self) -> None:
        self._answer(200, None)

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        _, _, kind, *rest = path.split("/")
        if kind == "info":
            self._answer(200, {"Swarm": {"ControlAvailable": True, "LocalNodeState": "active"}})
        elif kind == "networks" and rest:
            self._answer(200, {"Name": rest[0], "Id": rest[0], "Scope": "swarm"})
        elif rest:
            self._answer(404, {"message": f"{rest[0]} not found"})
        else:
            filters = json.loads(urllib.parse.parse_qs(query).get("filters", ["{}"])[0])
            names = filters.get("name", {}) if kind in ("secrets", "configs") else {}
            self._answer(200, [{"ID": f"id-{name}", "Spec": {"Name": name}} for name in names])

    def do_POST(self) -> None:
        kind = self.path.split("/")[2]
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.sent[kind].append(body)
        self._answer(201, {"ID": "new", "Id": "new"})

    def _answer(self, status: int, body: object) -> None:
        data = b"" if body is None else json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Api-Version", "1.50")
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)


def files_of(name: str) -> list[str]:
    """Return the names of a stack's files, in merge order: a.yaml, a.2.yaml, …"""
    return [f"{name}.yaml", *sorted(file.name for file in STACKS.glob(f"{name}.[0-9].yaml"))]


def names() -> list[str]:
    """Return the names of all stacks."""
    return sorted(file.stem for file in STACKS.glob("*.yaml") if "." not in file.stem)


def record(docker: str, name: str) -> dict[str, list[Any]]:
    """Return the objects that docker creates for a stack.

    "." stands for the stack files' directory.
    """
    with tempfile.TemporaryDirectory() as directory:
        with Daemon(f"{directory}/socket", Handler) as daemon:
            daemon.sent = {kind: [] for kind in KINDS}
            threading.Thread(target=daemon.serve_forever, daemon=True).start()
            files = [word for file in files_of(name) for word in ("-c", file)]
            command = [docker, "-H", f"unix://{directory}/socket", "stack", "deploy", *files]
            env = VARIABLES | {"PATH": os.environ["PATH"], "HOME": directory}
            subprocess.run(
                [*command, "--detach", "--resolve-image", "never", "s"],
                cwd=STACKS,
                env=env,
                check=True,
                stdout=subprocess.DEVNULL,
            )
            daemon.shutdown()
        text = json.dumps(daemon.sent).replace(f"{STACKS}/", "./")
    found = json.loads(text)
    return {kind: sorted(found[kind], key=lambda each: str(each["Name"])) for kind in KINDS}


def main() -> None:
    docker = sys.argv[1] if len(sys.argv) > 1 else "docker"
    lines = [
        f" {json.dumps(name)}: {json.dumps(record(docker, name), sort_keys=True)}"
        for name in names()
    ]
    SENT.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
