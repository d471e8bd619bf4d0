"""Has nodes work on the repository of the backups."""

from collections.abc import Awaitable, Callable
from typing import Any

from msgspec.structs import replace

from common.errors import Conflict, ShoalError
from common.model.backups import BackupPlan, Snapshot
from common.model.cluster import Cluster
from common.protocol.backups import DAMAGED, LIST, LOCKED, BackupResult, BackupTask
from common.protocol.local_volumes import BACKUPS, VolumeReply, VolumeRequest
from manager.backups.snapshot_selection import is_foreign_snapshot
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.store.view import View


class BackupTaskFailed(Conflict):
    """`failure` is that of a `BackupResult`."""

    def __init__(self, failure: str, text: str) -> None:
        super().__init__(text)
        self.failure = failure
        self.is_lasting = failure != LOCKED


def find_backup_plan(view: View) -> BackupPlan | None:
    return next(view.all(BackupPlan), None)


def require_backup_plan(view: View) -> BackupPlan:
    """Raises Conflict if backups are not enabled."""
    if (plan := find_backup_plan(view)) is None:
        raise Conflict("backups are not enabled; see: shoal backup enable --help")
    return plan


def refuse_during_drill(plan: BackupPlan) -> None:
    if plan.is_drill:
        raise Conflict(
            "this cluster is a drill, which only reads the backups; for a cluster that stays, "
            "restore on empty machines without --drill"
        )


def get_cluster_id(view: View) -> str:
    return next((cluster.id for cluster in view.all(Cluster)), "")


class RemoteRepository:
    """The methods raise Conflict if the task fails, and Unavailable if the node does not answer."""

    def __init__(
        self,
        asks: VolumeRequests,
        plan: BackupPlan,
        view: View,
        on_damage: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self._asks = asks
        self.plan = plan
        self._cluster_id = get_cluster_id(view)
        self._on_damage = on_damage

    async def run_task(
        self,
        node_id: str,
        action: str,
        progress: Callable[[VolumeReply], object] = lambda _: None,
        **fields: Any,
    ) -> BackupResult:
        """`fields` are those of `BackupTask`."""
        task = BackupTask(
            action=action,
            repository=self.plan.kit.repository,
            cluster_id=self._cluster_id,
            plan_id=self.plan.id,
            **fields,
        )
        request = VolumeRequest(request_id="", action=BACKUPS, backup=task)
        reply = await self._asks.request(node_id, request, progress)
        if reply.backup is None:
            raise ShoalError(f"node {node_id} has sent no result")
        if reply.backup.failure == DAMAGED and self._on_damage is not None:
            await self._on_damage()
        if reply.backup.failure:
            raise BackupTaskFailed(reply.backup.failure, reply.backup.error)
        return reply.backup

    async def snapshots(self, node_id: str) -> list[Snapshot]:
        """Return the snapshots of this cluster, the newest first."""
        found = (await self.run_task(node_id, LIST)).snapshots
        own = (one for one in found if one.cluster_id == self._cluster_id)
        own = (replace(one, is_foreign=is_foreign_snapshot(self.plan, one)) for one in own)
        return sorted(own, key=lambda one: (one.made_at, one.name), reverse=True)
