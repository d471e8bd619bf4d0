"""Remembers the digests of a build context's files, so that a deployment reads only changed ones.

A digest is found by the file's stamp, which has its change time (ctime). The kernel sets that time
with each edit, and no program can set it back. A cache that is lost or damaged only costs time.
"""

import contextlib
import hashlib
import os
import tempfile
import time
import zlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from common.disk.mount_table import MountEntry, find_containing_mount, read_mounts

# A younger file can change again and keep its ctime: within one tick of the clock, during a long
# write, or through mmap until the kernel has written the page back, which takes about 35 s.
SETTLED_S = 60
KEPT_MAX = 32  # contexts
# FAT has no ctime, NFS and FUSE may report an old one, and tmpfs misses writes through mmap.
_TRUSTED = frozenset({"ext4", "xfs", "btrfs"})
_CHECKSUM_SIZE = 4


class DigestCache:
    """The digests of one scan, and of the scan before. Create it before any file is read."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._settled_ns = time.time_ns() - SETTLED_S * 10**9
        self._earlier: dict[bytes, bytes] = {}  # by stamp
        self._current: dict[bytes, bytes] = {}
        self._is_trusted: dict[int, bool] = {}  # by device

    def load(self) -> None:
        with contextlib.suppress(OSError, msgspec.DecodeError), self._file.open("rb") as source:
            is_own = os.fstat(source.fileno()).st_uid == os.geteuid()
            checksum = source.read(_CHECKSUM_SIZE)
            data = source.read()
            if is_own and checksum == _checksum(data):
                self._earlier = msgspec.msgpack.decode(data, type=dict[bytes, bytes])

    def find(self, name: str, info: os.stat_result) -> bytes | None:
        stamp = _stamp(name, info)
        if digest := self._earlier.get(stamp):
            self._current[stamp] = digest
        return digest

    def add(self, name: str, info: os.stat_result, path: str, digest: bytes) -> None:
        """Keep the digest if an edit would show. `info` is from before `path` was read."""
        if info.st_ctime_ns >= self._settled_ns:
            return
        stamp = _stamp(name, info)
        with contextlib.suppress(OSError):
            # Another directory may have taken the place of the file's in the meantime.
            if self._trusts(info.st_dev, path) and _stamp(name, os.lstat(path)) == stamp:
                self._current[stamp] = digest

    def save(self) -> None:
        """Write the digests that were found or added, and delete the oldest other caches."""
        if self._current == self._earlier:
            return
        data = msgspec.msgpack.encode(self._current)
        directory = self._file.parent
        with contextlib.suppress(OSError):
            directory.mkdir(0o700, parents=True, exist_ok=True)
            for old in sorted(directory.iterdir(), key=os.path.getmtime)[: 1 - KEPT_MAX]:
                old.unlink()
            descriptor, temporary = tempfile.mkstemp(dir=directory)
            with open(descriptor, "wb") as target:
                target.write(_checksum(data) + data)
            os.replace(temporary, self._file)

    def _trusts(self, device: int, path: str) -> bool:
        if device not in self._is_trusted:
            self._is_trusted[device] = False  # stays so on macOS, which has no table of mounts
            self._is_trusted[device] = has_reliable_ctime(os.path.realpath(path), read_mounts())
        return self._is_trusted[device]


def cache_for(context: Path, dockerfile: str, all_contexts: Iterable[Path]) -> DigestCache | None:
    """Return the user's cache for a context, not yet loaded; None if there is no place for it."""
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    if not os.path.isabs(home):
        return None
    directory = Path(os.path.realpath(f"{home}/shoal/digests"))
    # CI jobs often keep caches in the checkout. There it would change the sources with each scan.
    if any(directory.is_relative_to(os.path.realpath(one)) for one in all_contexts):
        return None
    key = b"%a %a" % (os.path.realpath(context), dockerfile)
    return DigestCache(directory / hashlib.sha256(key).hexdigest()[:32])


def has_reliable_ctime(path: str, mounts: list[MountEntry]) -> bool:
    """`path` must be absolute and without links."""
    deepest = find_containing_mount(path, mounts)
    if deepest is None:
        return False
    later = mounts[mounts.index(deepest) :]  # one of them may hide it
    return all(one.kind in _TRUSTED for one in later if find_containing_mount(path, [one]))


def _stamp(name: str, info: os.stat_result) -> bytes:
    fields = info.st_dev, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns, name
    return b"%d %d %d %d %d %a" % fields


def _checksum(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CHECKSUM_SIZE)
