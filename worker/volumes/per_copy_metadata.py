"""Keeps the marks of a node's volumes, which say what the cluster knows about them."""

import logging
from collections.abc import Iterable
from pathlib import Path

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.protocol.local_volumes import VolumeCopyMetadata
from worker.volumes import per_copy_metadata_file

_log = logging.getLogger(__name__)


class PerCopyMetadataStore:
    """The marks of the volumes below `root`. Hold a volume's lock while you change its mark."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._marks: dict[str, VolumeCopyMetadata] = {}
        self._unwritten: set[str] = set()  # names of volumes whose mark the disk has refused

    def load(self, names: Iterable[str]) -> None:
        """Read the marks of these volumes. This function blocks: call it in a thread."""
        marks = {name: per_copy_metadata_file.read(self._root / name) for name in names}
        self._marks = {name: mark for name, mark in marks.items() if mark is not None}

    def get(self, name: str) -> VolumeCopyMetadata | None:
        return self._marks.get(name)

    @property
    def are_persisted(self) -> bool:
        """Whether the disk has taken all marks."""
        return not self._unwritten

    async def protect_from_prune(self, name: str) -> None:
        """Set `is_kept` in the mark. If the disk refuses, this is only logged."""
        mark = msgspec.structs.replace(
            self._marks.get(name, per_copy_metadata_file.KEPT), is_kept=True
        )
        try:
            await self.write(name, mark)
        except OSError as error:
            _log.warning("cannot store that volume %s is kept for a service: %s", name, error)

    async def write(self, name: str, mark: VolumeCopyMetadata) -> None:
        """Store `mark`. After an OSError, only its `is_kept` counts, and only in this daemon.

        So a full disk neither exposes a volume to a prune, nor keeps a prune from making room.
        """
        known = self._marks.get(name)
        if mark == known and name not in self._unwritten:
            return
        self._unwritten.add(name)
        self._marks[name] = msgspec.structs.replace(
            known or VolumeCopyMetadata(), is_kept=mark.is_kept
        )
        await run_in_thread_shielded(per_copy_metadata_file.write, self._root / name, mark)
        self._marks[name] = mark
        self._unwritten.remove(name)

    def rename(self, old: str, name: str) -> None:
        if old in self._marks:
            self._marks[name] = self._marks.pop(old)
        if old in self._unwritten:
            self._unwritten ^= {old, name}

    def remove(self, name: str) -> None:
        self._marks.pop(name, None)
        self._unwritten.discard(name)
