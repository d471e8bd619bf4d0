"""Plays a node's agent and engine around the real `ProjectMounts`."""

import contextlib
import dataclasses
import os
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from common.model import project_mounts
from common.model.container import ContainerCreate, HostConfig
from common.model.extension_labels import STACK
from common.model.project_mounts import ARCHIVES
from common.model.secret import Secret
from common.model.task import ContainerSpec, Task, TaskState, TaskStatus
from common.protocol import local_volumes
from common.protocol.local_volumes import VolumeReply, VolumeRequest
from manager.store.view import View
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.finders.volume_finder.machines import Copy, Machine
from worker.engine.model.container import MountPoint
from worker.projects.project_mounts import ProjectMounts

BROKEN = "-broken"  # the process of an image whose tag ends so exits at once


@dataclasses.dataclass(eq=False)
class Container:
    """What `ProjectMounts` reads of the engine's container, and what the finder adds."""

    task_id: str
    service_id: str
    spec: ContainerSpec
    record: Any
    current: Any
    state: TaskState = TaskState.READY
    kept_files: tuple[str, ...] = ()
    copies: dict[str, dict[str, str]] = dataclasses.field(default_factory=dict)  # by target


class Node:
    """`machine` has the records of the volumes, which the leader gets as reports."""

    def __init__(self, directory: Path) -> None:
        self.machine = Machine("m1", SimpleNamespace())
        self.containers: dict[str, Container] = {}  # by task id
        self.started: list[Container] = []  # the latest last
        self._directory = directory
        volumes = SimpleNamespace(path=self.volume_path, keep_mounted=_keep_mounted)
        engine: Any = SimpleNamespace(list=self._list, volumes=volumes, host_uid_gid=_own_ids)
        image = SimpleNamespace(id="", config=SimpleNamespace(user=""))
        images: Any = SimpleNamespace(get=lambda _: image, lower_dirs=lambda _: ())
        self._projects = ProjectMounts(directory / "project", engine, images)

    def volume_path(self, name: str) -> Path:
        return self._directory / "volumes" / name / "_data"

    def _list(self, all: bool = False) -> list[Container]:
        return [each for each in self.containers.values() if all or each.state is TaskState.RUNNING]

    async def request(self, _: str, request: VolumeRequest, *__: object, **___: object) -> Any:
        """Take the place of `VolumeRequests.request`."""
        if request.action == local_volumes.FIND_PATHS:  # the checkouts are on other computers
            return VolumeReply(request_id="", is_done=True)
        return self.machine.serve(request)

    async def work(self, view: View) -> dict[str, TaskStatus]:
        """Take each task one step further, stops first. Return the statuses that are news."""
        tasks = [task for task in view.all(Task) if task.node_id and task.status.state.on_node]
        await self._remove_all_but(task.id for task in tasks)
        statuses = {}
        for task in sorted(tasks, key=lambda task: task.desired_state.to_run):
            if not task.status.state.has_ended and (status := await self._advance(task, view)):
                statuses[task.id] = status
        return statuses

    async def _remove_all_but(self, task_ids: Iterable[str]) -> None:
        for task_id in sorted(self.containers.keys() - set(task_ids)):
            await self._end(self.containers[task_id], TaskState.SHUTDOWN)
            del self.containers[task_id]
            await self._projects.remove(task_id)

    async def _advance(self, task: Task, view: View) -> TaskStatus | None:
        container = self.containers.get(task.id)
        now = LoopClock().now()
        if container is None and not task.desired_state.to_run:
            return TaskStatus(state=TaskState.SHUTDOWN, timestamp=now)
        if container is None:
            container = self.containers[task.id] = await self._create(task, view)
        elif not task.desired_state.to_run:
            await self._end(container, TaskState.SHUTDOWN)
        elif container.state is TaskState.READY and task.desired_state > TaskState.READY:
            await self._start(container)
        else:
            return None
        error = "task: non-zero exit (1)" if container.state is TaskState.FAILED else ""
        kept = container.kept_files
        return TaskStatus(state=container.state, timestamp=now, err=error, kept_files=kept)

    async def _start(self, container: Any) -> None:
        async with self._projects.populate_volumes(container) as kept:
            container.kept_files = kept
            container.state = TaskState.RUNNING
            container.current.started_at = len(self.started)
            self.started.append(container)
        if container.spec.image.endswith(BROKEN):
            await self._end(container, TaskState.FAILED)

    async def _end(self, container: Any, state: TaskState) -> None:
        container.state = state
        await self._projects.on_task_ended(container)

    async def _create(self, task: Task, view: View) -> Container:
        spec = task.spec.container_spec
        assert spec is not None
        body = ContainerCreate(image=spec.image, host_config=HostConfig(mounts=spec.mounts))
        if project_mounts.from_spec(spec):
            body = await self._projects.stage_files(task, body, archives_of(spec, view))
        points = []
        for mount in body.host_config.mounts or ():
            point = MountPoint(type="bind", destination=mount.target, source=mount.source)
            if mount.type == "volume":
                name = mount.source or f"anonymous-{task.id}"
                self._create_volume(name, task.service_annotations.labels[STACK])
                point = MountPoint(
                    type="volume",
                    destination=mount.target,
                    source=str(self.volume_path(name)),
                    name=name,
                    read_only=mount.read_only,
                    subpath=mount.volume_options.subpath if mount.volume_options else "",
                )
            points.append(point)
        record = SimpleNamespace(mounts=points, files=())
        container = Container(task.id, task.service_id, spec, record, SimpleNamespace(started_at=0))
        for point in points:
            if point.type == "bind":  # it is deleted with the task
                container.copies[point.destination] = read_files(point.source)
        return container

    def _create_volume(self, name: str, stack: str) -> None:
        if name not in self.machine.volumes:
            self.volume_path(name).mkdir(0o755, parents=True)
            mark = local_volumes.VolumeCopyMetadata(is_kept=True)
            self.machine.volumes[name] = Copy({1}, stack, mark)


def read_files(top: str) -> dict[str, str]:
    """Return the texts below `top`, by paths that begin with a slash. A single file's is empty."""
    if os.path.isfile(top):
        return {"": Path(top).read_text()}
    paths = (f"{directory}/{name}" for directory, _, names in os.walk(top) for name in names)
    return {path.removeprefix(top): Path(path).read_text() for path in sorted(paths)}


def archives_of(spec: ContainerSpec, view: View) -> dict[str, bytes]:
    archives = {}
    for reference in spec.secrets:
        secret = view.get(Secret, reference.secret_id)
        assert secret is not None
        assert reference.file is not None
        archives[reference.file.name.removeprefix(ARCHIVES)] = secret.spec.data
    return archives


def _own_ids(*_: object) -> tuple[int, int]:
    return os.getuid(), os.getgid()


@contextlib.asynccontextmanager
async def _keep_mounted(*_: object) -> AsyncIterator[None]:
    yield
