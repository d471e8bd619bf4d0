"""Reads the client's files through BuildKit's protocol for file transfers (fsutil).

The client first lists all its files. Directories come before their contents. A file's number is its
position in this list. Then this module requests the files' contents by number. Small files are
requested together.
"""

import io
import stat
import tarfile
from collections.abc import AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any
from urllib.parse import quote_plus

import msgspec

from common.errors import Invalid
from node.buildkit.messages import FILES, UPLOAD
from node.buildkit.session import BuildKitSession
from worker.engine.filesystem.tar_writer import CAPABILITY

STAT, ASK, DATA, END, ERROR = range(5)  # types of packets
_AT_ONCE = 1 << 20  # highest total size of small files that are requested together, in bytes
_FILES_AT_ONCE = 200  # highest number of files that are requested together
_LINKS_MAX = 40  # symbolic links in one path, as in Linux

# Bits of Go's os.FileMode, in addition to the permissions.
_DIRECTORY, _LINK, _DEVICE, _PIPE, _SOCKET = 1 << 31, 1 << 27, 1 << 26, 1 << 25, 1 << 24
_CHARACTERS = 1 << 21
_BITS = ((1 << 23, stat.S_ISUID), (1 << 22, stat.S_ISGID), (1 << 20, stat.S_ISVTX))
_SPECIAL = {_DIRECTORY: tarfile.DIRTYPE, _LINK: tarfile.SYMTYPE, _PIPE: tarfile.FIFOTYPE}


class _File(msgspec.Struct, frozen=True):
    """A file of the client. `number` is needed to request its contents (-1: it has no contents)."""

    info: tarfile.TarInfo
    number: int


async def stream_directory_tar(
    session: BuildKitSession,
    directory: str,
    ignored: Sequence[str] = (),
    only: Collection[str] = (),
) -> AsyncIterator[bytes]:
    """Yield a tar of the client's `directory`. Raises Invalid, Unavailable.

    Files that match the patterns in `ignored` are left out. With `only`, the tar contains only
    these files and directories, the directories above them, and the targets of symbolic links among
    them.
    """
    wanted = [("dir-name", directory)]
    wanted += _listed("exclude-patterns", ignored) + _listed("followpaths", only)
    async with session.open_stream(FILES, wanted) as stream:
        files = [file async for file in _read_list(stream)]
        for group in _groups(files):
            async for piece in _contents(stream, group):
                yield piece
        # Without this message, the client would reset the stream.
        await stream.send_message({"type": END}, end=True)
        while await stream.recv_message() is not None:
            pass
    yield bytes(2 * tarfile.BLOCKSIZE)


async def stream_uploaded_tar(session: BuildKitSession, path: str) -> AsyncIterator[bytes]:
    """Yield the tar that the client offers, as in `docker build - <TAR`."""
    async with session.open_stream(UPLOAD, [("urlpath", path)], only_listen=True) as stream:
        while (piece := await stream.recv_message()) is not None:
            yield piece["data"]


async def read_files(
    session: BuildKitSession, directory: str, names: Collection[str]
) -> dict[str, bytes]:
    """Return the contents of the files `names` in the client's `directory`.

    Missing files are left out.
    """
    archive = io.BytesIO()
    async for piece in stream_directory_tar(session, directory, only=names):
        archive.write(piece)
    archive.seek(0)
    found = {}
    with tarfile.open(fileobj=archive) as tar:
        members = {info.name: info for info in tar}
        for name in names:
            info = _followed(members, name)
            if info is not None and (file := tar.extractfile(info)) is not None:
                found[name] = file.read()
    return found


def _followed(members: Mapping[str, tarfile.TarInfo], path: str) -> tarfile.TarInfo | None:
    """Return the member to which `path` leads, or None. tarfile follows no links to directories."""
    done: list[str] = []
    left, links = path.split("/"), 0
    while left:
        part = left.pop(0)
        info = members.get("/".join([*done, part]))
        if part == "..":
            del done[-1:]
        elif info is not None and (info.issym() or info.islnk()):
            if (links := links + 1) > _LINKS_MAX:
                return None
            if info.islnk() or info.linkname.startswith("/"):
                done.clear()
            left[:0] = info.linkname.split("/")
        elif part not in ("", "."):
            done.append(part)
    return members.get("/".join(done))


def _listed(name: str, values: Collection[str]) -> list[tuple[str, str]]:
    """Encode values as gRPC metadata, which can only contain printable ASCII."""
    if all(value.isascii() and value.isprintable() for value in values):
        return [(name, value) for value in values]
    return [(name, quote_plus(value)) for value in values] + [(f"{name}-encoded", "1")]


async def _next(stream: Any) -> dict[str, Any]:
    packet: dict[str, Any] | None = await stream.recv_message()
    if packet is None:
        raise Invalid("the client has stopped sending its files")
    if packet["type"] == ERROR:
        raise Invalid(
            f"the client cannot send its files: {packet['data'].decode(errors='replace')}"
        )
    return packet


async def _read_list(stream: Any) -> AsyncIterator[_File]:
    number = 0
    while (told := (await _next(stream))["stat"]) is not None:
        if (info := _info(told)) is not None:
            has_contents = info.type == tarfile.REGTYPE and info.size
            yield _File(info, number if has_contents else -1)
        number += 1


def _info(told: dict[str, Any]) -> tarfile.TarInfo | None:
    """Return the tar header for a file, or None for a socket, which a tar cannot contain."""
    mode, info = told["mode"], tarfile.TarInfo(told["path"])
    if mode & _SOCKET:
        return None
    info.mode = mode & 0o777 | sum(ours for theirs, ours in _BITS if mode & theirs)
    info.mtime = told["changed"] // 10**9
    info.linkname = told["link"]
    if mode & _DEVICE:
        info.type = tarfile.CHRTYPE if mode & _CHARACTERS else tarfile.BLKTYPE
        info.devmajor, info.devminor = told["major"], told["minor"]
        return info
    for bit, kind in _SPECIAL.items():
        if mode & bit:
            info.type = kind
            return info
    if info.linkname:
        info.type = tarfile.LNKTYPE
    else:
        info.size = told["size"]
        info.pax_headers = {
            f"SCHILY.xattr.{CAPABILITY}": one["value"].decode(errors="surrogateescape")
            for one in told["attributes"]
            if one["name"] == CAPABILITY
        }
    return info


def _groups(files: Iterable[_File]) -> Iterator[list[_File]]:
    """Group the files that are requested together. A large file gets a group of its own."""
    group: list[_File] = []
    size = 0
    for file in files:
        if group and (size + file.info.size > _AT_ONCE or len(group) == _FILES_AT_ONCE):
            yield group
            group, size = [], 0
        group.append(file)
        size += file.info.size
    if group:
        yield group


async def _contents(stream: Any, group: list[_File]) -> AsyncIterator[bytes]:
    """Request the files of a group, and yield them in tar format."""
    for file in group:
        if file.number >= 0:
            await stream.send_message({"type": ASK, "id": file.number})
    if len(group) == 1 and group[0].info.size > _AT_ONCE:
        async for piece in _large(stream, group[0].info):
            yield piece
        return
    bodies = {file.number: bytearray() for file in group if file.number >= 0}
    left = set(bodies)
    while left:
        packet = await _next(stream)
        if packet["id"] not in left:
            raise Invalid("the client has sent a file that it was not asked for")
        bodies[packet["id"]] += packet["data"]
        if not packet["data"]:
            left.remove(packet["id"])
    for file in group:
        body = bodies.get(file.number, b"")
        # For an unreadable file, clients send nothing instead of an error.
        if file.number in bodies and not body:
            raise Invalid(f"{file.info.name} cannot be read by the client, or has become empty")
        file.info.size = len(body)  # the size may have changed since the client listed the file
        yield _head(file.info) + body + _padding(len(body))


async def _large(stream: Any, info: tarfile.TarInfo) -> AsyncIterator[bytes]:
    """Yield a large file without holding it in memory.

    Bytes beyond the announced size are dropped.
    """
    yield _head(info)
    left = info.size
    while data := (await _next(stream))["data"]:
        yield data[:left]
        left -= min(len(data), left)
    if left:
        raise Invalid(f"{info.name} has become shorter while it was sent")
    yield _padding(info.size)


def _head(info: tarfile.TarInfo) -> bytes:
    return info.tobuf(tarfile.PAX_FORMAT, errors="surrogateescape")


def _padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)
