"""Routes of /exec: additional processes in a running container."""

import msgspec
from aiohttp import web

from common.docker import detach_keys
from common.errors import Conflict, Invalid
from common.model.base import Model
from common.model.caller_context import non_admin_caller
from node.api.containers.containers import terminal_size
from node.api.server import api_versions, params
from node.api.server.caller_permissions import check_exec_allowed, task_if_visible
from node.api.server.daemon_interface import Backend
from node.api.server.hijack import attach_stream
from node.api.server.route import Route, json_response
from worker.engine.exec import ExecConfig, ExecFailed
from worker.engine.stdio import NullStdio


class ExecStart(Model, frozen=True, kw_only=True):
    """The body of `POST /exec/{id}/start`."""

    detach: bool = False
    tty: bool = msgspec.field(default=False, name="Tty")
    console_size: tuple[int, int] | None = None


class ExecRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/containers/{id}/exec", self.create),
            Route("POST", "/exec/{id}/start", self.start),
            Route("POST", "/exec/{id}/resize", self.resize),
            Route("GET", "/exec/{id}/json", self.inspect),
        ]

    async def create(self, request: web.Request) -> web.StreamResponse:
        config = await params.read_body(request, ExecConfig)
        if not config.cmd:
            raise Invalid("Cmd is missing: No exec command specified")
        detach_keys.parse_detach_keys(config.detach_keys)
        daemon = self._daemon
        container = daemon.engine.find(request.match_info["id"])
        if non_admin_caller():
            check_exec_allowed(
                daemon, task_if_visible(daemon, container), privileged=config.privileged
            )
        exec_id = daemon.engine.execs.create(container, config)
        return json_response({"Id": exec_id}, status=201)

    async def start(self, request: web.Request) -> web.StreamResponse:
        options = await params.read_body(request, ExecStart)
        engine, exec_id = self._daemon.engine, request.match_info["id"]
        try:
            duplex = await engine.execs.start(exec_id, tty=options.tty, detach=options.detach)
        except (ExecFailed, Conflict) as error:
            if options.detach:
                raise
            state = engine.execs.inspect(exec_id)
            if not state["Running"] and state["ExitCode"] is None:
                raise  # clients would take the missing exit code for 0
            # As in Docker, an attached client reads the error as output, and then asks for the exit
            # code. Compose starts some processes twice, and treats any other response as a failure.
            told = NullStdio(((1, f"{error}\r\n".encode()),))
            return await attach_stream(request, told, tty=options.tty)
        if duplex is None:
            return web.Response(status=200)
        if options.tty and options.console_size and api_versions.client_version(request) >= (1, 42):
            engine.execs.resize(exec_id, *options.console_size)
        return await attach_stream(
            request,
            duplex,
            tty=options.tty,
            ended=lambda: engine.execs.wait(exec_id),
            detach_keys=detach_keys.parse_detach_keys(engine.execs.inspect(exec_id)["DetachKeys"]),
        )

    async def resize(self, request: web.Request) -> web.StreamResponse:
        height, width = terminal_size(request)
        self._daemon.engine.execs.resize(request.match_info["id"], height, width)
        return web.Response(status=200)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        return json_response(self._daemon.engine.execs.inspect(request.match_info["id"]))
