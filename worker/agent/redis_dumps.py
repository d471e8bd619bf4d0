"""Renames the dump in an anonymous volume of Redis if it is stale, or too new for the server."""

import logging
import os
import re
from collections.abc import Iterable
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk import atomic_files
from common.errors import ShoalError, describe_error
from common.model.task import Task
from common.volumes.redis_persistence import may_set_dump_aside, tag_version
from worker.agent import container_config, inherited_files
from worker.engine.model.container import Container

log = logging.getLogger(__name__)

_DUMP = "dump.rdb"
_HEADER_BYTES = 64
# The format's number, and the first auxiliary field, which has the version of the writer
_HEADER = re.compile(rb"(?:REDIS|VALKEY)(\d{3,4})\xfa.(redis|valkey)-ver.(\d+)\.(\d+)", re.DOTALL)
_VARIABLE = re.compile(r"(REDIS|VALKEY)_(?:VERSION=|DOWNLOAD_URL=.*[/-])(\d+)\.(\d+)")
# The newest format that each version reads
_FORMATS = {"redis": {(5, 0): 9, (7, 0): 10, (7, 2): 11, (7, 4): 12}, "valkey": {(7, 2): 11}}


def is_too_new(header: bytes, image: str, image_env: Iterable[str]) -> bool:
    """Say whether a later version than that of `image` has written a dump, in a later format."""
    dump = _HEADER.match(header)
    program, version = tag_version(image)
    for stated in filter(None, map(_VARIABLE.match, image_env)):
        program, version = stated[1].lower(), (int(stated[2]), int(stated[3]))
    if dump is None or not program:
        return False
    if any(since <= version and int(dump[1]) <= most for since, most in _FORMATS[program].items()):
        return False
    writer = int(dump[3]), int(dump[4])
    if dump[2].decode() != program:
        return True
    return writer[: len(version)] > version


async def set_aside_unusable(task: Task, container: Container) -> None:
    """Let the new `container` start without a dump that it must not load. Raises ShoalError."""
    if not task.health_rule or container.has_run:
        return
    spec = container_config.container_spec(task)
    if not may_set_dump_aside(task.service_annotations.labels, spec):
        return
    # A variable of the service may be left over from another release.
    image_env = [entry for entry in container.config.env or () if entry not in spec.env]
    for point in inherited_files.anonymous_points(container):
        dump = Path(point.source, _DUMP)
        header = await read_in_thread(_read_header, dump)
        if not header or not (task.has_stale_dump or is_too_new(header, spec.image, image_env)):
            continue
        name = f"set-aside-{task.id}.rdb"
        try:
            await run_in_thread_shielded(_rename, dump, name)
        except OSError as error:
            reason = describe_error(error)
            raise ShoalError(f"cannot rename {_DUMP} in volume {point.name}: {reason}") from error
        why = "is outdated" if task.has_stale_dump else "is from a later version"
        log.warning("task %s: its dump %s, and is now %s in %s", task.name, why, name, point.name)


def _read_header(dump: Path) -> bytes:
    try:
        # A task may have put a link or a pipe there.
        if dump.is_symlink() or not dump.is_file():
            return b""
        descriptor = os.open(dump, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
        try:
            return os.read(descriptor, _HEADER_BYTES)
        finally:
            os.close(descriptor)
    except OSError:
        return b""  # the server reports a dump that cannot be read


def _rename(dump: Path, name: str) -> None:
    dump.rename(dump.with_name(name))
    atomic_files.sync_directory(dump.parent)
