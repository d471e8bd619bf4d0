"""Writes and reads the directory that the repository of the backups has as `/cluster`.

cluster.backup   the state, as `swarm backup` writes it, but encrypted with the kit's key
images/HEX       the files of the shared images, each named after its digest
images.txt       the names of the images that are complete
"""

from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.docker.image_reference import Reference, parse
from common.errors import Conflict, Invalid, NotFound, Unavailable
from common.model.backups import BackupPlan
from manager.deployments.history import old_release_images
from manager.manager import Manager
from manager.queries.needed_images import NeededImages
from manager.state_backups.online_backup import live_backup
from manager.state_backups.restore import StateBackup, read_backup
from manager.store.view import View
from worker.images.shared_image_backup import SharedImageBackup
from worker.images.shared_image_store import SharedImageStore

STATE, IMAGES, IMAGE_LIST = "cluster.backup", "images", "images.txt"
_NAMED_MAX = 3  # number of images that a note names


class ClusterBackupContents(msgspec.Struct, frozen=True):
    """The checked content of the directory. `lacking` has the images that were never in it."""

    backup: StateBackup
    files: SharedImageBackup
    images: list[Reference]
    lacking: list[Reference]

    @property
    def summary(self) -> str:
        """Return a text such as "2 services, 1 secret and 1 built image"."""
        counts = self.backup.summary.objects
        stored = (_count(counts.get(kind, 0), kind) for kind in ("service", "secret"))
        return f"{', '.join(stored)} and {_count(len(self.images), 'built image')}"


class ClusterBackupFiles:
    """Does the part of a cluster's backup, and of its check, that needs this node's manager."""

    def __init__(
        self, manager: Callable[[], Manager | None], images: SharedImageStore, clock: Clock
    ) -> None:
        self._manager = manager
        self._images = images
        self._clock = clock

    async def write(self, directory: Path) -> tuple[str, ...]:
        """Fill the empty `directory`, and return warnings. Raises ShoalError and OSError."""
        manager, key = await self._current()
        store, term = manager.store, manager.raft.status.term
        view, now = store.view(), self._clock.now()
        pieces = live_backup(store, manager.node_id, term, now, is_current=True, key=key)
        await run_in_thread_shielded(_write, directory / STATE, pieces)
        needed = await read_in_thread(NeededImages().collect, view, with_tasks=True)
        files, complete, lacking = SharedImageBackup(directory / IMAGES), [], []
        for name in needed.values():
            try:
                await files.add(name, self._images)
            except NotFound:
                lacking.append(name)
            else:
                complete.append(f"{name.full_name}\n")
        await run_in_thread_shielded((directory / IMAGE_LIST).write_text, "".join(complete))
        return missing_image_warnings(await read_in_thread(_still_needed, view, lacking))

    async def check(self, directory: Path) -> tuple[str, ...]:
        """Return what a restored `directory` has. Raises ShoalError if it is damaged."""
        _, key = await self._current()
        found = await read_cluster_backup(directory, key)
        lacking = await read_in_thread(_still_needed, found.backup.view, found.lacking)
        return f"read {found.summary}", *missing_image_warnings(lacking)

    async def _current(self) -> tuple[Manager, str]:
        """Return this node's manager when it has all changes, and the key for the state."""
        if (manager := self._manager()) is None:
            raise Unavailable("this node is not a manager any more; try again")
        await manager.catch_up()
        for plan in manager.store.view().all(BackupPlan):
            return manager, plan.kit.state_key
        raise Conflict("backups are not enabled")


async def read_cluster_backup(directory: Path, key: str) -> ClusterBackupContents:
    """Decode the state in `directory`, and verify the images. Raises as `read_backup` does."""
    try:
        backup = await run_in_thread_shielded(_read_state, directory / STATE, key)
        listed = await read_in_thread((directory / IMAGE_LIST).read_text)
    except FileNotFoundError as error:
        raise Invalid(f"the backup of the cluster lacks {Path(error.filename).name}") from error
    files, images = SharedImageBackup(directory / IMAGES), [parse(line) for line in listed.split()]
    for name in images:
        try:
            await files.verify(name)
        except NotFound as error:
            raise Invalid(f"the image {_short(name)} in the backup is damaged") from error
    needed = await read_in_thread(NeededImages().collect, backup.view, with_tasks=True)
    there = {name.digest for name in images}
    return ClusterBackupContents(
        backup, files, images, [n for n in needed.values() if n.digest not in there]
    )


def missing_image_warnings(lacking: list[Reference]) -> tuple[str, ...]:
    """Return the warning for images that a backup does not have, if there are any."""
    names = ", ".join(map(_short, lacking[:_NAMED_MAX])) + ", and more" * (
        len(lacking) > _NAMED_MAX
    )
    note = (
        f"the backup lacks {_count(len(lacking), 'built image')} that the leader did not have "
        f"({names}); if a service needs one, deploy its stack again"
    )
    return (note,) if lacking else ()


def _still_needed(view: View, lacking: list[Reference]) -> list[Reference]:
    """Leave out old releases, which a manager with a small disk removes on purpose."""
    old = old_release_images(view, [name.digest for name in lacking])
    return [name for name in lacking if name.digest not in old]


def _short(name: Reference) -> str:
    return f"{name.path}@{name.digest[:19]}"


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"


def _write(path: Path, pieces: Iterator[bytes]) -> None:
    with path.open("wb") as file:
        file.writelines(pieces)


def _read_state(path: Path, key: str) -> StateBackup:
    with path.open("rb") as file:
        return read_backup(file, "the backup of the cluster", key)
