"""Tests what a node keeps after it has left its cluster."""

import errno
import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from common.clock import SystemClock
from common.config import DaemonConfig
from common.errors import NotFound, Unavailable
from common.model.container import HostConfig
from node.worker import Worker
from worker.network.model import Attachment, Sandbox
from worker.prune_protection import ResourcesUsedByTasks


class Machine:
    """Plays the engine and the networks of a worker that leaves."""

    def __init__(self) -> None:
        # container id -> the task that it belongs to
        self.containers = {"mine": "", "task-1": "task-1", "task-2": "task-2"}
        self.volumes_too: list[bool] = []
        self.stopped: list[str] = []
        self.in_networks = True
        self.stuck = ""  # id of a container that cannot be removed
        self.disconnected: list[tuple[str, str]] = []
        own = Attachment(network_id="own", network_name="own")
        shared = Attachment(network_id="net", network_name="net", shared=True)
        self.sandbox = Sandbox(id="mine", netns="", attachments=(own, shared))

    def list(self, *, all: bool) -> list[SimpleNamespace]:
        assert all, "stopped ones go as well"
        return [
            SimpleNamespace(
                id=id,
                name=id,
                task_id=owner,
                host_config=HostConfig(),
                has_process=True,
                sandbox=None if owner else self.sandbox,
            )
            for id, owner in self.containers.items()
        ]

    async def disconnect(self, id: str, network: str) -> None:
        assert self.in_networks
        self.disconnected.append((id, network))

    async def stop(self, id: str) -> None:
        if id == self.stuck:
            raise Unavailable("the shim does not answer")
        if id in self.containers:
            self.stopped.append(id)

    async def remove(self, id: str, *, force: bool, volumes: bool) -> None:
        assert force, "running ones too"
        self.volumes_too.append(volumes)
        if id == self.stuck:
            raise OSError(errno.EBUSY, "Device or resource busy")
        del self.containers[id]
        if id == "task-1":
            raise NotFound("its agent was just removing it")

    async def leave(self) -> None:
        left = [id for id in self.containers if id != self.stuck]
        assert left == ["mine"], "first who uses them"
        self.in_networks = False


async def test_leaving_a_cluster_removes_only_containers_of_the_cluster(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path, run_dir=tmp_path / "run")
    worker, machine = Worker(config, SystemClock(), random.Random(1)), Machine()
    worker.engine = worker.networks = machine  # type: ignore[assignment]
    journal = tmp_path / "agent" / "journal.db"
    journal.parent.mkdir()
    journal.touch()
    await worker.remove_cluster_state()
    assert machine.containers == {"mine": ""}
    assert machine.disconnected == [("mine", "net")]
    assert not machine.in_networks
    assert not journal.exists()


async def test_a_container_that_cannot_be_removed_does_not_keep_the_others(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path, run_dir=tmp_path / "run")
    worker, machine = Worker(config, SystemClock(), random.Random(1)), Machine()
    worker.engine = worker.networks = machine  # type: ignore[assignment]
    machine.stuck = "task-1"
    with pytest.raises(Unavailable, match=r"task-1: .*Device or resource busy"):
        await worker.remove_cluster_state()
    assert machine.containers == {"mine": "", "task-1": "task-1"}
    assert not machine.in_networks


async def test_tasks_get_their_stop_signal_before_they_are_removed(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path, run_dir=tmp_path / "run")
    worker, machine = Worker(config, SystemClock(), random.Random(1)), Machine()
    worker.engine = worker.networks = machine  # type: ignore[assignment]
    await worker.remove_cluster_state()
    assert machine.stopped == ["task-1", "task-2"]


async def test_former_tasks_keep_no_image_from_being_pruned(tmp_path: Path) -> None:
    config = DaemonConfig(state_dir=tmp_path, run_dir=tmp_path / "run")
    worker = Worker(config, SystemClock(), random.Random(1))
    worker.engine = worker.networks = Machine()  # type: ignore[assignment]
    worker.task_needs = lambda: ResourcesUsedByTasks(images=frozenset({"web:1"}))
    await worker.remove_cluster_state()
    assert not worker.task_needs().images
