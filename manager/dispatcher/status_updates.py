"""Stores the task states that agents report.

While one write is in progress, the next reports are collected. Therefore, many reports need only a
few Raft entries. Only the newest status of each task is kept, which limits the memory.

Each write wakes the control loops and leads to work on all nodes, however few statuses it has. So
a write waits a moment for the other nodes that are starting or stopping tasks of the same services.
The slots of an update then advance together, and share their writes.
"""

import asyncio
import datetime as dt
from collections.abc import Callable, Iterable, Mapping
from itertools import islice

import msgspec

from common.health import boot_watch
from common.health.listening_ports import PORTS_MAX
from common.model.node import Node
from common.model.task import Task, TaskState, TaskStatus
from common.protocol import validate_agent_reports
from common.protocol.dispatcher import StatusReport
from common.protocol.timeouts import GATHER_S
from common.reason_codes import RUN_STOPPED, Cause, Reason
from common.waiting import at_most
from manager.store.store import Store, Tx

STATUSES_MAX = 500  # maximum number of task statuses in one transaction
# Maximum number of characters of a status message, so that agents cannot fill the Raft log.
TEXT_MAX = 4096
_UNPLANNED_ENDS = (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)


def is_newer_status(old: TaskStatus, new: TaskStatus) -> bool:
    """Whether the task status `new` differs from `old`, and may replace it.

    The state of a task only moves forward, and a final state is never replaced.
    """
    if old.state.has_ended or new.state < old.state:
        return False
    return new != old


def _mark_restart(old: TaskStatus, new: TaskStatus) -> TaskStatus:
    """Return `new`. If the node has restarted a running task, say so without an earlier state."""
    is_restart = (old.state, new.state) == (TaskState.RUNNING, TaskState.STARTING)
    if not is_restart or new.timestamp <= old.timestamp:
        return new
    if new.reason is Reason.NEVER_HEALTHY:  # such a task is not up either
        return msgspec.structs.replace(new, state=old.state)
    return msgspec.structs.replace(new, state=old.state, reason_code=Reason.RESTARTING.value)


def mark_reboot(status: TaskStatus, node: Node | None) -> TaskStatus:
    """Return `status`. If `node` has rebooted since, say that the task is not up yet.

    The agent reports a task that it starts again only once it can take requests.
    """
    has_rebooted = node and node.boot_id and status.boot_id not in ("", node.boot_id)
    if not (has_rebooted and status.is_up) or status.err:  # an error keeps its own reason
        return status
    return msgspec.structs.replace(status, reason_code=Reason.RESTARTING.value)


def with_run_time(task: Task, new: TaskStatus, now: dt.datetime) -> TaskStatus:
    """Return `new`, the next status of `task`. If that is its end, say for how long it has run."""
    ran_s = boot_s = 0.0
    if task.status.state is TaskState.RUNNING and new.state.has_ended:
        ran_s = max((new.timestamp - task.status.timestamp).total_seconds(), 0.0)
        if new.state is TaskState.FAILED and boot_watch.is_watched(task):
            boot_s = _boot_time(task, ran_s, now)
    return msgspec.structs.replace(new, ran_s=ran_s, boot_s=boot_s)


def _boot_time(task: Task, ran_s: float, now: dt.datetime) -> float:
    """Return how much of `ran_s` was a boot. The report of its end is the last change of `task`."""
    if task.status.reason is Reason.BOOTING:
        return ran_s
    if task.status.reason is Reason.HEALTHY or task.leaving or not task.desired_state.to_run:
        return 0.0
    boot_s = ran_s - (now - task.updated_at).total_seconds()
    return boot_s if 0 < boot_s <= boot_watch.STARVED_MAX_S else 0.0  # no boot ends later


def store_statuses(
    tx: Tx, statuses: Mapping[str, TaskStatus], node_of: Mapping[str, str]
) -> list[str]:
    """Store the reported statuses that are still valid.

    A status is ignored if its task was deleted, is on another node, has ended, or is already in a
    later state. Return the tasks that did not fit into this transaction.
    """
    for count, (id, reported) in enumerate(statuses.items()):
        if tx.is_full:
            return list(statuses)[count:]
        task = tx.get(Task, id)
        if task is None or task.node_id != node_of[id]:
            continue
        status = mark_reboot(_mark_restart(task.status, reported), tx.get(Node, task.node_id))
        if is_newer_status(task.status, status):
            old = task.status
            has_error = old.err and old.reason not in (Reason.VOLUME_IN_USE, Reason.AWAITING_DISK)
            if status.state is TaskState.SHUTDOWN and not status.err and has_error:
                # Only a manager knows why the task had to stop, so keep the reason that the manager
                # stored.
                reason = old.reason if old.reason in RUN_STOPPED else Reason.OTHER
                status = status.with_cause(Cause(reason, old.err))
            tx.put(msgspec.structs.replace(task, status=with_run_time(task, status, tx.now)))
    return []


class StatusUpdateQueue:
    """Collects the reports of agents, writes them, and confirms them to the agents."""

    def __init__(
        self,
        store: Store,
        node_of: Callable[[str], str],
        stored: Callable[[str, str, int], None],
        unsettled: Callable[[Iterable[str]], Iterable[str]],
    ) -> None:
        """`node_of` returns the node of a task.

        `stored(node_id, session_id, number)` is called when all reports of the session up to
        `number` have been written. `unsettled(task_ids)` returns the tasks of the same services
        that are starting or stopping.
        """
        self._store = store
        self._node_of = node_of
        self._stored = stored
        self._unsettled = unsettled
        self._pending: dict[str, TaskStatus] = {}
        self._nodes: dict[str, str] = {}  # task id -> node id, for the tasks in `_pending`
        self._numbers: dict[tuple[str, str], int] = {}
        self._news = asyncio.Event()
        self._ended: set[str] = set()  # pending tasks that have ended, but may still get requests
        self._awaited: set[str] = set()  # nodes for whose reports the next write waits

    def enqueue(self, node_id: str, session_id: str, report: StatusReport) -> list[str]:
        """Add a report to the next write.

        Return the tasks whose status is refused: it is invalid, or the task is on another node.
        """
        refused = []
        for update in report.updates:
            id, status = update.task_id, _bounded(update.status)
            owner = self._node_of(id)
            if (owner and owner != node_id) or not validate_agent_reports.is_valid_agent_status(
                status
            ):
                refused.append(id)
            elif owner:  # a task without a node was deleted, so its status is not needed
                pending = self._pending.get(id)
                if pending is None or is_newer_status(pending, status):
                    self._pending[id] = status
                    self._nodes[id] = node_id
                    if status.state in _UNPLANNED_ENDS:
                        self._ended.add(id)
        at = node_id, session_id
        self._numbers[at] = max(report.number, self._numbers.get(at, 0))
        self._awaited.discard(node_id)
        self._news.set()
        return refused

    async def run(self) -> None:
        """Write the agents' status reports to the store, until cancelled.

        Raises the errors of Store.update, for example if this manager stops leading.
        """
        while True:
            await self._news.wait()
            self._news.clear()
            while self._pending or self._numbers:
                if self._can_wait:
                    await self._gather()
                await self._write_once()
                await asyncio.sleep(0)  # lets `unsettled` follow the write

    @property
    def _can_wait(self) -> bool:
        return 0 < len(self._pending) < STATUSES_MAX and not self._ended

    async def _gather(self) -> None:
        """Wait a moment for a report of each node that is starting or stopping related tasks."""
        tasks = self._unsettled(self._pending)
        self._awaited = set(map(self._node_of, tasks)) - {node_id for node_id, _ in self._numbers}
        async with at_most(GATHER_S):
            while self._can_wait and self._awaited:
                self._news.clear()
                await self._news.wait()

    async def _write_once(self) -> None:
        statuses = {id: self._pending.pop(id) for id in list(islice(self._pending, STATUSES_MAX))}
        nodes = {id: self._nodes.pop(id) for id in statuses}
        numbers, more = dict(self._numbers), bool(self._pending)
        if statuses:
            for id in await self._store.update(lambda tx: store_statuses(tx, statuses, nodes)):
                more = True
                if id not in self._pending or not is_newer_status(statuses[id], self._pending[id]):
                    self._pending[id], self._nodes[id] = statuses[id], nodes[id]
        self._ended = {id for id in self._ended if id in self._pending}
        if more:  # some statuses are not written yet, so their reports cannot be confirmed
            return
        self._numbers = {
            at: last for at, last in self._numbers.items() if last > numbers.get(at, 0)
        }
        for (node_id, session_id), number in numbers.items():
            self._stored(node_id, session_id, number)


def _bounded(status: TaskStatus) -> TaskStatus:
    if status.listening_ports and len(status.listening_ports) > PORTS_MAX:
        status = msgspec.structs.replace(status, listening_ports=status.listening_ports[:PORTS_MAX])
    if len(status.message) <= TEXT_MAX and len(status.err) <= TEXT_MAX:
        return status
    return msgspec.structs.replace(
        status, message=status.message[:TEXT_MAX], err=status.err[:TEXT_MAX]
    )
