"""Says what the tasks of a service wait for while nothing is wrong with them. Does no I/O."""

import dataclasses
import datetime as dt
from collections.abc import Iterable, Iterator, Sequence

from common.health import listening_ports
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.orchestrator import task_watch, update
from manager.orchestrator.reconcile_state import node_is_down, should_run, slot_key
from manager.specs import defaults
from manager.store.view import View
from manager.verdicts.progress import ProgressState, ServiceProgress

# Each task passes through these waits. Naming the short ones would flood the log of a CI job.
NOTICEABLE = dt.timedelta(seconds=3)


def with_wait(view: View, progress: ServiceProgress, now: dt.datetime) -> ServiceProgress:
    """Return `progress` with what it waits for, unless it has a reason already."""
    if progress.reason or progress.service is None:
        return progress
    wait = ""
    if progress.state is ProgressState.WAITING:
        wait = describe_wait(view, progress.service, progress.tasks, now)
    elif progress.state is ProgressState.LIVE:  # the delay follows the last task, too
        wait = _describe_delay(progress.service, progress.tasks, now)
    if not wait:
        return progress
    return dataclasses.replace(progress, text=f"{progress.text}: {wait}", reason=wait)


def describe_wait(view: View, service: Service, tasks: Sequence[Task], now: dt.datetime) -> str:
    """Return what `tasks`, which have the current spec, have been waiting for; or ""."""
    wanted = [task for task in tasks if should_run(task)]
    if any(_is_long_on_trial(view, task, now) for task in wanted):
        return "keeps the old task until the route of its front works with the new one"
    slow = [task for task in wanted if now - task.updated_at >= NOTICEABLE]
    for task in slow:
        if text := _describe_task_wait(view, task):
            return text
    return _describe_delay(service, tasks, now)


def _describe_delay(service: Service, tasks: Sequence[Task], now: dt.datetime) -> str:
    """Name the delay that holds up an update. See `update_slots.is_busy`."""
    wanted = [task for task in tasks if should_run(task)]
    is_between_steps = all(t.status.is_up and now - t.updated_at >= NOTICEABLE for t in wanted)
    if not (is_between_steps and update.is_in_progress(service)):
        return ""
    delay, since = update.rules_of(service).delay, update.started_at(service)
    ends = (task.updated_at + delay for task in wanted if task.created_at >= since)
    next_end = min((end for end in ends if end > now), default=None)
    if next_end is None:
        return ""
    what = "rollback" if update.is_rolling_back(service) else "update"
    return (
        f"waits {delay.total_seconds():.0f} s after each task, its {what} delay, until "
        f"{next_end:%Y-%m-%dT%H:%M:%SZ}"
    )


def closed_port_warnings(view: View, names: Iterable[str]) -> Iterator[str]:
    """Name the ports that these services had before their update, and have not opened again."""
    for name in names:
        closed = {
            port
            for service in view.find(Service, name=name)
            for task in view.find(Task, service_id=service.id)
            if task.status.is_up and task.status.listening_ports is not None
            for port in task.awaited_ports
            if port not in task.status.listening_ports
        }
        if closed:
            ports = ", ".join(map(str, sorted(closed)))
            yield f"{name} no longer takes connections at port {ports}"


def stopping_predecessor(view: View, task: Task) -> Task | None:
    """Return the task in the slot of `task` that was told to stop, and whose node can end it."""
    for old in view.find(Task, slot=(task.service_id, slot_key(task))):
        is_stopping = not old.desired_state.to_run and old.status.state.on_node
        if is_stopping and not node_is_down(view.get(Node, old.node_id)):
            return old
    return None


def _is_long_on_trial(view: View, task: Task, now: dt.datetime) -> bool:
    if not task.status.is_up or now - task_watch.running_since(task) < NOTICEABLE:
        return False
    slot_tasks = view.find(Task, slot=(task.service_id, slot_key(task)))
    return any(other.is_standby and should_run(other) for other in slot_tasks)


def _describe_task_wait(view: View, task: Task) -> str:
    state = task.status.state
    if state is TaskState.PREPARING:
        return "waits for its image and container"
    if state < TaskState.STARTING and (old := stopping_predecessor(view, task)):
        limit = defaults.stop_timeout(old.spec)
        return f"waits for the earlier task to stop, for at most {limit.total_seconds():.0f} s"
    if task.status.reason is Reason.AWAITING_PORT and task.awaited_ports:
        ports = ", ".join(map(str, task.awaited_ports))
        return (
            f"waits until its program listens at port {ports}, as the earlier task did, for at "
            f"most {listening_ports.WAIT_MAX_S:g} s"
        )
    if task.status.reason is Reason.AWAITING_PORT:
        return "waits until its program listens"
    if task.status.reason is Reason.AWAITING_RESPONSE:
        return "waits for a good answer to its status check"
    if state is TaskState.STARTING:
        return "waits for its health check"
    if state is TaskState.RUNNING and task.job_iteration is not None:
        return "waits for its command to end"
    return ""
