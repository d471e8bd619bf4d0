"""Follows the services of a finished move or restore until the judge has a verdict on them."""

import contextlib
import datetime as dt
from collections.abc import AsyncGenerator, Sequence

from common.clock import Clock
from common.model.service import Service
from common.model.task import Task, TaskState
from common.verdict import State
from manager.local_volumes import stored_changes
from manager.local_volumes.changes import Change
from manager.local_volumes.prepared import Progress
from manager.orchestrator import dependencies, handover
from manager.store.store import Store, View
from manager.verdicts import progress
from manager.verdicts.judge import Found, Judge, Routes
from manager.verdicts.setbacks import Setbacks


class Startup:
    def __init__(self, store: Store, clock: Clock, routes: Routes | None) -> None:
        self._store = store
        self._clock = clock
        self._routes = routes
        self.is_deposed = False  # True: only the next leader has a verdict

    async def until_running(
        self,
        reports: AsyncGenerator[Progress, None],
        title: str,
        names: Sequence[str],
        change: Change | None = None,
    ) -> AsyncGenerator[Progress, None]:
        """Yield `reports`, but hold back the news of success until the services `names` run."""
        since = self._clock.now()
        async with contextlib.aclosing(reports):
            async for report in reports:
                if report.is_done:
                    break
                yield report
            else:
                return

        def read(view: View, now: dt.datetime) -> Found:
            return {
                name: _progress(view, one, change, now, since)
                for name in names
                for one in view.find(Service, name=name)
                if not (one.spec.mode.is_job or one.pending_delete)
            }

        judge = Judge(self._routes, Setbacks(self._clock.now()))
        async with contextlib.aclosing(judge.follow(self._store, self._clock, read)) as looks:
            async for result, _ in looks:
                if result.state is State.READY:
                    yield Progress(is_done=True)
                elif result.state is not State.WAITING or self.is_deposed:
                    reason = result.reason or "the leader has changed"
                    error = f"the {title} is done, but {reason}; see: shoal why"
                    yield Progress(error=error, verdict=result.state)
                    return


def _progress(
    view: View, service: Service, change: Change | None, now: dt.datetime, since: dt.datetime
) -> progress.Progress:
    """Return the progress of `service`. What the change has no part in does not make it fail."""
    found = progress.of_service(view, service, now, since, is_restart=True)
    if found.failure and change and found.task and found.task.updated_at < since:
        return progress.Progress(found.text, doubt=found.failure)
    tasks = stored_changes.concerned(view, service, change) if change else found.tasks
    left = list(filter(_is_starting, tasks))
    waits = dependencies.waits(view, service).tasks
    if left and waits and not any(handover.can_start(view, service, task) for task in left):
        # Such as a database whose volume the user moves next.
        return progress.Progress(found.text, doubt=waits)
    lacks_node = any(_is_starting(t) and not t.node_id and t.status.err for t in found.tasks)
    if lacks_node and not left and found.state is State.WAITING:  # another replica does
        return progress.Progress(found.text, doubt=found.text)
    return found


def _is_starting(task: Task) -> bool:
    return task.desired_state.to_run and task.status.state is not TaskState.RUNNING
