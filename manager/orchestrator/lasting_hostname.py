"""Chooses the host name that a single replica with data keeps. Does no I/O.

Programs such as RabbitMQ name their files after the host. The name is `Service.hostname`, and not
a part of the spec, so that it survives updates and rollbacks, and never makes a task outdated.
"""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.service import Service
from common.model.task import Task, TaskState
from manager.control.chunked_iteration import by_age
from manager.queries import kept_files
from manager.scheduler.stack_rules import StackRules
from manager.specs.local_volumes import effective_template
from manager.store.view import View

_LENGTH_MAX = 63
_STARTED = (TaskState.STARTING, TaskState.RUNNING, TaskState.COMPLETE, TaskState.FAILED)


def with_lasting_hostname(
    view: View, stacks: StackRules, service: Service, tasks: Sequence[Task]
) -> Service:
    """Return `service` with the host name for its next tasks, if it needs one."""
    if not _needs_name(service):
        return service
    hostname = _choose_name(service, tasks)
    if hostname == service.hostname:
        return service
    if not stacks.is_from_compose_file(view, service):
        return service
    return replace(service, hostname=hostname)


def name_task(service: Service, task: Task, earlier: Sequence[Task]) -> Task:
    """Return the new `task` with the service's host name, if its slot has it.

    `earlier` are the other tasks of the slot. After scaling up, the first replica keeps the name.
    """
    container = task.spec.container_spec
    if not service.hostname or container is None or not _takes_name(service):
        return task
    has_had_name = bool(earlier) and _given_name(earlier[-1]) == service.hostname
    if not (service.spec.mode.is_single or has_had_name):
        return task
    named = replace(container, hostname=service.hostname)
    return replace(task, spec=replace(task.spec, container_spec=named))


def may_give_name(task: Task) -> bool:
    """Say whether the service of the starting `task` may have to keep that task's host name."""
    return bool(task.stack and task.slot and _generated_name(task))


def _needs_name(service: Service) -> bool:
    container = effective_template(service).container_spec
    if container is None or not service.spec.mode.is_single or not _takes_name(service):
        return False
    if kept_files.has_own_files(service):
        return True
    return any(m.source and m.type != "tmpfs" and not m.read_only for m in container.mounts)


def _takes_name(service: Service) -> bool:
    """Say whether nothing else decides the host name of the service's tasks."""
    template = service.spec.task_template
    container = template.container_spec
    if container is None or container.hostname or container.network_of:
        return False
    if any(network.target == "host" for network in template.networks):
        return False
    # Programs with Docker's socket find their own container by their host name, which is its id.
    return not any(mount.target.endswith("/docker.sock") for mount in container.mounts)


def _choose_name(service: Service, tasks: Sequence[Task]) -> str:
    """Return the name under which the files were last written, or else the service's own."""
    wanted = [task for task in tasks if task.desired_state.to_run]
    if len(wanted) == 1 and wanted[0].status.state in _STARTED:
        name = _generated_name(wanted[0])
        if name:
            return name
    if service.hostname:
        return service.hostname
    created = [task for task in tasks if _container_id(task)]
    if created:
        last = max(created, key=lambda task: (task.status.state > TaskState.READY, by_age(task)))
        name = _generated_name(last)
        if name:
            return name
    # Without the stack's name, so that the files also fit a copy of the stack.
    short = service.spec.name.removeprefix(f"{service.spec.labels.get(STACK)}_")
    return re.sub("[^A-Za-z0-9]+", "-", short).strip("-")[:_LENGTH_MAX]


def _generated_name(task: Task) -> str:
    """Return the host name that the node has made up for the task's container, or ""."""
    return "" if _given_name(task) else _container_id(task)[:12]


def _given_name(task: Task) -> str:
    container = task.spec.container_spec
    return container.hostname if container else ""


def _container_id(task: Task) -> str:
    status = task.status.container_status
    return status.container_id if status else ""
