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
from common.volumes.redis_formats import HEADER_BYTES, is_too_new, writing_program
from common.volumes.redis_persistence import (
    find_persistence,
    may_be_cache,
    may_set_dump_aside,
)
from worker.agent import container_config, inherited_files
from worker.engine.model.container import Container

if TYPE_CHECKING:
    from worker.engine.engine import Engine

log = logging.getLogger(__name__)

_DUMP = "dump.rdb"
_AOF = "appendonlydir"
_DATA = "data"  # the working directory of the official images, of which newer ones have no VOLUME


async def set_aside_unusable(engine: "Engine", task: Task, container: Container) -> None:
    """Let the new `container` start without a dump that it must not load. Raises ShoalError."""
    if not task.health_rule or container.has_run:
        return
    spec, labels = container_config.container_spec(task), task.service_annotations.labels
    if find_persistence(labels, spec) is None:
        return
    own = _directories(engine, container)
    earlier = inherited_files.earlier_containers(engine, task) if may_be_cache(labels, spec) else []
    others = {path for other in earlier for path in _directories(engine, other)}.difference(own)
    # A variable of the service may be left over from another release.
    image_env = [entry for entry in container.config.env or () if entry not in spec.env]

    def is_unreadable(header: bytes) -> bool:
        writer = writing_program(header)
        is_allowed = bool(writer) and may_set_dump_aside(labels, spec, writer)
        return is_allowed and is_too_new(header, spec.image, image_env)

    def set_aside() -> None:
        last_save = max((info.st_mtime_ns for info in map(_dump_info, others) if info), default=0)
        for directory in own:
            info = _dump_info(directory)
            # By its time of change, a dump that the user has restored counts as new.
            is_stale = task.has_stale_dump or (info is not None and info.st_ctime_ns < last_save)
            why = "is outdated" if is_stale else "is from a later version"
            for path, header in _saved_files(directory).items():
                if header and (is_stale or is_unreadable(header)):
                    name = f"set-aside-{task.id}{path.suffix}"
                    _rename(path, name)
                    log.warning("task %s: %s %s, and is now %s", task.name, path, why, name)

    try:
        await run_in_thread_shielded(set_aside)
    except OSError as error:
        raise ShoalError(f"cannot set {_DUMP} aside: {describe_error(error)}") from error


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
    return headers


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


def _rename(dump: Path, name: str) -> None:
    dump.rename(dump.with_name(name))
    atomic_files.sync_directory(dump.parent)
