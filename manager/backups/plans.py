"""Enables and disables backups. A plan is stored only after its repository has been tried."""

import re
from collections.abc import AsyncGenerator

from msgspec.structs import replace

from common.errors import Conflict, Invalid, NotFound, ShoalError, describe_error
from common.ids import IdGenerator
from common.model.backups import (
    KEEP,
    SCHEDULE,
    BackupPlan,
    BackupPlanCreate,
    BackupStatus,
    RecoveryKit,
)
from common.model.base import to_json
from common.model.cluster import Cluster
from common.model.node import Node
from common.protocol.backups import CREATE, LIST, OPEN
from common.state_backups.backup_key import parse_backup_key
from manager.backups import retention, schedule
from manager.backups.repository import (
    RemoteRepository,
    find_backup_plan,
    get_cluster_id,
    refuse_during_drill,
)
from manager.dispatcher.requests.volume_requests import VolumeRequests
from manager.queries import nodes
from manager.specs import cron
from manager.store.store import Store, Tx, View
from manager.volume_operations.prepared_change import Progress

KIT_MAX = 100_000  # bytes


class BackupPlans:
    def __init__(
        self, *, store: Store, asks: VolumeRequests, ids: IdGenerator, own_id: str
    ) -> None:
        self._store = store
        self._asks = asks
        self._ids = ids
        self._own_id = own_id

    def recovery_kit(self) -> RecoveryKit:
        """Raises NotFound."""
        if (plan := find_backup_plan(self._store.view())) is None:
            raise NotFound("backups are not enabled")
        return plan.kit

    async def disable(self) -> None:
        """Raises NotFound and Conflict."""

        def write(tx: Tx) -> None:
            if (plan := find_backup_plan(tx)) is None:
                raise NotFound("backups are not enabled")
            _check_changeable(plan)
            tx.delete(BackupPlan, plan.id)
            lineage = plan.next_ancestors(schedule.NEVER)  # no other cluster has a plan with its id
            for cluster in tx.find(Cluster):
                tx.put(replace(cluster, backup_lineage=lineage))
            for status in tx.find(BackupStatus):
                tx.delete(BackupStatus, status.id)

        await self._store.update(write)

    def enable(self, asked: BackupPlanCreate) -> AsyncGenerator[Progress, None]:
        """Return the progress. Raises Invalid and Conflict."""
        view = self._store.view()
        _check_kit(asked.kit)
        old = find_backup_plan(view)
        if old is not None:
            _check_changeable(old)
            _check_same(old.kit, asked.kit)
        plan = old or BackupPlan(id=self._ids.new(), kit=asked.kit, schedule=SCHEDULE, keep=KEEP)
        for cluster in view.all(Cluster) if old is None else ():
            plan = replace(plan, ancestors=cluster.backup_lineage)
        plan = replace(
            plan,
            kit=asked.kit,
            schedule=asked.schedule.strip() or plan.schedule,
            keep=asked.keep.strip() or plan.keep,
        )
        cron.parse(plan.schedule)
        retention.parse(plan.keep)
        return self._enable(view, old, plan)

    async def _enable(
        self, view: View, old: BackupPlan | None, plan: BackupPlan
    ) -> AsyncGenerator[Progress, None]:
        def write(tx: Tx) -> None:
            if find_backup_plan(tx) != old:
                raise Conflict("the settings of the backups have changed meanwhile; try again")
            tx.put(plan)

        try:
            async for step in self._try(view, plan):
                yield Progress(step=step)
            await self._store.update(write)
        except ShoalError as error:
            yield Progress(error=describe_error(error))
        else:
            yield Progress(is_done=True)

    async def _try(self, view: View, plan: BackupPlan) -> AsyncGenerator[str, None]:
        """Create the repository, and make sure that all nodes reach the same one."""
        cluster_id, address = get_cluster_id(view), plan.kit.repository.address
        repository, first = RemoteRepository(self._asks, plan, view), ""
        for node in sorted(view.all(Node), key=lambda node: node.id != self._own_id):
            name = nodes.hostname_or_id(node)
            if not nodes.is_ready(view, node.id):
                yield f"warning: {name} is not ready, so the repository was not tried from there"
                continue
            yield f"opening the repository on {name}"
            try:
                result = await repository.run_task(node.id, OPEN if first else CREATE)
                found = () if first else (await repository.run_task(node.id, LIST)).snapshots
            except ShoalError as error:
                raise Conflict(f"{name}: {describe_error(error)}") from error
            if any(one.cluster_id != cluster_id for one in found):
                raise Conflict(
                    f"{address} has the backups of another cluster; choose another path, or get "
                    "that cluster back with: shoal node add --new-cluster --restore KIT HOST"
                )
            if first and result.repository_id != first:
                raise Conflict(f"{name} has another repository at {address} than the leader")
            if not first and not found and any(one.made_at for one in view.all(BackupStatus)):
                yield (
                    f"warning: all earlier versions are gone from {address}, so the backups start "
                    "anew; if it is a directory, check that it is mounted"
                )
            first = result.repository_id
            for note in result.notes:
                yield f"warning: {name}: {note}"
        if not first:
            raise Conflict("no node is ready; see: shoal why")


def _check_changeable(plan: BackupPlan) -> None:
    refuse_during_drill(plan)
    if plan.is_recovering:
        raise Conflict("the cluster is still being restored; see: shoal why")


def _check_kit(kit: RecoveryKit) -> None:
    """Raise Invalid, without a value in the message. Nodes check the address in detail."""
    if len(to_json(kit)) > KIT_MAX:
        raise Invalid(f"the credentials and keys have more than {KIT_MAX} bytes")
    if not kit.repository.password.strip():
        raise Invalid("the password of the repository is empty")
    if re.search(r"//[^/]*:[^/]*@|[^ -~]", kit.repository.address):
        raise Invalid("the address must have no password, and only printable ASCII characters")
    parse_backup_key(kit.state_key)


def _check_same(old: RecoveryKit, new: RecoveryKit) -> None:
    """Raise Conflict if the user's present kit would become useless."""
    if old.repository.address != new.repository.address:
        raise Conflict(
            f"backups already go to {old.repository.address}; to use another repository, first "
            "run: shoal backup disable"
        )
    if (old.repository.password, old.state_key) != (new.repository.password, new.state_key):
        raise Conflict(
            "this kit has different keys than the cluster's backups; name a new file for it"
        )
