"""Plays a batch of cases side by side on a new lab."""

import os
import re
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.docker_swarm import DockerCluster
from common.model.extension_labels import STACK
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.finders.compare.daily_commands import cases
from tests.support.finders.compare.daily_commands.cases import MIGRATION, Case, Step
from tests.support.finders.compare.daily_commands.differences import PLACES, Seen, Start
from tests.support.finders.release_finder.commands import command_line
from tests.support.lab.docker_cli import NEWEST_PLUGINS
from tests.support.lab.hidden_files import hide_from_machines, laptop_directory

PROGRAM = Path(__file__).with_name("program.sh").read_bytes()
_AT_ONCE = 15
_DEADLINE_S = 240  # only what never happens takes this long

_Run = Callable[[Path, Step], tuple[int, str]]  # returns the exit code and the output


def play_with_compose(batch: dict[int, Case]) -> dict[int, list[Seen]]:
    def run(directory: Path, step: Step) -> tuple[int, str]:
        host = cluster.machines[0].host
        flags = ["--detach"] if step.verb == "up" else []
        done = subprocess.run(
            [NEWEST_PLUGINS / "docker-compose", "--progress", "plain", *step.words(*flags)],
            cwd=directory,
            env={"PATH": os.environ["PATH"], "HOME": str(directory), "DOCKER_HOST": host},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_DEADLINE_S,
            check=False,
        )
        return done.returncode, done.stdout + done.stderr

    cluster = DockerCluster(f"daily{os.getpid()}-d")
    try:
        cluster.boot(1)
        return _play(cluster, batch, run)
    finally:
        cluster.down()


def play_with_shoal(batch: dict[int, Case], code: Path) -> dict[int, list[Seen]]:
    """Return what each case has seen with the daemon and the command in `code`."""

    def run(directory: Path, step: Step) -> tuple[int, str]:
        shell = shoal.within(directory, {"HOME": f"{directory}-home"})
        flags = ["--resolve-image", "never"] if step.verb == "up" else []
        command = shell.run("stack", *step.words(*flags, directory.name))
        if step.verb == "down":  # like `docker stack rm`, it does not wait for the tasks
            wait_until(lambda: is_gone(directory.name), "the stack is gone", _DEADLINE_S, 1)
        return command.exit_code, command.output

    def is_gone(stack: str) -> bool:
        filters = {"label": [f"{STACK}={stack}"]}
        return not cluster.machines[0].api.get("/containers/json", all=1, filters=filters)

    cluster = hide_from_machines(Cluster(f"daily{os.getpid()}-s"))
    try:
        cluster.prepare(1)
        cluster.machines[0].start_daemon(_DEADLINE_S, code=code)
        cluster.up(1)
        with command_line(cluster.machines[0].shell_environment(), _DEADLINE_S, code) as shoal:
            return _play(cluster, batch, run)
    finally:
        cluster.down()


def _play(cluster: Cluster, batch: dict[int, Case], run: _Run) -> dict[int, list[Seen]]:
    is_oracle = isinstance(cluster, DockerCluster)
    label = "com.docker.compose.project" if is_oracle else STACK

    def live(seed: int) -> list[Seen]:
        directory = laptop_directory(cluster) / f"p{seed}"
        directory.mkdir(parents=True)
        seen = []
        for number, step in enumerate(batch[seed].steps):
            for name, text in cases.checkout(batch[seed], number, is_oracle=is_oracle).items():
                (directory / name).write_text(text)
            exit_code, output = run(directory, step)
            seen.append(Seen(exit_code, output, _starts(cluster.machines[0], f"{label}=p{seed}")))
        run(directory, Step("down"))  # Docker has addresses for only about 30 networks
        return seen

    cluster.load(*_archives(cluster.directory / "images"))
    with ThreadPoolExecutor(_AT_ONCE) as threads:
        return dict(zip(batch, threads.map(live, batch), strict=True))


def _starts(machine: Machine, label: str) -> dict[str, list[Start]]:
    starts: dict[str, list[Start]] = {}
    # The newest container comes first.
    for entry in machine.api.get("/containers/json", all=1, filters={"label": [label]}):
        service = entry["Labels"]["service"]
        has_migrated = service == MIGRATION and entry["State"] == "exited" and service not in starts
        if entry["State"] == "running" or has_migrated:
            starts.setdefault(service, []).append(_last_start(machine, entry["Id"]))
    return starts


def _last_start(machine: Machine, container: str) -> Start:
    lines: list[str] = []

    def has_printed() -> bool:
        log = machine.api.get(f"/containers/{container}/logs", stdout=1)
        lines[:] = re.findall("<<([^<>]*)>>", str(log))
        return bool(lines) and lines[-1] != "stopped"  # a restarted container has earlier lines

    wait_until(has_printed, f"container {container} has printed its line", _DEADLINE_S, 0.5)
    mark, settings, *found = lines[-1].split("|")
    return Start(mark, settings, dict(zip(PLACES, map(str.split, found), strict=True)))


def _archives(directory: Path) -> list[Path]:
    base, archives = images.base_layer(), []
    for build in range(cases.BUILDS):
        files = {"bin/program": images.File(PROGRAM, 0o755), "build": images.File(b"%d\n" % build)}
        layers = [base, images.layer(files, PLACES)]
        for service, image in cases.IMAGES.items():
            name = f"{image}:16.{build}"
            config = {
                "Entrypoint": ["/bin/program"],
                "Cmd": [image],
                "Volumes": {"/anonymous": {}},
                "Labels": {"service": service},
            }
            archives.append(images.archive(directory / f"{name}.tar", name, layers, config))
    return archives
