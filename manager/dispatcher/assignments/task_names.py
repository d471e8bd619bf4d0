"""Decides which names lead to a task, apart from those of all active tasks. Does no I/O."""

from typing import NamedTuple

from common.errors import Invalid
from common.model import task_template
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState


class TaskNames(NamedTuple):
    """The values for the fields `hostname`, `starting` and `single` of `OverlayEndpoint`."""

    hostname: str = ""
    is_starting: bool = False
    is_single: bool = False


NO_NAMES = TaskNames()
_LENGTH_MAX = 64  # of a host name


def task_names(task: Task, service: Service, node: Node, *, active: bool) -> TaskNames:
    """Return the names of a task that has not ended. `active`: whether it gets requests."""
    is_from_compose_file = bool(task.health_rule)
    is_single = is_from_compose_file and service.spec.mode.is_single
    is_wanted = task.desired_state in (TaskState.RUNNING, TaskState.COMPLETE)
    if not (is_wanted or active):
        return TaskNames(is_single=is_single)
    has_started = task.status.state >= TaskState.STARTING
    # A program may look up its own service before it opens the port for which its task waits.
    is_named_early = is_from_compose_file or bool(task.awaited_ports)
    return TaskNames(
        hostname=_hostname(task, node),
        is_starting=is_named_early and has_started and not active,
        is_single=is_single,
    )


def _hostname(task: Task, node: Node) -> str:
    """Return the task's host name, or "" if it would hide the address of another machine."""
    container = task.spec.container_spec
    if container is None or not container.hostname:
        status = task.status.container_status
        has_started = task.status.state >= TaskState.STARTING
        return status.container_id[:12] if status and has_started else ""
    name = container.hostname
    if "{{" in name:
        name = _expand(name, task, node)
    elif "." in name:  # such as that of a mail server, which is a public name
        return ""
    machines = ("localhost", _first_label(node.description.hostname))
    if len(name) > _LENGTH_MAX or _first_label(name) in machines:
        return ""
    return name


def _expand(template: str, task: Task, node: Node) -> str:
    context = task_template.build_template_context(task, node.description)
    try:
        with task_template.shared_render_budget(task_template.SOURCE):
            return task_template.expand(template, context)
    except Invalid:  # its node reports a faulty template
        return ""


def _first_label(name: str) -> str:
    return name.partition(".")[0].lower()
