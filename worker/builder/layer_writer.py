"""Writes the layer of a COPY, ADD or WORKDIR as a tar archive.

Its functions block: call them in a thread. The files of the image do not change. They are only
read, to resolve symbolic links and to copy the attributes of directories into the layer.
"""

import itertools
import os
import posixpath
import stat
import tarfile
from collections.abc import Iterable
from typing import IO

from common.errors import Invalid
from worker.builder.chmod_flag import Change
from worker.builder.file_tree import FileEntry, open_entry, relative_path_of_fd
from worker.engine.filesystem.tar_extractor import FileOwner
from worker.engine.filesystem.tar_writer import build_tar_header
from worker.images.tar.fast_tar_writer import FastTarWriter
from worker.images.tar.tar_reader import (
    ChunkReader,
    decompress_stream,
    iter_members,
    max_unpacked_bytes,
    open_tar,
    read_member,
)
from worker.images.tar.unpack import MAX_DEPTH, WHITEOUT

_XATTR = "SCHILY.xattr."
_MAX_LINKS = 40  # maximum number of symbolic links in one path, as in Linux


class LayerWriter:
    """Writes the files of one layer."""

    def __init__(
        self,
        image: int,
        out: FastTarWriter,
        now: int,
        owner: FileOwner | None,
        mode: Change | None,
    ) -> None:
        """Prepare a layer. `image` is the descriptor of the image's root directory.

        `owner` and `mode` replace the owners and modes of the files.
        """
        self._image = image
        self._tar = out
        self._now = now
        self._owner = owner
        self._mode = mode
        # The directories in the layer: path -> the group that new directories inherit, if it is
        # setgid.
        self._directories: dict[str, int | None] = {"": None}
        self._new: set[str] = (
            set()
        )  # paths of the directories in the layer that are not in the image
        # The files and links in the layer: path -> target of a symbolic link, "" for other files.
        self._files: dict[str, str] = {}
        # The files to which hard links can lead: device and inode -> path, and the reverse.
        self._links: dict[tuple[int, int], str] = {}
        self._inodes: dict[str, tuple[int, int]] = {}

    def reset_hard_links(self) -> None:
        """As in Docker, hard links connect only files that come from the same source."""
        self._links.clear()
        self._inodes.clear()

    def is_directory(self, path: str) -> bool:
        """Whether the image or this layer has a directory at `path`, or a link to a directory."""
        path = self.resolve_path(path)
        return path in self._directories or self._is_true_directory(path)

    def resolve_path(self, path: str) -> str:
        """Return where `path` leads, even if nothing is there yet. Raises Invalid."""
        return self._inside("", path, follow_last=True)

    def ensure_directory(self, path: str, modified: float | None = None, mode: int = 0o755) -> str:
        """Return the real path of the directory `path`, and create what is missing with `mode`.

        With `modified`, the directory gets this time, unless it is in the layer already. Raises
        Invalid if `path` leads to a file of the image or the layer.
        """
        path = self.resolve_path(path)
        for above in itertools.accumulate(path.split("/"), posixpath.join):
            if above not in self._directories:
                member = self._from_image(above) or self._new_directory(above, mode)
                if above == path and modified is not None:
                    member.mtime = modified
                self._append(member)
        return path

    def add_directory(self, entry: FileEntry, directory: str, name: str) -> str:
        """Add a directory with the attributes of `entry`, and return its real path. Raises Invalid.

        `directory` is a path that the method `directory` has returned.
        """
        path = f"{directory}/{name}".lstrip("/")
        if path in self._files:
            raise Invalid(f"cannot copy to non-directory: /{path}")
        path = self.resolve_path(path)
        self.ensure_directory(posixpath.dirname(path))
        is_new = path not in self._directories and self._from_image(path) is None
        if not path or (entry.is_implied and not is_new):
            return self.ensure_directory(path)
        if is_new:
            self._new.add(path)
        member = build_tar_header(entry.fd, entry.info, path)
        assert member is not None
        member.mode = self._mode_of(member)
        self._write(member)
        return path

    def _link(self, directory: str, name: str) -> str:
        """Return the target of the symbolic link `name` in `directory`, or "" if it is none."""
        target = self._files.get(f"{directory}/{name}".lstrip("/"))
        if target is not None or directory in self._new:
            return target or ""
        try:
            with open_entry(self._image, directory) as found:
                return os.readlink(name, dir_fd=found.fd)
        except OSError:
            return ""

    def _from_image(self, path: str) -> tarfile.TarInfo | None:
        """Return the header of the image's directory at a real path; None if nothing is there.

        Raises Invalid if a file is there.
        """
        if posixpath.dirname(path) in self._new:
            return None
        try:
            with open_entry(self._image, path) as found:
                if not found.is_directory:
                    raise Invalid(f"cannot copy to non-directory: /{path}")
                return build_tar_header(found.fd, found.info, path)
        except FileNotFoundError:
            return None

    def _new_directory(self, path: str, mode: int) -> tarfile.TarInfo:
        """Return the header of a directory as mkdir and then chown would leave it."""
        member = tarfile.TarInfo(path)
        member.type, member.mode, member.mtime = tarfile.DIRTYPE, mode, self._now
        if (group := self._directories[posixpath.dirname(path)]) is not None:
            member.mode, member.gid = mode | stat.S_ISGID, group
        if self._owner is not None:
            member.uid, member.gid = self._owner
        self._new.add(path)
        return member

    def _mode_of(self, member: tarfile.TarInfo) -> int:
        return self._mode(member.mode, member.isdir()) if self._mode else member.mode

    def add_file(self, entry: FileEntry, directory: str, name: str) -> None:
        """Add a file to the layer. Raises Invalid.

        `directory` is a path that the method `directory` has returned.
        """
        path = f"{directory}/{name}".lstrip("/")
        member = entry.tar_header(path)
        if member is None:
            return  # a socket, which layers cannot contain
        if not member.issym():
            member.mode = self._mode_of(member)
        self._check_no_directory(directory, name)
        if not member.isreg():
            self._write(member)
            return
        inode = entry.info.st_dev, entry.info.st_ino
        if (known := self._links.get(inode, path)) != path:
            member.type, member.linkname, member.size = tarfile.LNKTYPE, known, 0
            self._write(member)
            return
        self._write(member, entry.chunks())
        if entry.info.st_nlink > 1:
            self._links[inode], self._inodes[path] = path, inode

    def add_heredoc(self, text: bytes, directory: str, name: str) -> None:
        """Add a file whose content is a text in the Dockerfile. Raises Invalid."""
        self._check_no_directory(directory, name)
        member = tarfile.TarInfo(f"{directory}/{name}".lstrip("/"))
        member.size, member.mtime = len(text), self._now
        member.mode = 0o644
        member.mode = self._mode_of(member)
        self._write(member, [text])

    def unpack_archive(self, source: IO[bytes], size: int, directory: str) -> None:
        """Unpack an archive of `size` bytes into `directory` in the layer. Raises Invalid.

        As in Docker, files below a symbolic link go to its target, and existing directories get the
        attributes of those in the archive.
        """
        left = max_unpacked_bytes(size)
        try:
            with open_tar(source) as archive:
                for member in iter_members(archive):
                    left -= member.size
                    if left < 0:
                        raise Invalid(
                            "the archive unpacks to more than 100 times its size; unpack it "
                            "yourself, and copy the files"
                        )
                    self._add_member(archive, member, directory)
        except (tarfile.TarError, EOFError, ValueError, OverflowError) as error:
            raise Invalid(f"the archive is damaged: {error}") from error

    def _add_member(self, archive: tarfile.TarFile, member: tarfile.TarInfo, top: str) -> None:
        clean = _clean(member.name)
        path = self._inside(top, clean, follow_last=False)
        # As in Docker, a directory replaces an earlier file of the archive with the same name.
        if member.isdir() and self._files.get(path) != "":
            path = self._inside(top, clean, follow_last=True)
        if path == top:
            return  # the target directory keeps its attributes
        made = tarfile.TarInfo(path)
        for field in ("type", "mode", "uid", "gid", "mtime", "size", "devmajor", "devminor"):
            setattr(made, field, getattr(member, field))
        if member.isreg():
            made.type = tarfile.REGTYPE  # a sparse file is written with its holes filled
        made.linkname = member.linkname
        made.pax_headers = {k: v for k, v in member.pax_headers.items() if k.startswith(_XATTR)}
        if member.islnk():
            made.linkname = self._inside(top, _clean(member.linkname), follow_last=False)
        directory, _, name = path.rpartition("/")
        self.ensure_directory(directory)
        if member.isdir():
            if not self._is_true_directory(path):
                self._new.add(path)
            self._write(made)
            return
        self._check_no_directory(directory, name)
        self._write(made, read_member(archive, member) if member.isreg() else ())

    def _inside(self, top: str, path: str, *, follow_last: bool) -> str:
        """Return where `path` leads in the directory `top`, without symbolic links. Raises Invalid.

        As in Docker, links are followed as if `top` were the root directory, so none leads out of
        it. `follow_last`: whether to follow the last part of `path`, too.
        """
        place, parts, links = top, path.split("/")[::-1], 0
        while parts:
            name = parts.pop()
            if name == "..":
                place = place if place == top else place.rpartition("/")[0]
            if name in ("", ".", ".."):
                continue
            here = f"{place}/{name}".lstrip("/")
            if here.count("/") >= MAX_DEPTH:
                raise Invalid(f"{path[:80]!r}… is more than {MAX_DEPTH} directories deep")
            if here in self._directories or not (parts or follow_last):
                place = here
            elif target := self._link(place, name):
                links += 1
                if links > _MAX_LINKS:
                    raise Invalid(f"{path[:80]!r} has more than {_MAX_LINKS} links")
                if target.startswith("/"):
                    # If the link already leads to a place in `top`, keep this place.
                    place, target = top, f"{target}/".removeprefix(f"/{top}/")
                parts += target.split("/")[::-1]
            elif here in self._files:
                raise Invalid(f"cannot copy to non-directory: /{here}")
            else:
                place = here
        return place

    def _check_no_directory(self, directory: str, name: str) -> None:
        """Raise Invalid if a file `name` in `directory` would replace a directory."""
        path = f"{directory}/{name}".lstrip("/")
        if path in self._new or (directory not in self._new and self._is_true_directory(path)):
            raise Invalid(f"cannot overwrite directory /{path} with a file")

    def _is_true_directory(self, path: str) -> bool:
        try:
            with open_entry(self._image, path) as found:
                return found.is_directory and relative_path_of_fd(self._image, found.fd) == path
        except OSError:
            return False

    def _write(self, member: tarfile.TarInfo, content: Iterable[bytes] = ()) -> None:
        if self._owner is not None:
            member.uid, member.gid = self._owner
        self._append(member, content)

    def _append(self, member: tarfile.TarInfo, content: Iterable[bytes] = ()) -> None:
        if member.name.rpartition("/")[2].startswith(WHITEOUT):
            raise Invalid(
                f"/{member.name} cannot be copied: names that begin with {WHITEOUT} mean removed "
                "files in images; rename it"
            )
        self._files.pop(member.name, None)
        if (inode := self._inodes.pop(member.name, None)) is not None:
            del self._links[inode]  # no later file may become a hard link to the one replaced here
        if member.isdir():
            self._directories[member.name] = member.gid if member.mode & stat.S_ISGID else None
        else:
            self._files[member.name] = member.linkname if member.issym() else ""
        self._tar.add_chunks(member, content)


def is_archive(source: IO[bytes]) -> bool:
    """Whether a file is a tar archive, perhaps compressed.

    This is also true for an incomplete archive. The build then fails when it unpacks the archive,
    and does not copy it as an ordinary file.
    """
    try:
        first = ChunkReader(decompress_stream(source)).read(tarfile.BLOCKSIZE)
        tarfile.TarInfo.frombuf(first, "utf-8", "surrogateescape")
    except (tarfile.TarError, Invalid):
        return False
    else:
        return True
    finally:
        source.seek(0)


def _clean(name: str) -> str:
    clean = posixpath.normpath(f"/{name}").strip("/")
    if ".." in name.split("/"):
        raise Invalid(f"{name!r} in the archive leads out of the target")
    return clean
