"""Remembers what is read-only for the successors of a runaway, also after a restart."""

import hashlib
import logging
from collections.abc import Mapping
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk import atomic_files
from common.disk.disk_space import DiskSpace

log = logging.getLogger(__name__)


class Hold(msgspec.Struct, frozen=True, kw_only=True):
    """Keeps tasks with a spec from writing, until a disk has `free` bytes or inodes again."""

    spec: str  # see `spec_digest`
    directory: str
    inodes: bool
    free: int  # with the part that only root may use, which the runaway may have taken, too
    text: str  # the node's warning
    paths: tuple[str, ...] = ()  # mount points in the container, or "/"; 0.6.0 has stored none

    def is_needed(self, rooms: Mapping[Path, DiskSpace]) -> bool:
        room = rooms.get(Path(self.directory))
        if room is None or not self.paths:
            return False
        return (room.free_files if self.inodes else room.free) < self.free


def spec_digest(spec: object) -> str:
    """Return what stands for a task's spec, whose variables must not be in one more file."""
    return hashlib.sha256(msgspec.json.encode(spec, order="deterministic")).hexdigest()


class Holds:
    """Change `by_service`, and then call `save`."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.by_service: dict[str, Hold] = {}
        self._saved: dict[str, Hold] = {}

    async def load(self) -> None:
        try:
            data = await read_in_thread(self._file.read_bytes)
            self._saved = msgspec.json.decode(data, type=dict[str, Hold])
        except FileNotFoundError:
            return
        except (OSError, msgspec.DecodeError) as error:  # a writer is then stopped once more
            log.warning("cannot read %s: %s", self._file, error)
        self.by_service = dict(self._saved)

    async def save(self) -> None:
        """Write the holds if they have changed. On a full disk, the next call tries again."""
        holds = dict(self.by_service)
        if holds == self._saved:
            return
        try:
            await run_in_thread_shielded(
                atomic_files.replace, self._file, msgspec.json.encode(holds)
            )
        except OSError as error:
            log.debug("cannot write %s: %s", self._file, error)
        else:
            self._saved = holds
