"""Receives or downloads the files of a build context, and reads the Dockerfile among them."""

import asyncio
import os
import tarfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from pathlib import Path
from typing import IO

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.config import HttpProxyConfig
from common.docker.dockerignore import DockerIgnore, dockerignore_names
from common.errors import Invalid
from worker.builder.build_request import Ask, BuildSession
from worker.builder.context_paths import Used, clean_path, glob_base_directory, is_glob
from worker.builder.file_tree import open_entry, read_file
from worker.builder.git_source import check_out, parse_git_url
from worker.builder.http_source import download
from worker.builder.layer_writer import is_archive
from worker.builder.source_auth_headers import http_auth_header
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.parser import MAX_SIZE, decode_utf8
from worker.engine.filesystem.rootfs import DIRECTORY, open_in_root
from worker.engine.filesystem.tar_extractor import FileOwner, unpack
from worker.engine.filesystem.tar_pipe import run_in_thread, stream_to_thread

DEFAULT = "Dockerfile"
_ALL = frozenset({"."})
_NO_PROXIES = HttpProxyConfig()
_CHUNK = 1024 * 1024


class BuildContext:
    """The build context: the files for a build, in directories on this node.

    Without `ask`, all files come at once. With `ask`, each instruction requests only the files that
    it needs.
    """

    def __init__(
        self, workspace: BuildTempDir, ask: Ask | None, proxies: HttpProxyConfig = _NO_PROXIES
    ) -> None:
        self._workspace = workspace
        self._ask = ask
        self._proxies = proxies
        self._asking = asyncio.Lock()
        self._roots: dict[frozenset[str], int] = {}
        self.is_dockerfile = False  # whether the context is a single downloaded Dockerfile
        self.directories: dict[int, Path] = {}  # paths of the context's directories, by descriptor

    def close(self) -> None:
        for root in self.directories:
            os.close(root)

    async def unpack_archive(self, chunks: AsyncIterator[bytes]) -> int:
        """Unpack a tar archive, and return the descriptor of the new directory. Raises Invalid."""
        self._roots[_ALL] = await self._unpacked(chunks)
        return self._roots[_ALL]

    async def fetch_remote(
        self, address: str, client: BuildSession, *, keep_git: bool = False
    ) -> int:
        """Download the files at `address`, and return the descriptor of their directory.

        `address` is the address of a git repository, an archive or a Dockerfile. `keep_git`: keep
        the repository's directory .git. Raises Invalid, NotSupported, Unavailable.
        """
        directory = await run_in_thread_shielded(self._workspace.create_directory)
        if (wanted := parse_git_url(address)) is not None:
            directory = await check_out(
                wanted.with_add_flags("", keep_git), directory, client, self._proxies
            )
        else:
            login = await http_auth_header(address, client)
            file = directory / await download(address, directory, "", "", self._proxies, login)
            if await read_in_thread(_is_archive, file):
                return await self.unpack_archive(_read_all(file))
            file.rename(directory / DEFAULT)
            self.is_dockerfile = True
        return self.use_directory(directory)

    def use_directory(self, directory: Path) -> int:
        """Use the files in `directory`, and return its descriptor."""
        root = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        self.directories[root], self._roots[_ALL] = directory, root
        return root

    async def open_client_files(
        self, paths: Sequence[str], say: Callable[[str], Awaitable[None]], used: Used
    ) -> int:
        """Return the descriptor of a directory with the client's files at `paths`.

        BuildKit asks for all `used` paths at once, so an instruction can depend on files that only
        another one brings: clients take a name such as `[id].js` for a pattern, and send no
        directory in which nothing matches. Raises Invalid, Unavailable.
        """
        root = await self._root(paths, say)
        if root == self._roots.get(_ALL) or await run_in_thread(lambda: _has_all(root, paths)):
            return root
        return await self._root([*paths, *await run_in_thread(used)], say)

    async def _root(self, paths: Iterable[str], say: Callable[[str], Awaitable[None]]) -> int:
        """Request files, unless all files are here, or the client has answered the same request."""
        wanted = frozenset(clean_path(path) or "." for path in paths)
        async with self._asking:
            if "." in wanted or _ALL in self._roots:
                wanted = _ALL
            if wanted not in self._roots:
                assert self._ask is not None
                chunks = _counted(self._ask(wanted), say) if wanted else _nothing()
                self._roots[wanted] = await self._unpacked(chunks)
            return self._roots[wanted]

    async def _unpacked(self, chunks: AsyncIterator[bytes]) -> int:
        directory = await run_in_thread_shielded(self._workspace.create_directory)
        await stream_to_thread(chunks, lambda source: _fill(directory, source))
        root = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        self.directories[root] = directory
        return root


def _has_all(root: int, paths: Iterable[str]) -> bool:
    """Whether each of `paths` exists; for a pattern, its directory."""
    try:
        for path in map(clean_path, paths):
            with open_entry(root, glob_base_directory(path) if is_glob(path) else path):
                pass
    except FileNotFoundError:
        return False
    return True


def _is_archive(file: Path) -> bool:
    with file.open("rb") as source:
        return is_archive(source)


async def _read_all(file: Path) -> AsyncIterator[bytes]:
    with file.open("rb") as source:
        while chunk := await read_in_thread(source.read, _CHUNK):
            yield chunk


async def _nothing() -> AsyncIterator[bytes]:
    yield bytes(2 * tarfile.BLOCKSIZE)


async def _counted(
    chunks: AsyncIterator[bytes], say: Callable[[str], Awaitable[None]]
) -> AsyncIterator[bytes]:
    size = 0
    async for chunk in chunks:
        size += len(chunk)
        yield chunk
    await say(f"transferring context: {size / 1000:.1f} kB\n")


def _fill(directory: Path, source: IO[bytes]) -> None:
    """Unpack a tar archive into `directory`. All files get root as their owner. Raises Invalid."""
    directory.chmod(0o755)
    unpack(os.open(directory, os.O_RDONLY | os.O_DIRECTORY), "/", source, False, FileOwner(0, 0))


def read_dockerfile(root: int, name: str) -> str:
    """Return the text of the Dockerfile `name` in the directory `root`. Raises Invalid.

    Clients send the Dockerfile and the .dockerignore even if the .dockerignore excludes them. In
    this case, they are deleted from the directory here, so that COPY does not find them.
    """
    text, found = _read(root, name)
    for listing in dockerignore_names(found):
        try:
            patterns = DockerIgnore(decode_utf8(listing, read_file(root, listing, MAX_SIZE)))
        except FileNotFoundError:
            continue
        except ValueError as error:
            raise Invalid(f"{listing}: {error}") from error
        for sent in (found, *dockerignore_names(found)):
            if sent in patterns:
                _remove(root, sent)
        break
    return text


def _read(root: int, name: str) -> tuple[str, str]:
    path = clean_path(name)
    tries = (path, path.lower()) if path == DEFAULT else (path,)
    for one in tries:
        try:
            text = decode_utf8(one, read_file(root, one, MAX_SIZE))
        except FileNotFoundError:
            continue
        if not text.strip():
            raise Invalid(f"the Dockerfile ({name}) cannot be empty")
        return text, one
    raise Invalid(f"Cannot locate specified Dockerfile: {name}")


def _remove(root: int, path: str) -> None:
    directory, _, name = path.rpartition("/")
    try:
        fd = open_in_root(root, directory or "/", DIRECTORY)
    except OSError:
        return
    try:
        os.unlink(name, dir_fd=fd)
    except OSError:
        return
    finally:
        os.close(fd)
