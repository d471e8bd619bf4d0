"""Runs commands against a daemon that records their requests."""

import base64
import contextlib
import json
import socketserver
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from cli.main import shoal
from common.version import VERSION

DIRECTORY = {"name": "/", "mode": 1 << 31 | 0o755, "size": 0, "linkTarget": ""}
SHOAL = {"Platform": {"Name": "Shoal"}, "Components": [{"Name": "Engine"}], "Version": VERSION}
# An object with all fields that the commands read before they change something.
OBJECT: dict[str, Any] = {
    "ID": "x1",
    "Id": "x1",
    "Name": "x",
    "Version": {"Index": 1},
    "State": {"Running": True},
    "Config": {"OpenStdin": False, "Tty": False},
    "HostConfig": {"AutoRemove": False},
    "ClusterVolume": {"ID": "x1", "Version": {"Index": 1}, "Spec": {"Availability": "active"}},
    "Spec": {
        "Name": "x",
        "Role": "worker",
        "Availability": "active",
        "Labels": {},
        "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"ContainerSpec": {"Image": "box"}},
        "CAConfig": {},
        "EncryptionConfig": {"AutoLockManagers": False},
    },
    "TakesProjectFiles": True,
    "Deployments": [],
    "Changes": [],
    "Role": "admin",
    "PreviousSpec": {"Name": "x"},
    "Swarm": {"LocalNodeState": "locked"},
}
CHANGES = [
    "attach c", "build {directory}", "commit c new", "cp {directory}/file c:/", "create box",
    "debug c",
    "debug --image box c", "exec c true", "exec -d c true", "import {directory}/file new", "kill c",
    "load -i {directory}/file", "login -u me --password-stdin", "pause c", "pull box", "push box",
    "rename c d", "restart c", "rm -f c d", "rmi box", "run box", "run -d box",
    "run --pull always box", "start c", "start -a c", "stop c", "tag box new", "unpause c",
    "update --memory 1g c", "wait c", "container prune -f", "image prune -f", "system prune -f",
    "volume create v", "volume rm v", "volume update --availability pause v", "volume prune -f",
    "network create n", "network connect n c", "network disconnect n c", "network rm n",
    "network prune -f", "secret create s {directory}/file", "secret update s {directory}/file",
    "secret rm s", "config create s {directory}/file", "config rm s",
    "service create --no-resolve-image box", "service create --no-resolve-image --dry-run box",
    "service exec s true", "service rebalance s", "service rm s", "service rollback s",
    "service scale s=2", "service update --force s",
    "stack deploy -c {directory}/stack.yaml --resolve-image never s",
    "stack plan -c {directory}/stack.yaml --resolve-image never s", "stack rm s",
    "node demote n", "node drain n", "node promote n", "node rebalance n", "node rm n",
    "node update --availability drain n",
    "swarm ca --rotate", "swarm init", "swarm join --token t 127.0.0.1:1", "swarm leave",
    "swarm join-token --rotate worker", "swarm unlock", "swarm unlock-key --rotate",
    "swarm update --autolock",
]  # fmt: skip


def invoke(*words: str, typed: str = "") -> Any:
    return CliRunner().invoke(shoal, ["-H", "unix:///none", *words], input=typed)


class FakeDaemon(socketserver.ThreadingUnixStreamServer):
    """Answers GET /version with `version` (None: not found), and records all requests."""

    daemon_threads = False  # closing the server waits for its threads

    def __init__(self, path: Path, version: object) -> None:
        super().__init__(str(path), _Handler)
        self.host = f"unix://{path}"
        self.version = version
        self.asked: list[tuple[str, str]] = []

    @property
    def changes(self) -> list[tuple[str, str]]:
        return [each for each in self.asked if each[0] not in ("GET", "HEAD")]


class _Handler(BaseHTTPRequestHandler):
    server: FakeDaemon

    def _answer(self) -> None:
        path = self.path.partition("?")[0]
        self.server.asked.append((self.command, path))
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        found = self.server.version if path == "/version" else OBJECT
        data = found if isinstance(found, bytes) else json.dumps(found).encode()
        self.send_response(404 if found is None else 200)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        stat = base64.b64encode(json.dumps(DIRECTORY).encode()).decode()
        self.send_header("X-Docker-Container-Path-Stat", stat)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(data)

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = _answer

    def log_message(self, *_: object) -> None:
        """Print nothing."""


@contextlib.contextmanager
def served(directory: Path, version: object) -> Iterator[FakeDaemon]:
    with FakeDaemon(directory / "api.sock", version) as daemon:
        thread = threading.Thread(target=daemon.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield daemon
        finally:
            daemon.shutdown()
            thread.join()


def run(line: str, typed: str = "", **variables: str) -> Result:
    return CliRunner(env=variables).invoke(shoal, line.split(), input=typed, standalone_mode=False)
