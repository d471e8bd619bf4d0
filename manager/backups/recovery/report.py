"""Waits for a restored cluster's services to start, and prints a summary."""

import contextlib
import datetime as dt
from collections.abc import Awaitable, Callable, Iterator

from common.clock import Clock
from common.errors import Conflict, Unverified
from common.model.access_control import Access
from common.model.backups import BackupStatus, ClusterRestoreState, backup_version
from common.model.cluster import Cluster
from common.model.deployment import RUNNING, Deployment
from common.model.node import Node, Role
from common.model.service import Service
from common.model.volume import is_bind_record_name
from common.readiness_verdict import VerdictState
from manager.backups.recovery.lost_volumes import format_names, missing_volumes
from manager.backups.repository import require_backup_plan
from manager.queries import nodes
from manager.routes.listing import all_routes
from manager.store.store import Store, View
from manager.verdicts import progress
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.rollout_evaluator import ProgressByService, RolloutEvaluator, RouteChecker

START_LIMIT = dt.timedelta(minutes=10)  # as long as `stack deploy` waits


async def wait_and_summarize(
    store: Store, clock: Clock, routes: RouteChecker | None, say: Callable[[str], Awaitable[None]]
) -> None:
    """Raises Conflict, after the closing lines, if a volume is missing or a service fails."""
    await say("waiting for the services")
    began = clock.now()

    def read(view: View, now: dt.datetime) -> ProgressByService:
        """Leave out failed services, so that the summary waits for the others."""
        return {
            name: one
            for name, one in progress_by_service(view, now, began).items()
            if one.verdict is not VerdictState.FAILED
        }

    looks = RolloutEvaluator(routes, FailureTracker(began)).stream_verdicts(store, clock, read)
    async with contextlib.aclosing(looks):
        async for result, _ in looks:
            if result.state is not VerdictState.WAITING or clock.now() - began > START_LIMIT:
                break
    view = store.view()
    left = {
        n: p for n, p in progress_by_service(view, clock.now(), began).items() if not p.is_ready
    }
    if (recovery := require_backup_plan(view).recovery) is not None:
        for line in summary_lines(view, recovery):
            await say(line)
    errors = [*_lacks(view), *(f"{n}: {p.reason or p.text}" for n, p in sorted(left.items()))]
    if not errors and result.state is VerdictState.UNVERIFIED:
        raise Unverified(f"The cluster is restored, but {result.reason}")
    if errors or result.state is not VerdictState.READY:
        reasons = errors or [result.reason or "its routes do not answer yet"]
        lines = ("The cluster is restored, but not all of it runs:", *reasons)
        raise Conflict("\n  ".join(lines) + "\nFor the remedies, run: shoal why")


def progress_by_service(view: View, now: dt.datetime, since: dt.datetime) -> ProgressByService:
    """Return the progress of all services that should run. Jobs are left out."""
    return {
        service.spec.name: progress.evaluate_service(view, service, now, since, is_restart=True)
        for service in view.find(Service)
        if not (service.pending_delete or service.spec.mode.is_job)
    }


def _lacks(view: View) -> Iterator[str]:
    for name, services in missing_volumes(view).items():
        what = (
            f"directory {name.partition(':')[2]}" if is_bind_record_name(name) else f"volume {name}"
        )
        yield f"no backup has the {what} of {format_names([one.spec.name for one in services])}"


def summary_lines(view: View, recovery: ClusterRestoreState) -> Iterator[str]:
    yield ""
    yield f"The cluster's state is from {backup_version(recovery.snapshot.made_at)}."
    for at in sorted(set(recovery.volumes.values())):
        names = [name for name, made_at in recovery.volumes.items() if made_at == at]
        yield f"The data of {format_names(names)} is from {backup_version(at)}."
    if recovery.is_drill:
        yield (
            "This is a drill: it makes no backups, sends no alerts or heartbeats, orders no "
            "certificates, and starts no scheduled jobs. Leave your DNS records as they are."
        )
    else:
        yield "What was changed later is missing. Backups continue, in the same repository."
    for name, at in sorted(recovery.volumes.items()):
        if (status := view.get(BackupStatus, name)) and status.loss and at > status.loss.last_good:
            yield (
                f"warning: {name} may have lost its data before that backup; for its earlier "
                f"files: shoal backup restore --version {backup_version(status.loss.last_good)} "
                f"{name}"
            )
    yield from (f"note: {note}" for note in recovery.notes)
    for stack in sorted(one.stack for one in view.all(Deployment) if one.state == RUNNING):
        yield f"A deployment of {stack} was under way, and continues: shoal stack history {stack}"
    ready = [node for node in view.find(Node) if nodes.is_ready(view, node.id)]
    hosts = format_names({route.host for route in all_routes(view)}) or "your services"
    addresses = format_names([node.status.addr for node in ready])
    if recovery.is_drill:
        yield f"Try {hosts} at {addresses}, and delete these machines afterwards."
        return
    yield f"Point the DNS records of {hosts} to {addresses}."
    managers = [node.status.addr for node in ready if node.spec.role is Role.MANAGER]
    if view.count(Access):
        yield (
            "Client certificates stay valid. Give clients the address of a new manager, such as "
            f"DOCKER_HOST=tcp://{min(managers)}:2376, or point the managers' old names there."
        )
    if any(cluster.unlock_key for cluster in view.all(Cluster)):
        yield (
            "Autolock is on, so a manager needs the unlock key after each restart. It is the key "
            "from the time of the backup; make sure that you have it: shoal swarm unlock-key"
        )
