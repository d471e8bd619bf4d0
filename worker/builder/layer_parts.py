"""Cuts the layer of a COPY with many files into parts, each of which is an ordinary layer.

Each file is in exactly one part, so no part hides anything, such as a deleted secret. The cuts
depend on the names near them. So after a small change most parts have the same bytes as before,
and a node that has them neither fetches, stores nor unpacks them again.

A directory whose content is in several parts has the time 0 in these. A last small part gives it
its real time, which changes too often.
"""

import bisect
import copy
import hashlib
import itertools
import os
import tarfile
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import IO, NamedTuple

from common.asyncio_tasks import gather_or_cancel
from worker.engine.filesystem.tar_pipe import run_in_thread
from worker.images.store.index import Layer
from worker.images.store.ingest import ImageIngest
from worker.images.tar.fast_tar_writer import FastTarWriter, encode_header

MIN_MEMBERS = 2000  # a layer with fewer files and directories is quick enough as a whole
_SHARE = 12  # a part has at most 1/12 of the layer, which gives about 20 parts
_MEMBER_BYTES = 2048  # a file takes about this much more of the disk than of the tar
_CHUNK = 1024 * 1024
_END = bytes(2 * tarfile.BLOCKSIZE)


class IndexedTarWriter(FastTarWriter):
    """Writes a tar, and notes where it can be cut."""

    def __init__(self, out: IO[bytes]) -> None:
        super().__init__(out)
        self.names: list[str] = []
        self.offsets = [0]  # where each member begins, and where the last one ends
        self.directories: dict[str, tarfile.TarInfo] = {}
        # A hard link needs its target in the same layer, and a replaced file must not stay behind.
        self.ties: list[range] = []  # members before which there must be no cut
        self._files: dict[str, int] = {}  # the position of each member that is no directory

    def add_chunks(self, member: tarfile.TarInfo, chunks: Iterable[bytes]) -> None:
        super().add_chunks(member, chunks)
        position = len(self.names)
        self.names.append(member.name)
        self.offsets.append(self.size)
        if member.name in self._files:
            self.ties.append(range(self._files[member.name] + 1, position + 1))
        if member.islnk():
            self.ties.append(range(self._files.get(member.linkname, 0) + 1, position + 1))
        if member.isdir():
            self.directories[member.name] = member
        else:
            self._files[member.name] = position

    @property
    def replaces_file_by_directory(self) -> bool:
        return not self.directories.keys().isdisjoint(self._files)


class Part(NamedTuple):
    """A tar that consists of the headers `directories`, and of `spans` of the whole tar's bytes.

    `members` are the numbers of those in `spans`. `digest` is set by `with_digests`.
    """

    directories: bytes
    spans: Sequence[range] = ()
    members: range = range(0)
    digest: str = ""

    @property
    def size(self) -> int:
        return len(self.directories) + sum(map(len, self.spans)) + len(_END)


def plan_parts(tar: IndexedTarWriter, most: int) -> list[Part]:
    """Return at most `most` parts, the lowest first; [] if the layer stays whole. Does no I/O."""
    if len(tar.names) < MIN_MEMBERS or tar.replaces_file_by_directory:
        return []
    groups = [range(*ends) for ends in itertools.pairwise(_cuts(tar))]
    if not 1 < len(groups) < most:
        return []
    users = Counter(name for group in groups for name in _directories_of(tar, group))
    return cut_parts(tar, groups, {name for name, count in users.items() if count > 1})


def cut_parts(tar: IndexedTarWriter, groups: Sequence[range], shared: set[str]) -> list[Part]:
    """Return a part for each group of members, and one for the directories that are `shared`."""
    parts = []
    for group in groups:
        needed = _directories_of(tar, group) & shared
        headers = [_without_time(tar.directories[name]) for name in sorted(needed)]
        parts.append(Part(b"".join(map(encode_header, headers)), _spans(tar, group, shared), group))
    if shared:
        headers = [tar.directories[name] for name in sorted(shared)]
        parts.append(Part(b"".join(map(encode_header, headers))))
    return parts


def _without_time(directory: tarfile.TarInfo) -> tarfile.TarInfo:
    header = copy.copy(directory)
    header.mtime = 0
    return header


def _cuts(tar: IndexedTarWriter) -> list[int]:
    """Return the position of each part's first member, and then the number of members."""
    weights = [offset + _MEMBER_BYTES * position for position, offset in enumerate(tar.offsets)]
    largest = weights[-1] // _SHARE
    ranks = [zlib.crc32(os.fsencode(name)) for name in tar.names]
    changes = [0] * len(weights)
    for tie in tar.ties:
        changes[tie.start] += 1
        changes[tie.stop] -= 1
    ties_at = list(itertools.accumulate(changes))

    def cuts_between(start: int, stop: int) -> list[int]:
        if weights[stop] - weights[start] <= largest:
            return []
        first = bisect.bisect_left(weights, weights[start] + largest // 4)
        last = bisect.bisect_right(weights, weights[stop] - largest // 4)
        allowed = [position for position in range(first, last) if not ties_at[position]]
        if not allowed:
            return []
        cut = min(allowed, key=ranks.__getitem__)
        return [*cuts_between(start, cut), cut, *cuts_between(cut, stop)]

    return [0, *cuts_between(0, len(ranks)), len(ranks)]


def _directories_of(tar: IndexedTarWriter, group: range) -> set[str]:
    """Return the directories among these members, and all directories above the members."""
    names = tar.names[group.start : group.stop]
    directories = tar.directories.keys() & names
    for parent in {name.rpartition("/")[0] for name in names}:
        while parent:
            directories.add(parent)
            parent = parent.rpartition("/")[0]
    return directories


def _spans(tar: IndexedTarWriter, group: range, left_out: set[str]) -> list[range]:
    """Return where the members of `group` are in the tar."""
    spans = []
    start = tar.offsets[group.start]
    for position in group:
        if tar.names[position] in left_out:
            spans.append(range(start, tar.offsets[position]))
            start = tar.offsets[position + 1]
    return [*spans, range(start, tar.offsets[group.stop])]


def with_digests(whole: Path, parts: Sequence[Part]) -> list[Part]:
    """Return the parts of the tar `whole` with their digests. Blocks."""
    return [part._replace(digest=_digest(whole, part)) for part in parts]


async def store_parts(
    incoming: ImageIngest, whole: Path, parts: Sequence[Part | Layer], *, fresh: bool
) -> list[Layer]:
    """Add the parts of the tar `whole` to the image store, and return them. `whole` is used up.

    Each part has its digest, or is a layer already. `fresh`: also write those that the store has,
    which may be damaged. Raises Unavailable, OSError.
    """
    layers: dict[str, Layer] = {}
    missing: dict[str, Part] = {}
    for part in parts:
        if isinstance(part, Layer):
            continue
        stored = None if fresh else incoming.find_layer(part.digest, part.size)
        if stored is None:
            missing[part.digest] = part
        else:
            layers[part.digest] = stored
    if missing:  # the parts are unpacked side by side, so room for each one is not enough
        size = sum(part.size for part in missing.values())
        await incoming.reserve.require(whole.parent, "this image", size)

    async def add(path: Path) -> None:
        layer = await incoming.add_layer(path)
        layers[layer.diff_id] = layer

    with incoming.temporary_paths(len(missing)) as paths:
        for part, path in zip(reversed(missing.values()), paths, strict=True):
            await run_in_thread(partial(_move_out, whole, part, path))
        await gather_or_cancel(map(add, paths), "part of a layer")
    return [part if isinstance(part, Layer) else layers[part.digest] for part in parts]


def _move_out(whole: Path, part: Part, path: Path) -> None:
    """Write a part to `path`, and end `whole` before it, so that the disk holds no file twice."""
    with path.open("wb") as out:
        out.writelines(_read(whole, part))
    if part.spans:
        os.truncate(whole, part.spans[0].start)


def _digest(whole: Path, part: Part) -> str:
    total = hashlib.sha256()
    for chunk in _read(whole, part):
        total.update(chunk)
    return f"sha256:{total.hexdigest()}"


def _read(whole: Path, part: Part) -> Iterator[bytes]:
    yield part.directories
    with whole.open("rb") as source:
        for span in part.spans:
            source.seek(span.start)
            for offset in span[::_CHUNK]:
                yield source.read(min(_CHUNK, span.stop - offset))
    yield _END
