"""Renames the dump of a Redis without a named volume if it is stale, or too new for the server."""

import contextlib
import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from common.asyncio_tasks import run_in_thread_shielded
from common.disk import atomic_files
from common.errors import ShoalError, describe_error
from common.model.task import Task
from common.volumes.redis_formats import HEADER_BYTES, is_refused, writing_program
from common.volumes.redis_persistence import (
    find_persistence,
    may_be_cache,
    may_set_dump_aside,
)
from worker.agent import container_config, inherited_files
from worker.engine.logs.container_logs import LogQuery
from worker.engine.model.container import Container

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)

_DUMP = "dump.rdb"
_FATAL_ERROR = 1  # the exit code of a server that cannot load its data
_LAST_LINES = 20
_AOF = "appendonlydir"
_DATA = "data"  # the working directory of the official images, of which newer ones have no VOLUME


async def set_aside_stale(engine: "Engine", task: Task, container: Container) -> None:
    """Let the new `container` start without a dump that it must not load. Raises ShoalError."""
    if not _is_redis(task) or container.has_run:
        return
    spec, labels = container_config.container_spec(task), task.service_annotations.labels
    own = _directories(engine, container)
    earlier = inherited_files.earlier_containers(engine, task) if may_be_cache(labels, spec) else []
    others = {path for other in earlier for path in _directories(engine, other)}.difference(own)

    def set_aside() -> None:
        last_save = max((info.st_mtime_ns for info in map(_dump_info, others) if info), default=0)
        for directory in own:
            info = _dump_info(directory)
            # By its time of change, a dump that the user has restored counts as new.
            if task.has_stale_dump or (info is not None and info.st_ctime_ns < last_save):
                for path in _saved_files(directory):
                    _set_aside(task, path, "is outdated")

    try:
        await run_in_thread_shielded(set_aside)
    except OSError as error:
        raise ShoalError(f"cannot set {_DUMP} aside: {describe_error(error)}") from error


async def set_aside_refused(engine: "Engine", task: Task, container: Container) -> bool:
    """Say whether the ended `container` has refused a dump, which it will no longer find.

    Failures are only logged.
    """
    if container.exit_code != _FATAL_ERROR or not _is_redis(task):
        return False
    spec, labels = container_config.container_spec(task), task.service_annotations.labels
    directories = _directories(engine, container)

    def set_aside(last_words: bytes) -> bool:
        refused = [
            path
            for directory in directories
            for path, header in _saved_files(directory).items()
            if is_refused(header, last_words)
            if may_set_dump_aside(labels, spec, writing_program(header))
            # An entry point may put the dump back at each start.
            if not os.path.lexists(_aside_path(task, path))
        ]
        for path in refused:
            _set_aside(task, path, "is from a later version")
        return bool(refused)

    try:
        return await run_in_thread_shielded(set_aside, await _last_words(engine, container))
    except (OSError, ShoalError) as error:
        log.warning("task %s: cannot check %s: %s", task.name, _DUMP, describe_error(error))
        return False


def _is_redis(task: Task) -> bool:
    """Say whether the task runs Redis or a fork, and is from a compose file."""
    spec, labels = task.spec.container_spec, task.service_annotations.labels
    return bool(task.health_rule) and find_persistence(labels, spec) is not None


async def _last_words(engine: "Engine", container: Container) -> bytes:
    lines = engine.streams.logs(container.id, LogQuery(tail=_LAST_LINES))
    async with contextlib.aclosing(lines):  # type: ignore[type-var]
        return b"".join([line.data async for line in lines])


def _directories(engine: "Engine", container: Container) -> list[Path]:
    volumes = [Path(point.source) for point in inherited_files.anonymous_points(container)]
    return volumes or [engine.handover.layer(container) / _DATA]


def _dump_info(directory: Path) -> os.stat_result | None:
    with contextlib.suppress(OSError):
        if not directory.is_symlink():
            return (directory / _DUMP).lstat()
    return None


def _saved_files(directory: Path) -> dict[Path, bytes]:
    """Return the paths from which Redis may load its data, with the headers of their dumps."""
    if directory.is_symlink():
        return {}
    headers = {directory / _DUMP: _read_header(directory / _DUMP)}
    if not (directory / _AOF).is_symlink():
        for base in (directory / _AOF).glob("*.base.rdb"):
            headers[directory / _AOF] = _read_header(base)
    return {path: header for path, header in headers.items() if header}


def _read_header(dump: Path) -> bytes:
    try:
        # A task may have put a link or a pipe there.
        if dump.is_symlink() or not dump.is_file():
            return b""
        descriptor = os.open(dump, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return os.read(descriptor, HEADER_BYTES)
        finally:
            os.close(descriptor)
    except OSError:
        return b""  # the server reports a dump that cannot be read


def _aside_path(task: Task, dump: Path) -> Path:
    return dump.with_name(f"set-aside-{task.id}{dump.suffix}")


def _set_aside(task: Task, dump: Path, why: str) -> None:
    aside = dump.rename(_aside_path(task, dump))
    atomic_files.sync_directory(dump.parent)
    log.warning("task %s: %s %s, and is now %s", task.name, dump, why, aside.name)
