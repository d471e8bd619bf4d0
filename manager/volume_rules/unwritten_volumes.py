"""Lets a task leave an anonymous volume in which no task has written anything.

Such a volume still has a home, so that a task stays with a first write that is not reported yet.
"""

from msgspec.structs import replace

from common.model.service import Service
from common.model.task import Task
from common.model.volume import CopyState
from manager.store.view import Tx, View
from manager.volume_rules import consumers, records


def is_unwritten(view: View, volume: str) -> bool:
    """Whether the copy at the home has no data, as far as its node has reported."""
    services = consumers.services_mounting(view, volume)
    if len(services) != 1:
        return False
    [service] = services
    for kept in service.anonymous_volumes:
        if kept.name == volume and kept.is_unwritten:
            # The service's field follows the reports of its tasks a moment later.
            tasks = _tasks_at_home(view, service, volume)
            present = [task for task in tasks if task.status.state.on_node] + tasks[-1:]
            return bool(present) and all(kept.target in t.status.unwritten_volumes for t in present)
    return False


def is_being_closed(view: View, service: Service, volume: str) -> bool:
    """Whether a task is stopping on `volume`. Many programs save their data only then."""
    tasks = _tasks_at_home(view, service, volume)
    return any(task.status.state.on_node and not task.desired_state.to_run for task in tasks)


def first_writes(old: Task, new: Task) -> list[str]:
    """Return the volumes of which a change of a task says that they have got data."""
    paths = set(old.status.unwritten_volumes) - set(new.status.unwritten_volumes)
    return [name for path, name in new.status.anonymous_volumes.items() if path in paths]


def record_late_write(tx: Tx, volume: str, node_id: str) -> None:
    """Let `shoal why` name a copy that was given up as unwritten, and has data after all."""
    record = records.get(tx, volume)
    copy = record.find_copy(node_id)
    if copy is not None and copy.state is CopyState.OLD:
        records.put(tx, records.with_copy(record, replace(copy, state=CopyState.LEFT)))


def _tasks_at_home(view: View, service: Service, volume: str) -> list[Task]:
    home = records.get(view, volume).home
    return [
        task
        for task in view.find(Task, service_id=service.id)
        if task.node_id == home and volume in task.status.anonymous_volumes.values()
    ]
