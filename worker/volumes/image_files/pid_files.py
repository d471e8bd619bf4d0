"""Finds the PID files of tasks, which are no data. Its functions block: call them in a thread.

Many servers refuse to start beside one, and in a new container its number means another process.
"""

import collections
import itertools
import os
import stat
from collections.abc import Iterator, Mapping

from worker.volumes.image_files.image_file_access import ImageFileAccess
from worker.volumes.image_files.image_tree import ImageStat
from worker.volumes.project_files import project_file_rules as rules
from worker.volumes.project_files.project_file_record import Entry

ENDING = ".pid"
_BYTES_MAX = 256  # a larger file is a document with the same ending, such as a piping diagram
# Of the directories that tasks have created, only so many names are read, as uploads cost no time.
_NAMES_MAX, _NAMES_EACH_MAX = 10_000, 500


def is_pid_file(path: str, info: os.stat_result | ImageStat) -> bool:
    return path.endswith(ENDING) and stat.S_ISREG(info.st_mode) and info.st_size <= _BYTES_MAX


def stale(volume: ImageFileAccess, entries: Mapping[str, Entry]) -> dict[str, str]:
    """Return the digests of the PID files that tasks have written or deleted, by path."""
    found = {}
    shipped = (path for path, entry in entries.items() if path.endswith(ENDING) and entry.settled)
    for path in {*_candidates(volume, entries), *shipped}:
        info = volume.info(path)
        if info is None or is_pid_file(path, info):
            entry = entries.get(path, Entry())
            present = volume.digest_among(path, [entry.settled])
            if not rules.is_as_written(entry, present):
                found[path] = present
    return found


def _candidates(volume: ImageFileAccess, entries: Mapping[str, Entry]) -> Iterator[str]:
    """Yield the paths with the ending, the outermost first."""
    directories = collections.deque([""])
    names_left = _NAMES_MAX
    while directories:
        directory = directories.popleft()
        is_images = not directory or directory in entries
        if not (is_images or names_left):
            continue
        with volume.open(directory, stat.S_IFDIR) as fd:
            if fd is None:
                continue
            with os.scandir(fd) as children:
                limit = None if is_images else min(names_left, _NAMES_EACH_MAX)
                for child in itertools.islice(children, limit):
                    names_left -= not is_images
                    if child.is_dir(follow_symlinks=False):
                        directories.append(rules.join(directory, child.name))
                    elif child.name.endswith(ENDING):
                        yield rules.join(directory, child.name)
