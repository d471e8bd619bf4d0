"""Prepares the mounts for `RUN --mount`. Their files do not become part of the layer."""

import asyncio
import contextlib
import hashlib
import os
import shutil
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from urllib.parse import quote
from weakref import WeakValueDictionary

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.errors import Invalid
from common.model.container import HostConfig
from common.model.mounts import Mount as Bound
from worker.builder.file_tree import hash_entries, open_entry, relative_path_of_fd, walk
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.instructions import Run
from worker.dockerfile.run_mount import Mount, resolve_mount_options
from worker.engine.filesystem import tar_extractor, tar_writer
from worker.engine.filesystem.tar_pipe import run_in_thread

_LONGEST = 250  # maximum number of characters in the name of a cache mount's directory
_NEW = ".new"  # name of a cache mount's directory while it is being created
_DEFAULTS = {"uid": "0", "gid": "0", "mode": "0755"}  # of a cache mount's directory
SCRIPT = "/dev/pipes/script"  # where the container finds the script of a here-document
# A function that returns the descriptor of a directory with the files of a stage, an image or a
# build context.
Root = Callable[[str, Sequence[str]], Awaitable[int]]


class _DirectoryUsers:
    """Decides which RUN instructions can use a cache directory at the same time.

    Either several RUNs with shared mounts use the directory, or a single RUN with a locked mount.
    Each RUN can have several mounts of the same directory.
    """

    def __init__(self) -> None:
        self._left = asyncio.Event()  # set when a RUN stops using the directory
        self._all: Counter[object] = Counter()  # number of mounts of each RUN
        self._alone: object = None  # the RUN with a locked mount

    @contextlib.asynccontextmanager
    async def use(self, run: object, *, alone: bool) -> AsyncIterator[None]:
        """Wait until `run` may use the directory, and let it use the directory within this context.

        `alone`: whether the mount is locked, so that all other RUNs have to wait.
        """
        while self._alone not in (None, run) or (alone and self._all.keys() - {run}):
            self._left.clear()
            await self._left.wait()
        self._all[run] += 1
        self._alone = run if alone else self._alone
        try:
            yield
        finally:
            self._all[run] -= 1
            if not self._all[run]:
                del self._all[run]
                if self._alone is run:
                    self._alone = None
                self._left.set()


class CacheMounts:
    """The directories for `RUN --mount=type=cache`, which later builds use, too."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._users: WeakValueDictionary[str, _DirectoryUsers] = WeakValueDictionary()
        self._making = asyncio.Lock()

    async def acquire(
        self,
        mount: Mount,
        stack: contextlib.AsyncExitStack,
        content: Callable[[], Path] | None = None,
    ) -> Path:
        """Return the directory of a cache mount. It counts as in use until `stack` is closed.

        Each RUN has its own `stack`. With `sharing=private` or `sharing=locked`, no other RUN can
        use the directory at the same time. `content`: a function that returns the first files for a
        new directory.
        """
        options = mount.options
        name = cache_directory_name(mount)
        users = self._users.setdefault(name, _DirectoryUsers())
        # Keep a reference to `users` in `stack`. As long as `users` exists, the directory counts as
        # in use.
        stack.callback(lambda _: None, users)
        await stack.enter_async_context(users.use(stack, alone=_is_locked(mount)))
        async with self._making:
            await run_in_thread_shielded(_make, self._directory / name, options, content)
        return self._directory / name

    def names_in_use(self) -> set[str]:
        """Return the names of the directories that are in use."""
        return set(self._users)


def _is_locked(mount: Mount) -> bool:
    return mount.options.get("sharing", "shared") != "shared"


def cache_directory_name(mount: Mount) -> str:
    """Return a readable name for the directory of a cache mount, at most `_LONGEST` long.

    As in BuildKit, mounts with the same id but another owner or mode have separate directories.
    """
    options = mount.options
    name = f"mount-{quote(options.get('id') or options['target'], safe='')}"
    for option, default in _DEFAULTS.items():
        value = (options.get(option) or default).lstrip("0")
        if value != default.lstrip("0"):
            name += f",{option}={value or 0}"
    if len(name) <= _LONGEST:
        return name
    return f"{name[: _LONGEST - 65]}-{hashlib.sha256(name.encode()).hexdigest()}"


def _make(path: Path, options: dict[str, str], content: Callable[[], Path] | None) -> None:
    """Create the directory of a cache mount if it does not exist. Raises Invalid."""
    if path.is_symlink():  # older releases stored the link if the source was one
        path.unlink()
    if path.exists():
        os.utime(path)  # the modification time shows the last use
        return
    new = path.with_name(_NEW)
    shutil.rmtree(new, ignore_errors=True)  # a crash may have left this directory
    if content is None:
        new.mkdir(parents=True)
        options = _DEFAULTS | {name: value for name, value in options.items() if value}
    else:
        new.parent.mkdir(parents=True, exist_ok=True)
        source = content()
        if not source.is_dir():
            raise Invalid(f"mount of type cache: {options.get('source')} is not a directory")
        shutil.move(source, new)
    try:
        os.chown(new, int(options.get("uid") or -1), int(options.get("gid") or -1))
    except OverflowError as error:
        raise Invalid(f"mount of type cache: {error}") from None
    if mode := options.get("mode"):
        new.chmod(int(mode, 8) & 0o7777)
    new.rename(path)


class RunMounts:
    """The mounts of one RUN instruction. `told` describes them to the build cache."""

    def __init__(
        self,
        workspace: BuildTempDir,
        caches: CacheMounts,
        host: HostConfig,
        directories: Mapping[int, Path],
        namespace: str = "",
    ) -> None:
        """Create an empty list of mounts; `resolve_mounts` fills it.

        `directories`: the paths of the build context's directories, by descriptor. `namespace`:
        only builds with the same value share the directories of cache mounts.
        """
        self._namespace = namespace
        self._directories = directories
        self._workspace = workspace
        self._caches = caches
        self._host = host
        # Each mount with the descriptor of a directory (-1 for none) and the path of its source in
        # that directory.
        self._mounts: list[tuple[Mount, int, str]] = []
        self.secrets: list[Mount] = []
        self.agents: list[Mount] = []
        self.told = ""

    async def resolve_mounts(
        self, do: Run, root: Root, fill: Callable[[str], str], directory: Callable[[str], str]
    ) -> None:
        """Read the mounts and the network mode of the RUN `do`. Raises Invalid.

        `root` opens the source of a mount, `fill` fills in variables, and `directory` makes a path
        absolute.
        """
        if do.network not in ("", "default"):
            self._host = msgspec.structs.replace(self._host, network_mode=do.network)
            self.told += f" # --network={do.network}"
        for given in do.mounts:
            try:
                mount = await run_in_thread(partial(resolve_mount_options, given, fill, directory))
            except ValueError as error:
                raise Invalid(str(error)) from error
            source, fd = mount.options.get("source", "/"), -1
            what = ",".join(f"{k}={fill(v)}" for k, v in sorted(given.options.items()))
            if mount.kind == "bind" or "from" in mount.options:
                fd = await root(mount.options.get("from", ""), [source])
                files = await run_in_thread(partial(_digest, fd, source))
                what += f",{files}"
                if mount.kind == "cache":
                    mount.options["id"] += f":{files}"
            if mount.kind == "cache" and self._namespace:
                mount.options["id"] = f"{self._namespace}/{mount.options['id']}"
            if mount.kind == "secret":
                self.secrets.append(mount)
            elif mount.kind == "ssh":
                self.agents.append(mount)
            else:
                self._mounts.append((mount, fd, source))
            self.told += f" # --mount=type={mount.kind},{what}"

    @property
    def cache_directories(self) -> list[str]:
        """The names of the directories of the cache mounts."""
        return [cache_directory_name(mount) for mount, *_ in self._mounts if mount.kind == "cache"]

    async def prepare_host_config(
        self, stack: contextlib.AsyncExitStack, script: str = ""
    ) -> HostConfig:
        """Return the container's settings with its mounts.

        The mounts can be used until `stack` is closed. `script`: the text of an executable file,
        which the container gets at the path SCRIPT.
        """
        bound, memory = [], {}
        last = {one[0].options["target"]: one for one in self._mounts}  # as in BuildKit
        # Every RUN takes its cache directories in the same order. If a RUN has both a locked and a
        # shared mount of a directory, it takes the locked one first. Otherwise, two RUNs could wait
        # for each other forever.
        for mount, fd, source in sorted(
            last.values(), key=lambda one: (cache_directory_name(one[0]), not _is_locked(one[0]))
        ):
            target, read_only = mount.options["target"], mount.is_read_only
            if mount.kind == "tmpfs":
                size = mount.options.get("size", "")
                flags = "ro,exec" if read_only else "exec"
                memory[target] = f"{flags},size={size}" if size else flags
                continue
            if mount.kind == "cache":
                content = partial(self._copied, fd, source) if fd >= 0 else None
                path = await self._caches.acquire(mount, stack, content)
            else:
                path = await run_in_thread(partial(self._place, fd, source, not read_only))
            bound.append(Bound(type="bind", source=str(path), target=target, read_only=read_only))
        if script:
            path = await run_in_thread_shielded(self._workspace.create_script, script)
            bound.append(Bound(type="bind", source=str(path), target=SCRIPT, read_only=True))
        return msgspec.structs.replace(self._host, mounts=tuple(bound), tmpfs=memory)

    def _place(self, root: int, source: str, writable: bool) -> Path:
        """Return a path on this machine from which a container can mount the files at `source`.

        Files of the main build context are mounted directly if the mount is read-only. All other
        files are copied first.
        """
        if root in self._directories and not writable:
            with open_entry(root, source) as found:
                return self._directories[root] / relative_path_of_fd(root, found.fd)
        return self._copied(root, source)

    def _copied(self, root: int, source: str) -> Path:
        # The copy of a link would lead to files of this machine when it is mounted.
        with open_entry(root, source) as found:
            source = relative_path_of_fd(root, found.fd)
        directory = self._workspace.create_directory()
        with (directory / "packed").open("w+b") as file:
            tar_writer.pack(root, source, file, frozenset())
            file.seek(0)
            (directory / "files").mkdir()
            target = os.open(directory / "files", os.O_RDONLY | os.O_DIRECTORY)
            tar_extractor.unpack(target, "/", file, False, None)
        (directory / "packed").unlink()
        return (
            directory / "files" / tar_writer.base_name(tar_writer.normalize_path(source)).strip("/")
        )


def _digest(root: int, source: str) -> str:
    try:
        with open_entry(root, source) as top:
            return hash_entries(walk(top), with_owner=True)
    except FileNotFoundError:
        raise Invalid(f"RUN --mount: the source {source} does not exist") from None
