"""Decides whether a task may start while a task of another service still stops on its volume."""

from collections.abc import Iterable

from common.model.task import ContainerSpec, Task
from common.volumes import service_kind


def may_run_concurrently(task: Task, stopping: Task, staying: Iterable[Task]) -> bool:
    """Whether `stopping` is only being replaced, so that `task` runs beside its program anyway.

    `staying` are the node's tasks that mount the volume and should run.
    """
    own, old = _container(task), _container(stopping)
    if task.service_id == stopping.service_id:
        return False
    if _is_database_server(task) and _is_database_server(stopping):
        return False
    # If the program passes from one service to the other, it must not run twice.
    return any(
        _program(old) != _program(own) or _program(old) == _program(_container(successor))
        for successor in staying
        if (successor.service_id, successor.slot) == (stopping.service_id, stopping.slot)
    )


def _is_database_server(task: Task) -> bool:
    return service_kind.classify_task(task).is_database_server


def _container(task: Task) -> ContainerSpec:
    return task.spec.container_spec or ContainerSpec()


def _program(container: ContainerSpec) -> tuple[str, ...]:
    name = container.image.partition("@")[0].rpartition("/")[2].partition(":")[0]
    return name, *container.command, *container.args
