"""Decides whether a node restarts an ended task itself, as for want of a leader. Does no I/O.

The same container starts again, so the cluster is as if it had never ended. If the leader has
replaced the task meanwhile, it is stopped like any other task of a node that returns.
"""

from collections.abc import Sequence

from common.model.extension_labels import ROUTE
from common.model.task import RESTART_DELAY_NS, SECOND, RestartPolicy, Task, TaskState

DELAY_MIN_S = 3.0  # an election takes less, and then the leader decides
READ_ONLY_DELAY_S = 5.0  # between the starts of a program that ends because it cannot write


def restart_delay_s(task: Task, state: TaskState, ages_s: Sequence[float]) -> float | None:
    """Return how long after its end in `state` the task may restart, or None if it must not.

    `ages_s` says how long ago this node has restarted it before.
    """
    if task.desired_state is not TaskState.RUNNING or task.status.state.has_ended:
        return None
    # The leader may have given the job's work, or the cluster volume, to another node.
    if task.job_iteration is not None or task.volumes:
        return None
    policy = task.spec.restart_policy or RestartPolicy()
    conditions = {TaskState.FAILED: ("any", "on-failure"), TaskState.COMPLETE: ("any",)}
    if (policy.condition or "any") not in conditions.get(state, ()):
        return None
    attempts = sum(not policy.window or age_s * SECOND <= policy.window for age_s in ages_s)
    if policy.max_attempts and attempts >= policy.max_attempts:
        return None
    return max((RESTART_DELAY_NS if policy.delay is None else policy.delay) / SECOND, DELAY_MIN_S)


def restarts_after_eviction(task: Task, state: TaskState, *, has_own_files: bool) -> bool:
    """Whether a task starts again that its node has stopped, or that has ended while read-only.

    It does if it might get no successor, or if it has filled its own files, which a successor
    would lack, and which would leave the task history with it.

    Jobs do not, nor does what may run only once and has no visitors, such as a migration.
    """
    if task.job_iteration is not None or task.desired_state is not TaskState.RUNNING:
        return False
    policy = task.spec.restart_policy or RestartPolicy()
    if policy.condition == "on-failure" and state is TaskState.COMPLETE:
        return False
    if policy.condition != "none":
        return has_own_files or bool(policy.max_attempts)
    return ROUTE in task.service_annotations.labels or bool(task.ports)
