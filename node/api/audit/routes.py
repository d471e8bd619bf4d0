"""The route that lists the audit log. Not in Docker's API."""

import datetime as dt

from aiohttp import web

from common.cpu_offload import run_cpu_bound
from common.errors import Invalid
from common.model.audit import AuditPage
from common.model.caller_context import acting_as, current_caller
from node.api.cluster.services import leading_manager
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_list_response

LIMIT, LIMIT_MAX = 100, 10_000  # records in one answer
_STEPS_A_PAGE = 100


class AuditRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [Route("GET", "/shoal/audit", self.list_records, on_leader=True, stale=True)]

    async def list_records(self, request: web.Request) -> web.StreamResponse:
        """List the newest matching records that the sender may see, oldest first."""
        # Imported on first use, because only managers need them.
        from manager.audit.search import AuditQuery, search_audit_log

        limit, given = params.number(request, "limit", LIMIT) or 0, request.query
        if not 1 <= limit <= LIMIT_MAX:
            raise Invalid(f"limit = {limit} is out of range; give 1 to {LIMIT_MAX}")
        query = AuditQuery(
            limit=limit,
            who=given.get("who", ""),
            stack=given.get("stack", ""),
            kind=given.get("kind", ""),
            object=given.get("object", ""),
            action=given.get("action", ""),
            since=_time(request, "since"),
            until=_time(request, "until"),
            refused=params.strict_flag(request, "refused") if given.get("refused") else None,
        )
        reader = current_caller()
        with acting_as(None):  # a page has the records of all stacks; `search` chooses among them
            view = leading_manager(self._daemon).store.view()
        steps = view.count(AuditPage) * _STEPS_A_PAGE
        return await json_list_response(
            await run_cpu_bound(steps, lambda: search_audit_log(view, query, reader)), list
        )


def _time(request: web.Request, name: str) -> dt.datetime | None:
    if not (time_ns := params.time_ns(request, name)):
        return None
    return dt.datetime.fromtimestamp(0, dt.UTC) + dt.timedelta(microseconds=time_ns // 1000)
