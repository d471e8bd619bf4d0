"""Writes the files of a snapshot to the disk. `path` names a part of them; "" means all."""

import os
import re
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.disk.disk_space import read_disk_space
from common.disk.disk_usage import disk_usage
from common.disk.remove_tree import remove_tree
from common.disk.usage_breakdown import format_size
from common.errors import Conflict, NotFound
from common.model.backups import Snapshot, backup_version
from worker.backups import restic_errors
from worker.backups.restic import Restic
from worker.backups.restic_container import ResticCommand, bind_mount
from worker.backups.snapshot_tags import volume_path_in_snapshot
from worker.backups.sparse_files import ResticLsEntry, move_into_place
from worker.volumes.single_path_restore import with_sqlite_journals

_XATTRS = ("user.*", "system.*", "security.capability")  # others need CAP_SYS_ADMIN


async def required_space(restic: Restic, snapshot: Snapshot, path: str = "") -> int:
    """Return the bytes that `extract_snapshot` needs.

    Raises NotFound if the snapshot lacks `path`.
    """
    layout, size, is_there = await restic.sparse_layout(snapshot), 0, False
    if not path:
        return layout.room
    top = f"{volume_path_in_snapshot(snapshot.name)}/"

    def count(entry: ResticLsEntry) -> None:
        nonlocal size, is_there
        is_there |= entry.path == top + path
        size += entry.size - layout.holes.get(entry.path.removeprefix(top), 0)

    await _list(restic, snapshot, ["--recursive", *with_sqlite_journals(top + path)], count)
    if not is_there:
        raise _missing(snapshot, path)
    return min(size, layout.room)  # hard links were counted several times


async def check_disk_space(
    restic: Restic, directory: Path, snapshots: Sequence[Snapshot], path: str = ""
) -> None:
    """Raise Conflict if the files of `snapshots` would fill the disk of `directory`."""
    needed = sum([await required_space(restic, one, path) for one in snapshots])
    await restic.host.make_room(directory, needed)
    room = await read_in_thread(read_disk_space, directory)
    if needed > (free := max(room.free - room.reserved_bytes, 0)):
        names = ", ".join(one.name for one in snapshots)
        raise Conflict(
            f"the backup of {names} needs {format_size(needed)}, but the disk of this node has "
            "room "
            f"for {format_size(free)}: make room there"
        )


async def extract_snapshot(
    restic: Restic, snapshot: Snapshot, target: Path, path: str = ""
) -> None:
    """Create the directory `target` with the files, the owner and the mode in `snapshot`.

    If the daemon dies, files stay beside `target`. Nothing is synced to the disk.
    """
    await check_disk_space(restic, target.parent, [snapshot], path)
    top, holes = (
        volume_path_in_snapshot(snapshot.name),
        (await restic.sparse_layout(snapshot)).holes,
    )
    sparse = [f"{top}/{one}" for one in holes if PurePosixPath(one).is_relative_to(path)]
    if path:  # restic does not take --include together with --exclude
        filters = [f"--include={_literal(one)}" for one in with_sqlite_journals(f"{top}/{path}")]
        filters += (f"--include=!{_literal(one)}" for one in sparse)
    else:
        filters = [f"--exclude={_literal(one)}" for one in sparse]
    work = Path(await run_in_thread_shielded(tempfile.mkdtemp, "", ".restore-", target.parent))
    try:
        arguments = ["restore", "--target", "/restore", *filters, "--", snapshot.id]
        mount = bind_mount(work, "/restore", writable=True)
        try:
            await restic.run_with_output_mount(arguments, mount, snapshot.size)
        except restic_errors.ResticFailed as error:
            if error.cause is not restic_errors.XATTR:
                raise
            # Earlier versions of restic lack this option, and skip such attributes by themselves.
            arguments[1:1] = (f"--include-xattr={pattern}" for pattern in _XATTRS)
            await restic.run_with_output_mount(arguments, mount, snapshot.size)
        for file in sparse:
            await _extract_sparse(restic, snapshot, file, work)
        await run_in_thread_shielded(_take_out, work, snapshot, path, target)
    finally:
        await run_in_thread_shielded(remove_tree, work)


async def _extract_sparse(restic: Restic, snapshot: Snapshot, file: str, work: Path) -> None:
    way, entries = [*map(str, PurePosixPath(file).parents[:-1]), file], list[ResticLsEntry]()
    await _list(restic, snapshot, way, lambda one: entries.append(one) if one.path in way else None)
    if not entries or entries[-1].path != file:
        raise _missing(snapshot, file)
    directory = Path(await run_in_thread_shielded(tempfile.mkdtemp, "", "", work))
    mount = bind_mount(directory, "/restore", writable=True)
    pipe = "cp --sparse=always /dev/stdin /restore/file"
    command = ResticCommand(["dump", "--", snapshot.id, file], False, mount, pipe=pipe)
    output = await restic.host.run(restic.repository, command)
    # The exit code was that of cp.
    if await read_in_thread(os.path.getsize, directory / "file") != entries[-1].size:
        cause, line = restic_errors.parse_failure_cause(output.warnings)
        raise restic_errors.ResticFailed(cause, restic.repository.address, line)
    await run_in_thread_shielded(move_into_place, directory / "file", work, entries)


async def _list(
    restic: Restic,
    snapshot: Snapshot,
    arguments: Sequence[str],
    take: Callable[[ResticLsEntry], None],
) -> None:
    def decode(line: bytes) -> None:
        take(msgspec.json.decode(line, type=ResticLsEntry))

    command = ResticCommand(["ls", "--json", snapshot.id, *arguments], False, on_line=decode)
    await restic.host.run(restic.repository, command)


def _literal(path: str) -> str:
    """Return the pattern that matches only `path`, and what is below it."""
    return re.sub(r"[\\*?\[\]]", r"\\\g<0>", path)


def _missing(snapshot: Snapshot, path: str) -> NotFound:
    return NotFound(
        f"version {backup_version(snapshot.made_at)} of {snapshot.name} has no {path!r}; "
        "correct the "
        f"path, or choose an earlier --version from: shoal backup ls {snapshot.name}"
    )


def _take_out(work: Path, snapshot: Snapshot, path: str, target: Path) -> None:
    """Move the restored files to `target` if they are complete."""
    found = Path(f"{os.path.realpath(work)}{volume_path_in_snapshot(snapshot.name)}")
    parent = found / os.path.dirname(path)
    # Each node can write snapshots, so a link in one must not lead to this machine's files.
    is_there = os.path.realpath(parent) == str(parent) and parent.is_dir()
    size = disk_usage(found) if is_there else 0
    if path and not (is_there and os.path.lexists(found / path)):
        raise _missing(snapshot, path)
    if not path and (not is_there or size != snapshot.size):
        raise Conflict(
            f"version {backup_version(snapshot.made_at)} of {snapshot.name} is incomplete: it has "
            f"{size} bytes instead of {snapshot.size}; use another version"
        )
    found.rename(target)
