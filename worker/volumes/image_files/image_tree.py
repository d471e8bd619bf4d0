"""Reads the files that an image has at a path. Its functions block: call them in a thread."""

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from worker.runtime import secure_join
from worker.runtime import syscalls as sc
from worker.volumes.image_files.file_kinds import HEAD_BYTES, FileKind, kind_of
from worker.volumes.populate_from_image import copy_up, open_image_root
from worker.volumes.project_files import project_file_rules as rules

NEW_VOLUME = f"{rules.DIRECTORY} 755 0:0"  # the version of a volume's top directory at first
_BLOCK = 1 << 20


class ImagePath(NamedTuple):
    """The directory `path` of an image."""

    image_id: str
    layers: tuple[Path, ...]
    path: str


class ImageStat(NamedTuple):
    """The part of `os.stat_result` that is needed, which takes a quarter of its memory."""

    st_mode: int
    st_uid: int
    st_gid: int
    st_size: int
    st_atime_ns: int
    st_mtime_ns: int

    @classmethod
    def of(cls, info: os.stat_result) -> "ImageStat":
        times = info.st_atime_ns, info.st_mtime_ns
        return cls(info.st_mode, info.st_uid, info.st_gid, info.st_size, *times)


class ImageTree:
    """The directories, files and links below `top`. It is None if the image lacks the directory."""

    def __init__(self, top: int | None) -> None:
        self._top = top
        self.stats: dict[str, ImageStat] = {}  # by path, parents first
        if top is not None:
            self.stats[""] = ImageStat.of(os.fstat(top))
            self._list()

    def _list(self) -> None:
        directories = [""]
        while directories:
            directory = directories.pop()
            with self.open(directory) as fd:
                for name in sorted(filter(_fits_in_record, os.listdir(fd))):
                    info = os.lstat(name, dir_fd=fd)
                    path = rules.join(directory, name)
                    if stat.S_IFMT(info.st_mode) in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
                        self.stats[path] = ImageStat.of(info)
                    if stat.S_ISDIR(info.st_mode):
                        directories.append(path)

    @contextlib.contextmanager
    def open(self, path: str, flags: int = os.O_RDONLY) -> Iterator[int]:
        assert self._top is not None
        fd = sc.openat2(self._top, path or ".", flags | os.O_NOFOLLOW, secure_join.INSIDE)
        try:
            yield fd
        finally:
            os.close(fd)

    def link_target(self, path: str) -> str:
        with self.open(path, os.O_PATH) as fd:
            return os.readlink("", dir_fd=fd)

    def digest(self, path: str) -> str:
        mode = self.stats[path].st_mode
        if stat.S_ISDIR(mode):
            return rules.DIRECTORY
        with self.open(path, os.O_PATH if stat.S_ISLNK(mode) else os.O_RDONLY) as fd:
            return _digest(path, mode, fd)

    def kind(self, path: str) -> FileKind:
        if path not in self.stats or not stat.S_ISREG(self.stats[path].st_mode):
            return FileKind.EMPTY
        with self.open(path) as fd:
            return kind_of(os.pread(fd, HEAD_BYTES, 0))

    def versions(self) -> dict[str, str]:
        """Return the version of each path, parents first."""
        versions = {"": NEW_VOLUME}
        for path, info in self.stats.items():
            versions[path] = " ".join((self.digest(path), *attributes(info)))
        return versions


@contextlib.contextmanager
def open_tree(image: ImagePath) -> Iterator[ImageTree]:
    with contextlib.ExitStack() as opened:
        top = None
        if image.layers:
            root = open_image_root(image.layers)
            opened.callback(os.close, root)
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                top = sc.openat2(root, image.path, secure_join.DIRECTORY, secure_join.INSIDE)
                opened.callback(os.close, top)
        yield ImageTree(top)


def copy_with_versions(image: ImagePath, data: Path) -> dict[str, str] | None:
    """Like `copy_up`, but return `ImageTree.versions`, or None if nothing was copied."""
    versions = {}

    def note(path: str, info: os.stat_result, fd: int) -> None:
        if _fits_in_record(path):
            versions[path] = " ".join((_digest(path, info.st_mode, fd), *attributes(info)))

    return versions if copy_up(image.layers, image.path, data, note) else None


def _digest(path: str, mode: int, fd: int) -> str:
    if stat.S_ISDIR(mode):
        return rules.DIRECTORY
    if stat.S_ISLNK(mode):
        return rules.link_digest(path, os.readlink("", dir_fd=fd))
    return file_digest(fd)


def file_digest(fd: int) -> str:
    """Return SIZE:HASH. With the size, a file that has grown need not be read to be told apart."""
    size = os.fstat(fd).st_size
    digest = hashlib.sha256()
    for offset in range(0, size, _BLOCK):
        digest.update(os.pread(fd, min(_BLOCK, size - offset), offset))
    return f"{size}:{digest.hexdigest()[:32]}"


def attributes(info: os.stat_result | ImageStat) -> tuple[str, str]:
    """Return the mode and the owner, as a version has them."""
    return f"{stat.S_IMODE(info.st_mode):o}", f"{info.st_uid}:{info.st_gid}"


def _fits_in_record(name: str) -> bool:
    """Say whether JSON can hold `name`. Other files stay as they are, and count as written."""
    try:
        name.encode()
    except UnicodeEncodeError:
        return False
    return True
