"""Tests with real sockets in a network namespace when a task counts as drained."""

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from common.model.task import NetworkAttachment, TaskState
from common.protocol.endpoint_table import IngressBackend, NetworkChange
from tests.support import build
from worker.agent import connection_draining
from worker.agent.executor import EngineExecutor
from worker.network.endpoint_table import EndpointTable

pytestmark = pytest.mark.root

# Runs each line of its input, and answers with an empty line.
PROGRAM = """
import sys
from socket import *
def udp(address, family=AF_INET):
    made = socket(family, SOCK_DGRAM)
    made.bind((address, 0))
    return made
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
SERVER = "server = create_server(('', 80))"
CLIENT = "client = create_connection(('127.0.0.1', 80))"
DUAL = "server = create_server(('', 80), family=AF_INET6, dualstack_ipv6=True)"
OTHER6 = "other = create_server(('', 81), family=AF_INET6)"
MANY = "many = [create_server(('', port)) for port in range(100, 200)]"  # several pages
RESOLVER = "resolver = udp('127.0.0.11'), create_server(('127.0.0.11', 53))"


class Container:
    def __init__(self, process: subprocess.Popen) -> None:
        self.pid, self._process = process.pid, process

    def run(self, *lines: str) -> None:
        for line in lines:
            print(line, file=self._process.stdin, flush=True)
            assert self._process.stdout.readline() == "\n"


@pytest.fixture
def container() -> Iterator[Container]:
    script = 'ip link set lo up && exec "$@"'
    command = ["unshare", "--net", "sh", "-c", script, "sh", sys.executable, "-c", PROGRAM]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as it:
        yield Container(it)


@pytest.mark.parametrize(
    ("lines", "is_idle"),
    [
        ([SERVER], True),
        ([DUAL], True),
        ([], False),
        ([SERVER, CLIENT], False),
        ([DUAL, CLIENT], False),
        ([SERVER, CLIENT, "one, _ = server.accept()", "client.shutdown(SHUT_WR)"], False),
        ([SERVER, CLIENT, "server.accept()[0].close()", "client.close()"], True),
        ([SERVER, "db = create_server(('127.0.0.1', 5432))", CLIENT.replace("80", "5432")], True),
        ([MANY], True),
        ([MANY, SERVER, CLIENT], False),
        ([SERVER, "dns = udp('')"], False),
        ([SERVER, "dns = udp('::', AF_INET6)"], False),
        ([SERVER, "dns = udp('::1', AF_INET6)"], True),
        ([SERVER, "dns = udp('::ffff:127.0.0.1', AF_INET6)"], True),
    ],
)
def test_a_task_is_idle_if_its_servers_have_no_clients(container, lines, is_idle) -> None:
    container.run(RESOLVER, *lines)
    assert connection_draining._looks_idle(Path(f"/proc/{container.pid}/net")) is is_idle


@pytest.mark.parametrize("lines", [[SERVER, CLIENT], [DUAL, CLIENT], [SERVER, CLIENT, OTHER6]])
def test_a_task_without_resolver_is_not_idle_with_a_client(container, lines) -> None:
    container.run(*lines)
    assert not connection_draining._looks_idle(Path(f"/proc/{container.pid}/net"))


async def test_the_drain_ends_with_the_last_request(container, monkeypatch) -> None:
    monkeypatch.setattr(connection_draining, "DRAIN_S", 3600)
    container.run(SERVER, CLIENT)
    async with asyncio.TaskGroup() as group:
        draining = group.create_task(connection_draining.drain_connections(container.pid))
        await asyncio.wait([draining], timeout=0.1)
        assert not draining.done()
        container.run("server.accept()[0].close()")


async def test_an_open_connection_does_not_keep_a_task_for_ever(container) -> None:
    container.run(SERVER, CLIENT)
    await connection_draining.drain_connections(container.pid)
    assert not connection_draining._looks_idle(Path(f"/proc/{container.pid}/net"))


@pytest.mark.parametrize("reached_by", ["virtual IP", "published port", "nothing"])
async def test_a_balanced_task_gets_its_stop_signal_after_its_last_request(
    container, monkeypatch, reached_by
) -> None:
    monkeypatch.setattr(connection_draining, "DRAIN_S", 3600)
    overlay = NetworkAttachment(network_id="a", network_name="a", addresses=("10.0.1.3/24",))
    overlays = (overlay,) * (reached_by == "virtual IP")
    task = build.task(desired=TaskState.SHUTDOWN, networks_attachments=overlays)
    table, stopped = EndpointTable(), asyncio.Event()
    backend = IngressBackend(task_id=task.id, service_id="s", node_id="n", address="10.192.0.2")
    table.apply(NetworkChange(puts=(backend,) * (reached_by == "published port")))
    found = SimpleNamespace(id="c", task_id=task.id, pid=container.pid)

    async def stop(container_id, timeout_s):
        stopped.set()

    engine = SimpleNamespace(list=lambda all: [found], find=lambda _: found, stop=stop)
    unused = dict.fromkeys(("images", "describe", "files", "volumes", "peers", "sockets"))
    executor = EngineExecutor(engine, **unused, is_backend=table.is_backend)
    container.run(SERVER, CLIENT)
    async with asyncio.TaskGroup() as group:
        await asyncio.wait([group.create_task(executor.stop(task))], timeout=0.1)
        stopped_early = stopped.is_set()
        container.run("server.accept()[0].close()")
    assert (stopped_early, stopped.is_set()) == (reached_by == "nothing", True)
