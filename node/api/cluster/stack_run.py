"""The route that runs a one-off command with the settings of a stack's service.

It answers with the id of a process for the routes of `service_exec.py`. Start that without `Tty`,
because its output has frames even on a terminal: the last one has the exit code.
"""

import functools

from aiohttp import web

from common.errors import Conflict, Invalid
from common.model.stack_run import RunConfig
from common.protocol.exec import ExecRequest
from node.api.cluster import spec_validation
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
        from manager.api.stack_run import store_job_from_file, store_one_off_job

        config = await params.read_body(request, RunConfig)
        if not config.service:
            raise Invalid("Service is missing; name a service of the stack")
        here = leading_manager(self._daemon)
        stack, id = here.api.stacks.get(request.match_info["name"]).name, self._daemon.ids.new()
        store = functools.partial(store_one_off_job, id=id, stack=stack, config=config)
        if (sent := config.stack) is not None:
            if sent.name != stack:
                raise Invalid(f"Stack.Name = {sent.name!r} does not match the stack in the path")
            stacks, find = here.api.stacks, here.api.services.get
            await spec_validation.check_service_specs(sent.services, self._daemon.config, find)
            sent = await stacks.in_thread_if_large(sent, stacks.prepare_spec)
            store = functools.partial(
                store_job_from_file, stacks=stacks, id=id, sent=sent, config=config
            )
        runs = here.dispatcher.runs
        entry = runs.register(
            id, ExecRequest(request_id="", task_id="", command=(), size=config.console_size)
        )
        try:
            await here.store.update(store)
            await entry.placed.wait()
        except BaseException:
            runs.cancel(id)
            raise
        if entry.error:
            raise Conflict(entry.error)
        answer = {"Id": entry.request.request_id, "TaskID": entry.request.task_id}
        return json_response(answer | {"NodeID": entry.node_id}, status=201)
