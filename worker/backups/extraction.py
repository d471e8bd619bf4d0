"""Writes the files of a snapshot to the disk. `path` names a part of them; "" means all."""

import os
import re
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk.consumers import size_text
from common.disk.disk_room import read_room
from common.disk.disk_usage import disk_usage
from common.disk.remove_tree import remove_tree
from common.errors import Conflict, NotFound
from common.model.backups import Snapshot, version_of
from worker.backups import failures
from worker.backups.restic import Restic
from worker.backups.restic_container import Command, bind
from worker.backups.snapshot_tags import path_of
from worker.backups.sparse_files import Entry, put_file
from worker.volumes.path_replacement import with_journals

_XATTRS = ("user.*", "system.*", "security.capability")  # others need CAP_SYS_ADMIN


async def room_for(restic: Restic, snapshot: Snapshot, path: str = "") -> int:
    """Return the bytes that `extract` needs. Raises NotFound if the snapshot lacks `path`."""
    layout, size, is_there = await restic.layout(snapshot), 0, False
    if not path:
        return layout.room
    top = f"{path_of(snapshot.name)}/"

    def count(entry: Entry) -> None:
        nonlocal size, is_there
        is_there |= entry.path == top + path
        size += entry.size - layout.holes.get(entry.path.removeprefix(top), 0)

    await _list(restic, snapshot, ["--recursive", *with_journals(top + path)], count)
    if not is_there:
        raise _missing(snapshot, path)
    return min(size, layout.room)  # hard links were counted several times


async def check_room(
    restic: Restic, directory: Path, snapshots: Sequence[Snapshot], path: str = ""
) -> None:
    """Raise Conflict if the files of `snapshots` would fill the disk of `directory`."""
    needed = sum([await room_for(restic, one, path) for one in snapshots])
    room = await read_in_thread(read_room, directory)
    if needed > (free := max(room.free - room.reserve, 0)):
        names = ", ".join(one.name for one in snapshots)
        raise Conflict(
            f"the backup of {names} needs {size_text(needed)}, but the disk of this node has room "
            f"for {size_text(free)}: make room there"
        )


async def extract(restic: Restic, snapshot: Snapshot, target: Path, path: str = "") -> None:
    """Create the directory `target` with the files, the owner and the mode in `snapshot`.

    If the daemon dies, files stay beside `target`. Nothing is synced to the disk.
    """
    await check_room(restic, target.parent, [snapshot], path)
    top, holes = path_of(snapshot.name), (await restic.layout(snapshot)).holes
    sparse = [f"{top}/{one}" for one in holes if PurePosixPath(one).is_relative_to(path)]
    if path:  # restic does not take --include together with --exclude
        filters = [f"--include={_literal(one)}" for one in with_journals(f"{top}/{path}")]
        filters += (f"--include=!{_literal(one)}" for one in sparse)
    else:
        filters = [f"--exclude={_literal(one)}" for one in sparse]
    work = Path(await run_in_thread_shielded(tempfile.mkdtemp, "", ".restore-", target.parent))
    try:
        arguments = ["restore", "--target", "/restore", *filters, "--", snapshot.id]
        mount = bind(work, "/restore", writable=True)
        try:
            await restic.write(arguments, mount, snapshot.size)
        except failures.ResticFailed as error:
            if error.cause is not failures.XATTR:
                raise
            # Earlier versions of restic lack this option, and skip such attributes by themselves.
            arguments[1:1] = (f"--include-xattr={pattern}" for pattern in _XATTRS)
            await restic.write(arguments, mount, snapshot.size)
        for file in sparse:
            await _extract_sparse(restic, snapshot, file, work)
        await run_in_thread_shielded(_take_out, work, snapshot, path, target)
    finally:
        await run_in_thread_shielded(remove_tree, work)


async def _extract_sparse(restic: Restic, snapshot: Snapshot, file: str, work: Path) -> None:
    way, entries = [*map(str, PurePosixPath(file).parents[:-1]), file], list[Entry]()
    await _list(restic, snapshot, way, lambda one: entries.append(one) if one.path in way else None)
    if not entries or entries[-1].path != file:
        raise _missing(snapshot, file)
    directory = Path(await run_in_thread_shielded(tempfile.mkdtemp, "", "", work))
    mount = bind(directory, "/restore", writable=True)
    pipe = "cp --sparse=always /dev/stdin /restore/file"
    command = Command(["dump", "--", snapshot.id, file], False, mount, pipe=pipe)
    output = await restic.host.run(restic.repository, command)
    # The exit code was that of cp.
    if await read_in_thread(os.path.getsize, directory / "file") != entries[-1].size:
        cause, line = failures.cause_in(output.warnings)
        raise failures.ResticFailed(cause, restic.repository.address, line)
    await run_in_thread_shielded(put_file, directory / "file", work, entries)


async def _list(
    restic: Restic, snapshot: Snapshot, arguments: Sequence[str], take: Callable[[Entry], None]
) -> None:
    def decode(line: bytes) -> None:
        take(msgspec.json.decode(line, type=Entry))

    command = Command(["ls", "--json", snapshot.id, *arguments], False, on_line=decode)
    await restic.host.run(restic.repository, command)


def _literal(path: str) -> str:
    """Return the pattern that matches only `path`, and what is below it."""
    return re.sub(r"[\\*?\[\]]", r"\\\g<0>", path)


def _missing(snapshot: Snapshot, path: str) -> NotFound:
    return NotFound(
        f"version {version_of(snapshot.made_at)} of {snapshot.name} has no {path!r}; correct the "
        f"path, or choose an earlier --version from: shoal backup ls {snapshot.name}"
    )


def _take_out(work: Path, snapshot: Snapshot, path: str, target: Path) -> None:
    """Move the restored files to `target` if they are complete."""
    found = Path(f"{os.path.realpath(work)}{path_of(snapshot.name)}")
    parent = found / os.path.dirname(path)
    # Each node can write snapshots, so a link in one must not lead to this machine's files.
    is_there = os.path.realpath(parent) == str(parent) and parent.is_dir()
    size = disk_usage(found) if is_there else 0
    if path and not (is_there and os.path.lexists(found / path)):
        raise _missing(snapshot, path)
    if not path and (not is_there or size != snapshot.size):
        raise Conflict(
            f"version {version_of(snapshot.made_at)} of {snapshot.name} is incomplete: it has "
            f"{size} bytes instead of {snapshot.size}; use another version"
        )
    found.rename(target)
