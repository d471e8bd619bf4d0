"""Reads and writes the mark of a volume. Its functions block: call them in a thread.

The file has no copy, because an outdated copy could allow a prune, or name a wrong generation.
"""

import contextlib
import logging
import os
from functools import partial
from pathlib import Path

from common.disk import atomic_files, state_files
from common.protocol.local_volumes import VolumeCopyMetadata

MARK_FILE = "mark.json"
KEPT = VolumeCopyMetadata(is_kept=True)
UNREADABLE = VolumeCopyMetadata(is_kept=True, is_unreadable=True)

_log = logging.getLogger(__name__)


def read(directory: Path) -> VolumeCopyMetadata | None:
    """Return the mark of the volume in `directory`. An unreadable mark only keeps the volume."""
    try:
        return _read(directory / MARK_FILE)
    except FileNotFoundError:
        return None
    except (state_files.CorruptFile, OSError) as error:
        _log.warning(
            "cannot read %s, so no prune takes its volume: %s", directory / MARK_FILE, error
        )
        return UNREADABLE


def write(directory: Path, mark: VolumeCopyMetadata) -> None:
    """Replace the mark of the volume in `directory`. Raises OSError."""
    path = directory / MARK_FILE
    try:
        _read(path)
    except FileNotFoundError:
        pass
    except (state_files.CorruptFile, OSError):
        # A link, because after a rename and a crash the volume would have no mark.
        with contextlib.suppress(OSError):
            if path.stat().st_size:
                os.link(path, f"{path}{state_files.DAMAGED}")
    try:
        atomic_files.replace(path, state_files.encode(mark))
    except OSError:
        if mark.is_kept:  # a full disk often takes an empty file, which counts as unreadable
            with contextlib.suppress(OSError):
                path.touch(exist_ok=False)
                atomic_files.sync_directory(directory)
        raise


def _read(path: Path) -> VolumeCopyMetadata:
    return state_files.read(
        path, partial(state_files.decode, kind=VolumeCopyMetadata), has_copy=False
    )
