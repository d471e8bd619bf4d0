"""A service with a published UDP port, and clients of every machine that never pause."""

import os
import subprocess
import sys
from pathlib import Path

from lab import images
from lab.api import wait_until
from lab.machine import Machine
from lab.namespaces import LabError
from lab.scenario import Scenario
from tests.support.lab import udp_programs

GAME = "game"
PORT = 7001  # of the task, too: only then does a packet of the task leave from the published port
_HEARD_S = 20.0


class UdpPlayer:
    """Runs the service `game`, whose tasks mount this computer's Python, and its clients."""

    def __init__(self, story: Scenario) -> None:
        self._story = story
        self._heard = story.cluster.directory / "heard-by-udp"
        self._client: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        cluster, python = self._story.cluster, os.path.realpath(sys.executable)
        cluster.load(images.archive(cluster.directory / "game.tar", "game:1", [_empty()], {}))
        paths = {"/lib", "/lib64", sys.base_prefix, udp_programs.__file__}
        mounts = [f"--mount=type=bind,src={at},dst={at},ro" for at in paths if Path(at).exists()]
        self._story.shoal(
            self._story.manager, "service", "create", "--name", GAME, *sorted(mounts),
            "--publish", f"{PORT}:{PORT}/udp", "--restart-delay", "0s", "--update-monitor", "1s",
            "--no-resolve-image", "--quiet",
            "game:1", python, "-I", "-S", udp_programs.__file__, "serve", str(PORT),
        )  # fmt: skip
        self._heard.touch()
        talk = [python, "-I", "-S", udp_programs.__file__, "talk", str(PORT), str(self._heard)]
        argv = cluster.switch.enter([*talk, *(machine.ip for machine in cluster.machines)])
        self._client = subprocess.Popen(argv, stdin=subprocess.PIPE)

    def update(self, machine: Machine, order: str) -> None:
        """Replace the task while it sends to the clients."""
        self._story.shoal(
            machine, "service", "update", "--force", "--update-order", order,
            "--no-resolve-image", "--quiet", GAME,
        )  # fmt: skip

    def check(self, machines: list[Machine]) -> None:
        """Wait until the client of each machine hears the running task. Raises LabError."""
        begin = self._heard.stat().st_size
        wanted = {"service": [GAME], "desired-state": ["running"]}

        def all_hear() -> bool:
            tasks = machines[0].api.get("/tasks", filters=wanted)
            states = [task["Status"].get("ContainerStatus") or {} for task in tasks]
            names = {state.get("ContainerID", "")[:12] for state in states}
            with self._heard.open() as log:
                log.seek(begin)
                lines = set(log.read().splitlines())
            deaf = [m.name for m in machines if not lines & {f"{m.ip} {name}" for name in names}]
            if deaf:
                raise LabError(f"the UDP clients of {deaf} do not hear {sorted(names)}")
            return True

        wait_until(all_hear, "all UDP clients hear the running task", _HEARD_S, 0.1)

    def stop(self) -> None:
        if self._client is not None:
            self._client.communicate(timeout=30)  # it ends with its input
            self._client = None
            self._story.shoal(self._story.manager, "service", "rm", GAME)


def _empty() -> bytes:
    return images.layer({}, ("tmp", "proc", "sys", "dev", "etc"))
