"""Routes that run commands in the containers of a service, on any node.

Docker's API has no such routes. They work like its /exec, but the leader answers them, and the
agent on the task's node runs the command. If the client is connected to another manager, that
manager forwards the input and output through a WebSocket to the leader. The first byte of each
message says what the message contains:

  to the leader       0: input; 1: end of the input
  from the leader     1: stdout; 2: stderr; 3: the end of a run (`stack_run.py`)

The WebSocket carries a `FlowControlledStream`.
"""

import asyncio
import contextlib
from typing import TYPE_CHECKING

from aiohttp import web

from common.errors import Invalid, NotLeader, NotSupported
from common.model.caller_context import non_admin_caller
from common.model.task import Task
from common.protocol.exec import ExecRequest, Tunnel
from common.wire import rpc
from common.wire.flow_control import with_flow_control
from common.wire.message_stream import Stream, StreamClosed
from node.api.cluster.copy_and_port_forward import CopyAndForwardRoutes
from node.api.cluster.leader_routing import WRITE_WAIT_S, require_manager
from node.api.cluster.service_signals import SignalRoutes
from node.api.cluster.services import leading_manager
from node.api.containers.containers import terminal_size
from node.api.containers.exec import ExecStart
from node.api.server import params
from node.api.server.caller_permissions import check_exec_allowed
from node.api.server.daemon_interface import Backend
from node.api.server.hijack import attach_stream
from node.api.server.route import Route, json_response
from worker.engine.exec import ExecConfig

if TYPE_CHECKING:
    from manager.dispatcher.requests.exec_relay import RemoteExec
    from manager.manager import Manager

_INPUT, _INPUT_END = b"\x00", b"\x01"


class ServiceExecRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/services/{id}/exec", self.create, on_leader=True),
            Route("POST", "/shoal/exec/{id}/start", self.start),
            Route("GET", "/shoal/exec/{id}/stream", self.stream),
            Route("POST", "/shoal/exec/{id}/resize", self.resize, on_leader=True),
            Route("GET", "/shoal/exec/{id}/json", self.inspect, on_leader=True),
            *CopyAndForwardRoutes(self._daemon).routes(),
            *SignalRoutes(self._daemon).routes(),
        ]

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Prepare a command in the container of a running task.

        The parameters `slot` and `node` select the task. If no such task is running, one that is
        starting is used.
        """
        config = await params.read_body(request, ExecConfig)
        if not config.cmd:
            raise Invalid("Cmd is missing: No exec command specified")
        if config.detach_keys:
            raise NotSupported(
                "DetachKeys cannot be chosen for processes of services: they are ctrl-p,ctrl-q"
            )
        found = leading_manager(self._daemon)
        task = found.api.tasks.find_running(
            request.match_info["id"], params.number(request, "slot"), request.query.get("node", "")
        )
        check_exec_allowed(self._daemon, task, privileged=config.privileged)
        entry: RemoteExec = found.dispatcher.execs.create(
            task.node_id,
            ExecRequest(
                request_id="",
                task_id=task.id,
                command=config.cmd,
                env=config.env or (),
                user=config.user,
                workdir=config.working_dir,
                tty=config.tty,
                stdin=config.attach_stdin,
                detach=config.detach,
                privileged=config.privileged,
                size=config.console_size,
            ),
        )
        answer = {"Id": entry.request.request_id, "TaskID": task.id, "NodeID": task.node_id}
        return json_response(answer | {"Slot": task.slot}, status=201)

    async def start(self, request: web.Request) -> web.StreamResponse:
        options = await params.read_body(request, ExecStart)
        id = request.match_info["id"]
        found = require_manager(self._daemon)
        await found.wait_leader(found.leader_timeout_s(WRITE_WAIT_S))
        if found.is_leader:
            entry = self._find(request)
            self._start(entry)
            if options.console_size:
                entry.resize(*options.console_size)
            if entry.request.detach:
                await entry.wait()
                return web.Response(status=200)
            return await attach_stream(request, entry, tty=options.tty)
        rows, columns = options.console_size or (0, 0)
        path = f"/shoal/exec/{id}/stream?h={rows}&w={columns}"
        stream = await self._daemon.stream_to_leader(path)
        async with with_flow_control(stream) as paced:
            return await attach_stream(request, _RelayedStdio(paced), tty=options.tty)

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """Run the command, and connect its stdio to a WebSocket.

        The manager to which the client is connected sends this request.
        """
        self._leading()
        entry = self._find(request)
        rows = params.number(request, "h", 0) or 0
        columns = params.number(request, "w", 0) or 0
        self._start(entry)
        if rows > 0 and columns > 0:
            entry.resize(rows, columns)
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(entry.close)
            stream: Stream = await rpc.accept_stream(request)
            stack.push_async_callback(stream.close)
            stream = await stack.enter_async_context(with_flow_control(stream))
            try:
                async with asyncio.TaskGroup() as group:
                    reader = group.create_task(_take_input(stream, entry), name="exec input")
                    while (piece := await entry.read()) is not None:
                        await stream.send(bytes((piece[0],)) + piece[1])
                    reader.cancel()
            except* StreamClosed:
                pass  # the client has disconnected
        return web.Response()

    async def resize(self, request: web.Request) -> web.StreamResponse:
        height, width = terminal_size(request)
        self._find(request).resize(height, width)
        return web.Response(status=200)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        entry = self._find(request)
        return json_response(
            {
                "ID": entry.request.request_id,
                "Running": entry.started and not entry.ended.is_set(),
                "ExitCode": entry.exit_code,
                "Error": entry.error,
                "OutputBytes": entry.output_bytes,
                "TaskID": entry.request.task_id,
                "NodeID": entry.node_id,
            }
        )

    def _find(self, request: web.Request) -> "RemoteExec":
        here = leading_manager(self._daemon)
        entry: RemoteExec = here.dispatcher.execs.find(request.match_info["id"])
        task = here.store.view().get(Task, entry.request.task_id)
        check_exec_allowed(self._daemon, task, privileged=entry.request.privileged)
        return entry

    def _start(self, entry: "RemoteExec") -> None:
        """Start `entry` within the share of its task's stack. Admins' commands have no share."""
        # Imported on first use, because only managers need them.
        from manager.audit.change_recorder import object_stack
        from manager.dispatcher.requests.exec_slots import SlotUser

        manager = leading_manager(self._daemon)
        view = manager.store.view()
        task = view.get(Task, entry.request.task_id)
        is_admin = non_admin_caller() is None
        user = None
        if task is not None and (not is_admin or isinstance(entry.request.transfer, Tunnel)):
            stack = object_stack(view, task)
            subject = f"stack {stack}" if stack else f"service {task.service_id}"
            user = SlotUser(subject, is_admin)
        manager.dispatcher.execs.start_in_share(entry, user)

    def _leading(self) -> "Manager":
        found = leading_manager(self._daemon)
        if not found.is_leader:
            raise NotLeader("this manager does not lead", found.leader_address)
        return found


class _RelayedStdio:
    """The stdio of a process, forwarded from the leader through a WebSocket."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._sending = asyncio.Lock()

    async def read(self) -> tuple[int, bytes] | None:
        try:
            data = await self._stream.receive()
        except StreamClosed:
            return None
        return (data[0], data[1:]) if data else None

    async def write(self, data: bytes) -> None:
        await self._send(_INPUT + data)

    async def close_stdin(self) -> None:
        await self._send(_INPUT_END)

    async def close(self) -> None:
        await self._stream.close()

    async def _send(self, data: bytes) -> None:
        try:
            async with self._sending:
                await self._stream.send(data)
        except StreamClosed:
            return  # `read` notices this, too, and ends the connection


async def _take_input(stream: Stream, entry: "RemoteExec") -> None:
    """Pass the client's messages to the process's stdin.

    Raises StreamClosed when the client has disconnected.
    """
    while True:
        data = await stream.receive()
        if data[:1] == _INPUT:
            await entry.write(data[1:])
        else:
            await entry.close_stdin()
