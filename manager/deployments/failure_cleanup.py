"""Cancels what a failed deployment still waits for, so that it does not start unattended."""

from msgspec.structs import replace

from common.model.deployment import Deployment
from common.model.service import Service, UpdateStatus
from common.model.task import Task, TaskState
from manager.orchestrator import job_time_limit
from manager.orchestrator.reconcile_state import is_unassigned, should_run
from manager.store.view import Tx
from manager.verdicts import progress


def cancel_pending_work(tx: Tx, deployment: Deployment) -> None:
    cause = f"the failure of deployment {deployment.number}"
    for step in deployment.steps:
        found = progress.evaluate_deploy_step(tx, step, tx.now)
        if found.service is None:
            continue
        tasks = [task for task in found.tasks if should_run(task)]
        if step.is_one_time:
            # A migration is not stopped in the middle.
            if not any(t.status.state in (TaskState.STARTING, TaskState.RUNNING) for t in tasks):
                for task in job_time_limit.interrupt_tasks(tasks, cause):
                    tx.put(task)
        elif progress.update_wait_reason(found.service) and not deployment.rollback_to:
            _pause(tx, found.service, tasks, cause)


def _pause(tx: Tx, service: Service, tasks: list[Task], cause: str) -> None:
    """Pause an update. Slots that it has emptied then get the previous spec again."""
    status = service.update_status
    if status is None or status.state != "updating" or status.rebalancing:
        return
    message = f"update paused due to {cause}: {progress.update_wait_reason(service)}"
    paused = UpdateStatus(state="paused", started_at=status.started_at, message=message)
    tx.put(replace(service, update_status=paused))
    for task in filter(is_unassigned, tasks):
        tx.put(replace(task, desired_state=TaskState.SHUTDOWN, waits_for=""))
