"""Connects each run (`stack run`) with its client, and removes it when they part.

Only this leader knows the clients. So it removes all runs that an earlier leader has left.
"""

import asyncio
from collections.abc import Callable
from functools import partial

import msgspec
from msgspec.structs import replace

from common.model.service import Service
from common.model.stack_run import END, RunResult, is_one_off_run
from common.model.task import Task
from common.protocol.exec import ExecRequest
from manager.dispatcher.requests.exec_relay import ExecRelay, RemoteExec
from manager.dispatcher.requests.pending import PendingRequests
from manager.orchestrator.reconcile_state import has_exited
from manager.store.store import Store, Tx, View

# A client behind ssh or TCP is found dead only by writing to it. A silent run does so this often.
PROBE_S = 2.0
PLACE_S = 15.0  # how long a run waits for a node that takes it
_NEW_LEADER = "the cluster's leader has changed, so the command is stopped; its result is not known"


class OneOffProcess(RemoteExec):
    """The process of a run. Its last output says how it has ended, so a client can notice a gap."""

    def __init__(self, node_id: str, request: ExecRequest, requests: PendingRequests) -> None:
        super().__init__(node_id, request, requests)
        self.placed = asyncio.Event()  # set when it has a task and a node, or has ended
        self.why_stopped: Callable[[], str] = str
        self._is_told = False

    def start(self) -> None:
        """Connect to the process. If it has ended already, `read` says why."""
        if not self.ended.is_set():
            super().start()

    async def read(self) -> tuple[int, bytes] | None:
        try:
            async with asyncio.timeout(PROBE_S):
                piece = await super().read()
        except TimeoutError:
            return 1, b""
        if piece is not None or self._is_told:
            return piece
        self._is_told = True
        return END, msgspec.json.encode(RunResult(exit_code=self.exit_code, error=self.error))

    def _finish(self, exit_code: int | None, error: str) -> None:
        # A command that was told to stop may exit with 0, although it has not done its work.
        super()._finish(exit_code, self.why_stopped() or error)
        self.placed.set()


class OneOffRuns:
    """The runs of the cluster, while this manager leads."""

    def __init__(self, store: Store, execs: ExecRelay) -> None:
        self._store = store
        self._execs = execs
        self._clients: dict[str, OneOffProcess] = {}  # by the id of the job
        self._followed: set[str] = set()
        self._is_over = False

    def register(self, job_id: str, request: ExecRequest) -> OneOffProcess:
        """Return the process of a job that is about to be stored. Raises Unavailable."""
        entry = self._clients[job_id] = self._execs.add(OneOffProcess, "", request)
        if self._is_over:
            entry.fail(_NEW_LEADER)
        return entry

    def cancel(self, job_id: str) -> None:
        """Forget a client whose request has failed. If its job was stored, it is removed."""
        if (entry := self._clients.pop(job_id, None)) is not None:
            entry.fail("the request has failed")

    async def run(self) -> None:
        """Follow all runs until cancelled. Errors of the store end this method."""
        try:
            async with asyncio.TaskGroup() as group:
                await self._store.observe(Service, partial(self._notice, group=group))
        finally:
            self._is_over = True
            for entry in self._clients.values():
                entry.fail(_NEW_LEADER)

    def _notice(self, job: Service, group: asyncio.TaskGroup) -> None:
        is_done = job.pending_delete and job.id not in self._clients
        if is_one_off_run(job) and not is_done and job.id not in self._followed:
            self._followed.add(job.id)
            group.create_task(self._follow(job.id, group), name="run")

    async def _follow(self, id: str, group: asyncio.TaskGroup) -> None:
        if (entry := self._clients.get(id)) is not None:
            entry.why_stopped = lambda: _why_stopped(self._store.view(), id, entry.request.task_id)
            starting = group.create_task(self._follow_start(id, entry), name="start of a run")
            await entry.wait()
            starting.cancel()
        await self._store.update(partial(_remove, id=id))
        self._clients.pop(id, None)
        self._followed.discard(id)

    async def _follow_start(self, id: str, entry: OneOffProcess) -> None:
        """Follow a run's task until its first output. From then on, the agent reports its end."""
        now = asyncio.get_running_loop().time
        deadline = now() + PLACE_S
        with self._store.watch(kinds=frozenset({Service, Task})) as watcher:
            while not entry.has_output:
                is_late = now() >= deadline
                _look(self._store.view(), id, entry, is_late=is_late)
                await watcher.wait(None if is_late else deadline - now())


def _look(view: View, job_id: str, entry: OneOffProcess, *, is_late: bool) -> None:
    """Tell `entry` its task and node, or why its command does not start."""
    task = next(iter(view.find(Task, service_id=job_id)), None)
    task = view.get(Task, entry.request.task_id) or task
    if why := _why_stopped(view, job_id, entry.request.task_id):
        entry.fail(why)
    elif task is not None and task.status.state.has_ended:
        entry.fail(f"the command was not started: {task.status.err or task.status.message}")
    elif task is not None and task.node_id:
        entry.node_id, entry.request = task.node_id, replace(entry.request, task_id=task.id)
        entry.placed.set()
    elif is_late:
        why = (task.status.err or task.waits_for) if task is not None else ""
        entry.fail(f"no node takes the command: {why or 'the cluster is busy; try again'}")


def _why_stopped(view: View, job_id: str, task_id: str) -> str:
    """Return why the cluster stops a run before its end, or ""."""
    job, task = view.get(Service, job_id), view.get(Task, task_id)
    if task is not None and has_exited(task):
        return ""
    if job is None or job.pending_delete:
        return "the command was stopped, because its stack, service or job was removed"
    if task is not None and not task.desired_state.to_run:
        return f"the command was stopped: {task.status.err or 'its node is drained or down'}"
    return ""


def _remove(tx: Tx, id: str) -> None:
    if (job := tx.get(Service, id)) is not None:
        tx.put(replace(job, pending_delete=True))
