"""Connects the project mounts to the steps of a task."""

from common.model import project_mounts
from common.model.container import ContainerCreate
from common.model.task import Task
from worker.agent.task_hook import Start, TaskHook
from worker.agent.task_secrets import TaskSecrets
from worker.engine.model.container import Container
from worker.projects.project_mounts import ProjectMounts


class ProjectHook(TaskHook):
    def __init__(self, mounts: ProjectMounts, secrets: TaskSecrets) -> None:
        self._mounts = mounts
        self._secrets = secrets

    async def wait_creatable(self, task: Task) -> None:
        if project_mounts.from_spec(task.spec.container_spec):
            await self._secrets.wait_ready(task, archives=True)

    async def configure(self, task: Task, body: ContainerCreate) -> ContainerCreate:
        if not project_mounts.from_spec(task.spec.container_spec):
            return body
        return await self._mounts.stage_files(task, body, self._secrets.project_archives(task))

    def unfilled_mounts(self, task: Task) -> list[str]:
        mounts = project_mounts.from_spec(task.spec.container_spec)
        return [project_mounts.normalize_target(m.target) for m in mounts if m.kind == "volume"]

    async def start(self, task: Task, container: Container, start: Start) -> tuple[str, ...]:
        async with self._mounts.populate_volumes(container) as kept_files:
            await start()
        return kept_files

    async def after_end(self, container: Container) -> None:
        await self._mounts.on_task_ended(container)

    async def after_removal(self, task_id: str) -> None:
        await self._mounts.remove(task_id)
