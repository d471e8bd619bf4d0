"""Recognizes and deletes what Python compiles from an image's files, which is no data."""

import os
import re
import stat
from collections.abc import Collection

from worker.volumes.image_files.image_file_access import ImageFileAccess
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_record import Entry

# Python writes each file under a name that ends with a number, and then renames it.
_CACHE = re.compile(r"(^|/)__pycache__(/[^/]+\.pyc(\.\d+)?)?\Z")


def is_cache(path: str) -> bool:
    return "__pycache__" in path and _CACHE.search(path) is not None


def drop(volume: ImageFileAccess, entries: dict[str, Entry], mounted: Collection[str]) -> None:
    """Delete what tasks have compiled in the image's directories, and note that in `entries`.

    Python would take an old cache for a new source of the same size and time. This function blocks.
    """
    for parent, entry in entries.items():
        if rules.digest_of(entry.settled) != rules.DIRECTORY:
            continue
        directory = rules.join(parent, "__pycache__")
        with volume.open(directory, stat.S_IFDIR) as fd:
            if fd is None:
                continue
            paths = [rules.join(directory, name) for name in os.listdir(fd)]
        for path in filter(is_cache, (*paths, directory)):
            known = entries.get(path, Entry())
            present = volume.digest_among(path, [known.settled])
            if path not in mounted and not rules.is_as_written(known, present):
                volume.delete(path, present)
    for path in filter(is_cache, entries):
        if volume.info(path) is None:  # the image's own cache is copied again
            entries[path] = Entry()
