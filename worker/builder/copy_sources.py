"""Selects the files of a COPY or ADD. Its functions block: call them in a thread.

The cache key and the layer are both made from `walk_source`, so they cannot disagree about the
files.

With --parents, the source is the directory before `/./`, or else the root. The rest of the path is
a pattern that selects files in this directory, as --exclude deselects them.
"""

import contextlib
import itertools
import posixpath
from collections.abc import Callable, Iterator, Sequence

import msgspec

from common.docker.dockerignore import DockerIgnore, compile_glob, compile_recursive_glob
from common.errors import Invalid
from worker.builder.context_paths import (
    Used,
    clean_path,
    glob_base_directory,
    is_glob,
    overlaps_other_paths,
)
from worker.builder.file_tree import (
    FileEntry,
    exists,
    glob_paths,
    hash_entries,
    is_directory,
    open_entry,
    relative_path_of_fd,
    walk,
)
from worker.builder.http_source import is_url
from worker.builder.image_state import hash_strings
from worker.dockerfile.instructions import Copy


class CopySource(msgspec.Struct, frozen=True, kw_only=True):
    """A file or directory to copy: `path` under the directory with descriptor `root`.

    `only`: the pattern for the files to copy from a directory; "" for all. `packed`: whether to
    unpack the file if it is an archive. `revision`: stands for the files in the cache key.
    `visit`: chooses among the paths of a whole directory; see `walk`.
    """

    root: int
    path: str
    only: str = ""
    packed: bool = False
    revision: str = ""
    visit: Callable[[str], bool] | None = None

    @property
    def name(self) -> str:
        return posixpath.basename(self.path)


def select_sources(
    root: int, do: Copy, downloads: Sequence[CopySource] = (), used: Used = lambda: ["."]
) -> tuple[list[CopySource], str]:
    """Return the sources of a COPY or ADD, and a digest of them for the build cache.

    `root`: descriptor of the directory that has the files. `do`: the instruction, with its
    variables replaced by their values. `downloads`: one source for each URL. Raises Invalid.
    """
    if do.checksum and (do.inline or not all(map(is_url, do.sources))):
        raise Invalid("--checksum needs a URL as the source: check other files in a RUN")
    found: list[CopySource] = []
    downloaded = iter(downloads)
    try:
        for text in do.sources:
            found += [next(downloaded)] if do.add and is_url(text) else _find(root, do, text, used)
        return found, _digest(found, do)
    except ValueError as error:
        raise Invalid(str(error)) from error


def whole_directory(root: int, do: Copy) -> CopySource | None:
    """Return the source of a COPY or ADD, if it is one directory with no symlink in its path."""
    if len(do.sources) != 1 or do.stage or do.inline or do.exclude or do.parents or do.checksum:
        return None
    [text] = do.sources
    path = clean_path(text)
    if is_url(text) or is_glob(path) or "\\" in path:
        return None
    if not is_directory(root, path):
        return None
    with open_entry(root, path) as top:
        if relative_path_of_fd(root, top.fd) != path:
            return None
    [source] = _find(root, do, text, list)
    return source


def digest_with(source: CopySource, do: Copy, files: str) -> str:
    """Return the digest of `select_sources` for one source whose files are hashed already."""
    return _digest([msgspec.structs.replace(source, revision=files)], do)


def _find(root: int, do: Copy, text: str, used: Used) -> list[CopySource]:
    only = ""
    if do.parents:
        text, only = text.split("/./", 1) if "/./" in text else ("", text)
    path, only = clean_path(text), clean_path(only)
    if is_glob(path):
        paths = glob_paths(root, path)
        if not paths:
            _check_optional(root, do, path, used)
    else:
        paths = [path.replace("\\", "")]
        if not is_directory(root, paths[0]) and only:
            raise _missing(do, paths[0])
        named = clean_path(f"{path}/{only}").replace("\\", "")
        if only and not is_glob(only) and not exists(root, named):
            raise _missing(do, named)
    packed = do.add and do.unpack is not False
    return [
        CopySource(root=root, path=one, only=only, packed=packed)
        for one in paths
        if not only or is_directory(root, one)
    ]


def _check_optional(root: int, do: Copy, pattern: str, used: Used) -> None:
    """Raise Invalid unless `pattern` may match nothing.

    BuildKit needs the pattern's directory, and has only those from which the build reads files.
    """
    directory = glob_base_directory(pattern)
    if not is_directory(root, directory):
        raise _missing(do, directory)
    if directory and not overlaps_other_paths(pattern, used()):
        raise Invalid(f"no file matches {pattern}: create the files first, or correct the pattern")


def _missing(do: Copy, path: str) -> Invalid:
    where = "" if do.stage else "file not found in build context or excluded by .dockerignore: "
    return Invalid(f"{where}stat {path}: file does not exist")


def _digest(found: Sequence[CopySource], do: Copy) -> str:
    """Return `file:DIGEST`, `dir:DIGEST` or `multi:DIGEST`. Raises Invalid, ValueError."""
    parts = []
    for source in found:
        try:
            with open_entry(source.root, source.path) as top:
                kind, name = ("dir", "") if top.is_directory else ("file", source.name)
                total = source.revision or hash_entries(
                    walk_source(source, top, do), bool(do.stage)
                )
        except FileNotFoundError:
            raise _missing(do, source.path) from None
        parts.append(f"{kind}:{hash_strings(name, str(source.packed), total)}")
    parts += [f"text:{hash_strings(text.name, text.content)}" for text in do.inline]
    return parts[0] if len(parts) == 1 else f"multi:{hash_strings(*parts)}"


def walk_source(source: CopySource, top: FileEntry, do: Copy) -> Iterator[FileEntry]:
    """Yield what `do` copies of `source`, which is open as `top`: directories before their content.

    Raises Invalid, ValueError.
    """
    try:
        excluded = DockerIgnore("\n".join(do.exclude))
    except ValueError as error:
        raise Invalid(f"--exclude: {error}") from error
    if not top.is_directory:
        if source.name not in excluded:
            yield top
        return
    yield top
    if not source.only and not do.exclude:  # the usual case, which is much quicker this way
        yield from itertools.islice(walk(top, source.visit), 1, None)
        return
    only = _Pattern(source.only)

    def may_lead_to_files(path: str) -> bool:
        return only.may_match_below(path) and (excluded.has_exceptions or path not in excluded)

    parents: list[FileEntry] = []  # not selected themselves, and nothing in them is so far
    for entry in _candidates(source, top, may_lead_to_files):
        while parents and not entry.path.startswith(f"{parents[-1].path}/"):
            parents.pop()
        if only.matches(entry.path) and entry.path not in excluded:
            yield from (parent._replace(is_implied=True) for parent in parents)
            parents.clear()
            yield entry
        elif entry.is_directory:
            parents.append(entry)


def _candidates(
    source: CopySource, top: FileEntry, visit: Callable[[str], bool]
) -> Iterator[FileEntry]:
    """Yield the entries under `top`. Links are followed in the directory that the pattern names."""
    with contextlib.ExitStack() as stack:
        for name in filter(None, glob_base_directory(source.only).split("/")):
            path = clean_path(f"{top.path}/{name}")
            if not is_directory(source.root, f"{source.path}/{path}"):
                return
            top = stack.enter_context(open_entry(source.root, f"{source.path}/{path}"))
            top = top._replace(path=path)
            yield top
        yield from (entry for entry in walk(top, visit) if entry is not top)


class _Pattern:
    """Selects paths, with everything below them. `**` is any number of directories."""

    def __init__(self, text: str) -> None:
        self._whole = compile_recursive_glob(text) if text else None
        parts = text.split("/") if text else []
        deep = next((at for at, part in enumerate(parts) if "**" in part), len(parts))
        self._first = [compile_glob(part) for part in parts[:deep]]

    def matches(self, path: str) -> bool:
        if self._whole is None:
            return True
        while path and not self._whole.match(path):
            path = posixpath.dirname(path)
        return bool(path)

    def may_match_below(self, path: str) -> bool:
        """Whether `path` or something in it can match. This spares a walk through all files."""
        pairs = zip(self._first, path.split("/"), strict=False)
        return all(part.match(name) for part, name in pairs)
