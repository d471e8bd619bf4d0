"""Decides when the journals of mounted files are carried (`filesystem/mounted_journals.py`)."""

import contextlib
import logging
from collections.abc import AsyncIterator, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING

from common.asyncio_tasks import read_in_thread, run_in_own_thread
from common.errors import NotFound, ShoalError, describe_error
from common.model import project_mounts
from common.model.task import Task
from worker.engine.filesystem import mounted_files, mounted_journals
from worker.engine.model.container import Container, MountPoint
from worker.volumes.single_path_restore import JOURNALS

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)


def applies_to(task: Task) -> bool:
    """Say whether `task` comes from a compose file. Before 0.6.0, only its paths show that."""
    return bool(task.health_rule or project_mounts.from_spec(task.spec.container_spec))


async def keep_after_end(engine: "Engine", container: Container) -> None:
    """Keep the journals of a container that has ended. Raises ShoalError."""
    if container.has_process or container.is_corrupt or container.current.status == "created":
        return
    for point in await _writable_files(container.record.mounts):
        users = _users(engine, point)
        if not any(other.started_at > container.finished_at for other in users):
            await _keep(engine, container, point, int(container.finished_at.timestamp() * 1e9))


@contextlib.asynccontextmanager
async def keep_for_backup(
    engine: "Engine", container: Container, volumes: Collection[str]
) -> AsyncIterator[None]:
    """Within this context, those of its `volumes` have the journals of a live `container`.

    The copies must not stay: a commit can delete a journal without a change of the database, and
    the next task would undo that transaction.
    """
    points = [point for point in container.record.mounts if point.name in volumes]
    copied = {}
    try:
        for point in await _writable_files(points):
            copied[point] = await _keep(engine, container, point, None)
        yield
    finally:
        for point, endings in copied.items():
            if endings and container.has_process:  # after its end, they are for its successor
                await _drop(point, endings)


async def keep_from_predecessors(engine: "Engine", task: Task, container: Container) -> None:
    """Keep the journals that ended tasks still have for the files of `container`.

    Their end may have come before an upgrade, or with a full disk. Raises ShoalError.
    """
    if not applies_to(task):
        return
    for point in await _writable_files(container.record.mounts):
        for other in _users(engine, point):
            if other.task_id and other is not container:
                await keep_after_end(engine, other)


@contextlib.asynccontextmanager
async def hand_over(engine: "Engine", task: Task, container: Container) -> AsyncIterator[None]:
    """Give `container` the kept journals. Start it within this context. Raises ShoalError."""
    placed = await place_kept(engine, container) if applies_to(task) else []
    yield
    for point in placed:
        await _drop(point, JOURNALS)


async def drop_inherited(engine: "Engine", container: Container) -> None:
    """Delete the journals that came with another container's files. Raises OSError, ShoalError.

    The database may have changed since, as by a restore. If not, `hand_over` brings their copies.
    """
    mounts = container.record.mounts
    for point in await _writable_files(mounts):
        # Within another mount, the journal is not in the container's own files.
        if not any(point.destination.startswith(f"{other.destination}/") for other in mounts):
            drop = partial(mounted_journals.drop_journals, point=point)
            await engine.files.with_root(container, drop)


async def place_kept(engine: "Engine", container: Container) -> list[MountPoint]:
    """Copy the kept journals into a new `container`, and return their mounts. Raises ShoalError."""
    placed = []
    for point in await _writable_files(container.record.mounts):
        try:
            if await read_in_thread(mounted_journals.has_kept_journals, point):
                place = partial(mounted_journals.place_journals, point=point)
                await engine.files.with_root(container, place)
                placed.append(point)
        except OSError as error:
            reason = describe_error(error)
            raise ShoalError(
                f"cannot restore the journal of {point.destination}: {reason}"
            ) from error
    return placed


async def _drop(point: MountPoint, endings: Iterable[str]) -> None:
    with contextlib.suppress(OSError):  # the next change of the database outdates the copy
        await run_in_own_thread(partial(mounted_journals.drop_kept_journals, point, endings))


async def _keep(
    engine: "Engine", container: Container, point: MountPoint, ended_ns: int | None
) -> list[str]:
    """Return the endings of the journals that were copied."""
    endings: list[str] = []

    def keep(root: int) -> None:
        endings.extend(mounted_journals.keep_journals(root, point, ended_ns))

    try:
        await engine.files.with_root(container, keep)
    except (NotFound, FileNotFoundError):
        log.debug("container %s or one of its volumes is gone", container.name)
    except OSError as error:
        reason = describe_error(error)
        raise ShoalError(f"cannot keep the journal of {point.destination}: {reason}") from error
    return endings


async def _writable_files(points: Iterable[MountPoint]) -> list[MountPoint]:
    """Return those of `points` that mount a single file for writing."""
    candidates = [
        point for point in points if not point.read_only and (point.type == "bind" or point.subpath)
    ]
    if not candidates:
        return []
    return list(await read_in_thread(mounted_files.find_source_files, candidates))


def _users(engine: "Engine", file: MountPoint) -> list[Container]:
    """Return the containers that can write to `file`, also those that do not run."""
    return [
        container
        for container in engine.list(all=True)
        if any(
            (point.source, point.subpath) == (file.source, file.subpath) and not point.read_only
            for point in container.record.mounts
        )
    ]
