"""Makes the task of the proxy's service run this node's HAProxy. Other tasks are left alone."""

from functools import partial

from common.asyncio_tasks import run_in_thread_shielded
from common.model.container import ContainerCreate
from common.model.proxy_network import PROXY, is_proxy_task
from common.model.task import Task
from worker.agent.task_hook import ReadLog, Start, TaskHook
from worker.engine.model.container import Container
from worker.proxy import haproxy_container, log_filter
from worker.proxy.node_proxy import NodeProxy


class ProxyHook(TaskHook):
    def __init__(self, proxy: NodeProxy) -> None:
        self._proxy = proxy

    async def configure(self, task: Task, body: ContainerCreate) -> ContainerCreate:
        if not is_proxy_task(task):
            return body
        await run_in_thread_shielded(self._proxy.control.prepare_directory)
        return haproxy_container.haproxy_container_config(body, self._proxy.control.directory)

    async def wait_startable(self, task: Task) -> None:
        if is_proxy_task(task):
            await self._proxy.wait_ready()

    async def start(self, task: Task, container: Container, start: Start) -> tuple[str, ...]:
        if is_proxy_task(task):
            await self._proxy.start(start, lambda: container.has_process)
        else:
            await start()
        return ()

    def filter_log(self, service_name: str, read: ReadLog) -> ReadLog:
        return partial(log_filter.drop_reload_messages, read) if service_name == PROXY else read
