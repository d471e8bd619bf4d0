"""The commands of restic that Shoal uses."""

import contextlib
import re
from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import msgspec

from common.asyncio_tasks import run_in_own_thread
from common.disk.disk_usage import disk_usage
from common.errors import NotFound, ShoalError
from common.model.backups import Repository, Snapshot
from common.model.mounts import Mount
from worker.backups import failures
from worker.backups.failures import ResticFailed
from worker.backups.restic_container import SHORT_QUIET_S, Command, ResticHost, bind
from worker.backups.snapshot_tags import UNFINISHED, Listed, options_for, path_of, snapshot_of
from worker.backups.sparse_files import HOLES_MIN, Layout, measure_layout, parse_layout


class _Message(msgspec.Struct, frozen=True):
    """A line of `restic backup --json`."""

    bytes_done: int = 0
    data_added: int = 0
    data_added_packed: int = 0  # after compression; since restic 0.17
    snapshot_id: str = ""


class _Config(msgspec.Struct, frozen=True):
    id: str


class Restic:
    """Works with one repository for one task. All methods raise ShoalError and OSError.

    `progress` gets the number of bytes that were saved or restored so far.
    """

    def __init__(
        self,
        host: ResticHost,
        repository: Repository,
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.host = host
        self.repository = repository
        self.sent_bytes = 0  # what `save` has added to the repository
        self.notes: list[str] = []  # for the user
        self._progress = progress
        self._copied = 0  # by the commands that have ended
        self._tags: dict[str, tuple[str, ...]] = {}  # by the id of the snapshot
        self._run = partial(host.run, repository)

    async def open(self, *, create: bool = False) -> str:
        """Return the repository's id. Its lock shows that this node can write there."""
        command = Command(["cat", "config"], quiet_s=SHORT_QUIET_S)
        try:
            output = await self._run(command)
        except ResticFailed as error:
            if not create or error.cause is not failures.MISSING:
                raise
            await self._run(Command(["init"], quiet_s=SHORT_QUIET_S))
            output = await self._run(command)
        return msgspec.json.decode(output.data, type=_Config).id

    async def snapshots(self) -> list[Snapshot]:
        """Return the complete snapshots that Shoal has made, oldest first."""
        return [ours for listed, ours in await self._list() if not listed.is_unfinished]

    async def _list(self) -> list[tuple[Listed, Snapshot]]:
        command = Command(["snapshots", "--json"], writes=False, quiet_s=SHORT_QUIET_S)
        output = await self._run(command)
        # restic leaves out what it cannot read, and still exits with 0.
        for line in output.warnings.splitlines():
            if line.startswith("could not load snapshots"):
                raise ResticFailed(failures.cause_in(line)[0], self.repository.address, line)
            if line.startswith(("could not load snapshot", "Ignoring")):
                self.notes.append(f"a version is left out, because it cannot be read: {line}")
        found = msgspec.json.decode(output.data, type=list[Listed] | None) or ()
        pairs = [(listed, ours) for listed in found if (ours := snapshot_of(listed))]
        return sorted(pairs, key=lambda pair: pair[1].made_at)

    async def save(
        self,
        directory: Path,
        snapshot: Snapshot,
        *,
        unfinished: bool = False,
        by_mtime: bool = False,
    ) -> Snapshot:
        """Back up `directory`, and return `snapshot` with its size and the beginning of its id.

        With `by_mtime`, a new ctime alone does not make restic read a file again.
        """
        size = await run_in_own_thread(partial(disk_usage, directory))
        path, summary = path_of(snapshot.name), _Message()

        def take(line: bytes) -> None:
            nonlocal summary
            with contextlib.suppress(msgspec.DecodeError):
                message = msgspec.json.decode(line, type=_Message)
                if message.snapshot_id:
                    summary = message
                elif message.bytes_done:
                    self._progress(self._copied + message.bytes_done)

        arguments = ["backup", "--json", "--cleanup-cache", path]
        arguments += options_for(msgspec.structs.replace(snapshot, size=size))
        if size >= HOLES_MIN:
            arguments += (await run_in_own_thread(partial(measure_layout, directory))).options()
        arguments += ["--tag", UNFINISHED] if unfinished else []
        arguments += ["--ignore-ctime"] if by_mtime else []
        try:
            await self._run(Command(arguments, mount=bind(directory, path), on_line=take))
        except ResticFailed:
            if summary.snapshot_id:  # exit code 3: it lacks the files that could not be read
                with contextlib.suppress(ShoalError):
                    await self.discard([summary.snapshot_id])
            raise
        if not summary.snapshot_id:
            raise ResticFailed(failures.UNKNOWN, self.repository.address, "it made no snapshot")
        self.sent_bytes += summary.data_added_packed or summary.data_added
        self._copied += size
        self._progress(self._copied)
        return msgspec.structs.replace(snapshot, id=summary.snapshot_id, size=size)

    async def finish(self, ids: Sequence[str]) -> None:
        """Remove the tag of unfinished snapshots. That gives them new ids."""
        output = await self._run(Command(["tag", "--remove", UNFINISHED, *ids]))
        # restic also exits with 0 if it could not change a snapshot.
        if re.search(rb"modified (tags on )?%d snapshot" % len(ids), output.data):
            return
        done = [
            listed.original or "" for listed, _ in await self._list() if not listed.is_unfinished
        ]
        if not all(any(first.startswith(id) for first in done) for id in ids):
            raise NotFound(f"the repository {self.repository.address} lacks the new snapshot")

    async def discard(self, ids: Sequence[str]) -> None:
        await self._run(Command(["forget", *ids]))

    async def forget(self, ids: Collection[str], plan_id: str) -> None:
        """Remove the snapshots `ids` if they exist, and the unfinished ones of a plan."""
        found = [
            ours.id
            for listed, ours in await self._list()
            if ours.id in ids or (listed.is_unfinished and ours.plan_id == plan_id)
        ]
        if found:
            await self.discard(found)

    async def prune(self) -> None:
        await self._run(Command(["prune"], on_line=lambda _: None))

    async def check(self) -> None:
        """Check the structure of the repository, and that no file of it is missing."""
        # The command makes a cache of its own. In /tmp, that goes with the container.
        await self._run(Command(["check", "--cache-dir", "/tmp"], on_line=lambda _: None))

    async def layout(self, snapshot: Snapshot) -> Layout:
        if snapshot.size >= HOLES_MIN and snapshot.id not in self._tags:
            self._tags = {listed.id: listed.tags or () for listed, _ in await self._list()}
        return parse_layout(self._tags.get(snapshot.id, ()), snapshot.size)

    async def write(self, arguments: Sequence[str], mount: Mount, size: int) -> None:
        """Run a command that writes up to `size` bytes into `mount`."""

        def written(count: int) -> None:
            self._progress(self._copied + min(count, size))

        await self._run(
            Command(arguments, False, mount, on_line=lambda _: None, on_written=written)
        )
        self._copied += size
        self._progress(self._copied)
