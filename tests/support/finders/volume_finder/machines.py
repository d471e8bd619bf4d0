"""Shows the judge what the simulated machines have: copies of volumes, and containers."""

import contextlib
import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path

from common.model.task import Task
from tests.support.cluster.machine import Machine as Host
from tests.support.cluster.shim import Process
from worker.agent.agent import Agent
from worker.volumes.directories import DATA


class Copy:
    """One directory, whatever it is called today. It has a file for each numbered write."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._last_writes: set[int] | None = None

    @property
    def writes(self) -> set[int]:
        if self._last_writes is not None:
            return self._last_writes
        return set(map(int, os.listdir(self._descriptor)))

    def write(self, *numbers: int) -> None:
        for number in numbers:
            descriptor = os.open(str(number), os.O_CREAT | os.O_WRONLY, dir_fd=self._descriptor)
            with open(descriptor, "w") as file:
                file.write("row")

    def remember(self) -> None:
        """Keep the writes for the judge, because the directory is about to be deleted."""
        self._last_writes = self.writes


@dataclasses.dataclass(frozen=True)
class Use:
    """A mount of a container. `volume` is the name of a volume, or the path of a bind mount."""

    volume: str
    copy: Copy
    target: str
    read_only: bool


@dataclasses.dataclass(eq=False)
class Container:
    task: Task
    machine: "Machine"
    uses: list[Use]

    @property
    def service(self) -> str:
        return self.task.service_annotations.name

    def __str__(self) -> str:
        return f"{self.service}.{self.task.slot} on {self.machine.name}"


class Machine:
    """A worker. It keeps its name and its disk when it joins again with another `node_id`."""

    def __init__(self, host: Host, open_files: contextlib.ExitStack) -> None:
        self.host = host
        self.name = host.name
        self.node_id = ""
        self.is_late = False  # with its hellos, and its reports of volumes
        self.is_pruning = False
        self.volume_root = host.daemon.engine.volumes.root
        self._open_files = open_files
        self._copies: dict[int, Copy] = {}  # by inode, which is not reused while it is open
        self._containers: dict[Process, Container] = {}

    @property
    def agent(self) -> Agent | None:
        member = self.host.daemon.swarm.member
        return member._agent if member is not None and self.host.is_on else None

    @property
    def has_left(self) -> bool:
        """Whether it has learnt of its removal, which a restored cluster may not know of."""
        return self.host.is_on and self.host.daemon.swarm.state not in ("active", "pending")

    @property
    def is_connected(self) -> bool:
        return self.host.is_reachable and self.agent is not None and bool(self.agent.leader_address)

    @property
    def volumes(self) -> dict[str, Copy]:
        names = (name for name in os.listdir(self.volume_root) if not name.startswith("."))
        return {name: copy for name in sorted(names) if (copy := self.copy_of(name))}

    def copy_of(self, volume: str) -> Copy | None:
        if not volume.startswith("/"):
            return self._copy_at(f"{self.volume_root}/{volume}/{DATA}")
        # Each machine has the directory, but it is a copy only once a task has had it.
        return self._copies.get(self.host.directories[volume].stat().st_ino)

    def running(self) -> Iterator[Container]:
        return (container for process, container in self._containers.items() if process.is_running)

    def note_start(self, process: Process) -> Container:
        assert self.agent is not None
        [task] = (
            task for task in self.agent._tasks.unfinished() or () if task.id == process.task_id
        )
        uses = []
        for mount in process.record.mounts:
            copy = self._copy_at(process.path(mount.destination))
            assert copy is not None, f"{process} mounts {mount.source}, which is missing"
            uses.append(Use(mount.name or mount.source, copy, mount.destination, mount.read_only))
        self._containers[process] = Container(task, self, uses)
        return self._containers[process]

    def _copy_at(self, path: Path | str) -> Copy | None:
        try:
            inode = os.stat(path).st_ino
        except (FileNotFoundError, NotADirectoryError):
            return None
        if inode not in self._copies:
            descriptor = os.open(path, os.O_DIRECTORY)
            self._open_files.callback(os.close, descriptor)
            self._copies[inode] = Copy(descriptor)
        return self._copies[inode]
