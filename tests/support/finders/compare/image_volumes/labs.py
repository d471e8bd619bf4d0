"""Plays a batch of cases side by side on a new lab."""

import contextlib
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from bench.docker_swarm import DockerCluster
from lab.api import wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.compare.image_volumes import images
from tests.support.finders.compare.image_volumes.cases import NETWORK, Case
from tests.support.finders.compare.image_volumes.projects import (
    DEADLINE_S,
    ComposeProject,
    Project,
    ShoalProject,
)
from tests.support.finders.compare.image_volumes.seen import Seen
from tests.support.finders.release_finder.commands import Shoal, command_line
from tests.support.lab.hidden_files import hide_from_machines

_AT_ONCE = 20
_MOVE_S = 15  # for a task that starts elsewhere only after `node drain --wait` has ended
_P = TypeVar("_P", bound=Project)


def play_with_compose(batch: dict[int, Case]) -> list[list[Seen]]:
    """Return what each case has seen. Compose has one machine, so a drain does nothing."""

    def live(project: Project) -> None:
        while project.next_action:
            project.take_step()

    cluster = DockerCluster(f"volumes{os.getpid()}-d")
    try:
        cluster.boot(1)
        _prepare(cluster, batch, "bridge")
        projects = [ComposeProject(case, f"p{seed}", cluster) for seed, case in batch.items()]
        _for_each(projects, live)
    finally:
        cluster.down()
    return [project.seen for project in projects]


def play_with_shoal(batch: dict[int, Case], code: Path, *, is_oracle: bool) -> list[list[Seen]]:
    """Return what each case has seen with the daemons and the command in `code`."""
    cluster = hide_from_machines(Cluster(f"volumes{os.getpid()}-s"))
    try:
        cluster.prepare(2, 1)
        cluster.each(lambda machine: machine.start_daemon(DEADLINE_S, code=code))
        cluster.up(2, 1)
        _prepare(cluster, batch, "overlay")
        with command_line(cluster.machines[0].shell_environment(), DEADLINE_S, code) as shoal:
            projects = [
                ShoalProject(case, f"p{seed}", cluster, shoal, is_oracle=is_oracle)
                for seed, case in batch.items()
            ]
            _play(projects, shoal)
    finally:
        cluster.down()
    return [project.seen for project in projects]


def _prepare(cluster: Cluster, batch: dict[int, Case], network_driver: str) -> None:
    cluster.machines[0].api.post("/networks/create", {"Name": NETWORK, "Driver": network_driver})
    cluster.load(images.archive(batch.values(), cluster.directory / "images"))


def _play(projects: list[ShoalProject], shoal: Shoal) -> None:
    """Start all on m2. The empty m1 then attracts each task that nothing keeps with its files."""
    _run(shoal, "swarm update --dispatcher-heartbeat 30s")  # a busy node must not count as lost
    _run(shoal, "node update --availability pause m1")
    _for_each(projects, Project.take_step)
    _run(shoal, "node update --availability active m1")
    _for_each(projects, _live_until_drain)
    if remaining := [project for project in projects if project.next_action]:
        _drain(remaining, shoal)
        _for_each(remaining, _live_until_drain)


def _live_until_drain(project: ShoalProject) -> None:
    while project.next_action not in ("", "drain"):
        project.take_step()
    if not project.next_action:
        project.remove()


def _drain(projects: list[ShoalProject], shoal: Shoal) -> None:
    def nodes() -> list[set[str]]:
        return [{one.machine.name for one in project.containers()} for project in projects]

    _for_each(projects, Project.begin_step)
    _run(shoal, "node drain --wait m2")
    wait_until(lambda: "m2" not in set().union(*nodes()), "m2 is empty", DEADLINE_S, 3)
    with contextlib.suppress(LabError):
        wait_until(lambda: all(nodes()), "all tasks have moved", _MOVE_S, 3)
    for project in projects:
        project.seen[-1].waited = not project.containers()
    _run(shoal, "node update --availability active m2")
    _for_each(projects, Project.finish_step)


def _run(shoal: Shoal, line: str) -> None:
    command = shoal.run(*line.split())
    if command.exit_code != 0:
        raise LabError(f"`shoal {line}` has failed: {command.output}")


def _for_each(projects: Sequence[_P], do: Callable[[_P], None]) -> None:
    with ThreadPoolExecutor(_AT_ONCE) as threads:
        list(threads.map(do, projects))
