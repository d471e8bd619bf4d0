"""The commands of restic that Shoal uses."""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_own_thread
from common.disk.disk_usage import disk_usage
from common.errors import NotFound, ShoalError
from common.model.backups import Repository, Snapshot
from common.model.mounts import Mount
from worker.backups import restic_errors
from worker.backups.restic_container import SHORT_QUIET_S, ResticCommand, ResticRunner, bind_mount
from worker.backups.restic_errors import ResticFailed
from worker.backups.scratch_dirs import scratch_directory
from worker.backups.snapshot_tags import (
    FINISHES,
    HOST,
    UNFINISHED,
    ResticSnapshot,
    parse_snapshot,
    restic_backup_options,
    volume_path_in_snapshot,
)
from worker.backups.sparse_files import (
    HOLES_MIN,
    SparseLayout,
    layout_from_tags,
    layout_tags,
    measure_layout,
)


class _Message(msgspec.Struct, frozen=True):
    """A line of `restic backup --json`."""

    bytes_done: int = 0
    data_added: int = 0
    data_added_packed: int = 0  # after compression; since restic 0.17
    snapshot_id: str = ""


class _Config(msgspec.Struct, frozen=True):
    id: str


def _complete_snapshots(listing: Sequence[ResticSnapshot]) -> list[Snapshot]:
    marked = tuple(id for one in listing for id in one.finished_ids)
    complete = (one for one in listing if not one.is_unfinished or one.id.startswith(marked))
    return sorted(filter(None, map(parse_snapshot, complete)), key=lambda one: one.made_at)


def _layout_tags(listing: Sequence[ResticSnapshot]) -> dict[str, tuple[str, ...]]:
    return {one.id: layout_tags(one.tags or ()) for one in listing}


class Restic:
    """Works with one repository for one task. All methods raise ShoalError and OSError.

    `progress` gets the number of bytes that were saved or restored so far.
    """

    def __init__(
        self,
        host: ResticRunner,
        repository: Repository,
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.host = host
        self.repository = repository
        self.sent_bytes = 0  # what `backup` has added to the repository
        self.notes: list[str] = []  # for the user
        # Of the last listing, by id. An id is a hash that covers the tags, so they never change.
        self.layout_tags: dict[str, tuple[str, ...]] = {}
        self._progress = progress
        self._copied = 0  # by the commands that have ended
        self._run = partial(host.run, repository)

    async def open_repository(self, *, create: bool = False) -> str:
        """Return the repository's id. Its lock shows that this node can write there."""
        command = ResticCommand(["cat", "config"], quiet_s=SHORT_QUIET_S)
        try:
            output = await self._run(command)
        except ResticFailed as error:
            if not create or error.cause is not restic_errors.MISSING:
                raise
            await self._run(ResticCommand(["init"], quiet_s=SHORT_QUIET_S))
            output = await self._run(command)
        return msgspec.json.decode(output.data, type=_Config).id

    async def snapshots(self) -> list[Snapshot]:
        """Return the complete snapshots that Shoal has made, oldest first."""
        listing = await self._list()
        self.layout_tags = await read_in_thread(_layout_tags, listing)
        return await read_in_thread(_complete_snapshots, listing)

    async def _list(self) -> list[ResticSnapshot]:
        command = ResticCommand(["snapshots", "--json"], writes=False, quiet_s=SHORT_QUIET_S)
        output = await self._run(command)
        # restic leaves out what it cannot read, and still exits with 0.
        for line in output.warnings.splitlines():
            # matches text: restic's
            if line.startswith("could not load snapshots"):
                raise ResticFailed(
                    restic_errors.parse_failure_cause(line)[0], self.repository.address, line
                )
            # matches text: restic's
            if line.startswith(("could not load snapshot", "Ignoring")):
                self.notes.append(f"a version is left out, because it cannot be read: {line}")
        return msgspec.json.decode(output.data, type=list[ResticSnapshot] | None) or []

    async def backup(
        self,
        directory: Path,
        snapshot: Snapshot,
        *,
        unfinished: bool = False,
        by_mtime: bool = False,
        verify: bool = False,
    ) -> Snapshot:
        """Back up `directory`, and return `snapshot` with its size and the beginning of its id.

        With `by_mtime`, a new ctime alone does not make restic read a file again. With
        `verify`, all files are read, and so is the snapshot, which is left unfinished.
        """
        size = await run_in_own_thread(partial(disk_usage, directory))
        path, summary = volume_path_in_snapshot(snapshot.name), _Message()

        def take(line: bytes) -> None:
            nonlocal summary
            with contextlib.suppress(msgspec.DecodeError):
                message = msgspec.json.decode(line, type=_Message)
                if message.snapshot_id:
                    summary = message
                elif message.bytes_done:
                    self._progress(self._copied + message.bytes_done)

        arguments = ["backup", "--json", "--cleanup-cache", path]
        arguments += restic_backup_options(msgspec.structs.replace(snapshot, size=size))
        if size >= HOLES_MIN:
            arguments += (
                await run_in_own_thread(partial(measure_layout, directory))
            ).restic_options()
        arguments += ["--tag", UNFINISHED] if unfinished or verify else []
        arguments += ["--force"] if verify else []
        arguments += ["--ignore-ctime"] if by_mtime else []
        try:
            await self._run(
                ResticCommand(arguments, mount=bind_mount(directory, path), on_line=take)
            )
        except ResticFailed:
            if summary.snapshot_id:  # exit code 3: it lacks the files that could not be read
                with contextlib.suppress(ShoalError):
                    await self.discard([summary.snapshot_id])
            raise
        if not summary.snapshot_id:
            raise ResticFailed(
                restic_errors.UNKNOWN, self.repository.address, "it made no snapshot"
            )
        if verify:  # restic uses data that it has stored before, even if that is damaged
            await self.verify_snapshot(summary.snapshot_id)
        self.sent_bytes += summary.data_added_packed or summary.data_added
        self._copied += size
        self._progress(self._copied)
        return msgspec.structs.replace(snapshot, id=summary.snapshot_id, size=size)

    async def verify_snapshot(self, id: str) -> None:
        """Download and decrypt all files of a snapshot, without storing them."""
        arguments = ["dump", "--cache-dir", "/tmp", id, "/"]  # our cache could hide damage
        await self._run(ResticCommand(arguments, writes=False, discards_output=True))

    async def mark_finished(self, ids: Sequence[str]) -> None:
        """Remove the tag of unfinished snapshots. That gives them new ids.

        Any other lock prevents that. An empty snapshot then marks them as finished, until
        `forget` removes their tag.
        """
        try:
            await self._remove_tag(ids)
        except ResticFailed as error:
            if error.cause is not restic_errors.LOCKED:
                raise
            tags = (f"--tag={FINISHES}{id}" for id in ids)
            async with scratch_directory(self.host.engine, "marker-") as empty:
                arguments = ["backup", "--host", HOST, *tags, "/marker"]
                await self._run(ResticCommand(arguments, mount=bind_mount(empty, "/marker")))

    async def _remove_tag(self, ids: Sequence[str]) -> None:
        output = await self._run(ResticCommand(["tag", "--remove", UNFINISHED, *ids]))
        # restic also exits with 0 if it could not change a snapshot.
        if re.search(rb"modified (tags on )?%d snapshot" % len(ids), output.data):
            return
        done = [one.original or "" for one in await self._list() if not one.is_unfinished]
        if not all(any(first.startswith(id) for first in done) for id in ids):
            raise NotFound(f"the repository {self.repository.address} lacks the new snapshot")

    async def discard(self, ids: Sequence[str]) -> None:
        await self._run(ResticCommand(["forget", *ids]))

    async def forget(self, ids: Collection[str], plan_id: str) -> None:
        """Remove the snapshots `ids` if they exist, and the unfinished ones of a plan."""
        listing = await self._list()
        marked = tuple(id for one in listing for id in one.finished_ids)
        unwanted, finished, foreign = [], list[str](), []
        for one in listing:
            if not (one.id in ids or one.is_unfinished) or (ours := parse_snapshot(one)) is None:
                continue
            if one.id in ids:
                unwanted.append(one.id)
            elif one.is_unfinished and ours.plan_id != plan_id:
                foreign.append(one.id)
            elif one.is_unfinished:
                (finished if one.id.startswith(marked) else unwanted).append(one.id)
        if finished:
            await self.mark_finished(finished)
        markers = (one for one in listing if one.finished_ids)
        unwanted += (
            m.id for m in markers if not any(id.startswith(m.finished_ids) for id in foreign)
        )
        if not unwanted:
            return
        output = await self._run(ResticCommand(["forget", *unwanted]))
        # Before 0.19, restic may exit with 0 although it could not delete a snapshot.
        if {one.id for one in await self._list()}.intersection(unwanted):
            line = restic_errors.parse_failure_cause(output.warnings)[1]
            raise ResticFailed(restic_errors.UNDELETED, self.repository.address, line)

    async def prune(self) -> None:
        await self._run(ResticCommand(["prune"], on_line=lambda _: None))

    async def check(self, data_subset: str = "") -> None:
        """Check the structure of the repository, that no file is missing, and some of the data."""
        # The command makes a cache of its own. In /tmp, that goes with the container.
        arguments = ["check", "--cache-dir", "/tmp"]
        arguments += [f"--read-data-subset={data_subset}"] if data_subset else []
        # Without a lock, which any reader would prevent. The leader lets no node write meanwhile.
        await self._run(ResticCommand(arguments, writes=False, on_line=lambda _: None))

    async def sparse_layout(self, snapshot: Snapshot) -> SparseLayout:
        if snapshot.size >= HOLES_MIN and snapshot.id not in self.layout_tags:
            self.layout_tags = _layout_tags(await self._list())
        return layout_from_tags(self.layout_tags.get(snapshot.id, ()), snapshot.size)

    async def run_with_output_mount(
        self, arguments: Sequence[str], mount: Mount, size: int
    ) -> None:
        """Run a command that writes up to `size` bytes into `mount`."""

        def written(count: int) -> None:
            self._progress(self._copied + min(count, size))

        await self._run(
            ResticCommand(arguments, False, mount, on_line=lambda _: None, on_written=written)
        )
        self._copied += size
        self._progress(self._copied)
