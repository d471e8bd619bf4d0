"""What the dispatcher needs of the route table, which it sends without knowing what is in it."""

from collections.abc import Callable, Iterable
from typing import Protocol, TypeVar

from common.model.base import Object
from common.model.task import Task

Change_co = TypeVar("Change_co", covariant=True)
TasksOfService = Callable[[str], Iterable[Task]]


class RouteSource(Protocol[Change_co]):
    """Keeps what the nodes with a proxy get besides their tasks. Does no I/O."""

    kinds: tuple[type[Object], ...]  # what it has to observe, beyond what assignments depend on

    def observe(self, object: Object, *, removed: bool) -> None:
        """Take the change of an object that is no task."""

    def on_task_changed(self, task: Task) -> None: ...

    def forget_certificates(self) -> None:
        """Forget all but the services, before the whole store is observed again."""

    def start_lingering(self, stopping: Iterable[Task]) -> dict[str, float]:
        """Return the ids of the tasks that still get some requests, and for how many seconds."""

    def end_lingering(self, task_id: str) -> bool:
        """Send the task no more requests. Return whether it has lingered."""

    @property
    def is_dirty(self) -> bool: ...

    def pop_change(self) -> Change_co | None:
        """Return the change since the last call, or None."""

    @property
    def snapshot(self) -> Change_co:
        """Return the full route table, without the changes since the last `pop_change`."""
