"""Creates the tar archive that `shoal build` sends: usually a directory without its ignored files.

The archive is created while it is sent, so it needs no space on the disk.
"""

import contextlib
import hashlib
import os
import stat
import tarfile
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from pathlib import Path
from typing import IO, NamedTuple

from cli.client.errors import CliError
from cli.flags import bounded_read
from common.docker.dockerignore import FILE, DockerIgnore, dockerignore_names

CHUNK = 1024 * 1024
# Name in the archive for a Dockerfile from standard input, from another directory, or behind a link
_ELSEWHERE = ".dockerfile-from-elsewhere"
_PACKED = (b"\x1f\x8b", b"BZh", b"\xfd7zXZ")
_READ = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a link or pipe may have taken a file's place


class Header(NamedTuple):
    """What a tar says about a file. A `TarInfo` costs more than reading a small file."""

    name: str
    type: bytes
    mode: int
    size: int = 0
    linkname: str = ""
    mtime: int = 0


Piece = Header | bytes  # the header of a file, or some of its data
Linked = dict[tuple[int, int], str]  # the first name of each file with hard links, by its inode


class ContextArchive(NamedTuple):
    """The build context as a tar archive, and the name of the Dockerfile in it.

    After the last chunk of a directory, `digest` returns a digest of its files without their times.
    """

    chunks: Iterator[bytes]
    dockerfile: str
    digest: Callable[[], str] = str


class ContextFiles:
    """The files of a directory that belong to a build context, and `more` by name."""

    def __init__(
        self, directory: Path, ignored: DockerIgnore, dockerfile: str, more: dict[str, bytes]
    ) -> None:
        self._directory, self._ignored = directory, ignored
        self.prefix = os.path.join(directory, "").removeprefix("./")
        self.dockerfile, self.more = dockerfile, more
        # The daemon needs these files, and removes them itself if they are ignored.
        self.always = {dockerfile, FILE, *dockerignore_names(dockerfile)}
        self.ending = b"".join(_text(name, data) for name, data in more.items()) + _END

    def tar_members(self, paths: Iterable[str] = ()) -> Iterator[Piece]:
        """Yield the files at `paths`, or all. In a tar, `ending` follows. Raises CliError."""
        linked: Linked = {}
        with self.explaining_errors():
            named = [(path, stat.S_ISREG(os.lstat(self.prefix + path).st_mode)) for path in paths]
            for path, is_regular in named or self.walk():
                yield from self.member(path, is_regular, linked)

    def walk(self) -> Iterator[tuple[str, bool]]:
        """Yield each path, and whether it is a regular file. Raises OSError."""
        return _walk(self._directory, "", self._ignored, self.always)

    def member(self, path: str, is_regular: bool, linked: Linked) -> Iterator[Piece]:
        """Yield the header and data of one file. Raises CliError and OSError."""
        if is_regular:
            return _file(self.prefix + path, path, linked)
        return _other(self.prefix + path, path)

    @contextlib.contextmanager
    def explaining_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            name = error.filename or self._directory
            raise CliError(f"cannot read {name}: {error.strerror}; ignore it in {FILE}?") from error

    def to_archive(self) -> ContextArchive:
        total = hashlib.sha256()

        def chunks() -> Iterator[bytes]:
            waiting = bytearray()  # each chunk costs a frame of HTTP, and one of the multiplexer
            for piece in self.tar_members():
                total.update(encode_for_digest(piece))
                waiting += encode_for_tar(piece)
                if len(waiting) >= CHUNK // 16:
                    yield bytes(waiting)
                    waiting.clear()
            total.update(self.ending)
            yield bytes(waiting + self.ending)

        return ContextArchive(chunks(), self.dockerfile, total.hexdigest)


def archive_directory(directory: Path, dockerfile: str, stdin: IO[bytes]) -> ContextArchive:
    return select_files(directory, dockerfile, stdin).to_archive()


def select_files(directory: Path, dockerfile: str, stdin: IO[bytes]) -> ContextFiles:
    """Return the files of a directory's build context. Raises CliError.

    `dockerfile` is a path, "" for the Dockerfile in the directory, or "-" for standard input.
    """
    if not directory.is_dir():
        raise CliError(
            f"{directory} is not a directory: name the directory with the files for the build (for "
            "a Git repository, clone it first)"
        )
    extra, name, listings = b"", "Dockerfile", [directory / FILE]
    if dockerfile == "-":
        extra, name = _dockerfile_from(stdin), _ELSEWHERE
        if not extra:
            raise CliError("standard input is empty: send a Dockerfile")
    else:
        if not (directory / name).exists() and (directory / name.lower()).exists():
            name = name.lower()
        path = Path(dockerfile) if dockerfile else directory / name
        if not path.exists() or path.is_dir():
            raise CliError(f"there is no {path}: name the Dockerfile with -f")
        real, root = path.resolve(), directory.resolve()
        listings[:0] = [Path(f"{one}{FILE}") for one in ((path, real) if dockerfile else (path,))]
        # The daemon may not get the target of a link.
        if real.is_relative_to(root) and not path.is_symlink():
            name = real.relative_to(root).as_posix()
        else:
            extra, name = _read(path), _ELSEWHERE
            if not extra:
                raise CliError(f"{path} is empty: a Dockerfile needs a line with FROM")
    text = _ignored(listings)
    more = {}
    # Add the Dockerfile and a .dockerignore file for it, which lists both: COPY must ignore them.
    if extra:
        own = f"{name}{FILE}"
        more = {name: extra, own: f"{text}\n{name}\n{own}\n".encode()}
    return ContextFiles(directory, DockerIgnore(text), name, more)


def encode_for_tar(piece: Piece) -> bytes:
    return piece if isinstance(piece, bytes) else _head(piece)


def encode_for_digest(piece: Piece) -> bytes:
    if isinstance(piece, bytes):
        return piece
    name, kind, mode, size, linkname, _ = piece
    return b"(%a, %a, %d, %d, %a)" % (name, kind, _counted(mode), size, linkname)


def _counted(mode: int) -> int:
    """Return a mode as with the umask 022, because many systems check sources out with 002."""
    return mode if mode & stat.S_IWOTH else mode & ~stat.S_IWGRP


def archive_from_stream(source: IO[bytes], dockerfile: str) -> ContextArchive:
    """Return the build context from standard input. Raises CliError.

    If the input is not a tar archive, it is used as a Dockerfile without other files.
    """
    begin = source.read(tarfile.BLOCKSIZE)
    is_tar = begin[257:262] == b"ustar" or begin.startswith(_PACKED)
    if is_tar:
        rest = iter(lambda: source.read(CHUNK), b"")
        return ContextArchive(_chain(begin, rest), dockerfile or "Dockerfile")
    if not begin.strip():
        raise CliError("standard input is empty: send a Dockerfile, or a tar with one in it")
    text = begin + _dockerfile_from(source)
    return ContextArchive(_chain(_text("Dockerfile", text), iter([_END])), "Dockerfile")


_END = bytes(2 * tarfile.BLOCKSIZE)


def _chain(begin: bytes, rest: Iterator[bytes]) -> Iterator[bytes]:
    yield begin
    yield from rest


def _dockerfile_from(stdin: IO[bytes]) -> bytes:
    try:
        return bounded_read.read_all(stdin)
    except OSError as error:
        raise CliError(f"cannot read a Dockerfile from standard input: {error.strerror}") from error


def _read(path: Path) -> bytes:
    try:
        return bounded_read.read_bytes(path)
    except OSError as error:
        raise CliError(f"cannot read {path}: {error.strerror}") from error


def _ignored(listings: list[Path]) -> str:
    """Return the text of the first of these files that exists, or "". Raises CliError."""
    for path in listings:
        if path.is_file():
            try:
                text = _read(path).decode()
                DockerIgnore(text)
            except ValueError as error:
                raise CliError(f"{path}: {error}") from error
            return text
    return ""


def _walk(
    directory: Path, below: str, ignored: DockerIgnore, always: set[str]
) -> Iterator[tuple[str, bool]]:
    """Yield each path of the context, and whether it is a regular file."""
    try:
        entries = sorted(os.scandir(directory / below), key=attrgetter("name"))
    except (PermissionError, FileNotFoundError):
        if below and below in ignored:  # it is only searched for exceptions
            return
        raise
    above = f"{below}/" if below else ""
    for entry in entries:
        path = above + entry.name
        out = path in ignored and path not in always
        if not out:
            yield path, entry.is_file(follow_symlinks=False)
        if entry.is_dir(follow_symlinks=False):
            holds = any(name.startswith(f"{path}/") for name in always)
            if not out or ignored.may_include_below(path) or holds:
                for inner in _walk(directory, path, ignored, always):
                    # Send an ignored directory if it contains a file that is not ignored. This
                    # preserves the directory's mode and time.
                    if out:
                        yield path, False
                        out = False
                    yield inner


def _other(path: str, name: str) -> Iterator[Piece]:
    """Yield the tar header of a symlink or directory. Special files are left out."""
    info = os.lstat(path)
    mode, mtime = stat.S_IMODE(info.st_mode), int(info.st_mtime)
    if stat.S_ISLNK(info.st_mode):
        yield Header(name, tarfile.SYMTYPE, mode, 0, os.readlink(path), mtime)
    elif stat.S_ISDIR(info.st_mode):
        yield Header(name, tarfile.DIRTYPE, mode, 0, "", mtime)
    elif stat.S_ISREG(info.st_mode):  # such as a file that is mounted over something else
        yield from _file(path, name, {})


def _file(path: str, name: str, linked: Linked) -> Iterator[Piece]:
    source = os.open(path, _READ)  # `open` takes longer than reading a small file
    try:
        info = os.fstat(source)
        if not stat.S_ISREG(info.st_mode):  # such as /dev/null, mounted over a file to hide it
            yield from _other(path, name)
            return
        mode, mtime, left = stat.S_IMODE(info.st_mode), int(info.st_mtime), info.st_size
        first = linked.setdefault((info.st_dev, info.st_ino), name) if info.st_nlink > 1 else name
        if first != name:
            yield Header(name, tarfile.LNKTYPE, mode, 0, first, mtime)
            return
        yield Header(name, tarfile.REGTYPE, mode, left, "", mtime)
        while left:
            piece = os.read(source, min(CHUNK, left))
            if not piece:
                raise CliError(f"{path} became shorter while it was sent; build again")
            left -= len(piece)
            yield piece if left else piece + bytes(-info.st_size % tarfile.BLOCKSIZE)
    finally:
        os.close(source)


def _text(name: str, data: bytes) -> bytes:
    return (
        _head(Header(name, tarfile.REGTYPE, 0o644, len(data)))
        + data
        + bytes(-len(data) % tarfile.BLOCKSIZE)
    )


def _head(header: Header) -> bytes:
    member = tarfile.TarInfo(header.name)
    member.type, member.mode, member.size = header.type, header.mode, header.size
    member.linkname, member.mtime = header.linkname, header.mtime
    return member.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape")
