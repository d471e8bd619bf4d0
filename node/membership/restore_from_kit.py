"""Makes this node the only manager of the cluster whose backups a recovery kit opens."""

import datetime as dt
from collections.abc import Awaitable, Callable, Sequence

from msgspec.structs import replace

from common.errors import Conflict, Invalid, ShoalError, Unauthorized
from common.model.backups import (
    CLUSTER,
    BackupPlan,
    ClusterRestoreState,
    RecoveryKit,
    Snapshot,
    backup_version,
)
from manager.backups import schedule
from manager.backups.recovery import lost_volumes
from manager.backups.recovery.lost_volumes import RequestedVersions
from manager.backups.snapshot_selection import LATEST
from node.membership import cluster_backup_files
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.recover_cluster import preview_restore, restore_cluster
from node.membership.swarm_lifecycle import Swarm
from worker.backups.cluster_backup import extract_cluster_backup
from worker.backups.restic import Restic
from worker.backups.restic_errors import ResticFailed
from worker.images.shared_image_store import SharedImageStore


class RecoveryKitRestore:
    def __init__(
        self,
        *,
        swarm: Swarm,
        restic: Restic,
        images: SharedImageStore,
        say: Callable[[str], Awaitable[None]],
        is_drill: bool = False,
    ) -> None:
        self._is_drill = is_drill
        self._swarm = swarm
        self._restic = restic
        self._images = images
        self._say = say

    async def run(
        self, kit: RecoveryKit, wanted: RequestedVersions, asked: InitRequest, *, dry_run: bool
    ) -> None:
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
        snapshot = lost_volumes.choose_cluster_snapshot(snapshots, wanted)
        lost_volumes.check_requested_volumes(snapshots, wanted)
        if self._restic.notes and wanted.version_for([CLUSTER]) == LATEST:
            raise Conflict(
                "a version that cannot be read may be the newest. For the newest of the others, "
                f"add: {lost_volumes.OPTION} {CLUSTER}={backup_version(snapshot.made_at)}"
            )
        await self._say(f"reading version {backup_version(snapshot.made_at)} of the cluster")
        is_read = False
        try:
            async with extract_cluster_backup(self._restic, snapshot) as directory:
                found = await cluster_backup_files.read_cluster_backup(directory, kit.state_key)
                is_read = True
                plan = _recovering(found, kit, snapshot, is_drill=self._is_drill)
                if warning := stale_backup_warning(plan, snapshots, self._swarm.deps.clock.now()):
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
            others = lost_volumes.other_versions_hint(snapshots, CLUSTER, snapshot)
            raise Conflict(f"{error}\n{others}") from error

    async def _continue(
        self,
        found: cluster_backup_files.ClusterBackupContents,
        plan: BackupPlan,
        asked: InitRequest,
        dry_run: bool,
    ) -> None:
        async def keep_images() -> None:
            for name in found.images:
                await found.files.restore(
                    name, self._images, self._swarm.deps.clock.now().timestamp()
                )

        backup = replace(found.backup, recovering=plan)
        await self._say(f"it has {found.summary}")
        for note in cluster_backup_files.missing_image_warnings(found.lacking):
            await self._say(f"warning: {note}")
        if not dry_run:
            await restore_cluster(self._swarm, backup, asked, keep_images)
        elif against := (await preview_restore(self._swarm, backup, asked)).against:
            raise Conflict(". ".join(against))
        elif backup.cluster.unlock_key:
            await self._say("autolock is on: the new managers will need the cluster's unlock key")


def stale_backup_warning(plan: BackupPlan, snapshots: Sequence[Snapshot], now: dt.datetime) -> str:
    """Return a warning if the schedule of `plan` should have made later `snapshots`, or ""."""
    newest = max(one.made_at for one in snapshots)
    if now - schedule.LATE < (due := schedule.next_run_after(plan, newest)):
        return ""
    return (
        f"warning: the newest version is {backup_version(newest)}, but another was due at "
        f"{backup_version(due)}; if the cluster still ran then, this may be the kit of an earlier "
        "repository"
    )


def _recovering(
    found: cluster_backup_files.ClusterBackupContents,
    kit: RecoveryKit,
    snapshot: Snapshot,
    *,
    is_drill: bool,
) -> BackupPlan:
    """Return the plan for the restored cluster. The kit may have newer credentials than it."""
    for plan in found.backup.view.all(BackupPlan):
        recovery = ClusterRestoreState(
            snapshot=snapshot,
            notes=cluster_backup_files.missing_image_warnings(found.lacking),
            is_drill=is_drill,
        )
        return replace(plan, kit=kit, is_recovering=True, recovery=recovery)
    raise Invalid("the backup of the cluster has no settings for backups")
