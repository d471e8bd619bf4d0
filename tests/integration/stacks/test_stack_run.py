"""Runs one-off commands on three managers, through one that does not lead."""

import fcntl
import os
import pty
import random
import shutil
import struct
import subprocess
import sys
import termios
from pathlib import Path
from typing import Any

import pytest

from lab import images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from tests.integration.stacks.local_ssh import PROGRAM, SSH
from tests.support.paths import ROOT

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

SERVER = ["httpd", "-f", "-p", "80", "-h", "/data"]  # the image's command
# The image has no shell in its PATH, and its entrypoint is the program `busybox`.
COMPOSE = """
services:
  db:
    image: tool:1
    hostname: db
    stop_signal: SIGKILL
    volumes: [data:/data]
    deploy: {update_config: {monitor: 1ms}}
  web:
    image: tool:1
    command: ["false"]
    environment: {COLOR: COLOUR}
    secrets: [key]
    ports: ["8080:80"]
    stop_signal: SIGKILL
    deploy: {restart_policy: {delay: 1h}}
  report:
    image: tool:1
    pull_policy: never
    profiles: [tools]
    volumes: [data:/data, ./key.txt:/title:ro]
volumes: {data: {}}
secrets: {key: {file: key.txt}}
"""


class Laptop:
    """Types commands for the stack `shop`."""

    def __init__(self, directory: Path, host: str) -> None:
        self.directory, self.host = directory, host
        (directory / "bin").mkdir()
        for program, text in (("ssh", SSH), ("shoal", PROGRAM)):
            (directory / "bin" / program).write_text(text)
            (directory / "bin" / program).chmod(0o755)
        (directory / "key.txt").write_text("sesame\n")

    def start(self, *arguments: str, **stdio: Any) -> subprocess.Popen[bytes]:
        variables = {
            "PATH": f"{self.directory}/bin:{os.environ['PATH']}",
            "HOME": str(self.directory),
            "PYTHONPATH": str(ROOT),
            "SHOAL_HOST": self.host,
        }
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        command = [sys.executable, "-m", "cli.main", *arguments]
        return subprocess.Popen(command, cwd=self.directory, env=variables, **pipes | stdio)

    def shoal(self, *arguments: str, given: bytes = b"") -> tuple[int, bytes, str]:
        return ended(self.start(*arguments), given)

    def run(self, *arguments: str, given: bytes = b"") -> tuple[int, bytes, str]:
        return self.shoal("stack", "run", *arguments, given=given)

    def deploy(self, color: str) -> None:
        (self.directory / "compose.yaml").write_text(COMPOSE.replace("COLOUR", color))
        code, _, errors = self.shoal("stack", "deploy", "-d", "--resolve-image", "never", "shop")
        assert code == 0, errors

    def waiting(self, then: str) -> subprocess.Popen[bytes]:
        """Return the client of a command that has begun, and continues with the script `then`."""
        client = self.start("stack", "run", "shop", "web", "sh", "-c", f"echo begun; {then}")
        assert client.stdout is not None
        assert client.stdout.readline() == b"begun\n", ended(client)
        return client


def ended(client: subprocess.Popen[bytes], given: bytes = b"") -> tuple[int, bytes, str]:
    with client:
        try:
            output, errors = client.communicate(given, timeout=90 * patience())
        finally:
            client.kill()
    return client.returncode, output, (errors or b"").decode()


def test_one_off_commands(cluster: Cluster, tmp_path: Path) -> None:
    cluster.up(3)
    busybox = images.File(Path(shutil.which("busybox") or "").read_bytes(), 0o755)
    layer, config = images.layer({"busybox": busybox}), {"Entrypoint": ["/busybox"], "Cmd": SERVER}
    cluster.load(images.archive(tmp_path / "tool.tar", "tool:1", [layer], config))
    leader = cluster.leader()
    via = next(machine for machine in cluster.machines if machine is not leader)
    laptop = Laptop(tmp_path, via.host)
    laptop.deploy("red")

    def wait_removed() -> None:
        def is_clean() -> bool:
            names = [service["Spec"]["Name"] for service in via.api.get("/services")]
            names += [
                c["Names"][0]
                for m in cluster.machines
                for c in m.api.get("/containers/json", all=1)
            ]
            return not any("-run-" in name for name in names)

        wait_until(is_clean, "all runs are removed", 90)

    # The service crashes, but its settings work. Input and output arrive whole.
    script = "echo $COLOR $MORE; /busybox cat /run/secrets/key >&2; exit 7"
    found = laptop.run("-e", "MORE={{x}}", "shop", "web", "sh", "-c", script)
    assert found == (7, b"red {{x}}\n", "sesame\n")
    data = random.Random(1).randbytes(5_000_000)
    code, output, errors = laptop.run("shop", "web", "cat", given=data)
    assert (code, errors, output == data) == (0, "", True)
    code, _, errors = laptop.run("--entrypoint", "missing", "shop", "web")
    assert (code, "missing" in errors) == (127, True), errors

    # A command has the files of the running database, and reaches it by its name.
    running = {"service": ["shop_db"], "desired-state": ["running"]}
    wait_until(
        lambda: (
            [t["Status"]["State"] for t in via.api.get("/tasks", filters=running)] == ["running"]
        ),
        "the database runs",
        60,
    )
    homes = via.api.get("/shoal/volume-homes")
    script = "echo row >/data/table; /busybox wget -qO- http://db/table"
    assert laptop.run("shop", "db", "sh", "-c", script) == (0, b"row\n", "")
    found = laptop.run("shop", "report", "cat", "/title", "/data/table")  # it is not deployed
    assert found[:2] == (0, b"sesame\nrow\n"), found
    code, _, errors = laptop.run("shop", "db")
    assert (code, "shoal service exec -it shop_db" in errors) == (1, True), errors
    code, _, errors = laptop.run("shop", "db", *SERVER)
    assert (code, "server of shop_db a second time on shop_data" in errors) == (1, True), errors
    assert len(via.api.get("/shoal/volume-homes")) == len(homes) == 1

    ours, theirs = pty.openpty()
    fcntl.ioctl(ours, termios.TIOCSWINSZ, struct.pack("HHHH", 31, 97, 0, 0))
    client = laptop.start(
        "stack", "run", "shop", "web", "stty", "size", stdin=theirs, stdout=theirs
    )
    assert (client.communicate(timeout=90 * patience())[1], client.returncode) == (b"", 0)
    assert os.read(ours, 100) == b"31 97\r\n"
    os.close(ours)
    os.close(theirs)

    client = laptop.waiting("read word; echo $word $COLOR")
    laptop.deploy("blue")
    assert "-run-" not in str(via.api.get("/shoal/problems"))
    assert ended(client, b"still\n") == (0, b"still red\n", "")

    # Behind ssh, a killed client looks like one that has only closed its input.
    laptop.host = f"ssh://somewhere{via.host.removeprefix('unix://')}"
    with laptop.waiting("exec /busybox sleep 1000") as client:
        client.kill()
    wait_removed()
    laptop.host = via.host

    client = laptop.waiting("exec /busybox sleep 1000")
    leader.kill_daemon()
    code, _, errors = ended(client)
    assert (code, "result is not known" in errors) == (1, True), errors
    leader.start_daemon()
    cluster.wait_ready(3)
    wait_removed()

    client = laptop.waiting("exec /busybox sleep 1000")
    assert laptop.shoal("stack", "rm", "shop")[0] == 0
    code, _, errors = ended(client)
    assert (code != 0, "was removed" in errors) == (True, True), errors
    wait_removed()
    acts = via.api.get("/shoal/audit", action="run")
    assert ["Service: web", "Command: sh …"] in [act["Changes"] for act in acts]
