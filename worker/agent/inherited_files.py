"""Gives a task from a compose file the files that its container would have kept under Compose.

A single replica mounts its anonymous volumes by name (`common/volumes/anonymous_volumes.py`). A
stateful task gets the other ones from the last container of its slot, and after a restart also
that container's writable layer (`worker/engine/file_handover.py`). After `stack stop` and
`stack start`, every task gets both.
"""

import logging
from typing import TYPE_CHECKING

from msgspec.structs import replace

from common.errors import ShoalError, describe_error
from common.model.extension_labels import STACK, VOLUMES
from common.model.task import Task
from common.volumes import anonymous_volumes
from common.volumes.image_settings import ImageSettings, telling_variables
from common.volumes.service_kind import classify
from worker.agent import container_config
from worker.agent.task_images import TaskImages
from worker.engine import task_journals
from worker.engine.model.container import Container, MountPoint

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)

_SERVICE_ID, _TASK_NAME = "com.docker.swarm.service.id", "com.docker.swarm.task.name"


async def with_volume_names(engine: "Engine", images: TaskImages, task: Task) -> Task:
    """Return `task` with a name for each anonymous volume that it keeps, and for no other path."""
    container = container_config.container_spec(task)
    given = anonymous_volumes.given_names(container)
    if not (given or task.keeps_volumes):
        return task
    names: dict[str, str] = {}
    paths = anonymous_volumes.lasting_paths(container, images.volumes(container.image))
    renewed = await _paths_with_code(images, task, paths)
    paths = [path for path in paths if path not in renewed]
    for path in paths[: anonymous_volumes.COUNT_MAX]:
        name = given.get(path, "")
        if not name and task.keeps_volumes:
            name = _earlier_name(engine, task, path) or _new_name(engine, task, path)
        if name and name not in names.values():
            names[path] = name
    named = anonymous_volumes.with_names(container, names)
    named = anonymous_volumes.with_renewed(named, renewed)
    return replace(task, spec=replace(task.spec, container_spec=named))


async def _paths_with_code(images: TaskImages, task: Task, paths: list[str]) -> list[str]:
    """Return the image's VOLUMEs that have to show each new image, rather than keep their files."""
    container = container_config.container_spec(task)
    own = anonymous_volumes.without_names(container).mounts
    written = {anonymous_volumes.clean(mount.target) for mount in own}
    paths = [path for path in paths if path not in written]
    labels = task.service_annotations.labels
    if not paths or VOLUMES in labels:
        return []
    image = ImageSettings(env=images.environment(container.image))
    if classify(labels, container, image).is_stateful:
        return []
    return await images.paths_with_code(container.image, paths)


def reported_volumes(container: Container) -> dict[str, str]:
    """Return the value of `TaskStatus.anonymous_volumes`."""
    points = _anonymous_points(container)[: anonymous_volumes.COUNT_MAX]
    return {point.destination: point.name for point in points}


async def keep_volumes(engine: "Engine", task: Task, container: Container) -> None:
    """Let the anonymous volumes that have got a name outlive their containers.

    They are from a task that started without `keeps_volumes`. Failures are only logged.
    """
    names = anonymous_volumes.given_names(container_config.container_spec(task)).values()
    for point in _anonymous_points(container):
        if point.name in names or not point.anonymous:
            try:
                await engine.handover.keep_volume(point.name, {STACK: task.stack})
            except ShoalError as error:
                log.warning("task %s: %s", task.name, error)


async def take_over(engine: "Engine", task: Task, container: Container) -> None:
    """Give the new container of a stateful task what the last one has left. Raises ShoalError."""
    if (
        not (task.health_rule or task.resumes)
        or task.job_iteration is not None
        or container.has_run
    ):
        return
    config, spec = container.config, container_config.container_spec(task)
    image = ImageSettings(env=telling_variables(config.env or (), config.entrypoint, config.cmd))
    if not (task.resumes or classify(task.service_annotations.labels, spec, image).is_stateful):
        return
    try:
        earlier = [
            other
            for other in _earlier_containers(engine, task)
            if other.has_run or await engine.handover.has_inherited(other)
        ]
        if not earlier or any(other.has_process for other in earlier):
            return
        # After a failed release, the files are in the container before the last.
        restarted = next((one for one in earlier if _program(one) == _program(container)), None)
        paths = anonymous_volumes.lasting_paths(spec, config.volumes or ())
        if restarted is earlier[0]:
            paths = [point.destination for point in container.record.mounts]
        await engine.handover.take_volumes(earlier[0], container, paths)
        if restarted is not None:
            await engine.handover.take_layer(restarted, container)
            await task_journals.drop_inherited(engine, container)
    except OSError as error:
        reason = describe_error(error)
        raise ShoalError(f"cannot take over the files of the last task: {reason}") from error


def _earlier_containers(engine: "Engine", task: Task) -> list[Container]:
    """Return the other containers of the task's slot, the latest first."""
    slot = str(task.slot or task.node_id)
    found = [
        container
        for container in engine.list(all=True)
        if container.task_id not in ("", task.id) and not container.is_corrupt
        if (labels := container.config.labels or {}).get(_SERVICE_ID) == task.service_id
        if labels.get(_TASK_NAME, "").split(".")[-2:-1] == [slot]
    ]
    return sorted(found, key=lambda container: container.record.created_at, reverse=True)


def _anonymous_points(container: Container) -> list[MountPoint]:
    """Return the local volumes of `container` for which its user has written no source."""
    if not container.record.mounts:
        return []
    mounts = container.host_config.mounts or ()
    written = {mount.source for mount in mounts if not anonymous_volumes.is_kept(mount)}
    renewed = {mount.target for mount in mounts if anonymous_volumes.is_renewed(mount)}
    return [
        point
        for point in container.record.mounts
        if point.type == "volume" and point.driver == "local" and point.name not in written
        if point.destination not in renewed
    ]


def _earlier_name(engine: "Engine", task: Task, path: str) -> str:
    """Return the volume that the slot has had at `path`, of which the leader may not know."""
    last = next((one for one in _earlier_containers(engine, task) if one.has_run), None)
    return reported_volumes(last).get(path, "") if last else ""


def _new_name(engine: "Engine", task: Task, path: str) -> str:
    """Return the usual name for the volume at `path`, or "" if that is another volume's."""
    name = anonymous_volumes.volume_name(task.service_annotations.name, path)
    mounts = container_config.container_spec(task).mounts
    if not anonymous_volumes.is_usable_name(name) or any(m.source == name for m in mounts):
        return ""
    volume = engine.volumes.get_record(name)
    if volume is None:
        return name
    is_own = volume.labels.get(STACK) == task.stack and volume.is_plain_directory
    own = {container.name for container in _earlier_containers(engine, task)}
    return name if is_own and own.issuperset(engine.references.running_with_volume(name)) else ""


def _program(container: Container) -> object:
    """Return the settings after whose change a container starts with new files."""
    record, config = container.record, container.config
    env = sorted(config.env or ())
    return record.image_id, record.path, record.args, env, config.user, config.working_dir
