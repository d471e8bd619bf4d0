"""Simulates a cluster whose volumes are backed up by jobs."""

from types import SimpleNamespace
from typing import Any

import pytest

from common.model.mounts import Mount
from common.model.service import ReplicatedJob, Service, ServiceMode, ServiceSpec
from common.model.task import ContainerSpec, TaskState
from common.protocol.exec import ExecRequest
from manager.store.store import View
from tests.support import build
from tests.support.fakes.fake_agents import until
from tests.unit.manager.orchestrator.conftest import World

HOURLY = {"shoal.backup": "@hourly", "shoal.backup.by": "restic"}


def backup_template(**labels: str) -> ServiceSpec:
    """Return a job that runs only as a part of backups."""
    container = ContainerSpec(
        image="restic:1",
        args=("backup", "/volumes"),
        env=("RESTIC_REPOSITORY=s3:x",),
        mounts=(Mount(type="bind", source="/keys", target="/keys"),),
    )
    return ServiceSpec(
        name="restic",
        labels=labels,
        task_template=build.task_spec(container_spec=container, constraints=["node.role==manager"]),
        mode=ServiceMode(replicated_job=ReplicatedJob(max_concurrent=0, total_completions=0)),
    )


def database_settings(**labels: str) -> dict[str, Any]:
    mounts = (
        Mount(type="volume", source="data", target="/var/lib/db"),
        Mount(type="volume", target="/cache"),
    )
    container = ContainerSpec(image="db:1", mounts=mounts)
    return {"labels": HOURLY | labels, "container_spec": container}


@pytest.fixture
def world(full_world: World) -> World:
    return full_world


async def wait_for_job(world: World, name: str = "db-backup") -> Service:
    def is_there(view: View) -> bool:
        return any(not one.pending_delete for one in view.find(Service, name=name))

    return (await until(world.store, is_there, f"{name} is made")).find(Service, name=name)[0]


def task_states(world: World, service: Service) -> list[TaskState]:
    return [t.status.state for t in world.tasks(service.id)]


class Containers:
    """Plays containers in which commands run. `codes` are their exit codes; None: lost."""

    def __init__(self, *codes: int | None, output: bytes = b"no such user\n") -> None:
        self.codes = list(codes)
        self.output = output
        self.asked: list[tuple[str, tuple[str, ...]]] = []

    def create(self, node_id: str, request: ExecRequest) -> Any:
        self.asked.append((request.task_id, request.command))
        output = [(2, self.output), None]

        async def read() -> tuple[int, bytes] | None:
            return output.pop(0)

        async def close() -> None: ...

        code = self.codes.pop(0)
        error = "the connection to node n1 is lost" if code is None else ""
        return SimpleNamespace(
            start=lambda: None, read=read, close=close, exit_code=code, error=error
        )
