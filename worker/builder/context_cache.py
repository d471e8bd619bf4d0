"""Keeps the build contexts of deployments, so that the next one sends only the changed files.

The client gives each file a fingerprint. It asks which ones the node has (`list_fingerprints`), and
sends a line of JSON (`ContextChanges`), followed by a tar of the added files. A build takes its
context for itself until it ends. Contexts are forgotten when the daemon ends, so no crash can leave
a wrong one.
"""

import contextlib
import os
import secrets
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk.remove_tree import remove_tree
from common.errors import Conflict, Invalid
from worker.builder.build_request import KeptContext
from worker.engine.filesystem.rootfs import DIRECTORY, open_in_root
from worker.engine.filesystem.tar_extractor import FileOwner, unpack
from worker.engine.filesystem.tar_pipe import stream_to_thread

KEPT_MAX = 16
_INDEX_MAX = 32 << 20  # bytes

Key = tuple[str, str]  # the tenant, and the client's name for the context


class ContextChanges(msgspec.Struct, frozen=True, rename="pascal"):
    removed: list[str]  # fingerprints
    added: dict[str, str]  # fingerprint -> path


class CachedContext(NamedTuple):
    """`directory` has `files` and indexes. Its name is the version, and changes with each build."""

    directory: Path
    used: float


class ContextCache:
    """The contexts that no build uses now, in `parent`. The least recently used comes first."""

    def __init__(self, parent: Path, clock: Clock) -> None:
        self._parent = parent
        self._clock = clock
        self.kept: dict[Key, CachedContext] = {}

    async def list_fingerprints(self, key: Key) -> tuple[str, list[str]]:
        """Return the version of a context and its fingerprints; "" and [] if there is none."""
        if found := self.kept.get(key):
            with contextlib.suppress(FileNotFoundError):  # a build has just taken it
                return found.directory.name, [*await read_in_thread(_index, found.directory)]
        return "", []

    @contextlib.asynccontextmanager
    async def update(
        self, key: Key, version: str, chunks: AsyncIterator[bytes]
    ) -> AsyncIterator[KeptContext]:
        """Yield a context with the files of `version` and the changes in `chunks`.

        Raises Conflict if that version is gone, and Invalid, Unavailable and OSError.
        """
        directory = self._parent / f"context-{secrets.token_hex(8)}"
        if version:
            if key not in self.kept or self.kept[key].directory.name != version:
                raise Conflict("the node no longer has this build context; send all its files")
            self.kept[key].directory.rename(directory)  # no other build may take it meanwhile
            del self.kept[key]
        try:
            context = await stream_to_thread(chunks, partial(_apply, directory))
        except BaseException:
            await run_in_thread_shielded(remove_tree, directory)
            raise
        try:
            yield context if version else context._replace(changed=frozenset())
        finally:
            old = self.kept.pop(key, None)
            if len(self.kept) >= KEPT_MAX:
                old = self.kept.pop(next(iter(self.kept)))
            self.kept[key] = CachedContext(directory, self._clock.now().timestamp())
            if old is not None:
                await run_in_thread_shielded(remove_tree, old.directory)

    async def discard(self, version: str) -> bool:
        """Delete a context. Return False if a build has taken it."""
        for key, found in self.kept.items():
            if found.directory.name == version:
                del self.kept[key]
                await run_in_thread_shielded(remove_tree, found.directory)
                return True
        return False


def _index(directory: Path) -> dict[str, str]:
    return msgspec.json.decode((directory / "index").read_bytes(), type=dict[str, str])


def _apply(directory: Path, source: IO[bytes]) -> KeptContext:
    """Change the files and the index."""
    try:
        changes = msgspec.json.decode(source.readline(_INDEX_MAX), type=ContextChanges)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Invalid(f"the list of changed files is damaged: {error}") from error
    files, index = directory / "files", _index(directory) if directory.exists() else {}
    directory.mkdir(0o700, exist_ok=True)
    files.mkdir(exist_ok=True)
    files.chmod(0o755)
    # Some files, such as the Dockerfile, are sent each time.
    before = {one: index[one] for one in (*changes.removed, *changes.added) if one in index}
    changed = frozenset(path for _, path in before.items() ^ changes.added.items())
    written = frozenset((*before.values(), *changes.added.values()))
    context = KeptContext(files, changed, written, directory / "copies", directory / "old-copies")
    # An older index would miss the changes of the upload in between.
    remove_tree(context.earlier_indexes)
    with contextlib.suppress(FileNotFoundError):
        context.indexes.rename(context.earlier_indexes)
    context.indexes.mkdir()
    root = os.open(files, DIRECTORY)
    try:
        for path in sorted((index.pop(one, "") for one in changes.removed), reverse=True):
            _remove(root, path)
        unpack(os.dup(root), "/", source, False, FileOwner(0, 0))
    finally:
        os.close(root)
    if len(text := msgspec.json.encode(index | changes.added)) > _INDEX_MAX:
        raise Invalid("the build context has too many files to be kept")
    (directory / "index").write_bytes(text)
    return context


def _remove(root: int, path: str) -> None:
    above, _, name = path.rpartition("/")
    if name in ("", ".", "..") or "\0" in path:
        raise Invalid(f"the build context has no file {path[:80]!r} to remove")
    parent = open_in_root(root, above or "/", DIRECTORY)
    try:
        os.unlink(name, dir_fd=parent)
    except FileNotFoundError:
        pass  # a build removes an ignored Dockerfile
    except IsADirectoryError:
        # If it still has files, only its mode has changed.
        if not os.listdir(f"/proc/self/fd/{parent}/{name}"):
            os.rmdir(name, dir_fd=parent)
    finally:
        os.close(parent)
