"""Has nodes work on the repository of the backups."""

from collections.abc import Callable
from typing import Any

from common.errors import Conflict, ShoalError
from common.model.backups import BackupPlan, Snapshot
from common.model.cluster import Cluster
from common.protocol.backups import LIST, BackupResult, BackupTask
from common.protocol.local_volumes import BACKUPS, VolumeReply, VolumeRequest
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.store.view import View


def plan_of(view: View) -> BackupPlan | None:
    return next(view.all(BackupPlan), None)


def needed_plan(view: View) -> BackupPlan:
    """Raises Conflict if backups are not enabled."""
    if (plan := plan_of(view)) is None:
        raise Conflict("backups are not enabled; see: shoal backup enable --help")
    return plan


def cluster_id_of(view: View) -> str:
    return next((cluster.id for cluster in view.all(Cluster)), "")


class RemoteRepository:
    """The methods raise Conflict if the task fails, and Unavailable if the node does not answer."""

    def __init__(self, asks: VolumeRequests, plan: BackupPlan, cluster_id: str) -> None:
        self._asks = asks
        self.plan = plan
        self._cluster_id = cluster_id

    async def do(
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
        reply = await self._asks.ask(node_id, request, progress)
        if reply.backup is None:
            raise ShoalError(f"node {node_id} has sent no result")
        return reply.backup

    async def snapshots(self, node_id: str) -> list[Snapshot]:
        """Return the snapshots of this cluster, the newest first."""
        found = (await self.do(node_id, LIST)).snapshots
        own = (one for one in found if one.cluster_id == self._cluster_id)
        return sorted(own, key=lambda one: (one.made_at, one.name), reverse=True)
