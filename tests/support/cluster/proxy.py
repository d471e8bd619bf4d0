"""Lets the proxy's tasks run the simulated HAProxy, and carries its requests and pings to tasks."""

import asyncio
import contextlib
import contextvars
import dataclasses
import errno
import re
import ssl
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import pytest

from common.model import proxy_network, routes
from common.protocol.route_table import split_server_name
from manager.acme.acme_client import AcmeClient
from manager.acme.authority_protocol import Failure
from tests.support.cluster.daemon_process import CURRENT, current_machine
from tests.support.cluster.haproxy import HAProxy
from tests.support.cluster.network import Listener, local_address, os_error, start_tls
from tests.support.cluster.registry import HANGS
from tests.support.cluster.shim import Process
from worker.proxy.haproxy_control import HAProxyControl, HAProxyNotRunning

if TYPE_CHECKING:
    from tests.support.cluster.cluster import SimulatedCluster
    from tests.support.cluster.machine import Machine


class Response(NamedTuple):
    status: int
    mark: str = ""  # see `routes.MARK`
    process: Process | None = None  # None if the proxy itself has answered


class Proxies:
    """The proxies of all machines. They go on while a daemon is away."""

    def __init__(self, cluster: "SimulatedCluster") -> None:
        self._cluster = cluster
        self._loaded: dict[Process, HAProxy] = {}

    def visit(self, host: str, path: str = "/", *, at: str = "m1", times: int = 1) -> Response:
        """Request a page from the proxy of the machine `at`. Raises OSError if none runs.

        The proxy counts the response so many `times`, which is cheaper than many requests.
        """
        machine = self._cluster[at]
        haproxy = self._loaded.get(_proxy_process(machine))
        if haproxy is None:
            raise os_error(errno.ECONNREFUSED)
        backend = haproxy.find_backend(host, path)
        if not backend:
            return Response(200) if path == routes.HEALTH_PATH else Response(404, routes.NO_ROUTE)
        if backend in haproxy.maps["redirect"]:
            response = Response(308)
        else:
            response = self._forward(machine.address, haproxy.next_servers(backend))
        haproxy.count(backend, response.status, times)
        return response

    def reachable_tasks(self, source: str) -> dict[str, Process]:
        """Return what a machine's address reaches on the proxy's network, by address."""
        return {
            attachment.address.partition("/")[0]: process
            for machine in self._cluster.machines
            if self._cluster.network.reaches(source, machine.address)
            for process in machine.shim.processes.values()
            if process.is_running and process.sandbox
            for attachment in process.sandbox.attachments
            if attachment.network_id == proxy_network.NETWORK_ID
        }

    def find_listener(self, address: str, port: int) -> Listener | None:
        """Return a web server if a proxy or a routed task listens there."""
        for proxy in self._loaded:
            if proxy.machine.address == address and port in proxy.open_ports:
                return _web_server(address, port, partial(self.visit, at=proxy.machine.name))
        process = self.reachable_tasks(local_address()).get(address)
        if process is None or port not in process.open_ports:
            return None
        return _web_server(address, port, lambda *_: Response(process.http_status))

    def install(self, patch: pytest.MonkeyPatch) -> None:
        async def request(control: HAProxyControl, text: str, socket: str = "") -> str:
            return self._connect(control).run_command(text)

        async def master_pid(_: object) -> int:
            return _proxy_process(current_machine()).pid

        async def sock_connect(sock: Any, address: Any) -> None:
            if isinstance(sock, _Socket):
                sock.host, sock.port = address
            else:
                await real_connect(sock, address)

        loop = asyncio.get_running_loop()
        real_connect = loop.sock_connect
        patch.setattr(loop, "sock_connect", sock_connect)
        patch.setattr(asyncio.StreamWriter, "start_tls", _start_tls)
        patch.setattr(HAProxyControl, "request", request)
        patch.setattr(HAProxyControl, "pid", master_pid)
        patch.setattr(AcmeClient, "register", _miss_authority)
        patch.setattr("common.host.haproxy.find_binary", lambda: "/usr/sbin/haproxy")
        patch.setattr("worker.proxy.haproxy_container.haproxy_fingerprint", lambda: (1,))
        patch.setattr("worker.proxy.reachability_checker.Pinger", partial(_Pinger, self))
        patch.setattr(
            "worker.proxy.http_status_check.socket_beside",
            lambda _: contextlib.nullcontext(_Socket()),
        )

    def _connect(self, control: HAProxyControl) -> HAProxy:
        try:
            process = _proxy_process(current_machine())
            if process not in self._loaded:
                self._loaded[process] = HAProxy(control.directory / "files")
                process.program = dataclasses.replace(process.program, ports=proxy_network.PORTS)
        except OSError as error:
            raise HAProxyNotRunning("HAProxy does not run") from error
        return self._loaded[process]

    def _forward(self, source: str, servers: Iterable[str]) -> Response:
        tasks = self.reachable_tasks(source)
        for address, port, _ in map(split_server_name, servers):
            process = tasks.get(address)
            if process is not None and port in process.open_ports:
                return Response(process.http_status, process=process)
        return Response(503, routes.NO_TASK)


def _proxy_process(machine: "Machine") -> Process:
    for process in machine.shim.processes.values():
        if process.service == proxy_network.PROXY and process.is_running:
            return process
    raise os_error(errno.ECONNREFUSED)


async def _start_tls(writer: Any, context: ssl.SSLContext, **options: Any) -> None:
    if CURRENT in writer.transport.peer.context:  # a daemon, and not a proxy
        start_tls(writer.transport, context, **options)
        return
    raise ssl.SSLError("simulated programs have no certificates")


async def _miss_authority(*_: object) -> Failure:
    return Failure("the simulated cluster reaches no authority")


class _Socket:
    """A socket in the proxy's network namespace. `Network.create_connection` reads its peer."""

    host = ""
    port = 0


class _Pinger:
    def __init__(self, proxies: Proxies, pid: int) -> None:
        self._proxies = proxies
        self._process = current_machine().shim.find(pid)

    def close(self) -> None:
        """Do nothing: it has no socket."""

    def is_process_running(self) -> bool:
        return self._process.is_running

    async def ping(self, addresses: Iterable[str], wait_s: float) -> set[str]:
        answered = self._proxies.reachable_tasks(local_address()).keys() & addresses
        await asyncio.sleep(wait_s)
        return answered


def _web_server(address: str, port: int, answer: Callable[[str, str], Response]) -> Listener:
    listener = contextvars.Context().run(Listener, address, port)
    listener.serve(lambda _: _Exchange(answer))
    return listener


class _Exchange(asyncio.Protocol):
    def __init__(self, answer: Callable[[str, str], Response]) -> None:
        self._answer = answer

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        request = data.decode("latin-1")
        host = re.search(r"\nHost: ([^\s:]+)", request)
        path = request.split()[1].partition("?")[0]
        with contextlib.ExitStack() as cleanup, contextlib.suppress(ConnectionRefusedError):
            cleanup.callback(self._transport.close)
            response = self._answer(host[1] if host else "", path)
            if response.status == HANGS:
                cleanup.pop_all()
                return
            mark = f"{routes.MARK}: {response.mark}\r\n" if response.mark else ""
            head = f"HTTP/1.1 {response.status} -\r\n{mark}Content-Length: 0\r\n\r\n"
            self._transport.write(head.encode())
