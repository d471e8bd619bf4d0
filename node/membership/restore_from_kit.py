"""Makes this node the only manager of the cluster whose backups a recovery kit opens."""

import datetime as dt
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from common.errors import Conflict, Invalid, ShoalError, Unauthorized
from common.model.backups import CLUSTER, BackupPlan, Kit, Recovery, Snapshot, version_of
from manager.backups import recovery_volumes, schedule
from manager.backups.recovery_volumes import Versions
from manager.backups.versions import LATEST
from node.membership import cluster_files
from node.membership.addresses.requests import InitRequest
from node.membership.recover_cluster import restore_cluster, restore_plan
from node.membership.swarm import Swarm
from worker.backups.cluster_state import restored_cluster
from worker.backups.failures import ResticFailed
from worker.backups.restic import Restic
from worker.images.shared_store import SharedStore


class KitRestore:
    def __init__(
        self,
        *,
        swarm: Swarm,
        restic: Restic,
        images: SharedStore,
        say: Callable[[str], Awaitable[None]],
        is_drill: bool = False,
    ) -> None:
        self._is_drill = is_drill
        self._swarm = swarm
        self._restic = restic
        self._images = images
        self._say = say

    async def run(self, kit: Kit, wanted: Versions, asked: InitRequest, *, dry_run: bool) -> None:
        """Raises ShoalError and OSError. With `dry_run`, it only reads, and fails just the same."""
        await self._say(f"reading the repository {kit.repository.address}")
        try:
            snapshots = await self._restic.snapshots()
        except ResticFailed as error:  # its remedies are for a cluster that runs
            raise Conflict(
                f"{error}\nIf the address, a credential or the server's key has changed since the "
                "kit was written, edit the kit: it is a text file."
            ) from error
        for note in self._restic.notes:
            await self._say(f"warning: {note}")
        snapshot = recovery_volumes.choose_state(snapshots, wanted)
        recovery_volumes.check_wanted(snapshots, wanted)
        if self._restic.notes and wanted.of([CLUSTER]) == LATEST:
            raise Conflict(
                "a version that cannot be read may be the newest. For the newest of the others, "
                f"add: {recovery_volumes.OPTION} {CLUSTER}={version_of(snapshot.made_at)}"
            )
        await self._say(f"reading version {version_of(snapshot.made_at)} of the cluster")
        is_read = False
        try:
            async with restored_cluster(self._restic, snapshot) as directory:
                found = await cluster_files.read(directory, kit.state_key)
                is_read = True
                plan = _recovering(found, kit, snapshot, is_drill=self._is_drill)
                if warning := age_warning(plan, snapshots, self._swarm.deps.clock.now()):
                    await self._say(warning)
                await self._continue(found, plan, asked, dry_run)
        except Unauthorized as error:
            if is_read:
                raise
            raise Invalid(
                "the kit opens the repository, but its SHOAL_BACKUP_KEY is not the key of this "
                "backup: use the kit that `shoal backup enable` wrote for this cluster"
            ) from error
        except ShoalError as error:
            if is_read:
                raise
            others = recovery_volumes.other_versions(snapshots, CLUSTER, snapshot)
            raise Conflict(f"{error}\n{others}") from error

    async def _continue(
        self, found: cluster_files.Contents, plan: BackupPlan, asked: InitRequest, dry_run: bool
    ) -> None:
        async def keep_images() -> None:
            for name in found.images:
                await found.files.give(name, self._images, self._swarm.deps.clock.now().timestamp())

        backup = replace(found.backup, recovering=plan)
        await self._say(f"it has {found.described}")
        for note in cluster_files.lack_notes(found.lacking):
            await self._say(f"warning: {note}")
        if not dry_run:
            await restore_cluster(self._swarm, backup, asked, keep_images)
        elif against := (await restore_plan(self._swarm, backup, asked)).against:
            raise Conflict(". ".join(against))
        elif backup.cluster.unlock_key:
            await self._say("autolock is on: the new managers will need the cluster's unlock key")


def age_warning(plan: BackupPlan, snapshots: Sequence[Snapshot], now: dt.datetime) -> str:
    """Return a warning if the schedule of `plan` should have made later `snapshots`, or ""."""
    newest = max(one.made_at for one in snapshots)
    if now - schedule.LATE < (due := schedule.next_after(plan, newest)):
        return ""
    return (
        f"warning: the newest version is {version_of(newest)}, but another was due at "
        f"{version_of(due)}; if the cluster still ran then, this may be the kit of an earlier "
        "repository"
    )


def _recovering(
    found: cluster_files.Contents, kit: Kit, snapshot: Snapshot, *, is_drill: bool
) -> BackupPlan:
    """Return the plan for the restored cluster. The kit may have newer credentials than it."""
    for plan in found.backup.view.all(BackupPlan):
        recovery = Recovery(
            snapshot=snapshot, notes=cluster_files.lack_notes(found.lacking), is_drill=is_drill
        )
        return replace(plan, kit=kit, is_recovering=True, recovery=recovery)
    raise Invalid("the backup of the cluster has no settings for backups")
