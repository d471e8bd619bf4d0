"""Follows the services of a finished move until they run on their new node."""

import asyncio
import contextlib
import datetime as dt
from collections.abc import AsyncGenerator

from common.clock import Clock
from common.model.deployment import Step
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.deployments import progress
from manager.deployments.setbacks import Setbacks
from manager.local_volumes import stored_changes
from manager.local_volumes.prepared import Prepared, Progress
from manager.orchestrator import dependencies, handover
from manager.store.store import Store, View

POLL_S = 0.2


async def until_running(
    reports: AsyncGenerator[Progress, None], prepared: Prepared, store: Store, clock: Clock
) -> AsyncGenerator[Progress, None]:
    """Yield `reports`, but hold back the news of success until the services run."""
    since = clock.now()
    async with contextlib.aclosing(reports):
        async for report in reports:
            if report.is_done:
                break
            yield report
        else:
            return
    setbacks = Setbacks(clock.now())
    while True:
        view = store.view()
        services = filter(None, (view.get(Service, user.id) for user in prepared.users))
        states = [
            (Step(name=one.spec.name, applied_at=since), _state(view, one, prepared, since))
            for one in services
            if not (one.spec.mode.is_job or one.pending_delete)
        ]
        errors = [f"{step.name}: {state.failure}" for step, state in states if state.failure]
        if failure := setbacks.look(states, clock.now()):
            errors.append(failure.text)
        if errors:
            yield Progress(error=f"the {prepared.title} is done, but {errors[0]}; see: shoal why")
            return
        if all(state.is_ready for _, state in states):
            break
        await asyncio.sleep(POLL_S)
    for step, state in states:
        if state.text:
            yield Progress(step=f"service {step.name} {state.text}; see: shoal why")
    yield Progress(is_done=True)


def _state(
    view: View, service: Service, prepared: Prepared, since: dt.datetime
) -> progress.Progress:
    tasks = stored_changes.concerned(view, service, prepared.change)
    for task in progress.given_up(tasks):
        if task.updated_at >= since and progress.is_failure(service, task):
            return progress.Progress("", failure=progress.ending(task))
    left = list(filter(_is_starting, tasks))
    waits = dependencies.waits(view, service).tasks
    if left and waits and not any(handover.can_start(view, service, task) for task in left):
        # Such as a database whose volume the user moves next.
        return progress.Progress(waits, is_ready=True)
    return progress.Progress("", is_ready=not left, service=service, tasks=tasks)


def _is_starting(task: Task) -> bool:
    return task.desired_state.to_run and task.status.state is not TaskState.RUNNING
