"""What the leader knows about a published port of one task, and how long it may take to open."""

import datetime as dt
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple, Protocol

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from manager.store.view import View

START = dt.timedelta(minutes=2)  # so long may a program take to open its port
START_IF_LISTENING = dt.timedelta(seconds=30)  # if it has opened this port, at any address


class PortStatus(NamedTuple):
    """`is_open` is None if the task's node has not said. `reported_at` is the event loop's time."""

    name: str  # see `baselines.port_name`
    published: int
    target: int
    task: Task
    is_open: bool | None
    listeners: Sequence[str]
    reported_at: float


class PortResults(Protocol):
    """See `manager/verdicts/port_checks.py`."""

    def statuses(self, view: View, service: Service) -> list[PortStatus]: ...
    async def check_now(self, node_ids: Collection[str]) -> None: ...


def is_lost(view: View, task: Task) -> bool:
    """Whether the node of `task` is down. During a loss grace, its state still says running."""
    node = view.get(Node, task.node_id)
    return node is not None and node.status.state is NodeState.DOWN


def is_bound(port: int, listeners: Iterable[str]) -> bool:
    """Whether the program listens at `port`, at whichever address."""
    return str(port) in (listener.rpartition(":")[2] for listener in listeners)


def start_limit(port: int, listeners: Iterable[str]) -> dt.timedelta:
    return START_IF_LISTENING if is_bound(port, listeners) else START


def describe_closed(port: int, listeners: Sequence[str]) -> str:
    only = f", only at {', '.join(listeners)}" if listeners else ""
    return f"its program does not listen at 0.0.0.0:{port}{only}"
