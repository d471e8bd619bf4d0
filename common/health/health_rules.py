"""What a health check means for the tasks of a stack from a compose file. Does no I/O.

Swarm stops each unhealthy task, and Compose none. These tasks are stopped only where that can help.
The leader chooses `Task.health_rule`; the node applies it, and reports the result as a reason code.
"""

import datetime as dt

from common.model.task import ContainerSpec, HealthConfig, Task
from common.volumes import service_kind

# The values of `Task.health_rule`. "" is Swarm's rule.
COMPOSE = "compose"
WORKER = "worker"  # the same, but the image's check counts only after it has passed once
AWAITED = "awaited"  # like COMPOSE, and another service waits until it is healthy
# On a task's container: its check could pass too soon, so it waits until the program listens.
LATE_CHECK_LABEL = "shoal.health.late"

STATEFUL_GRACE = dt.timedelta(minutes=10)  # for a stateful task that was healthy before
DISABLE = "healthcheck: {disable: true}"


def is_stateful(task: Task) -> bool:
    """Say whether `task` is stateful, also by what its node has reported of its image."""
    return service_kind.classify_task(task).is_stateful


def is_checked_late(task: Task, *, has_state: bool) -> bool:
    """Say whether the first check could mistake a setup for the server, or holds nothing up."""
    return has_state or task.health_rule in (AWAITED, WORKER)


def may_set_up_data(container: ContainerSpec, *, exposes_ports: bool) -> bool:
    """Say whether an unknown database may run here: an image's own server, on lasting files."""
    is_server = exposes_ports and service_kind.runs_image_command(container)
    return is_server and bool(service_kind.writable_directories(container))


def has_data(task: Task) -> bool:
    """Say whether the successor of `task` would find what it has left half done."""
    container = task.spec.container_spec or ContainerSpec()
    return is_stateful(task) or bool(service_kind.writable_directories(container))


def has_own_check(task: Task) -> bool:
    """Say whether the service says anything about its check, instead of leaving it to the image."""
    container = task.spec.container_spec or ContainerSpec()
    return container.healthcheck not in (None, HealthConfig())


def has_image_test(task: Task) -> bool:
    """Say whether the command of the task's check, if there is one, comes from its image."""
    container = task.spec.container_spec or ContainerSpec()
    return container.healthcheck is None or not container.healthcheck.test


def skips_image_check(task: Task) -> bool:
    """Say whether `task` runs without its image's check, which is meant for a server."""
    is_job = task.job_iteration is not None
    return bool(task.health_rule) and is_job and not has_own_check(task)


def compose_remedies(task: Task) -> tuple[str, ...]:
    """Return the changes of the compose file that can help a task that does not get healthy."""
    longer = "if it needs more time to start, give its healthcheck a longer start_period"
    if has_image_test(task):
        return longer, f"if the check of its image does not fit, write `{DISABLE}`"
    return (longer,)
