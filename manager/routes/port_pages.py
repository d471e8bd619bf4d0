"""Treats the first page at a published port like that of a route.

Other protocols may log a request as an attack, or block its sender. So only the usual ports of web
servers get one, for each deployment. Only those that have answered it are judged and watched.
"""

import asyncio
import contextlib

from msgspec.structs import replace

from common.model import route_label, routes
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.probes import half_open, http_probe
from manager.routes import baselines
from manager.routes.port_status import is_lost
from manager.routes.status import RouteStatus
from manager.store.view import View

WEB_PORTS = (80, 3000, 4000, 5000, 8000, 8080, 8888)  # in the container


def candidates(view: View, service: Service, own_id: str) -> list[RouteStatus]:
    """Return the published ports of `service` that may speak HTTP. `own_id` is the asking node."""
    ports = [
        port
        for port in service.endpoint.ports
        if port.target_port in WEB_PORTS and port.published_port and not port.host_ip
        if port.protocol == "tcp"
        if port.target_port not in route_label.target_ports(service.spec.labels)
    ]
    if not ports or service.spec.mode.is_job or service.pending_delete:
        return []
    node_ids = [
        task.node_id
        for task in view.find(Task, service_id=service.id)
        if task.status.is_up and task.desired_state is TaskState.RUNNING
        if not is_lost(view, task)
    ]
    pages = []
    for port in ports if node_ids else ():
        # A firewall may close the ports of the other nodes.
        is_here = port.publish_mode != "host" or own_id in node_ids
        if node := view.get(Node, own_id if is_here else node_ids[0]):
            page = RouteStatus(
                name=f"{service.spec.name}:{port.published_port}",
                host=node.status.addr,
                path="",
                port=port.target_port,
                service=service.spec.name,
                service_id=service.id,
                tasks=len(node_ids),
                proxies=0,
                answer="",
                published=port.published_port,
            )
            pages.append(page)
    return pages


def watched(view: View, service: Service, own_id: str) -> list[RouteStatus]:
    """Return the published ports of `service` that have spoken HTTP."""
    answers = baselines.stored_answers(view, service.id)
    pages = candidates(view, service, own_id) if answers else []
    return [page for page in pages if baselines.http_port_name(page.published) in answers]


async def probe(view: View, page: RouteStatus) -> RouteStatus:
    """Return `page` with its answer. Why a connection fails is left to the checks of ports."""

    async def connect() -> http_probe.Connection:
        async with asyncio.timeout(half_open.CONNECT_S):
            return await asyncio.open_connection(
                page.host, page.published, limit=http_probe.HEAD_MAX
            )

    host = f"[{page.host}]" if ":" in page.host else page.host
    with contextlib.suppress(OSError):
        got = await http_probe.get(connect, f"http://{host}:{page.published}", "", "")
        page = replace(
            page,
            answer="http" if got.status else routes.NO_RESPONSE,
            status=got.status,
            maintenance=got.is_maintenance,
            redirect_loop=got.is_loop,
        )
    return page.compared_with(baselines.stored_answers(view, page.service_id))
