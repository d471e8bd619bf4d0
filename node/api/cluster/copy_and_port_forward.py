"""Routes that copy the files of a service's task, or connect to one of its ports, on any node.

Each answers with the id of a process for the routes of `service_exec.py`. Whoever may run commands
in the task may use them. The parameters `slot` and `node` select the task.
"""

from aiohttp import web

from common.errors import Invalid
from common.protocol.exec import Download, ExecRequest, Transfer, Tunnel, Upload
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.caller_permissions import check_exec_allowed
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response


class CopyAndForwardRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/services/{id}/copy-from", self.copy_from_task, on_leader=True),
            Route("POST", "/services/{id}/copy-to", self.copy_to_task, on_leader=True),
            Route("POST", "/services/{id}/port-forward", self.port_forward, on_leader=True),
        ]

    async def copy_from_task(self, request: web.Request) -> web.StreamResponse:
        return self._create(request, Download(_path(request)))

    async def copy_to_task(self, request: web.Request) -> web.StreamResponse:
        return self._create(request, Upload(_path(request), params.flag(request, "directory")))

    async def port_forward(self, request: web.Request) -> web.StreamResponse:
        port = params.number(request, "port") or 0
        if not 0 < port < 65536:
            raise Invalid(f"port = {port} is not valid: give a TCP port from 1 to 65535")
        return self._create(request, Tunnel(port))

    def _create(self, request: web.Request, transfer: Transfer) -> web.StreamResponse:
        here = leading_manager(self._daemon)
        task = here.api.tasks.find_running(
            request.match_info["id"], params.number(request, "slot"), request.query.get("node", "")
        )
        check_exec_allowed(self._daemon, task)
        wanted = ExecRequest(request_id="", task_id=task.id, command=(), transfer=transfer)
        id = here.dispatcher.execs.create(task.node_id, wanted).request.request_id
        return json_response({"Id": id, "TaskID": task.id, "NodeID": task.node_id}, status=201)


def _path(request: web.Request) -> str:
    path = request.query.get("path", "")
    if not path or any("\ud800" <= letter <= "\udfff" or letter in "\0\ufffd" for letter in path):
        raise Invalid(f"path = {path[:80]!a} is not valid: name a file or directory, in UTF-8")
    return path
