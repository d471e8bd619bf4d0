"""Copies a volume from another node into a separate directory, and checks the copy.

Its functions block: call them in a thread.

volumes/.MOVE.incoming/_data        the files
volumes/.MOVE.incoming/items        the sender's description of each file, for the check
volumes/.MOVE.incoming/volume.json  written last, when the copy is complete and on the disk

MOVE is the id of the `volume move`. So an earlier move that still runs cannot change the files of a
later move.
"""

import shutil
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import BinaryIO

from common.disk import atomic_files, lookup, state_files
from common.errors import Conflict, Invalid
from worker.volumes import api_json, local_driver_options
from worker.volumes.directories import (
    DATA,
    MOVED_BY,
    RECORD,
    incoming_move_directory,
    leftover_move_copies,
)
from worker.volumes.project_files import project_file_record
from worker.volumes.transfer.stream_format import (
    Data,
    End,
    Failed,
    Item,
    StreamParser,
    Volume,
    encode,
)
from worker.volumes.transfer.tree_reader import BLOCK, TreeItem
from worker.volumes.transfer.tree_writer import TreeWriter
from worker.volumes.transfer.verify_copy import verify_tree

_ITEMS = "items"


class VolumeMoveReceiver:
    """The copy of one volume, from the first byte to the check.

    Only one thread at a time may use it.
    """

    def __init__(self, root: Path, name: str, move_id: str) -> None:
        self._root = root
        self._name = name
        self._move_id = move_id
        self._directory = incoming_move_directory(root, move_id)
        self._items: BinaryIO | None = None
        self._parser = StreamParser()
        self._writer = TreeWriter(self._directory / DATA)
        self._volume: Volume | None = None
        self._is_complete = False
        # Number of bytes that were written so far, plus those that `verify` has read.
        self.bytes = 0

    def begin(self) -> None:
        """Create the copy's directory. Remove complete copies from earlier moves of the volume."""
        remove_received_copy(self._root, self._move_id)
        for directory in leftover_move_copies(self._root, self._name):
            _remove(directory)
        self._directory.mkdir()
        self._directory.chmod(0o700)
        (self._directory / DATA).mkdir()
        self._items = open(self._directory / _ITEMS, "wb")  # noqa: SIM115  closed by `close`

    def feed(self, data: bytes | bytearray) -> None:
        """Write the files from `data`, the next part of the stream.

        Raises OSError, Invalid, NotSupported, and Conflict if the sender has failed.
        """
        for item in self._parser.feed(data):
            self._take(item)

    def _take(self, item: Item) -> None:
        match item:
            case Failed():
                raise Conflict(item.reason)
            case Volume() if self._volume is None:
                source = local_driver_options.parse_mount_spec(item.options)
                if source is not None and source.is_stored_locally:
                    raise Invalid(
                        f"the other node sent the option device={source.device}, with which volume "
                        f"{self._name} would show files of this node"
                    )
                self._volume = item
            case End() if self._writer.is_complete:
                self._is_complete = True
            case Volume() | End():
                raise Invalid(f"the stream has a {type(item).__name__} in the wrong place")
            case _:
                self._writer.write_item(item)
                if isinstance(item, Data):
                    self.bytes += len(item.data)
                elif self._items is not None:
                    self._items.write(encode(item))

    def verify(self) -> Generator[None, None, None]:
        """Compare all files with the sender's descriptions. At the end, mark the copy as complete.

        Each step of the generator reads a part of the files. Raises Conflict if a file is different
        or missing.
        """
        if not self._is_complete or self._volume is None:
            raise Conflict("the other node stopped sending before all files had come; try again")
        if self._items is not None:
            self._items.flush()
        atomic_files.sync_file_system(self._directory)
        for size in verify_tree(self._directory / DATA, self._told()):
            self.bytes += size
            yield
        self.close()
        (self._directory / _ITEMS).unlink()
        record = api_json.Volume(
            name=self._name,
            created_at=self._volume.created_at,
            labels=self._volume.labels,
            options=self._volume.options,
        )
        if self._volume.project_files:
            path = self._directory / project_file_record.FILE_NAME
            atomic_files.replace(path, self._volume.project_files)
        atomic_files.replace(self._directory / MOVED_BY, self._move_id.encode())
        state_files.create(self._directory / RECORD, state_files.encode(record))
        atomic_files.sync_directory(self._directory)
        atomic_files.sync_directory(self._directory.parent)

    def _told(self) -> Iterator[TreeItem]:
        parser = StreamParser()
        with open(self._directory / _ITEMS, "rb") as file:
            while data := file.read(BLOCK):
                for item in parser.feed(data):
                    assert isinstance(item, TreeItem)
                    yield item

    def close(self) -> None:
        """Close all files. Safe to repeat."""
        self._writer.close()
        if self._items is not None:
            self._items.close()


def remove_received_copy(root: Path, move_id: str) -> None:
    """Remove the copy that a `volume move` has made, if it exists."""
    _remove(incoming_move_directory(root, move_id))


def _remove(directory: Path) -> None:
    if lookup.exists(directory):
        # Without the record, the copy no longer counts as complete, even after a crash.
        state_files.remove(directory / RECORD)
        shutil.rmtree(directory)
