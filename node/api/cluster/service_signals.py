"""The route that sends a signal to the running tasks of a service, on any node.

Whoever may run commands in the tasks may use it.
"""

import asyncio
from typing import TYPE_CHECKING

from aiohttp import web

from common.errors import Unavailable
from common.model.node import Node
from common.model.task import Task, TaskState
from common.protocol.exec import ExecRequest, Signal
from common.protocol.timeouts import WORK_S
from node.api.cluster.services import leading_manager
from node.api.server.caller_permissions import check_exec_allowed
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from worker.signals import parse_signal

if TYPE_CHECKING:
    from manager.manager import Manager

_AT_ONCE = 8  # each takes one of the slots for exec


class SignalRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [Route("POST", "/services/{id}/kill", self.kill, on_leader=True)]

    async def kill(self, request: web.Request) -> web.StreamResponse:
        """Send `signal`, and list the tasks. `Error` is empty for those that have got it."""
        signal = Signal(parse_signal(request.query.get("signal", "KILL")))
        manager = leading_manager(self._daemon)
        service = manager.api.services.get(request.match_info["id"])
        tasks = [
            task
            for task in manager.store.view().find(Task, service_id=service.id)
            if TaskState.STARTING <= task.status.state <= TaskState.RUNNING
            and task.desired_state.to_run
        ]
        for task in tasks:
            check_exec_allowed(self._daemon, task)
        slots = asyncio.Semaphore(_AT_ONCE)

        async def send(task: Task) -> dict[str, str]:
            async with slots:
                error = await _send(manager, task, signal)
            return {"ID": task.id, "Name": task.name, "Error": error}

        async with asyncio.TaskGroup() as group:
            sent = [group.create_task(send(task), name="signal") for task in tasks]
        return json_response({"Tasks": [sending.result() for sending in sent]})


async def _send(manager: "Manager", task: Task, signal: Signal) -> str:
    """Return "" once the task's node has confirmed the signal, or else the error."""
    from manager.store.node_version_checks import node_supports  # only managers need it

    node = manager.store.view().get(Node, task.node_id)
    if node is None:
        return "its node was removed"
    host = node.description.hostname
    if not node_supports(node, "task_signals"):
        return f"signals need release 0.8.0 on {host}; to upgrade it, run: shoal node upgrade"
    wanted = ExecRequest(request_id="", task_id=task.id, command=(), transfer=signal)
    try:
        entry = manager.dispatcher.execs.create(node.id, wanted)
        entry.start()
    except Unavailable as error:
        return str(error).replace(node.id, host)
    try:
        async with asyncio.timeout(WORK_S):
            await entry.wait()
    except TimeoutError:
        return f"node {host} does not answer; the signal may still arrive"
    finally:
        await entry.close()
    return entry.error.replace(node.id, host)
