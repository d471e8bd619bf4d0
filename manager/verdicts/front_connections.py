"""Asks the nodes of fronts which tasks get the probes, and lets fronts close kept connections.

A front that reuses its connections goes on sending requests to a task on standby. See
`worker/probes/front_watcher.py` for the other side.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.model import proxy_network, routes
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.probes import http_probe
from common.protocol.front_connections import CLOSING_S, FrontPage, FrontReport, FrontRequest
from common.protocol.timeouts import ANSWER_S
from manager.routes.status import RouteStatus
from manager.store.node_version_checks import node_supports
from manager.store.store import Store, View


class Sighting(NamedTuple):
    """Where the probes went since the last look."""

    task_ids: frozenset[str]
    is_complete: bool  # all nodes of the fronts have told it


class FrontConnections:
    """`send` sends a message to a node, or returns False if it is not connected."""

    def __init__(self, store: Store, send: Callable[[str, FrontRequest], bool]) -> None:
        self._store = store
        self._send = send
        self._request_ids = itertools.count()
        self._replies: dict[tuple[str, int], asyncio.Future[FrontReport]] = {}

    def on_report(self, node_id: str, report: FrontReport) -> None:
        if reply := self._replies.pop((node_id, report.request_id), None):
            reply.set_result(report)

    async def look(
        self, pages: Sequence[RouteStatus], service_ids: Collection[str], timeout_s: float
    ) -> Sighting:
        """Return which tasks of these services have got probes. The first look begins the watch."""
        view = self._store.view()
        requests = [(task, self._request(task, watches=True)) for task in _front_tasks(view, pages)]
        reports = await self._ask(requests, timeout_s)
        seen = [report.receivers for report in reports if report.receivers is not None]
        addresses = {address for receivers in seen for address in receivers}
        tasks = _live_tasks(self._store.view(), service_ids)
        task_ids = frozenset(task.id for task in tasks if addresses.intersection(_addresses(task)))
        return Sighting(task_ids, is_complete=len(seen) == len(requests))

    def stop_watching(self, pages: Sequence[RouteStatus]) -> None:
        for task in _front_tasks(self._store.view(), pages):
            self._tell(task, self._request(task, watches=False))

    async def close_kept(
        self, pages: Sequence[RouteStatus], service_ids: Collection[str], *, watches: bool
    ) -> bool:
        """Return whether a front has closed a connection to these services."""
        view = self._store.view()
        upstreams = frozenset(_upstreams(view, service_ids))
        requests = []
        for task in _front_tasks(view, pages):
            request = self._request(task, watches=watches)
            own_pages = tuple(_own_pages(task, pages))
            requests.append((task, replace(request, pages=own_pages, upstreams=upstreams)))
        reports = await self._ask(requests, CLOSING_S + ANSWER_S)
        return any(report.has_closed for report in reports)

    def _request(self, task: Task, *, watches: bool) -> FrontRequest:
        return FrontRequest(request_id=next(self._request_ids), task_id=task.id, watches=watches)

    def _tell(self, task: Task, request: FrontRequest) -> bool:
        node = self._store.view().get(Node, task.node_id)
        is_able = node is not None and node_supports(node, "front_connections")
        return is_able and self._send(task.node_id, request)

    async def _ask(
        self, requests: Iterable[tuple[Task, FrontRequest]], timeout_s: float
    ) -> list[FrontReport]:
        """Return the reports that come in time."""
        replies = []
        with contextlib.ExitStack() as cleanup:
            for task, request in requests:
                if self._tell(task, request):
                    key = task.node_id, request.request_id
                    self._replies[key] = asyncio.get_running_loop().create_future()
                    replies.append(self._replies[key])
                    cleanup.callback(self._replies.pop, key, None)
            if replies:
                await asyncio.wait(replies, timeout=timeout_s)
        return [reply.result() for reply in replies if reply.done()]


def _live_tasks(view: View, service_ids: Iterable[str]) -> list[Task]:
    return [
        task
        for id in service_ids
        for task in view.find(Task, service_id=id)
        if TaskState.STARTING <= task.status.state <= TaskState.RUNNING
    ]


def _front_tasks(view: View, pages: Iterable[RouteStatus]) -> list[Task]:
    return _live_tasks(view, dict.fromkeys(page.service_id for page in pages))


def _addresses(task: Task, network_id: str = "") -> Iterator[str]:
    for attachment in task.networks_attachments:
        if network_id in ("", attachment.network_id):
            yield from (address.partition("/")[0] for address in attachment.addresses)


def _upstreams(view: View, service_ids: Collection[str]) -> Iterator[str]:
    """Yield the addresses that a front's sockets can have as peers."""
    for task in _live_tasks(view, service_ids):
        yield from _addresses(task)
    for service in filter(None, (view.get(Service, id) for id in service_ids)):
        yield from (vip.addr.partition("/")[0] for vip in service.endpoint.virtual_ips)


def _own_pages(task: Task, pages: Iterable[RouteStatus]) -> Iterator[FrontPage]:
    address = next(_addresses(task, proxy_network.NETWORK_ID), "")
    for page in pages:
        if address and page.service_id == task.service_id and not page.redirect:
            path = routes.health_check_path(page.path, page.check)
            yield FrontPage(
                address=address,
                port=page.port,
                host=http_probe.hostname_to_probe(page.host),
                path="/" + path.removeprefix(page.path).removeprefix("/") if page.strips else path,
            )
