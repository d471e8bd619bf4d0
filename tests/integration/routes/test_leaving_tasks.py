"""Lets a node take tasks out of the real HAProxy, on loopback and without a cluster."""

import asyncio
import contextlib
import os
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path

import pytest

from common.asyncio_tasks import run_in_thread_shielded
from common.protocol.route_table import RouteChange, RouteEntry
from tests.support.lab.haproxy_versions import require_program
from tests.support.local_proxy import PROGRAMS, echo_server, on_loopback
from tests.support.ports import free_port
from worker.agent.polling import poll_until
from worker.proxy import haproxy_container, node_proxy
from worker.proxy.haproxy_config import CONFIG
from worker.proxy.haproxy_control import HAProxyControl
from worker.proxy.node_proxy import NodeProxy

# The C library then gives servers their own pages, and unmaps them when they are freed. So HAProxy
# crashes when it reads a freed server, and not only after an unlucky reuse of that memory.
_UNMAP_FREED = {"MALLOC_MMAP_THRESHOLD_": "1024", "MALLOC_TOP_PAD_": "0", "MALLOC_ARENA_MAX": "1"}


class _LocalControl(HAProxyControl):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.ports = free_port(), free_port()

    def write_files(self, files: Mapping[str, bytes]) -> None:
        texts = {name: self._local(data.decode()) for name, data in files.items()}
        super().write_files({name: text.encode() for name, text in texts.items()})

    async def request(self, text: str, socket: str = "admin") -> str:
        return await super().request(self._local(text), socket)

    def _local(self, text: str) -> str:
        patient = text.replace("  retries 3\n", "  retries 50\n")  # for a busy computer
        return on_loopback(patient, self.directory, self.ports)


class Node:
    """Service N has the route N.test. A task is named by its port."""

    def __init__(self, directory: Path) -> None:
        self.proxy = NodeProxy(directory)
        self.proxy.control = self._control = _LocalControl(directory)

    async def route(self, *services: list[int]) -> None:
        routes = {}
        for number, ports in enumerate(services):
            servers = tuple(f"127.0.0.1:{port}" for port in ports)
            entry = RouteEntry(host=f"{number}.test", path="", service="web", servers=servers)
            routes[str(number)] = (entry,)
        await self.proxy.apply_change(RouteChange(complete=True, routes=routes))
        await poll_until(self._has_routes)

    async def get(self, service: int = 0) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", self._control.ports[0])
        with contextlib.closing(writer):
            writer.write(b"GET / HTTP/1.0\r\nHost: %d.test\r\n\r\n" % service)
            return await reader.read()

    async def worker(self) -> str:
        return (await self._control.info())["pid"]

    async def has_tried(self, connections: int) -> bool:
        header, *rows = (await self._control.request("show stat -1 4 -1")).splitlines()
        column = header.split(",").index("stot")
        return sum(int(row.split(",")[column]) for row in rows) >= connections

    async def _has_routes(self) -> bool:
        return not self.proxy.lags


def answer_of(port: int) -> bytes:
    return b'"port": %d' % port


@pytest.fixture
def ports() -> Iterator[list[int]]:
    with contextlib.ExitStack() as stack:
        yield [stack.enter_context(echo_server()) for _ in range(4)]


@pytest.fixture(params=PROGRAMS)
def haproxy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    """CI runs both versions, because only the older one uses the C library's allocator."""
    monkeypatch.setattr(haproxy_container, "has_ipv6", lambda: False)
    return require_program(request.param)


@contextlib.asynccontextmanager
async def running(haproxy: Path) -> AsyncIterator[Node]:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        node = Node(Path(directory))
        options = ["-W", "-db", "-n", "100", "-S", f"{directory}/sockets/master"]
        command = [haproxy, *options, "-f", f"{directory}/files/{CONFIG}"]

        def start() -> None:
            process = subprocess.Popen(command, env=os.environ | _UNMAP_FREED, process_group=0)
            cleanup.enter_context(process)
            cleanup.callback(os.killpg, process.pid, signal.SIGKILL)

        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            await node.proxy.start(lambda: run_in_thread_shielded(start), lambda: True)
            daemon = group.create_task(node.proxy.run())
            yield node
            daemon.cancel()


async def test_requests_that_wait_for_crashed_tasks_reach_their_successors(
    haproxy: Path, ports: list[int]
) -> None:
    services = range(20)
    async with running(haproxy) as node, asyncio.TaskGroup() as group:
        await node.route(*[[free_port()]] * len(services))
        worker = await node.worker()
        answers = [group.create_task(node.get(service)) for service in services]
        await poll_until(lambda: node.has_tried(len(services)))
        await node.route(*[ports[:1]] * len(services))
        for answer in answers:
            assert answer_of(ports[0]) in await answer
        assert await node.worker() == worker


async def test_a_task_with_the_address_of_an_earlier_one_needs_no_reload(
    haproxy: Path, ports: list[int]
) -> None:
    async with running(haproxy) as node:
        worker = await node.worker()
        for port in ports * 3:
            await node.route([port])
            for _ in ports:
                assert answer_of(port) in await node.get()
        assert await node.worker() == worker


async def test_a_task_that_has_left_is_watched_only_while_it_has_a_request(
    haproxy: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    watched, requests = [], asyncio.Queue[asyncio.StreamWriter](1)
    slow = await asyncio.start_server(lambda _, writer: requests.put(writer), "127.0.0.1")
    port = slow.sockets[0].getsockname()[1]
    async with slow, running(haproxy) as node, asyncio.TaskGroup() as group:
        monkeypatch.setattr(node.proxy._checks, "track_servers", lambda _, at: watched.append(at))
        await node.route([port])
        answer = group.create_task(node.get())
        with contextlib.closing(await requests.get()) as response:
            await node.route(ports[:1])
            await node.route(ports[1:2])
            assert watched[-1] == {f"r0/127.0.0.1:{port}"}
            response.write(b"HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\nlate")
            assert (await answer).endswith(b"late")
        await node.route(ports[1:2])
        assert watched[-1] == set()


async def test_a_reload_frees_the_servers_of_many_earlier_tasks(
    haproxy: Path, ports: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node_proxy, "DRAINED_MAX", 2)
    workers = []
    async with running(haproxy) as node:
        for port in (*ports, *ports[:2]):
            await node.route([port])
            workers.append(await node.worker())
        assert answer_of(port) in await node.get()
    assert workers == [workers[0]] * 4 + [workers[4]] * 2
    assert workers[0] != workers[4]
