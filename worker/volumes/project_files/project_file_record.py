"""Keeps what Shoal has deployed into a volume. Its functions block: call them in a thread.

The record is a file beside the volume's data, so applications see no extra file, and it is renamed
and removed with the volume. It has no copy: an outdated one could claim a file of the application.
"""

from functools import partial
from pathlib import Path

import msgspec

from common.disk import atomic_files, lookup, state_files

FILE_NAME = "project-files.json"
REMOVAL = "removal"  # as a value of `Entry.pending`


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, gc=False):
    """What is known of one path. `project_file_rules.py` defines versions and digests."""

    # The project's last version that needs no more work: it was written, or was there, or the user
    # has chosen the volume's. Any other version is an edit. Empty if the project has had none.
    settled: str = ""
    digests: tuple[str, ...] = ()  # of what Shoal itself has written here, the latest last
    pending: str = ""  # the version that was about to be written, or REMOVAL
    is_released: bool = False  # the project has removed it, and has left the path as it was
    is_declined: bool = False  # it is new in the project, and the application's file was there
    is_restored: bool = False  # the volume was restored since the last look at this path


class Summary(msgspec.Struct, frozen=True, kw_only=True):
    """A record without its entries, of which an image may have hundreds of thousands."""

    obeyed: tuple[str, ...] = ()  # ids of choices, the latest last
    has_lost_choices: bool = False  # the first choices for each mount may have been obeyed before
    # The rest is for a kept anonymous volume, whose entries are an image's (`image_files`).
    image: str = ""  # id of the image whose files need no more work, or "unknown"
    follows_image: bool = False  # False: all files stay, as for a stateful service
    # These are the mount points that Shoal has created. None means that they were not recorded.
    mount_points: tuple[str, ...] | None = None
    conflicts: tuple[str, ...] = ()  # the files that both a task and a later image have changed
    added_since_conflict: tuple[str, ...] = ()  # paths that none of these files can refer to
    held_back: tuple[str, ...] = ()  # the image's changes that a written database has not got


class Record(Summary, frozen=True, kw_only=True):
    entries: dict[str, Entry] = {}  # by path in the volume


def read_summary(path: Path) -> Summary:
    """Like `read`, but quicker."""
    try:
        return state_files.read(path, partial(state_files.decode, kind=Summary), has_copy=False)
    except (FileNotFoundError, state_files.CorruptFile):
        return read(path)


def read(path: Path) -> Record:
    """Return the record, which is empty if the file is missing or corrupt. Raises OSError."""
    try:
        return state_files.read(path, partial(state_files.decode, kind=Record), has_copy=False)
    except FileNotFoundError:
        return Record()
    except state_files.CorruptFile as error:
        state_files.quarantine(path, error, "Edits of the project may be reported as conflicts.")
        return Record(has_lost_choices=True)


def write(path: Path, record: Record) -> None:
    atomic_files.replace(path, state_files.encode(record))


def note_restore(replaced: Path, restored: Path) -> None:
    """Give a restored volume the record of the one that it replaces. Safe to repeat."""
    if lookup.exists(restored):  # a volume that was set aside comes back
        record = read(restored)
        obeyed = tuple(dict.fromkeys((*record.obeyed, *read(replaced).obeyed)))
        write(restored, msgspec.structs.replace(record, obeyed=obeyed))
    elif lookup.exists(replaced):
        record = read(replaced)
        entries = {
            path: msgspec.structs.replace(entry, pending="", is_restored=True)
            for path, entry in record.entries.items()
        }
        write(restored, msgspec.structs.replace(record, entries=entries))
    else:
        write(restored, Record(has_lost_choices=True))


def export(path: Path) -> bytes:
    """Return the record for another node. It is empty if the volume has none."""
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
