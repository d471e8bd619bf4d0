"""Checks a new task as the proxy would use it (`worker/agent/route_gate.py`)."""

import asyncio
from collections.abc import Callable

from common.asyncio_tasks import read_in_thread
from common.model import proxy_network, route_label
from common.model.task import Task
from common.reason_codes import NO_CAUSE, Cause
from worker.engine.model.container import Container
from worker.proxy import http_error_grace, routed_port_check
from worker.proxy.node_proxy import NodeProxy


class ProxyGate:
    def __init__(self, proxy: NodeProxy, find: Callable[[str], Container | None]) -> None:
        """`find` returns the container of a task, if the node can see its sockets."""
        self._proxy = proxy
        self._find = find

    async def open_routed_ports(self, task: Task) -> str:
        address = proxy_network.task_address(task)
        ports = route_label.target_ports(task.service_annotations.labels)
        if not (ports and address):
            return ""
        container = self._find(task.id)
        if not (container and container.sandbox):
            return ""
        netns = container.sandbox.netns
        return await read_in_thread(
            routed_port_check.make_ports_reachable, container.pid, netns, address.ip, ports
        )

    async def check_responses(
        self, task: Task, since_s: float, *, has_failed: bool, has_sidecars: bool = False
    ) -> Cause:
        address = proxy_network.task_address(task)
        if address is None:
            return NO_CAUSE
        bad = await self._proxy.check_http_status(
            task, str(address.ip), has_failed=has_failed, has_sidecars=has_sidecars
        )
        waited_s = asyncio.get_running_loop().time() - since_s
        return http_error_grace.not_ready_cause(bad, waited_s, has_failed=has_failed)
