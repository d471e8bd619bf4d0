"""Gives a task from a compose file the files that its container would have kept under Compose.

A single replica mounts its anonymous volumes by name (`common/volumes/anonymous_volumes.py`). A
stateful task gets the other ones from the last container of its slot, and after a restart also
that container's writable layer (`worker/engine/file_handover.py`). After `stack stop` and
`stack start`, every task gets both. What an image or Shoal has put there is not inherited
(`worker/engine/kept_volumes.py`).
"""

import logging
from typing import TYPE_CHECKING

from msgspec.structs import replace

from common.errors import ShoalError, describe_error
from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.task import Task
from common.protocol.api_socket import SOCKET
from common.volumes import anonymous_volumes
from common.volumes.anonymous_volumes import APART_PREFIX, EDIT_PREFIX, HELD_PREFIX
from common.volumes.image_settings import ImageSettings, telling_variables
from common.volumes.service_kind import classify
from worker.agent import container_config
from worker.agent.task_api_sockets import TARGET
from worker.agent.task_images import TaskImages
from worker.engine import task_journals
from worker.engine.filesystem.placeholders import Placeholders, mount_targets
from worker.engine.kept_volumes import service_id
from worker.engine.model.container import Container, MountPoint

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)

_SERVICE_ID, _TASK_NAME = "com.docker.swarm.service.id", "com.docker.swarm.task.name"
_NAMED_MAX = 5  # files of each kind in the status of a task


def with_volume_names(engine: "Engine", images: TaskImages, task: Task) -> Task:
    """Return `task` with a name for each anonymous volume that it keeps, and for no other path."""
    container = container_config.container_spec(task)
    given = anonymous_volumes.given_names(container)
    if not (given or task.keeps_volumes):
        return task
    names: dict[str, str] = {}
    paths = anonymous_volumes.lasting_paths(container, images.volumes(container.image))
    for path in paths[: anonymous_volumes.COUNT_MAX]:
        name = given.get(path, "")
        if not name and task.keeps_volumes:
            name = _earlier_name(engine, task, path) or _new_name(engine, task, path)
        if name and name not in names.values():
            names[path] = name
    named = anonymous_volumes.with_names(container, names)
    return replace(task, spec=replace(task.spec, container_spec=named))


def reported_volumes(container: Container) -> dict[str, str]:
    """Return the value of `TaskStatus.anonymous_volumes`."""
    points = anonymous_points(container)[: anonymous_volumes.COUNT_MAX]
    return {point.destination: point.name for point in points}


async def keep_volumes(engine: "Engine", task: Task, container: Container) -> None:
    """Let the anonymous volumes that have got a name outlive their containers.

    They are from a task that started without `keeps_volumes`. Failures are only logged.
    """
    names = anonymous_volumes.given_names(container_config.container_spec(task)).values()
    for point in anonymous_points(container):
        if point.name in names or not point.anonymous:
            try:
                await engine.handover.keep_volume(point.name, {STACK: task.stack})
            except ShoalError as error:
                log.warning("task %s: %s", task.name, error)


async def take_over(engine: "Engine", task: Task, container: Container) -> list[str]:
    """Give the new container of a task what the last one has written. Raises ShoalError.

    Return entries for `TaskStatus.kept_files`.
    """
    may_inherit = task.health_rule or task.resumes
    if not may_inherit or task.job_iteration is not None:
        return []
    prepare = _prepare_restart if container.has_run else _prepare_first_start
    edits: list[str] = []
    held_back: list[str] = []
    apart: list[str] = []
    for point in await prepare(engine, task, container):
        edits += await _outdated_edits(engine, task, container, point)
        paths = await engine.kept_volumes.held_back_files(point)
        held_back += (f"{point.destination}/{path}" for path in paths)
        if await engine.kept_volumes.is_split(point):
            apart.append(APART_PREFIX + point.destination)
    return _report(EDIT_PREFIX, edits) + _report(HELD_PREFIX, held_back) + apart


async def _prepare_restart(engine: "Engine", task: Task, container: Container) -> list[MountPoint]:
    """Return the volumes that follow the image."""
    points = anonymous_points(container)
    return [one for one in points if await engine.kept_volumes.prepare_restart(container, one)]


async def _prepare_first_start(
    engine: "Engine", task: Task, container: Container
) -> list[MountPoint]:
    """Return the volumes that follow the image."""
    config, spec = container.config, container_config.container_spec(task)
    image = ImageSettings(env=telling_variables(config.env or (), config.entrypoint, config.cmd))
    is_stateful = classify(task.service_annotations.labels, spec, image).is_stateful
    if is_stateful or task.resumes:
        await _take_own_files(engine, task, container)
    following = []
    for point in anonymous_points(container):
        if is_stateful or not _copies_image(container, point):
            await engine.kept_volumes.prepare(container, point, follows_image=False)
        # Any other volume was just created, and already has the files of this image.
        elif task.resumes or not point.anonymous:
            await _follow_image(engine, task, container, point)
            following.append(point)
    return following


def _report(prefix: str, paths: list[str]) -> list[str]:
    return [prefix + path for path in sorted(paths)[:_NAMED_MAX]]


async def _outdated_edits(
    engine: "Engine", task: Task, container: Container, point: MountPoint
) -> list[str]:
    """Return the image's files that a task has changed under another image or other variables."""
    last = next((other for other in earlier_containers(engine, task) if other.has_run), container)
    has_same_env = set(last.config.env or ()) == set(container.config.env or ())
    paths = await engine.kept_volumes.edited_files(point, only_conflicts=has_same_env)
    return [f"{point.destination}/{path}" for path in paths]


async def note_serving(engine: "Engine", container: Container) -> None:
    """Let all that `container` writes to its kept volumes count. Failures are only logged."""
    for point in anonymous_points(container):
        try:
            await engine.kept_volumes.note_serving(container, point)
        except ShoalError as error:
            log.warning("container %s: %s", container.name, error)


async def after_end(engine: "Engine", ended: Container) -> None:
    """Leave the kept volumes of `ended` to the task that still runs. Failures are only logged."""
    for point in anonymous_points(ended):
        users = [
            other
            for other in engine.list()
            if other is not ended and service_id(other) == service_id(ended)
            if reported_volumes(other).get(point.destination) == point.name
        ]
        latest = max(users, key=lambda user: user.record.created_at, default=None)
        try:
            await engine.kept_volumes.after_end(ended, point, latest)
        except ShoalError as error:
            log.warning("volume %s keeps the files of %s: %s", point.name, ended.name, error)


def _mount_at(container: Container, point: MountPoint) -> Mount:
    mounts = {anonymous_volumes.clean(m.target): m for m in container.host_config.mounts or ()}
    return mounts.get(point.destination, Mount(target=point.destination))


def _copies_image(container: Container, point: MountPoint) -> bool:
    options = _mount_at(container, point).volume_options
    return options is None or not options.no_copy


async def _follow_image(
    engine: "Engine", task: Task, container: Container, point: MountPoint
) -> None:
    volumes = engine.kept_volumes
    await volumes.prepare(container, point, follows_image=True)
    # Release 0.7.0 left a volume unused while the image had code there. Its code must not return.
    last = next((other for other in earlier_containers(engine, task) if other.has_run), None)
    if last is None or not anonymous_volumes.is_renewed(_mount_at(last, point)):
        return
    was_unused = reported_volumes(last).get(point.destination) != point.name
    if was_unused and not point.anonymous and await volumes.hides_image(container, point):
        name = await volumes.set_aside(container, point)
        log.warning("task %s: older files of %s are now in %s", task.name, point.destination, name)


async def _take_own_files(engine: "Engine", task: Task, container: Container) -> None:
    """Give a task the anonymous volumes, and after a restart the layer, of its slot."""
    config, spec = container.config, container_config.container_spec(task)
    try:
        earlier = [
            other
            for other in earlier_containers(engine, task)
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
            placeholders = _placeholders(restarted, earlier)
            await engine.handover.drop_placeholders(restarted, container, placeholders)
            await engine.handover.take_layer(restarted, container)
            await task_journals.drop_inherited(engine, container)
    except OSError as error:
        reason = describe_error(error)
        raise ShoalError(f"cannot take over the files of the last task: {reason}") from error


def _placeholders(restarted: Container, earlier: list[Container]) -> Placeholders:
    # Release 0.7.0 has handed on the mount points of earlier containers, too.
    files = {target for other in earlier for target in mount_targets(other.record)}
    return Placeholders(files, mount_targets(restarted.record), {SOCKET: TARGET})


def earlier_containers(engine: "Engine", task: Task) -> list[Container]:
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


def anonymous_points(container: Container) -> list[MountPoint]:
    """Return the local volumes of `container` for which its user has written no source."""
    if not container.record.mounts:
        return []
    mounts = container.host_config.mounts or ()
    written = {mount.source for mount in mounts if not anonymous_volumes.is_kept(mount)}
    return [
        point
        for point in container.record.mounts
        if point.type == "volume" and point.driver == "local" and point.name not in written
    ]


def _earlier_name(engine: "Engine", task: Task, path: str) -> str:
    """Return the volume that the slot has had at `path`, of which the leader may not know."""
    last = next((one for one in earlier_containers(engine, task) if one.has_run), None)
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
    own = {container.name for container in earlier_containers(engine, task)}
    return name if is_own and own.issuperset(engine.references.running_with_volume(name)) else ""


def _program(container: Container) -> object:
    """Return the settings after whose change a container starts with new files."""
    record, config = container.record, container.config
    env = sorted(config.env or ())
    return record.image_id, record.path, record.args, env, config.user, config.working_dir
