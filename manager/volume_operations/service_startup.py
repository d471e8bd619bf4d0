"""Follows the services of a finished move or restore until there is a verdict on them."""

import contextlib
import datetime as dt
from collections.abc import AsyncGenerator, Sequence

from common.clock import Clock
from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.task import Task, TaskState
from common.readiness_verdict import VerdictState
from common.reason_codes import Reason
from manager.orchestrator import dependencies, graceful_drain
from manager.queries.nodes import placement_blocker
from manager.specs.replication_groups import group_key
from manager.store.store import Store, View
from manager.verdicts import progress
from manager.verdicts.failure_tracker import FailureTracker
from manager.verdicts.progress import ProgressState
from manager.verdicts.rollout_evaluator import ProgressByService, RolloutEvaluator, RouteChecker
from manager.volume_operations import change_state, stack_checks
from manager.volume_operations.change_types import Change, Move
from manager.volume_operations.prepared_change import Progress
from manager.volume_rules import homes


class StartupMonitor:
    def __init__(self, store: Store, clock: Clock, routes: RouteChecker | None) -> None:
        self._store = store
        self._clock = clock
        self._routes = routes
        self.is_deposed = False  # True: only the next leader has a verdict

    async def follow_until_running(
        self,
        reports: AsyncGenerator[Progress, None],
        title: str,
        names: Sequence[str],
        change: Change | None = None,
        *,
        is_restore: bool = False,
    ) -> AsyncGenerator[Progress, None]:
        """Yield `reports`, but hold back the news of success until the services `names` run."""
        since = self._clock.now()
        # With other files, an app may crash instead of giving errors, and leave no page to try.
        sites = stack_checks.working_sites(self._store.view(), names) if is_restore else []
        async with contextlib.aclosing(reports):
            async for report in reports:
                if report.is_done:
                    break
                yield report
            else:
                return
        done_at = self._clock.now()

        def read(view: View, now: dt.datetime) -> ProgressByService:
            found = {
                name: _progress(view, one, change, now, since)
                for name in names
                for one in view.find(Service, name=name)
                if not (one.spec.mode.is_job or one.pending_delete)
            }
            if _all_serve(found):
                for site in filter(None, (view.get(Service, id) for id in sites)):
                    if stack_checks.is_down_by_crashes(view, site, since):
                        # Only crashes after the restore count.
                        found[site.spec.name] = progress.evaluate_service(view, site, None, done_at)
            return found

        # The stack's routes may need the service that moves next, so that move checks them.
        is_partial = isinstance(change, Move) and _stack_waits(self._store.view(), names, change)
        routes = None if is_partial else self._routes
        judge = RolloutEvaluator(routes, FailureTracker(self._clock.now()))
        async with contextlib.aclosing(
            judge.stream_verdicts(self._store, self._clock, read)
        ) as looks:
            async for result, _ in looks:
                if result.state is VerdictState.READY:
                    advice = stack_checks.rollback_advice(self._store.view(), names)
                    for line in advice if is_restore else ():
                        yield Progress(step=line)
                    yield Progress(is_done=True)
                elif result.state is not VerdictState.WAITING or self.is_deposed:
                    reason = result.reason or "the leader has changed"
                    error = f"the {title} is done, but {reason}; see: shoal why"
                    lines = error, *stack_checks.rollback_advice(self._store.view(), names)
                    yield Progress(error="\n".join(lines), verdict=result.state)
                    return


def _all_serve(found: ProgressByService) -> bool:
    """A database that is stopped, or scaled to 0, is ready, but no site can work with it."""
    return all(
        one.is_ready and one.service and not progress.is_scaled_to_zero(one.service)
        for one in found.values()
    ) and bool(found)


def _progress(
    view: View, service: Service, change: Change | None, now: dt.datetime, since: dt.datetime
) -> progress.ServiceProgress:
    """Return the progress of `service`. What the change has no part in does not make it fail."""
    found = progress.evaluate_service(view, service, now, since, is_restart=True)
    has_failed = found.state is ProgressState.FAILED
    if has_failed and change and found.task and found.task.updated_at < since:
        return progress.ServiceProgress(found.text, ProgressState.UNVERIFIED, found.reason)
    tasks = change_state.affected_tasks(view, service, change) if change else found.tasks
    left = list(filter(_is_starting, tasks))
    is_about_others = found.task is not None and found.task not in left
    is_settled = not is_about_others and found.state is not ProgressState.LIVE
    if left and is_settled and all(_is_absent_member(view, service, task) for task in left):
        return progress.ServiceProgress(found.text, ProgressState.READY)
    waits = dependencies.wait_reasons(view, service).tasks
    if left and waits and not any(graceful_drain.can_start(view, service, task) for task in left):
        # Such as a database whose volume the user moves next.
        return progress.ServiceProgress(found.text, ProgressState.UNVERIFIED, waits)
    lacks_node = any(_is_starting(t) and not t.node_id and t.status.err for t in found.tasks)
    if lacks_node and not left and found.verdict is VerdictState.WAITING:  # another replica does
        return progress.ServiceProgress(found.text, ProgressState.UNVERIFIED, found.text)
    return found


def _stack_waits(view: View, names: Sequence[str], move: Move) -> bool:
    """Whether another service in the stacks of `names` is down, and waits for the old node."""
    stacks = {one.spec.labels.get(STACK) for name in names for one in view.find(Service, name=name)}
    return any(
        _waits_for_node(view, other, move.source)
        for stack in filter(None, stacks)
        for other in view.find(Service, stack=stack)
        if other.spec.name not in names and not other.spec.mode.is_job
    )


def _waits_for_node(view: View, service: Service, node_id: str) -> bool:
    tasks = [task for task in view.find(Task, service_id=service.id) if task.desired_state.to_run]
    return all(map(_is_starting, tasks)) and any(
        at.node_id == node_id and placement_blocker(view, node_id, task.spec)
        for task in tasks
        for at in homes.locate_all(view, service, task.slot, task.spec)
    )


def _is_absent_member(view: View, service: Service, task: Task) -> bool:
    """Whether `task` is a replicated member without a node, as its own is away or drained."""
    if task.node_id or group_key(service) is None:
        return False
    if not task.status.err or task.status.reason is Reason.VOLUME_MOVING:
        return False
    locations = homes.locate_all(view, service, task.slot, task.spec)
    return any(not at.node_id or placement_blocker(view, at.node_id, task.spec) for at in locations)


def _is_starting(task: Task) -> bool:
    return task.desired_state.to_run and task.status.state is not TaskState.RUNNING
