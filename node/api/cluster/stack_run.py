"""The route that runs a one-off command with the settings of a stack's service.

It answers with the id of a process for the routes of `service_exec.py`. Start that without `Tty`,
because its output has frames even on a terminal: the last one has the exit code.
"""

from aiohttp import web

from common.errors import Conflict, Invalid
from common.model.stack_run import RunConfig
from common.protocol.exec import ExecRequest
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response


class StackRunRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [Route("POST", "/shoal/stacks/{name}/run", self.create, on_leader=True)]

    async def create(self, request: web.Request) -> web.StreamResponse:
        """Store the job of a run, and wait until its task has a node."""
        # Imported on first use, because only managers need it.
        from manager.api.stack_run import store_one_off_job

        config = await params.read_body(request, RunConfig)
        if not config.service:
            raise Invalid("Service is missing; name a service of the stack")
        here = leading_manager(self._daemon)
        stack, id = here.api.stacks.get(request.match_info["name"]).name, self._daemon.ids.new()
        runs = here.dispatcher.runs
        entry = runs.register(
            id, ExecRequest(request_id="", task_id="", command=(), size=config.console_size)
        )
        try:
            await here.store.update(lambda tx: store_one_off_job(tx, id, stack, config))
            await entry.placed.wait()
        except BaseException:
            runs.cancel(id)
            raise
        if entry.error:
            raise Conflict(entry.error)
        answer = {"Id": entry.request.request_id, "TaskID": entry.request.task_id}
        return json_response(answer | {"NodeID": entry.node_id}, status=201)
