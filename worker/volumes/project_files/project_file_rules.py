"""Decides what happens to each path of a project in a volume. Does no I/O.

A digest stands for the content of a path. A version is a digest with the mode and the owner.
"""

import enum
import hashlib
import os
import posixpath
from collections.abc import Iterable

from msgspec.structs import replace

from common.model.project_mounts import ConflictChoice, ProjectFile, Side, is_within
from worker.volumes.project_files.project_file_record import REMOVAL, Entry

# Digests that are no hash
MISSING = ""
DIRECTORY = "directory"
SPECIAL = "special"  # such as a pipe
UNKNOWN = "unknown"  # as a settled version: the project may have had anything here
_DIGESTS_MAX = 30  # of a path, for files that a restore brings back


class Action(enum.Enum):
    KEEP = enum.auto()
    SETTLE = enum.auto()  # the volume stays as it is, and no edit is left over
    SET_ATTRIBUTES = enum.auto()
    WRITE = enum.auto()
    DELETE = enum.auto()
    CONFLICT = enum.auto()


def content_digest(path: str, data: bytes) -> str:
    """Return the digest of a file. With the path, a copy elsewhere does not match its mark."""
    return hashlib.sha256(os.fsencode(path) + b"\0" + data).hexdigest()[:32]


def link_digest(path: str, target: str) -> str:
    return "link:" + content_digest(path, os.fsencode(target))


def version(path: str, file: ProjectFile) -> str:
    """Return the version of `file`. That of a plain file is also the mark of release 0.5.0."""
    if file.link:
        words = [link_digest(path, file.link)]
    elif file.data is not None:
        words = [content_digest(path, file.data), f"{file.mode:o}"]
    elif file.is_private:
        words = [DIRECTORY, f"{file.mode:o}"]
    else:
        words = [DIRECTORY]
    if file.owner is not None:
        words.append("{}:{}".format(*file.owner))
    return " ".join(words)


def digest_of(version: str) -> str:
    return version.partition(" ")[0]


def wanted_files(subpath: str, files: Iterable[ProjectFile]) -> dict[str, ProjectFile]:
    """Return a mount's files and all its directories by path in the volume, parents first."""
    by_path = {subpath: ProjectFile("", None, 0o755)}
    for file in sorted(files, key=lambda file: file.path):
        for parent in parents(file.path):
            by_path.setdefault(join(subpath, parent), ProjectFile(parent, None, 0o755))
        by_path[join(subpath, file.path)] = file
    return by_path


def join(directory: str, path: str) -> str:
    return posixpath.join(directory, path).rstrip("/")


def parents(path: str) -> list[str]:
    """Return the directories on the way to `path`, from the outermost, without the top."""
    names = path.split("/")
    return ["/".join(names[:end]) for end in range(1, len(names))]


def chosen_side(path: str, subpath: str, choices: Iterable[ConflictChoice]) -> Side | None:
    """Return the side of the innermost choice that covers `path`."""
    covering = [choice for choice in choices if is_within(path, join(subpath, choice.path))]
    if not covering:
        return None
    return max(covering, key=lambda choice: len(choice.path)).side


def decide_update(entry: Entry, present: str, wanted: str, side: Side | None) -> Action:
    """Decide about a path with the digest `present`, for which the project has version `wanted`."""
    if entry.settled == wanted:
        return Action.SETTLE
    is_directory = digest_of(wanted) == DIRECTORY
    is_ours = is_as_written(entry, present)
    if present == digest_of(wanted):
        if is_ours or is_directory:
            return Action.SET_ATTRIBUTES
        return Action.SETTLE
    if entry.is_declined and side == "volume":  # also if the application has deleted it since
        return Action.SETTLE
    if is_ours or (present == MISSING and not entry.settled):
        return Action.WRITE
    if is_directory and digest_of(entry.settled) in (DIRECTORY, UNKNOWN):
        return Action.SETTLE  # the files in it have the conflicts, if any
    if is_directory and present == MISSING:
        return Action.WRITE
    return _resolve(side, Action.WRITE)


def decide_removal(entry: Entry, present: str, side: Side | None) -> Action:
    """Decide about a path with the digest `present`, which the project has removed."""
    if not entry.settled or entry.is_released:
        return Action.KEEP
    if is_as_written(entry, present):
        return Action.DELETE
    if present in (MISSING, DIRECTORY) or digest_of(entry.settled) == DIRECTORY:
        return Action.SETTLE
    return _resolve(side, Action.DELETE)


def is_as_written(entry: Entry, present: str) -> bool:
    """Whether a path still has what Shoal wrote. An earlier version is the application's doing."""
    return present in entry.digests and present == digest_of(entry.settled)


def _resolve(side: Side | None, for_project: Action) -> Action:
    if side == "project":
        return for_project
    if side == "volume":
        return Action.SETTLE
    return Action.CONFLICT


def after_write(entry: Entry, written: str) -> Entry:
    digest = digest_of(written)
    earlier = [other for other in entry.digests if other != digest]
    return Entry(settled=written, digests=(*earlier, digest)[-_DIGESTS_MAX:])


def after_settling(entry: Entry, present: str, wanted: str) -> Entry:
    """Return the entry of a path that keeps its content, and needs no more work for `wanted`."""
    digests = entry.digests
    is_equal_by_chance = present == digest_of(wanted) and present != digest_of(entry.settled)
    if is_equal_by_chance:  # the application has written it, even if Shoal did so once before
        digests = tuple(digest for digest in digests if digest != present)
    return Entry(settled=wanted, digests=digests)


def after_crash(entry: Entry, present: str) -> Entry:
    """Return the entry of a path at which a change was begun, and which now has `present`."""
    if present == digest_of(entry.pending):
        return after_write(entry, entry.pending)
    # Only between a file and a directory does a change go through a moment without either.
    deletes = entry.pending == REMOVAL or DIRECTORY in map(
        digest_of, (entry.pending, entry.settled)
    )
    if present == MISSING and deletes:
        return Entry()
    return replace(entry, pending="")


def with_mark(entry: Entry | None, present: str, mark: str) -> Entry:
    """Return the entry of a path that has the digest `present` and the version `mark` on it."""
    is_marked = present != MISSING and digest_of(mark) == present
    if entry is None or (entry.is_restored and not entry.settled):
        if is_marked:
            return Entry(settled=mark, digests=(present,))
        return Entry(settled=mark)
    # An application may have gone back to an earlier version by itself, which is then no edit.
    is_earlier = present in entry.digests and present != digest_of(entry.settled)
    if is_earlier and (is_marked or entry.is_restored):
        return Entry(settled=present, digests=entry.digests)
    return replace(entry, is_restored=False)
