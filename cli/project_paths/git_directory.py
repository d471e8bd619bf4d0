"""Reads a repository's .git on a computer that has no git program, as many CI images do."""

import os
import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# The layout is that of git's manual page gitformat-index.
_HEADER = struct.Struct(">4sII")
_STAT = struct.Struct(">24xI12x")  # of an entry; only its mode is needed
_FLAGS = struct.Struct(">H")
_ASSUME_UNCHANGED = 0x8000
_HAS_MORE_FLAGS = 0x4000
_SKIP_WORKTREE = 0x4000  # in the second field of flags
_SUBMODULE = 0o160000


class IndexEntry(NamedTuple):
    name: str
    is_submodule: bool
    hides_edits: bool  # by --assume-unchanged or --skip-worktree


class GitDirectory:
    """The .git of the checkout at `root`. What cannot be read counts as empty."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._own = root / ".git"
        if os.path.isfile(self._own):  # of a submodule, or of a further work tree
            self._own = root / _read_line(self._own).removeprefix("gitdir: ")
        self._shared = self._own / _read_line(self._own / "commondir")
        self._home = Path(os.path.expanduser("~"))
        self._user = Path(os.environ.get("XDG_CONFIG_HOME") or self._home / ".config", "git")

    def entries(self) -> Iterator[IndexEntry]:
        """Yield the tracked files, also those of submodules."""
        digest_size = 32 if self._setting("objectformat") == "sha256" else 20
        for entry in parse_index(read_if_possible(self._own / "index"), digest_size):
            if not entry.is_submodule:
                yield entry
                continue
            for inner in GitDirectory(self.root / entry.name).entries():
                yield inner._replace(name=f"{entry.name}/{inner.name}")

    def exclude_files(self) -> list[Path]:
        """Return the files that act like a .gitignore in `root`, the weakest first."""
        named = os.path.expanduser(self._setting("excludesfile"))
        own = self.root / named if named else self._user / "ignore"
        return [own, self._shared / "info/exclude"]

    def ignores_case(self) -> bool:
        return self._setting("ignorecase") == "true"

    def _setting(self, name: str) -> str:
        """Return the last value of a key whose name is in only one section."""
        files = (self._user / "config", self._home / ".gitconfig", self._shared / "config")
        text = os.fsdecode(b"\n".join(map(read_if_possible, files)))
        values = re.findall(rf"(?im)^[ \t]*{name}[ \t]*=([^#;\n]*)", text)
        return str(values[-1]).strip().strip('"') if values else ""


def parse_index(data: bytes, digest_size: int) -> list[IndexEntry]:
    """Return the entries of an index; none if it is corrupt or of an unknown version.

    Of a split index, these are only the latest additions.
    """
    try:
        return [entry for entry in _entries(data, digest_size) if entry.name]
    except (struct.error, ValueError, IndexError):
        return []


def _entries(data: bytes, digest_size: int) -> Iterator[IndexEntry]:
    signature, version, count = _HEADER.unpack_from(data)
    if signature != b"DIRC" or version not in (2, 3, 4):
        return
    place = _HEADER.size
    name = b""
    for _ in range(count):
        start = place
        (mode,) = _STAT.unpack_from(data, place)
        place += _STAT.size + digest_size
        (flags,) = _FLAGS.unpack_from(data, place)
        place += _FLAGS.size
        more_flags = 0
        if flags & _HAS_MORE_FLAGS:
            (more_flags,) = _FLAGS.unpack_from(data, place)
            place += _FLAGS.size
        prefix = b""
        if version == 4:  # a name begins like the one before it
            dropped, place = _read_number(data, place)
            prefix = name[: len(name) - dropped]
        end = data.index(b"\0", place)
        name = prefix + data[place:end]
        place = end + 1
        if version != 4:
            place += (start - place) % 8
        hides_edits = bool(flags & _ASSUME_UNCHANGED or more_flags & _SKIP_WORKTREE)
        yield IndexEntry(os.fsdecode(name), mode == _SUBMODULE, hides_edits)


def _read_number(data: bytes, place: int) -> tuple[int, int]:
    """Return a number with seven bits in each byte, and the position after it."""
    number = data[place] & 0x7F
    while data[place] & 0x80:
        place += 1
        number = (number + 1) << 7 | data[place] & 0x7F
    return number, place + 1


def read_if_possible(path: Path) -> bytes:
    try:
        return path.read_bytes() if path.is_file() else b""
    except OSError:
        return b""


def _read_line(path: Path) -> str:
    return os.fsdecode(read_if_possible(path)).rstrip("\r\n")
