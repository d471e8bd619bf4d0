"""Simulates power failures on real files: everything that was not synced may be lost.

The code under test works in a real directory, but with a module `os` that counts writes and syncs.
At each of them, the power can fail or the disk can be full. What a sync has stored stays. Of
everything else, any part may be lost:

- of a file, any of the sectors that differ from its last sync;
- of a directory, any of the names that were created, replaced or removed since its last sync.
"""

import contextlib
import errno
import os
import random
import shutil
import stat
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from pathlib import Path
from types import ModuleType
from typing import Any

from manager.raft.wal import SECTOR

Image = dict[str, bytes]  # a directory: name -> content


class PowerLost(OSError):
    """The simulated machine is off.

    No write or sync of the code under test has an effect any more.
    """

    def __init__(self) -> None:
        super().__init__(errno.EIO, "the power failed")


class FaultyDirectory:
    """A directory on the simulated disk, from a start of the machine to its next power failure."""

    def __init__(self, path: Path, image: Image, rng: random.Random) -> None:
        self.steps = 0
        self.fails_at = 0  # number of the step before which the power fails; 0: it does not fail
        self.full = False
        self._path = path
        self._rng = rng
        # the files that exist after the end of the machine or process; None: it still runs
        self._left: Image | None = None
        self._names: dict[str, int] = {}  # names that survive a power failure -> their inodes
        self._contents: dict[int, bytes] = {}  # inode -> content that survives a power failure
        # inode -> open descriptor, so that the inode's number is not used again
        self._pins: dict[int, int] = {}
        path.mkdir(parents=True)
        for name, data in image.items():
            (path / name).write_bytes(data)
        for name, inode in self._present().items():
            self._keep(path / name, inode)
        self._names = self._present()

    def step(self) -> None:
        """Count a write or sync that is about to happen.

        Raises PowerLost, or OSError with ENOSPC.
        """
        self.steps += 1
        if self.fails_at and self.steps >= self.fails_at:
            self.lose_power()
        if self._left is not None:
            raise PowerLost
        if self.full:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def synced(self, handle: int) -> None:
        """Record that the content of an open file or directory is safe from now on."""
        if stat.S_ISDIR(os.fstat(handle).st_mode):
            self._names = self._present()
        else:
            self._keep(Path(f"/proc/self/fd/{handle}"), os.fstat(handle).st_ino)

    def lose_power(self) -> Image:
        """Turn the machine off, and return the files that it finds when it starts again."""
        if self._left is None:
            self._left = dict(self._survivors())
            self._end()
        return self._left

    def kill(self) -> Image:
        """End the process, but not the machine, and return the files. All written data stays."""
        if self._left is None:
            self._left = {name: (self._path / name).read_bytes() for name in self._present()}
            self._end()
        return self._left

    def _end(self) -> None:
        for pin in self._pins.values():
            os.close(pin)
        self._pins.clear()
        shutil.rmtree(self._path)

    def _present(self) -> dict[str, int]:
        return {entry.name: entry.inode() for entry in os.scandir(self._path)}

    def _keep(self, path: Path, inode: int) -> None:
        self._contents[inode] = path.read_bytes()
        if inode not in self._pins:
            self._pins[inode] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)

    def _survivors(self) -> Iterator[tuple[str, bytes]]:
        present = self._present()
        for name in sorted(self._names.keys() | present):
            old, new = self._names.get(name), present.get(name)
            if old == new or self._rng.getrandbits(1):
                old = new
            if old is not None:
                yield name, self._content(old, name if old == new else "")

    def _content(self, inode: int, name: str) -> bytes:
        """Return the content of a file, with some of the sectors that were not synced."""
        old = self._contents.get(inode, b"")
        new = (self._path / name).read_bytes() if name else old
        size = self._rng.choice((len(old), len(new)))
        sectors = [self._rng.choice((old, new)) for _ in range(0, size, SECTOR)]
        pieces = (
            data[number * SECTOR : (number + 1) * SECTOR].ljust(SECTOR, b"\0")
            for number, data in enumerate(sectors)
        )
        return b"".join(pieces)[:size]


class FaultyFiles:
    """All directories of a simulation. As a context manager, it replaces the module `os`."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._directories: dict[str, FaultyDirectory] = {}

    def directory(self, image: Image, rng: random.Random) -> tuple[Path, FaultyDirectory]:
        path = self._scratch / f"{len(self._directories)}"
        directory = self._directories[path.name] = FaultyDirectory(path, image, rng)
        return path, directory

    def of(self, handle: int) -> FaultyDirectory | None:
        """Return the simulated directory of an open file.

        The descriptor can also be that of the directory.
        """
        path = Path(os.readlink(f"/proc/self/fd/{handle}"))
        if not path.is_relative_to(self._scratch):
            return None
        return self._directories[path.relative_to(self._scratch).parts[0]]

    @contextlib.contextmanager
    def replacing_os(self, *packages: str) -> Iterator[None]:
        """Replace `os` in the modules of `packages`.

        The threads of these modules are replaced, too: functions run at once, so that a simulation
        can be repeated exactly.
        """
        replaced = {"os": _CountingOs(self), "ThreadPoolExecutor": _NoThread}
        before = [
            (vars(module), name, vars(module)[name])
            for module_name, module in sys.modules.items()
            for name in replaced
            if f"{module_name}.".startswith(tuple(f"{each}." for each in packages))
            and name in vars(module)
        ]
        try:
            for names, name, _ in before:
                names[name] = replaced[name]
            yield
        finally:
            for names, name, real in before:
                names[name] = real


class _NoThread(Executor):
    """An executor that runs each function at once, without a thread."""

    def __init__(self, *_: object) -> None:
        pass

    def submit(self, function: Callable[..., Any], /, *args: Any, **named: Any) -> Future[Any]:
        done: Future[Any] = Future()
        try:
            done.set_result(function(*args, **named))
        except Exception as error:  # noqa: BLE001 - it belongs to whoever looks at the future
            done.set_exception(error)
        return done


class _CountingOs(ModuleType):
    """The module `os`, but writes and syncs are counted as steps of the simulated directory.

    The real files are never synced.
    """

    def __init__(self, files: FaultyFiles) -> None:
        super().__init__("os")
        self._files = files

    def __getattr__(self, name: str) -> Any:
        return getattr(os, name)

    def write(self, handle: int, data: bytes) -> int:
        self._step(handle)
        return os.write(handle, data)

    def pwrite(self, handle: int, data: bytes, offset: int) -> int:
        self._step(handle)
        return os.pwrite(handle, data, offset)

    def fsync(self, handle: int) -> None:
        directory = self._step(handle)
        if directory is None:
            os.fsync(handle)
        else:
            directory.synced(handle)

    fdatasync = fsync

    def _step(self, handle: int) -> FaultyDirectory | None:
        directory = self._files.of(handle)
        if directory is not None:
            directory.step()
        return directory
